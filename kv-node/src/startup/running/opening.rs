//! Decides when a node that was started begins to serve clients: as in etcd, once the list of
//! members has its client URLs and it has caught up. One that was added as a voter, or has lost the
//! disk of a voter, also waits for its vote: operators take a healthy member as the sign that they
//! may stop the next one.

use kv_archive::Archive;
use openraft::async_runtime::watch::WatchReceiver;

use crate::{
    api::{ClientPort, StartupAdmission, server::switch::Port},
    consensus::raft::Raft,
    consensus::raft::roles::RoleWatcher,
    format::types::MemberRole,
    node::{Node, archiver::empty_cluster},
};

/// Waits for that, and then lets `service` answer all requests to `port`.
pub(super) async fn open(
    node: Node,
    client_urls: Vec<String>,
    archive: Option<Archive>,
    port: Port<ClientPort>,
    service: ClientPort,
    admission: StartupAdmission,
) {
    let inner = &node.inner;
    let mut metrics = RoleWatcher::new(&inner.raft);
    loop {
        if !inner
            .read_index
            .catch_up(inner.limits.request_timeout)
            .await
        {
            return;
        }
        if is_full_member(&inner.raft, &client_urls) {
            break;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
    inner.peer_logs.mark_caught_up();
    if let Some(archive) = &archive {
        empty_cluster::wait_until_allowed(&node, archive).await;
    }

    // While the gate is closed, it may report calls as unprocessed. So it opens before the port.
    admission.open();
    port.set(service);
    inner.serves.send_replace(true);
    // Test harnesses wait for the second half, which etcd logs.
    tracing::info!("caught up: ready for clients (ready to serve client requests)");
}

fn is_full_member(raft: &Raft, client_urls: &[String]) -> bool {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.committed_membership_config.membership();
    let id = raft.node_id();
    // While the promotion is in progress, the former voters still need a quorum among themselves.
    let votes = membership
        .get_joint_config()
        .iter()
        .all(|voters| voters.contains(id));
    membership.get_node(id).is_some_and(|own| {
        let is_former_self = |voter| {
            let other = membership.get_node(&voter);
            other.is_some_and(|other| other.shares_url(&own.peer_urls))
        };
        let awaits_vote = match own.role {
            MemberRole::Voter => true,
            MemberRole::Joined => membership.voter_ids().any(is_former_self),
            MemberRole::Learner => false,
        };
        own.is_started() && own.client_urls == client_urls && (votes || !awaits_vote)
    })
}
