//! Starts the APIs and the background tasks, layer by layer.
//!
//! The simulation is deterministic, so a change in the order in which tasks are spawned changes
//! what each seed tests.
//!
//! A task from `tasks::spawn` is meant to run until the node stops, whereas one from
//! `tasks::spawn_finite` may end earlier.

use std::{sync::Arc, time::Duration};

use axum::Router;
use kv_process::panics::contain_panics;

use super::{Running, fencing, readiness, rolled_back, service_manager, tasks};
use crate::{
    api::{self, server::switch::Front},
    cluster::{
        control::{CallRegistry, ControlClient, MemberRequest, ProtocolRange},
        lease::expire::LeaseExpirer,
        log_survey::{self, LogSurvey},
        membership::{Announcer, JoinRejection, member_cache},
        monitor::HealthMonitor,
    },
    consensus::{
        peer::{network::Network, service::PeerService},
        raft::{
            closing, elections, heartbeats::HeartbeatResponder, leader_changes,
            snapshot_transfer::receive::SnapshotReceiver,
        },
    },
    data_dir::quota::FreeBytesFn,
    format::types::Member,
    node::{
        Ids, Node, archiver,
        maintenance::{
            alarms, allowance, compaction, corruption, erase, forks, format, log_size,
            repair::Repairer, rollback, schedule, scrub, sweep, unreadable_log,
        },
        replication, tokens,
    },
    overview::{self, NodeEnvironment, Overview},
    runtime::{blocking::block_in_place, wall_clock::UnixClock},
};

/// What the APIs and background tasks need besides the [`Node`].
pub(super) struct ServingDependencies {
    pub(super) network: Network,
    pub(super) client: ControlClient,
    /// Asks the other members for summaries of their logs.
    pub(super) survey: LogSurvey,
    pub(super) free_bytes: FreeBytesFn,
    pub(super) unix_time: UnixClock,
    /// How long the [`Repairer`] may make no progress before the store is replaced.
    pub(super) repair_timeout: Duration,
    /// The route that injects faults, on a node of the demo.
    pub(super) faults: Option<Router>,
}

impl Running {
    /// Starts to serve peers and clients, and starts the background tasks. `is_joining` means that
    /// this node has asked to join, and does not know yet that it was admitted.
    pub(super) fn serve(&self, node: &Node, deps: &ServingDependencies, is_joining: bool) {
        // The overview collects the cluster's status and diagnoses its problems.
        let environment = self.node_environment(deps.free_bytes.clone());
        let overview = Overview::new(
            node.clone(),
            deps.network.clone(),
            deps.client.clone(),
            environment,
        );
        block_in_place(|| tokens::file::load(node, &self.settings.data_dir));

        self.serve_peers(node, deps, &overview);
        let member = self.local_node.lock().bootstrap_status().member;
        let client_urls = member.client_urls.clone();
        self.announce(node, deps, member, is_joining);

        self.start_elections_and_autopilot(node);
        self.start_store_maintenance(node, deps);
        self.start_backups_and_replication(node, deps);
        self.start_corruption_checks(node, deps);
        self.start_space_reclamation(node, deps);
        self.start_cluster_tasks(node, deps);
        self.start_observers(node, deps, &overview);

        if let Some(limits) = &self.client_limits {
            limits.report_rejections(node.instruments());
        }
        self.serve_clients(node, deps, overview, client_urls);
        self.start_token_sharing(node, deps);

        let Ids {
            cluster_id,
            member_id,
        } = node.inner.ids;
        tracing::info!(
            cluster_id = format!("{cluster_id:x}"),
            member_id = format!("{member_id:x}"),
            name = self.settings.name,
            clients = self.settings.client_urls.join(","),
            "serving"
        );
    }

