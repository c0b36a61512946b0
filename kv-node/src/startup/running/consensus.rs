//! Starts Raft.

use std::sync::Arc;

use kv_store::Store;
use kv_tls::internals::requires_client_certificate;
use kv_wal::Wal;
use openraft::{Config as RaftConfig, SnapshotPolicy};
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};
use tokio_util::task::TaskTracker;

use super::{Running, error::RunError};
use crate::{
    cli::settings::Settings,
    cluster::{
        control::ControlClient,
        leader_transfer::LeaderTransfer,
        lease::{keeper::LeaseKeeper, renew::LeaseRenewer, route::LeaseRouter},
        membership::{MemberSources, Membership},
        releases::VersionTracker,
    },
    consensus::{
        clock::ClusterClock,
        health::local::LocalProgress,
        peer::network::Network,
        raft::{
            Raft,
            forks::PeerLogs,
            leader::{self, LeaderContact, Leadership},
            log_store::{APPEND_ENTRIES_MAX, LogStore},
            state_machine::{RaftStorage, StateMachine},
        },
        read_index::ReadIndex,
        write::propose::{ProposalClocks, Proposer},
    },
    data_dir::{quota::SpaceMonitor, storage::StorageError},
    node::{Ids, LEADER_WAITS_MAX, Node, NodeInner},
    runtime::{shared::Shared, wall_clock::UnixClock},
    security::auth::Authenticator,
    telemetry::instruments::Instruments,
    watch::Hub,
};

/// The components that Raft needs.
pub(super) struct RaftComponents {
    pub(super) wal: Wal,
    pub(super) store: Store,
    pub(super) network: Network,
    pub(super) client: ControlClient,
    /// What the other members last reported about their logs.
    pub(super) peer_logs: PeerLogs,
    pub(super) authenticator: Authenticator,
    pub(super) clock: ClusterClock,
    pub(super) unix_time: UnixClock,
}

impl Running {
    /// Whether every node that reaches a peer port has presented a trusted certificate.
    fn requires_peer_certificate(&self) -> bool {
        let tls = self.tls.peer.as_ref();
        tls.is_some_and(requires_client_certificate)
            && self.settings.listen_peer.iter().all(|listen| !listen.http)
    }

