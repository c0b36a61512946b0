//! Stops a member permanently once it has found the successor of its cluster, see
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

/// How long a running node waits for a response. It also bounds how many calls of
/// `query_for_successor` overlap.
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

/// Regularly calls the addresses of unresponsive members, and stops this node if a successor
/// responds there. The calls also show a member that has lost its disk that its cluster still
/// exists, so that it does not create a new one. A healthy cluster makes no such calls.
pub(super) async fn poll_unresponsive_members(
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
            _ = ticks.tick() => rounds.push(query_for_successor(&node, &client, &local)),
        }
    };

    let error = fence(&local, successor);
    // The node stops as it does when its cluster rejects it.
    node.inner
        .rejection
        .send_replace(Some(JoinRejection::Denied(error.to_string())));
}

/// Runs one round of calls. Returns the ID of the successor, if the responses show one.
async fn query_for_successor(
    node: &Node,
    client: &ControlClient,
    local: &Mutex<LocalNode>,
) -> Option<u64> {
    let responsive_by_id = match node.inner.leadership.current() {
        Leader::Local => node.inner.membership.responsiveness(),
        // A follower leaves the calls to its leader.
        Leader::Remote(..) => return None,
        // No member is known to respond, so all of them count as unresponsive.
        Leader::Unknown => BTreeMap::new(),
    };
    let is_unresponsive = |id: u64| responsive_by_id.get(&id) != Some(&true);
    let are_all_responsive = !responsive_by_id.is_empty()
        && !node
            .members()
            .iter()
            .any(|member| is_unresponsive(member.id));
    if are_all_responsive {
        return None;
    }

    let identity = block_in_place(|| local.lock().identity().clone());
    let responses =
        fencing::query_members(client, &identity, is_unresponsive, RESPONSE_TIMEOUT).await;
    fencing::find_successor(&identity, &responses)?;

    // There seems to be a successor. But it does not count while the member from whose data it was
    // created still responds, and that member may be among those that were not asked.
    let remaining_responses = fencing::query_members(
        client,
        &identity,
        |id| !is_unresponsive(id),
        RESPONSE_TIMEOUT,
    )
    .await;
    fencing::find_successor(&identity, &[responses, remaining_responses].concat())
}