    /// Installs the Raft service and the control calls on the peer port.
    fn serve_peers(&self, node: &Node, deps: &ServingDependencies, overview: &Overview) {
        let inner = &node.inner;
        let Ids {
            cluster_id,
            member_id,
        } = inner.ids;

        let heartbeats = HeartbeatResponder::new(inner.raft.clone(), inner.wal.clone());
        tasks::spawn_finite(
            node,
            "rollback-detection",
            self.fail_if_rolled_back(node, heartbeats.clone()),
        );

        let peer_service = PeerService {
            raft: inner.raft.clone(),
            store: inner.store.clone(),
            // Delivers events to watches.
            hub: inner.hub.clone(),
            proposer: inner.proposer.clone(),
            read_index: inner.read_index.clone(),
            leader_contact: inner.leader_contact.clone(),
            space: inner.space.clone(),
            // The votes and entries that peers have acknowledged, to detect a rolled-back disk.
            promises: deps.network.promises().clone(),
            peer_logs: inner.peer_logs.clone(),
            heartbeats,
            snapshot_receiver: SnapshotReceiver::default(),
            transfers: deps.network.snapshot_transfers().clone(),
            instruments: inner.instruments.clone(),
            readable_protocol: self.settings.readable_protocol(),
            append_streams: Default::default(),
            stop: closing::shutdown_token(&inner.raft),
        };

        let calls = self
            .control
            .register_calls(CallRegistry::for_running_node());
        let calls =
            corruption::register_rpcs(calls, cluster_id, inner.store.clone(), &self.term_history);
        let calls = rolled_back::register_handler(calls, cluster_id, &deps.network);
        let calls = self.start_fork_detection(node, &deps.survey, calls);
        // A duplicate is a second process that runs as the same member.
        let calls = self.duplicate_check(&deps.client).register_calls(calls);
        let calls = inner.lease_route.register_calls(calls);
        let calls = inner.leader_transfer.register_calls(calls);
        let calls = self.repair_server.register_calls(calls, &self.term_history);
        let calls = overview.register_handlers(calls);
        let calls = allowance::register_rpc(calls, cluster_id, &inner.space);
        let calls =
            archiver::unarchived::register_rpc(calls, node, &self.settings.archive_and_standby);
        let calls = tokens::exchange::register_rpc(calls, node);

        // Release 0.1.2 did not count memory towards the quota. A store that it has filled gets an
        // allowance, which is an amount of memory that is exempt.
        let allowance_task =
            allowance::start(node.clone(), deps.client.clone(), self.local_node.clone());
        tasks::spawn(node, "quota-allowance", allowance_task);

        // Requests below `path` go to `grpc`, and all others to `rest`.
        self.peer_port.set(Front {
            path: "/quorate.peer.v1.Peer/",
            grpc: peer_service.into_server(cluster_id, member_id),
            rest: calls
                .into_router()
                .merge(api::version_route(self.settings.etcd_version))
                .merge(deps.faults.clone().unwrap_or_default()),
        });

        let transfers = deps.network.snapshot_transfers().clone();
        let stop = self.stop_peers.clone();
        // Not spawned through `tasks`, because it must outlive Raft.
        inner.background.spawn(async move {
            stop.cancelled().await;
            transfers.close();
        });

        assert!(
            self.control
                .membership_handler
                .set(Arc::new(inner.membership.clone()))
                .is_ok(),
            "a node starts once"
        );
    }

    /// Registers this member's name and addresses with the cluster, and records it if the cluster
    /// refuses or removes the member.
    fn announce(&self, node: &Node, deps: &ServingDependencies, member: Member, is_joining: bool) {
        let inner = &node.inner;
        let Ids {
            cluster_id,
            member_id,
        } = inner.ids;
        let request = MemberRequest {
            speaks: ProtocolRange::CURRENT,
            cluster_id,
            node_id: member_id,
            member,
            join: is_joining,
            // The announcer updates this before it sends the request.
            receives_heartbeats: false,
        };
        let announcer = Announcer {
            membership: inner.membership.clone(),
            request,
            local: self.local_node.clone(),
            bootstrap: self.settings.bootstrap.clone(),
            leader_contact: inner.leader_contact.clone(),
            network: deps.network.clone(),
            survey: deps.survey.clone(),
        };

        let rejection_tx = inner.rejection.clone();
        let local = self.local_node.clone();
        let read_index = inner.read_index.clone();
        tasks::spawn_finite(node, "announcement", async move {
            let reason = announcer.run().await;
            read_index.mark_removed();
            if reason == JoinRejection::Removed
                && let Err(error) = block_in_place(|| {
                    // If this node had asked to leave, and stopped before the response arrived, it
                    // has left. That allows emptying the directory, so it is not recorded if the
                    // directory may hold writes that the cluster lacks.
                    local.lock().update(|identity| {
                        identity.removed = true;
                        identity.left = identity.leaving && !identity.may_be_last_copy;
                    })
                })
            {
                tracing::warn!(%error, "cannot record the removal");
            }
            rejection_tx.send_replace(Some(reason));
        });
    }

