//! Stops a member for good once it has found the successor of its cluster, see
//! [`crate::cluster::fencing`].
//!
//! The successor is a cluster that `quorate recover` has created to replace this one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::error::RunError;
use crate::{
    cluster::{
        bootstrap::listening,
        control::{ControlClient, LocalNode},
        fencing,
        membership::JoinRejection,
    },
    consensus::raft::leader::Leader,
    node::Node,
    runtime::blocking::block_in_place,
};

/// How long a running node waits for a response. It also bounds the number of rounds in progress.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// Records that a cluster has replaced this member's. Returns the error with which the node must
/// stop, even if that cannot be recorded.
pub(super) fn fence(local: &Mutex<LocalNode>, successor: u64) -> RunError {
    let saved = block_in_place(|| {
        local
            .lock()
            .update(|identity| identity.replaced_by = Some(successor))
    });
    if let Err(error) = saved {
        tracing::warn!(%error, "cannot record that this cluster was replaced");
    }
    RunError::Replaced(successor)
}

/// Calls the addresses of missing members, and makes the node fail if a successor responds. The
/// same calls keep a member that has lost its disk from creating a new cluster. A healthy cluster
/// makes none.
pub(super) async fn watch_missing_members(
    node: Node,
    client: ControlClient,
    local: Arc<Mutex<LocalNode>>,
) {
    let period = listening::call_interval(node.inner.leadership.election_timeout());
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    // Rounds overlap, so that an unreachable address does not delay the next call to another one.
    let mut rounds = FuturesUnordered::new();
    let successor = loop {
        tokio::select! {
            biased;
            Some(found) = rounds.next() => if let Some(successor) = found {
                break successor;
            },
            _ = ticks.tick() => rounds.push(find_successor(&node, &client, &local)),
        }
    };

    let error = fence(&local, successor);
    // The node stops as it does when its cluster rejects it.
    node.inner
        .rejection
        .send_replace(Some(JoinRejection::Denied(error.to_string())));
}

/// Runs one round of calls. Returns the ID of the successor, if the responses show one.
async fn find_successor(
    node: &Node,
    client: &ControlClient,
    local: &Mutex<LocalNode>,
) -> Option<u64> {
    let responsive_by_id = match node.inner.leadership.current() {
        Leader::Local => node.inner.membership.responsiveness(),
        // A follower leaves the calls to its leader.
        Leader::Remote(..) => return None,
        // No member is known to respond, so all of them count as missing.
        Leader::Unknown => BTreeMap::new(),
    };
    let is_missing = |id: u64| responsive_by_id.get(&id) != Some(&true);
    if !responsive_by_id.is_empty() && !node.members().iter().any(|member| is_missing(member.id)) {
        return None;
    }

    let identity = block_in_place(|| local.lock().identity().clone());
    let responses = fencing::query_members(client, &identity, is_missing, RESPONSE_TIMEOUT).await;
    fencing::find_successor(&identity, &responses)?;

    // There seems to be a successor. But it does not count while the member from whose data it was
    // created still responds, and that member may be among those that were not asked.
    let remaining_responses =
        fencing::query_members(client, &identity, |id| !is_missing(id), RESPONSE_TIMEOUT).await;
    fencing::find_successor(&identity, &[responses, remaining_responses].concat())
}