    /// Starts Raft. The node does not serve clients yet.
    pub(super) async fn start_raft(
        &self,
        ids: Ids,
        components: RaftComponents,
    ) -> Result<Node, RunError> {
        let RaftComponents {
            wal,
            store,
            network,
            client,
            peer_logs,
            authenticator,
            clock,
            unix_time,
        } = components;

        let instruments = Instruments::new(unix_time.clone());
        let (applied_tx, applied_rx) = watch::channel(None);
        let watch_hub = Hub::new(store.clone());
        let state_machine = StateMachine::new(
            RaftStorage {
                wal: wal.clone(),
                store: store.clone(),
                // The terms of the log, by which members detect a fork.
                history: self.term_history.clone(),
            },
            watch_hub.clone(),
            Arc::new(applied_tx),
            clock.clone(),
            network.snapshot_transfers().clone(),
            instruments.clone(),
            self.stop.clone(),
        )
        .map_err(StorageError::from)?;
        let standby_source = state_machine.source();
        let cluster_config = state_machine.cluster_config();
        let is_restored = self.local_node.lock().identity().restored.is_some();

        let config = raft_config(&self.settings, ids.cluster_id);
        test_only_bug!("openraft-times-elections" => let config = with_openraft_elections(config));
        let raft = Raft::new(
            ids.member_id,
            Arc::new(
                config
                    .validate()
                    .map_err(|error| RunError::Raft(error.into()))?,
            ),
            network.clone(),
            LogStore::with_observers(
                wal.clone(),
                instruments.clone(),
                // The channel on which the log store publishes how far the log reaches.
                network.log_extent().clone(),
                self.term_history.clone(),
            ),
            state_machine,
        )
        .await
        .map_err(|error| RunError::Raft(error.into()))?;

        // Reads and writes.
        let space = SpaceMonitor::new(wal.clone(), store.clone(), self.settings.quota_bytes);
        let request_timeout = self.settings.limits.request_timeout;
        let leader_contact = LeaderContact::new();
        let (heartbeat_interval, election_timeout) = self.settings.raft_timing();
        let leadership = Leadership::new(&raft, leader_contact.clone(), election_timeout);
        let read_index = ReadIndex::start(
            raft.clone(),
            wal.clone(),
            leadership.clone(),
            network.clone(),
            applied_rx,
        );
        let proposer = Proposer::new(
            raft.clone(),
            leadership.clone(),
            network.clone(),
            read_index.clone(),
            space.clone(),
            ProposalClocks {
                cluster: clock.clone(),
                unix: unix_time.clone(),
            },
            request_timeout,
        );

        // Protocol versions, leases and leader transfer.
        let version_tracker = VersionTracker::new(
            ids.cluster_id,
            self.settings.formats.protocol,
            &raft,
            client.clone(),
            space.clone(),
            network.stated_versions().clone(),
        );
        let lease_keeper = LeaseKeeper::new(
            store.clone(),
            clock.clone(),
            leadership.clone(),
            read_index.clone(),
            proposer.clone(),
            version_tracker.clone(),
        );
        let priority = self.settings.leader_priority;
        let leader_transfer = LeaderTransfer::new(
            ids.cluster_id,
            &raft,
            &network,
            heartbeat_interval,
            priority,
        );
        let lease_router = LeaseRouter::new(
            ids.cluster_id,
            lease_keeper,
            network.clone(),
            request_timeout,
        );
        let renewer = LeaseRenewer::start(lease_router.clone());

        // Membership. A node with a new address may run on a copy of the data directory, while
        // the member still runs at the old address. The check detects that.
        let duplicate_check = self.duplicate_check(&client);
        peer_logs.set_may_be_duplicate(duplicate_check.has_new_address());
        let sources = MemberSources {
            network,
            duplicates: duplicate_check,
            peer_logs: peer_logs.clone(),
            store: store.clone(),
            requires_peer_certificate: self.requires_peer_certificate(),
        };
        let membership = Membership::new(
            ids.cluster_id,
            raft.clone(),
            leadership.clone(),
            sources,
            self.settings.max_learners,
            self.settings.autopilot,
            unix_time,
        );

        let disk_progress = Arc::new(LocalProgress::new(leadership.tick_interval()).into());
        Ok(Node {
            inner: Shared::new(NodeInner {
                ids,
                limits: self.settings.limits.clone(),
                lease_ttl_s_min: self.settings.lease_ttl_s_min(),
                keyless_leases_max: self.settings.keyless_leases_max,
                leadership,
                leader_contact,
                peer_logs,
                local_node: Arc::downgrade(&self.local_node),
                raft,
                wal,
                store,
                authenticator,
                hub: watch_hub,
                watch_progress_interval: self.settings.watch_progress_interval,
                is_serving: watch::Sender::new(false),
                tokens: Default::default(),
                // Limits the number of requests that wait for a leader.
                leader_waits: Semaphore::new(LEADER_WAITS_MAX),
                leader_transfer,
                proposer,
                read_index,
                clock,
                renewer,
                lease_route: lease_router,
                releases: version_tracker,
                compatible_with: self.settings.compatible_with.clone(),
                space,
                membership,
                instruments,
                audit: self.audit.clone(),
                archive_and_standby_status: Default::default(),
                source: standby_source,
                cluster_config,
                // The lineage and the revision from which the cluster was restored.
                restored_from: is_restored
                    .then(|| kv_archive::ParentHistory::load(&self.settings.data_dir)),
                last_led_at: Default::default(),
                revision_times: Default::default(),
                has_standby_of_flag: self.settings.archive_and_standby.upstream.is_some(),
                started_at: Instant::now(),
                progress: disk_progress,
                background: TaskTracker::new(),
                stop: self.stop.clone(),
                // Why the cluster has rejected this node, if it has.
                rejection: watch::Sender::new(None),
                restart_reason: Default::default(),
                last_error: self.last_error.clone(),
            }),
        })
    }
}

fn raft_config(settings: &Settings, cluster_id: u64) -> RaftConfig {
    let (_, election_timeout) = settings.raft_timing();
    let lease_ms = leader::leader_lease(election_timeout).as_millis() as u64;

    RaftConfig {
        cluster_name: format!("{cluster_id:x}"),
        // Quorate's `raft::elections` starts elections and sends heartbeats. openraft only uses the
        // heartbeat interval to log late responses, and the longest election timeout as the
        // duration of a leader's lease.
        enable_elect: false,
        // Ticks are not needed for anything else, and are harmful: while openraft is blocked on a
        // full disk, they would fill its notification queue within two hours. It would then
        // deadlock, because only openraft itself empties that queue.
        enable_tick: false,
        // A response counts as late after half an election timeout.
        heartbeat_interval: (settings.election_timeout_ms / 2).max(settings.heartbeat_interval_ms),
        election_timeout_min: settings.election_timeout_ms,
        election_timeout_max: lease_ms,
        max_payload_entries: APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_count),
        max_in_snapshot_log_to_keep: settings.snapshot_count,
        purge_batch_size: (settings.snapshot_count / 10).max(1),
        // Long enough for any snapshot. The stream has its own timeouts.
        install_snapshot_timeout: 600_000,
        enable_pre_vote: Some(true),
        // A restarted leader needs a new election, because its store may be behind its log.
        enable_leader_restore: Some(false),
        // A leader that lost its quorum pauses its heartbeats at intervals, so that the others can
        // elect a new one (openraft #2080). This is the shortest interval that openraft allows: the
        // leader's lease plus the longest election timeout.
        quorum_loss_probe_interval: Some(lease_ms * 2),
        backoff: Some("100ms".to_owned()),
        ..RaftConfig::default()
    }
}

/// A deliberate bug for testing the simulation: lets openraft time the elections, with the
/// timeouts that Quorate used to have.
#[cfg(feature = "planted")]
fn with_openraft_elections(raft: RaftConfig) -> RaftConfig {
    RaftConfig {
        enable_elect: true,
        enable_tick: true,
        heartbeat_interval: 50,
        election_timeout_min: 84,
        election_timeout_max: 250,
        ..raft
    }
}