    /// Starts the election timer and automatic membership changes.
    fn start_elections_and_autopilot(&self, node: &Node) {
        let inner = &node.inner;
        let leader_transfer = inner.leader_transfer.clone();
        let (heartbeat_interval, election_timeout) = self.settings.raft_timing();
        tasks::spawn(
            node,
            "elections",
            elections::run(
                inner.raft.clone(),
                inner.leader_contact.clone(),
                inner.peer_logs.clone(),
                heartbeat_interval,
                election_timeout,
                node.timer(),
                move || leader_transfer.campaign_delay(),
            ),
        );

        tasks::spawn(node, "autopilot", inner.membership.clone().run_autopilot());
    }

    /// Starts the tasks that monitor, verify, repair and compact the store. `erase` removes
    /// compacted data from its files, and `scrub` verifies checksums.
    fn start_store_maintenance(&self, node: &Node, deps: &ServingDependencies) {
        let inner = &node.inner;
        let dir = self.settings.data_dir.clone();
        let archive_options = self.settings.archive_and_standby.clone();
        // With an archive, this task keeps compacted revisions on disk until they are archived.
        if let Some(task) =
            archiver::unarchived::start(node.clone(), archive_options, deps.client.clone(), &dir)
        {
            tasks::spawn(node, "unarchived-revisions", task);
        }

        tasks::spawn(
            node,
            "disk-space",
            inner
                .space
                .clone()
                .run(dir, deps.free_bytes.clone(), node.timer()),
        );
        tasks::spawn(node, "alarms", alarms::run(node.clone()));
        tasks::spawn(
            node,
            "erase",
            erase::run(inner.store.clone(), deps.unix_time.clone()),
        );
        tasks::spawn(
            node,
            "scrub",
            scrub::run(inner.store.clone(), deps.unix_time.clone()),
        );

        let repairer = Repairer {
            node: node.clone(),
            client: deps.client.clone(),
            local: self.local_node.clone(),
            repair_timeout: deps.repair_timeout,
        };
        tasks::spawn(node, "store-repair", repairer.run());

        if let Some(policy) = self.settings.compaction_policy() {
            let dir = self.settings.data_dir.clone();
            let options = self.settings.archive_and_standby.clone();
            tasks::spawn(
                node,
                "auto-compaction",
                compaction::run(node.clone(), policy, options, dir, deps.unix_time.clone()),
            );
        }
    }

    /// Starts scheduled backups, the archiver and standby replication. Full backups are throttled
    /// in favour of writes.
    fn start_backups_and_replication(&self, node: &Node, deps: &ServingDependencies) {
        if let Some(schedule) = self.settings.backups.clone() {
            tasks::spawn(
                node,
                "scheduled-backups",
                node.after_revision_skip(schedule::run(
                    node.clone(),
                    schedule,
                    self.settings.archive_and_standby.clone(),
                    deps.network.snapshot_transfers().write_stats(),
                )),
            );
        }

        let options = &self.settings.archive_and_standby;
        if let Some(archive) = options.archive.clone() {
            let writes = deps.network.snapshot_transfers().write_stats();
            let archiver = archiver::run(node.clone(), archive, options.clone(), writes);
            // The archiver compresses, hashes and encrypts megabytes at a time, for which requests
            // must not wait.
            tasks::spawn_on_own_thread(node, "archiver", node.after_revision_skip(archiver));
        }
        tasks::spawn(
            node,
            "archive-policy",
            archiver::policy::run(node.clone(), options.clone()),
        );

        tasks::spawn(
            node,
            "standby-replication",
            replication::driver::run(
                node.clone(),
                options.clone(),
                self.settings.data_dir.clone(),
            ),
        );
    }

