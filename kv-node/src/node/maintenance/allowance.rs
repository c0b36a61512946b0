//! Distributes the leader's quota allowance to all members, and persists it. `data_dir::allowance`
//! defines the allowance.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    cluster::control::{Calls, ControlClient, ControlError, Local},
    consensus::raft::leader::Leader,
    consensus::raft::roles::RoleWatcher,
    data_dir::{allowance::Allowance, quota::Space},
    format::types::Member,
    node::Node,
    runtime::blocking::spawn_blocking,
};

/// The call with which a member asks the leader.
const CALL: &str = "quota-allowance";
/// Pause between two reviews, as long as there is an allowance.
const REVIEW_PAUSE: Duration = Duration::from_secs(1);
/// Poll interval while no leader is known. It is short, because a new leader admits any amount of
/// memory while its allowance is open.
const LEADER_PAUSE: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
struct Question {
    cluster_id: u64,
}

/// Lets peers ask for the allowance.
pub(crate) fn add_to(calls: Calls, cluster_id: u64, space: &Space) -> Calls {
    calls.with(CALL, space, move |space, asked: Question| async move {
        Ok(space
            .allowance()
            .bytes()
            .filter(|_| asked.cluster_id == cluster_id))
    })
}

/// Puts the saved allowance into effect, and returns the task that keeps it current.
pub(crate) fn start(
    node: Node,
    client: ControlClient,
    local: Arc<Mutex<Local>>,
) -> impl Future<Output = ()> {
    let saved = Allowance::of(local.lock().identity().quota_allowance);
    node.inner.space.set_allowance(saved);
    follow(node, client, local, saved)
}

async fn follow(node: Node, client: ControlClient, local: Arc<Mutex<Local>>, mut saved: Allowance) {
    let mut metrics = RoleWatcher::new(&node.inner.raft);
    loop {
        drop(metrics.borrow_and_update());
        let decided = match node.inner.leadership.current() {
            Leader::Local => review(&node).await,
            Leader::Remote(_, leader) => ask(&node, &client, &leader).await,
            Leader::Unknown => {
                tokio::time::sleep(LEADER_PAUSE).await;
                continue;
            }
        };
        if let Some(allowance) = decided {
            node.inner.space.set_allowance(allowance);
            if allowance != saved && save(&local, allowance).await {
                saved = allowance;
            }
        }
        // Only another leader can bring back an allowance that has ended.
        let has_ended = decided == Some(Allowance::NONE) && saved == Allowance::NONE;
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(REVIEW_PAUSE), if !has_ended => {}
        }
    }
}

/// The decision of this node as the leader; `None` if it cannot make one now.
async fn review(node: &Node) -> Option<Allowance> {
    let space = &node.inner.space;
    if space.allowance() != Allowance::NONE {
        // A store that is still catching up with its log seems to need less.
        let deadline = Instant::now() + node.limits().request_timeout;
        node.read_barrier(deadline).await.ok()?;
    }
    Some(space.reviewed_allowance())
}

/// The decision of the leader; `None` if it has made none yet, or does not respond.
async fn ask(node: &Node, client: &ControlClient, leader: &Member) -> Option<Allowance> {
    let question = Question {
        cluster_id: node.identity().cluster_id,
    };
    let limit = node.limits().request_timeout;
    for url in leader.peer_urls.iter().chain(&leader.former_peer_urls) {
        match client
            .call::<Option<u64>>(url, CALL, &question, limit)
            .await
        {
            Ok(bytes) => return bytes.map(Allowance::Fixed),
            Err(ControlError::Unsupported { .. }) => return Some(Allowance::Open),
            Err(error) => tracing::debug!(%error, "cannot ask the leader for the quota exemption"),
        }
    }
    None
}

/// Persists the allowance. Returns `false` on failure, such as on a full disk.
async fn save(local: &Arc<Mutex<Local>>, allowance: Allowance) -> bool {
    let local = local.clone();
    let update = move || {
        local
            .lock()
            .update(|identity| identity.quota_allowance = allowance.bytes())
    };
    let saved = spawn_blocking(update).await;
    if let Ok(Err(error)) = &saved {
        tracing::warn!(%error, "cannot yet save how much memory is exempt from the quota");
    }
    matches!(saved, Ok(Ok(())))
}
