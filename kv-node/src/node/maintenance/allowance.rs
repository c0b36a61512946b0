//! Distributes the leader's quota allowance to all members, and persists it. `data_dir::allowance`
//! defines the allowance.
//!
//! The allowance is the amount of memory that is exempt from the quota. It exists for stores that
//! were filled by release 0.1.2, which did not count memory, and it falls as they shrink.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    cluster::control::{CallRegistry, ControlClient, ControlError, LocalNode},
    consensus::raft::leader::Leader,
    consensus::raft::roles::RoleWatcher,
    data_dir::{allowance::Allowance, quota::SpaceMonitor},
    format::types::Member,
    node::Node,
    runtime::blocking::spawn_blocking,
};

/// The call with which a member asks the leader for the allowance.
const RPC_NAME: &str = "quota-allowance";
/// Pause between two updates of the allowance, as long as there is one.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval while no leader is known. It is short, because a new leader admits any amount of
/// memory until it has decided on an allowance.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
struct AllowanceRequest {
    cluster_id: u64,
}

/// Lets peers ask for the allowance.
pub(crate) fn register_rpc(
    calls: CallRegistry,
    cluster_id: u64,
    space: &SpaceMonitor,
) -> CallRegistry {
    calls.with_handler(
        RPC_NAME,
        space,
        move |space, request: AllowanceRequest| async move {
            // Only members of this cluster get an answer.
            Ok(space
                .allowance()
                .bytes()
                .filter(|_| request.cluster_id == cluster_id))
        },
    )
}

/// Puts the saved allowance into effect, and returns the task that keeps it current.
pub(crate) fn start(
    node: Node,
    client: ControlClient,
    local_node: Arc<Mutex<LocalNode>>,
) -> impl Future<Output = ()> {
    let saved_allowance = Allowance::from_bytes(local_node.lock().identity().quota_allowance);
    node.inner.space.set_allowance(saved_allowance);
    sync_with_leader(node, client, local_node, saved_allowance)
}

async fn sync_with_leader(
    node: Node,
    client: ControlClient,
    local_node: Arc<Mutex<LocalNode>>,
    mut saved_allowance: Allowance,
) {
    let mut roles = RoleWatcher::new(&node.inner.raft);
    loop {
        // Mark the changes of the leader so far as seen, so that only later ones end the wait
        // below.
        drop(roles.borrow_and_update());
        let leader_allowance = match node.inner.leadership.current() {
            Leader::Local => compute_as_leader(&node).await,
            Leader::Remote(_, leader) => fetch_from_leader(&node, &client, &leader).await,
            Leader::Unknown => {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                continue;
            }
        };

        if let Some(allowance) = leader_allowance {
            node.inner.space.set_allowance(allowance);
            if allowance != saved_allowance && persist_allowance(&local_node, allowance).await {
                saved_allowance = allowance;
            }
        }

        // Once the allowance is zero, only a new leader can raise it, so polling stops until then.
        let is_allowance_zero =
            leader_allowance == Some(Allowance::NONE) && saved_allowance == Allowance::NONE;
        tokio::select! {
            biased;
            changed = roles.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(UPDATE_INTERVAL), if !is_allowance_zero => {}
        }
    }
}

/// The allowance that the store needs; `None` if the read barrier fails.
async fn compute_as_leader(node: &Node) -> Option<Allowance> {
    let space = &node.inner.space;
    if space.allowance() != Allowance::NONE {
        // Catch up first: a store that is behind its log may seem to need a smaller allowance, and
        // a lowered allowance never grows again. An allowance of `NONE` cannot fall further, so it
        // needs no barrier.
        let deadline = Instant::now() + node.limits().request_timeout;
        node.read_barrier(deadline).await.ok()?;
    }
    Some(space.needed_allowance())
}

/// The leader's allowance; `None` if it has not decided on one yet, or does not respond.
async fn fetch_from_leader(
    node: &Node,
    client: &ControlClient,
    leader: &Member,
) -> Option<Allowance> {
    let request = AllowanceRequest {
        cluster_id: node.identity().cluster_id,
    };
    let timeout = node.limits().request_timeout;

    for url in leader.peer_urls.iter().chain(&leader.former_peer_urls) {
        match client
            .call::<Option<u64>>(url, RPC_NAME, &request, timeout)
            .await
        {
            Ok(bytes) => return bytes.map(Allowance::Fixed),
            // A leader of an earlier release does not count memory.
            Err(ControlError::Unsupported { .. }) => return Some(Allowance::Unlimited),
            Err(error) => tracing::debug!(%error, "cannot ask the leader for the quota exemption"),
        }
    }
    None
}

/// Persists the allowance. Returns `false` on failure, such as on a full disk.
async fn persist_allowance(local_node: &Arc<Mutex<LocalNode>>, allowance: Allowance) -> bool {
    let local_node = local_node.clone();
    let result = spawn_blocking(move || {
        local_node
            .lock()
            .update(|identity| identity.quota_allowance = allowance.bytes())
    })
    .await;

    if let Ok(Err(error)) = &result {
        tracing::warn!(%error, "cannot yet save how much memory is exempt from the quota");
    }
    matches!(result, Ok(Ok(())))
}