    /// Starts the task that compares this member's data with that of the others.
    fn start_corruption_checks(&self, node: &Node, deps: &ServingDependencies) {
        let checks = self.settings.corruption_checks;
        let task = corruption::run(node.clone(), deps.client.clone(), checks);
        // Without an interval, there are no periodic checks, so the task is expected to end.
        if checks.interval.is_some() {
            tasks::spawn(node, "corruption-checks", task);
        } else {
            tasks::spawn_finite(node, "initial-corruption-check", task);
        }
    }

    /// Starts the tasks that delete compacted revisions (`sweep`), and that purge the log when it
    /// is too large or has unreadable entries.
    fn start_space_reclamation(&self, node: &Node, deps: &ServingDependencies) {
        let inner = &node.inner;
        tasks::spawn(
            node,
            "sweep",
            sweep::sweep(inner.store.clone(), inner.space.quota_bytes(), node.timer()),
        );

        tasks::spawn(
            node,
            "log-size",
            log_size::limit_log_size(
                inner.raft.clone(),
                inner.wal.clone(),
                inner.store.clone(),
                inner.space.clone(),
                deps.network.clone(),
                self.settings.log_bytes_max,
                node.timer(),
            ),
        );
        tasks::spawn(
            node,
            "unreadable-log",
            unreadable_log::run(
                inner.raft.clone(),
                inner.wal.clone(),
                inner.store.clone(),
                deps.network.clone(),
                node.timer(),
            ),
        );
    }

    /// Starts the tracking of peers' addresses and versions, lease expiry, health monitoring and
    /// leader transfer.
    fn start_cluster_tasks(&self, node: &Node, deps: &ServingDependencies) {
        let inner = &node.inner;
        tasks::spawn(
            node,
            "peer-addresses",
            deps.network
                .clone()
                .refresh_dns_cache(self.settings.name_resolver.clone()),
        );
        tasks::spawn_finite(
            node,
            "fencing",
            fencing::poll_unresponsive_members(
                node.clone(),
                deps.client.clone(),
                self.local_node.clone(),
            ),
        );

        tasks::spawn(node, "protocol-versions", inner.releases.clone().run());
        tasks::spawn(
            node,
            "rollback",
            rollback::run(node.clone(), deps.network.clone()),
        );
        tasks::spawn_finite(node, "format-upgrade", format::upgrade(node.clone()));

        let expiry = LeaseExpirer {
            keeper: inner.lease_route.keeper().clone(),
            proposer: inner.proposer.clone(),
            leader_transfer: inner.leader_transfer.clone(),
            cluster_config: inner.cluster_config.clone(),
            term_history: self.term_history.clone(),
        };
        tasks::spawn(node, "lease-expiry", expiry.run());
        tasks::spawn(
            node,
            "leader-loss",
            leader_changes::detect_leader_loss(inner.leadership.clone()),
        );

        let monitor = HealthMonitor {
            raft: inner.raft.clone(),
            network: deps.network.clone(),
            wal: inner.wal.clone(),
            store: inner.store.clone(),
            space: inner.space.clone(),
            leader_contact: inner.leader_contact.clone(),
            leadership: inner.leadership.clone(),
            read_index: inner.read_index.clone(),
            progress: inner.progress.clone(),
            leader_transfer: inner.leader_transfer.clone(),
            membership: inner.membership.clone(),
        };
        tasks::spawn(node, "health-monitor", monitor.run());

        let leader_transfer = inner.leader_transfer.clone();
        tasks::spawn(
            node,
            "leader-transfer",
            leader_transfer.run(inner.leader_contact.clone(), inner.leadership.clone()),
        );
    }

