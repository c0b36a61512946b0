//! Decides when a node that was started begins to serve clients: as in etcd, once the list of
//! members has its client URLs and it has caught up. A node that was added as a voter, or replaces
//! a voter that has lost its disk, also waits until it is promoted, because operators take a
//! healthy member as the sign that they may stop the next one.

use openraft::async_runtime::watch::WatchReceiver;

use super::exposure;
use crate::{
    api::{ClientPort, StartupAdmission, server::switch::Port},
    cli::settings::Settings,
    consensus::raft::Raft,
    consensus::raft::roles::RoleWatcher,
    format::types::MemberRole,
    node::{
        Node,
        archiver::{empty_cluster, rollback},
        change_stream::ArchiveAndStandbyOptions,
    },
    security::tls::LoadedTls,
};

/// What a node checks once it has caught up.
pub(super) struct StartupChecks {
    /// Names the archive, which must have no data that the cluster lacks.
    copies: ArchiveAndStandbyOptions,
    /// The client URLs that need authentication to be safe.
    exposed_urls: Vec<String>,
}

impl StartupChecks {
    pub(super) fn new(settings: &Settings, tls: &LoadedTls) -> StartupChecks {
        StartupChecks {
            copies: settings.archive_and_standby.clone(),
            exposed_urls: exposure::exposed_urls(&settings.listen_client, tls.client.as_ref()),
        }
    }
}

/// Waits until the node is ready, and then lets `service` answer all requests to `port`.
/// Until then, `admission` answers on that port.
pub(super) async fn admit_clients_when_ready(
    node: Node,
    client_urls: Vec<String>,
    checks: StartupChecks,
    port: Port<ClientPort>,
    service: ClientPort,
    admission: StartupAdmission,
) {
    let inner = &node.inner;
    let mut role_changes = RoleWatcher::new(&inner.raft);
    // `catch_up` returns `false`, and `changed` fails, only if Raft has stopped.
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
        if role_changes.changed().await.is_err() {
            return;
        }
    }

    // From now on, this node votes by the rules of Raft alone, without its extra checks of the
    // peers' logs.
    inner.peer_logs.mark_caught_up();
    rollback::wait_until_handled(&node, &checks.copies).await;
    node.wait_for_revision_skip().await;
    // An empty cluster whose backup archive has data may have lost its disks, and must not serve.
    if let Some(archive) = &checks.copies.archive {
        empty_cluster::wait_until_safe_to_serve(&node, archive).await;
    }
    exposure::warn_if_open(&node, &checks.exposed_urls);

    // Until `admission` is open, it may tell clients that their calls were not executed. It must
    // therefore be opened before the port starts to execute calls.
    admission.open();
    port.set(service);
    inner.is_serving.send_replace(true);
    // Test harnesses that were written for etcd wait for the text in parentheses.
    tracing::info!("caught up: ready for clients (ready to serve client requests)");
}

/// Whether the committed membership lists this node with its client URLs, and as a voter if it is
/// meant to be one.
fn is_full_member(raft: &Raft, client_urls: &[String]) -> bool {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.committed_membership_config.membership();
    let id = raft.node_id();

    // During joint consensus, the old voters still need a quorum among themselves, so this node
    // counts as a voter only once it is in every voter set.
    let is_voter = membership
        .get_joint_config()
        .iter()
        .all(|voters| voters.contains(id));
    let Some(local_member) = membership.get_node(id) else {
        return false;
    };

    let must_be_voter = match local_member.role {
        MemberRole::Voter => true,
        // `Joined` is an initial member, or a node started with `--join`. It must be a voter only
        // if a voter has its peer URL: either the node itself, or the member that it replaces
        // after the loss of its disk.
        MemberRole::Joined => membership.voter_ids().any(|voter_id| {
            let voter = membership.get_node(&voter_id);
            voter.is_some_and(|voter| voter.shares_url(&local_member.peer_urls))
        }),
        MemberRole::Learner => false,
    };
    local_member.is_started()
        && local_member.client_urls == client_urls
        && (is_voter || !must_be_voter)
}
