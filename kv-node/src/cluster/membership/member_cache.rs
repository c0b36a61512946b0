//! Caches the member list where it is needed without consensus: in the network layer and on disk.

use std::{collections::BTreeMap, sync::Arc};

use kv_process::words::format_with_causes;
use parking_lot::Mutex;

use crate::{
    cluster::control::LocalNode,
    consensus::raft::roles::RoleWatcher,
    consensus::{peer::network::Network, raft::Raft},
    format::types::Member,
    runtime::blocking::spawn_blocking,
};

/// Passes the members' addresses and the set of voters to the network layer, and saves the members
/// on disk, so that this node can still reach its peers if its store must be rebuilt.
pub(crate) async fn run_member_cache(
    raft: Raft,
    network: Network,
    local_node: Arc<Mutex<LocalNode>>,
) {
    // Watches Raft's server metrics, but ignores changes of the leader's contact time.
    let mut watcher = RoleWatcher::new(&raft);
    loop {
        let (members, voters) = {
            let metrics = watcher.borrow_and_update();
            let membership = metrics.membership_config.membership();
            let members = membership.nodes().map(|(id, member)| (*id, member.clone()));
            (
                members.collect::<BTreeMap<u64, Member>>(),
                membership.voter_ids().collect(),
            )
        };

        // The membership is empty until this node has received one. Keep the saved list until then.
        if !members.is_empty() {
            network.set_members(members.clone(), voters);
            let local_node = local_node.clone();
            let saved = spawn_blocking(move || {
                local_node
                    .lock()
                    .update(|identity| identity.set_members(members))
            });
            if let Ok(Err(error)) = saved.await {
                tracing::warn!(
                    error = format_with_causes(&error),
                    "cannot save the member list"
                );
            }
        }

        if watcher.changed().await.is_err() {
            return;
        }
    }
}