    /// Starts the tasks that record events, findings, leader changes and the member list.
    fn start_observers(&self, node: &Node, deps: &ServingDependencies, overview: &Overview) {
        let inner = &node.inner;
        tasks::spawn(
            node,
            "event-recorder",
            contain_panics(overview::record_events(
                node.clone(),
                self.settings.name.clone(),
            )),
        );
        tasks::spawn(
            node,
            "event-sharing",
            contain_panics(overview.clone().share_events()),
        );

        if self.settings.runs_diagnostics {
            tasks::spawn(
                node,
                "diagnosis",
                contain_panics(overview.clone().run_diagnosis()),
            );
        }

        tasks::spawn(
            node,
            "leader-changes",
            leader_changes::count_leader_changes(inner.raft.clone()),
        );
        tasks::spawn(
            node,
            "member-cache",
            member_cache::run_member_cache(
                inner.raft.clone(),
                deps.network.clone(),
                self.local_node.clone(),
            ),
        );
    }

    /// Builds the client API, which is opened to clients once the node has caught up.
    fn serve_clients(
        &self,
        node: &Node,
        deps: &ServingDependencies,
        overview: Overview,
        client_urls: Vec<String>,
    ) {
        let profile = api::EtcdProfile {
            version: self.settings.etcd_version,
            initial_corrupt_check: self.settings.corruption_checks.at_start,
        };
        let is_demo = deps.faults.is_some();
        let service = api::client_port(node.clone(), overview, profile, is_demo);
        self.admission.start(node.clone(), service.clone());

        tasks::spawn_finite(
            node,
            "client-admission",
            readiness::admit_clients_when_ready(
                node.clone(),
                client_urls,
                readiness::StartupChecks::new(&self.settings, &self.tls),
                self.client_port.clone(),
                service,
                self.admission.clone(),
            ),
        );
        tasks::spawn_finite(
            node,
            "service-manager",
            // Tells systemd that the node is up and still works.
            service_manager::report_health(node.clone()),
        );
    }

    /// Starts the tasks that exchange and save which tokens are in use.
    fn start_token_sharing(&self, node: &Node, deps: &ServingDependencies) {
        let exchange = tokens::exchange::run(node.clone(), deps.client.clone());
        tasks::spawn(node, "token-exchange", exchange);

        let initial_fetch = tokens::exchange::fetch_at_start(node.clone());
        tasks::spawn_finite(node, "first-token-exchange", initial_fetch);

        let save_task = tokens::file::run(node.clone(), self.settings.data_dir.clone());
        tasks::spawn(node, "token-file", save_task);
    }

    fn node_environment(&self, free_bytes: FreeBytesFn) -> NodeEnvironment {
        NodeEnvironment {
            data_dir: self.settings.data_dir.clone(),
            shares_data_dir: self.settings.shares_data_dir,
            free_bytes,
            free_inodes: self.settings.free_inodes,
            sample_resources: self.settings.sample_resources,
            clients: self
                .client_limits
                .as_ref()
                .map(|limits| limits.clients().clone()),
            name_resolver: self.settings.name_resolver.clone(),
            certificates: self.tls.clone(),
            settings: self.settings.cluster_wide_flags(),
            compaction: self.settings.compaction_policy(),
        }
    }

    /// Starts the tasks that compare the log with those of the other members, and adds the call
    /// with which they do the same.
    fn start_fork_detection(
        &self,
        node: &Node,
        survey: &LogSurvey,
        calls: CallRegistry,
    ) -> CallRegistry {
        let (heartbeat_interval, _) = self.settings.raft_timing();
        tasks::spawn(
            node,
            "fork-detection",
            forks::run(node.clone(), survey.clone(), heartbeat_interval),
        );
        tasks::spawn(
            node,
            "term-history",
            forks::save_terms(self.term_history.clone(), self.local_node.clone()),
        );

        let node = node.clone();
        log_survey::register_calls(
            calls,
            &self.term_history,
            &self.local_node,
            move |cluster_id| (cluster_id == node.identity().cluster_id).then(|| node.log_report()),
        )
    }
}
