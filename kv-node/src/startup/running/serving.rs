//! Starts the APIs and the background tasks.

use std::{sync::Arc, time::Duration};

use axum::Router;
use futures::future::BoxFuture;
use kv_process::panics::contained;

use super::{Running, opening, rolled_back, service_manager};
use crate::{
    api::{self, server::switch::Front},
    cluster::{
        control::{Calls, ControlClient, MemberRequest, Speaks},
        lease::expire::Expiry,
        log_survey::{self, LogSurvey},
        membership::{Announced, Refused, copies},
        monitor::Monitor,
    },
    consensus::{
        peer::{network::Network, service::PeerService},
        raft::{
            Raft, closing, elections,
            heartbeats::Answerer,
            leader_changes,
            snapshot_transfer::{receive::Arrivals, writes::Writes},
        },
    },
    data_dir::quota::FreeBytes,
    node::{
        Ids, Node, archiver,
        maintenance::{
            alarms, allowance, compaction, corruption, erase, forks, format, log_size, repair::Repairer,
            schedule, scrub, sweep, unreadable_log,
        },
        replication,
    },
    overview::{self, Machine, Overview},
    runtime::{
        blocking::{block_in_place, on_own_thread},
        wall_clock::UnixClock,
    },
};

/// What the APIs and background tasks need besides the [`Node`].
pub(super) struct Around {
    pub(super) network: Network,
    pub(super) client: ControlClient,
    pub(super) survey: LogSurvey,
    pub(super) free_bytes: FreeBytes,
    pub(super) unix_time: UnixClock,
    /// See [`Repairer::patience`].
    pub(super) patience: Duration,
    /// The route that injects faults, on a node of the demo.
    pub(super) faults: Option<Router>,
}

impl Running {
    /// Starts to serve peers and clients, and starts the background tasks.
    pub(super) fn serve(&self, node: &Node, around: Around, join: bool) {
        let Around {
            network,
            client,
            survey,
            free_bytes,
            unix_time,
            patience,
            faults,
        } = around;
        let machine = self.machine(free_bytes.clone());
        let overview = Overview::new(node.clone(), network.clone(), client.clone(), machine);
        let inner = &node.inner;
        let Ids {
            cluster_id,
            member_id,
        } = inner.ids;
        let heartbeats = Answerer::new(inner.raft.clone(), inner.wal.clone());
        self.background(node, self.fail_if_rolled_back(node, heartbeats.clone()));
        let peer = PeerService {
            raft: inner.raft.clone(),
            store: inner.store.clone(),
            hub: inner.hub.clone(),
            proposer: inner.proposer.clone(),
            read_index: inner.read_index.clone(),
            heard: inner.heard.clone(),
            space: inner.space.clone(),
            promises: network.promises().clone(),
            peer_logs: inner.peer_logs.clone(),
            heartbeats,
            arrivals: Arrivals::default(),
            transfers: network.transfers().clone(),
            instruments: inner.instruments.clone(),
            appending: Default::default(),
            stop: closing::token(&inner.raft),
        };
        let calls = self.control.add_to(Calls::when_up());
        let calls = corruption::add_to(calls, cluster_id, inner.store.clone(), &self.history);
        let calls = rolled_back::add_to(calls, cluster_id, &network);
        let calls = self.watch_for_forks(node, &survey, calls);
        let calls = inner.leases.add_to(calls);
        let calls = inner.leader_transfer.add_to(calls);
        let calls = self.lender.add_to(calls, &self.history);
        let calls = overview.add_to(calls);
        let calls = allowance::add_to(calls, cluster_id, &inner.space);
        let reviews = allowance::start(node.clone(), client.clone(), self.local.clone());
        self.background(node, reviews);
        self.peers.set(Front {
            path: "/quorate.peer.v1.Peer/",
            grpc: peer.into_server(cluster_id, member_id),
            rest: calls
                .router()
                .merge(api::version_route(self.settings.etcd_version))
                .merge(faults.clone().unwrap_or_default()),
        });
        let transfers = network.transfers().clone();
        let stop = self.stop_peers.clone();
        inner.background.spawn(async move {
            stop.cancelled().await;
            transfers.close();
        });
        let membership = inner.membership.clone();
        assert!(
            self.control.members.set(Arc::new(membership.clone())).is_ok(),
            "a node starts once"
        );
        let member = self.local.lock().seen().member;
        let client_urls = member.client_urls.clone();
        let request = MemberRequest {
            speaks: Speaks::OURS,
            cluster_id,
            node_id: member_id,
            member,
            join,
        };
        let announced = Announced {
            membership: membership.clone(),
            request,
            local: self.local.clone(),
            bootstrap: self.settings.bootstrap.clone(),
            heard: inner.heard.clone(),
            network: network.clone(),
            survey,
        };
        let refused = inner.refused.clone();
        let local = self.local.clone();
        let read_index = inner.read_index.clone();
        self.background(node, async move {
            let why = announced.keep().await;
            read_index.note_removal();
            if why == Refused::Removed
                && let Err(error) = block_in_place(|| {
                    // If this node had asked to leave, and stopped before the response arrived, it has left.
                    local.lock().update(|identity| {
                        (identity.removed, identity.left) = (true, identity.leaving);
                    })
                })
            {
                tracing::warn!(%error, "cannot record the removal");
            }
            refused.send_replace(Some(why));
        });
        let leader_transfer = inner.leader_transfer.clone();
        let campaign_delay = move || leader_transfer.campaign_delay();
        self.background(
            node,
            elections::run(
                inner.raft.clone(),
                inner.heard.clone(),
                inner.peer_logs.clone(),
                self.settings.timing(),
                campaign_delay,
            ),
        );
        self.background(node, membership.pilot());
        let dir = self.settings.data_dir.clone();
        self.background(node, inner.space.clone().watch(dir, free_bytes));
        self.background(node, alarms::run(node.clone()));
        self.background(node, erase::run(inner.store.clone(), unix_time.clone()));
        self.background(node, scrub::run(inner.store.clone(), unix_time.clone()));
        let repairer = Repairer {
            node: node.clone(),
            client: client.clone(),
            local: self.local.clone(),
            patience,
        };
        self.background(node, repairer.run());
        if let Some(retention) = self.settings.retention {
            let dir = self.settings.data_dir.clone();
            self.background(node, compaction::run(node.clone(), retention, dir, unix_time));
        }
        if let Some(schedule) = self.settings.backups.clone() {
            self.background(
                node,
                schedule::run(
                    node.clone(),
                    schedule,
                    self.settings.copies.clone(),
                    network.transfers().writes(),
                ),
            );
        }
        self.start_copies(node, network.transfers().writes());
        let checks = self.settings.corruption_checks;
        self.background(node, corruption::run(node.clone(), client, checks));
        self.background(node, sweep::sweep(inner.store.clone(), inner.space.quota_bytes()));
        self.background(
            node,
            log_size::bound_log(
                inner.raft.clone(),
                inner.wal.clone(),
                inner.store.clone(),
                inner.space.clone(),
                network.clone(),
                self.settings.log_bytes_max,
            ),
        );
        self.background(
            node,
            unreadable_log::run(
                inner.raft.clone(),
                inner.wal.clone(),
                inner.store.clone(),
                network.clone(),
            ),
        );
        self.background(
            node,
            network.clone().remember_addresses(self.settings.names.clone()),
        );
        self.background(node, inner.releases.clone().follow());
        self.background(node, format::upgrade(node.clone()));
        let expiry = Expiry {
            keeper: inner.leases.keeper().clone(),
            proposer: inner.proposer.clone(),
            leader_transfer: inner.leader_transfer.clone(),
        };
        self.background(node, expiry.run());
        self.background(node, leader_changes::notice_no_leader(inner.leadership.clone()));
        let monitor = Monitor {
            raft: inner.raft.clone(),
            network: network.clone(),
            wal: inner.wal.clone(),
            store: inner.store.clone(),
            space: inner.space.clone(),
            heard: inner.heard.clone(),
            leadership: inner.leadership.clone(),
            read_index: inner.read_index.clone(),
            progress: inner.progress.clone(),
            leader_transfer: inner.leader_transfer.clone(),
            membership: inner.membership.clone(),
        };
        self.background(node, monitor.run());
        let leader_transfer = inner.leader_transfer.clone();
        self.background(
            node,
            leader_transfer.run(inner.heard.clone(), inner.leadership.clone()),
        );
        self.background(
            node,
            contained(overview::record(node.clone(), self.settings.name.clone())),
        );
        self.background(node, contained(overview.clone().share_events()));
        if self.settings.diagnoses {
            self.background(node, contained(overview.clone().diagnose()));
        }
        self.background(node, leader_changes::count_leader_changes(inner.raft.clone()));
        self.background(
            node,
            copies::remember_members(inner.raft.clone(), network, self.local.clone()),
        );
        let profile = api::EtcdProfile {
            version: self.settings.etcd_version,
            checks_at_start: checks.at_start,
        };
        let service = api::client_port(node.clone(), overview, profile, faults.is_some());
        self.admission.start(node.clone(), service.clone());
        self.background(
            node,
            opening::open(
                node.clone(),
                client_urls,
                self.clients.clone(),
                service,
                self.admission.clone(),
            ),
        );
        self.background(node, service_manager::inform(node.clone()));
        tracing::info!(
            cluster_id = format!("{cluster_id:x}"),
            member_id = format!("{member_id:x}"),
            name = self.settings.name,
            clients = self.settings.client_urls.join(","),
            "serving"
        );
    }

    fn machine(&self, free_bytes: FreeBytes) -> Machine {
        Machine {
            data_dir: self.settings.data_dir.clone(),
            free_bytes,
            free_inodes: self.settings.free_inodes,
            resources: self.settings.resources,
            clients: self.connections.clone(),
            names: self.settings.names.clone(),
            certificates: self.tls.clone(),
            settings: self.settings.shared(),
            compacts: self.settings.retention.is_some(),
        }
    }

    /// Starts the tasks that compare the log with those of the other members, and adds the call with which they do the same.
    fn watch_for_forks(&self, node: &Node, survey: &LogSurvey, calls: Calls) -> Calls {
        let (heartbeat, _) = self.settings.timing();
        self.background(node, forks::run(node.clone(), survey.clone(), heartbeat));
        self.background(node, forks::save_terms(self.history.clone(), self.local.clone()));
        let node = node.clone();
        log_survey::add_to(calls, &self.history, &self.local, move |cluster_id| {
            (cluster_id == node.identity().cluster_id).then(|| node.log_report())
        })
    }

    /// Starts the archiver and replication. Full backups give way to `writes`.
    fn start_copies(&self, node: &Node, writes: Writes) {
        let options = &self.settings.copies;
        if let Some(archive) = options.archive.clone() {
            let archiver = archiver::run(node.clone(), archive, options.clone(), writes);
            // It compresses, hashes and encrypts megabytes at a time, for which requests must not wait.
            let task = until_closed(Box::pin(archiver), node.inner.raft.clone());
            node.inner.background.spawn(on_own_thread(Box::pin(task)));
        }
        self.background(node, archiver::policy::run(node.clone(), options.clone()));
        self.background(
            node,
            replication::driver::run(node.clone(), options.clone(), self.settings.data_dir.clone()),
        );
    }

    fn background(&self, node: &Node, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed first, so that tokio's code for a task is compiled once and not for each caller.
        let task = until_closed(Box::pin(task), node.inner.raft.clone());
        node.inner.background.spawn(task);
    }
}

async fn until_closed(task: BoxFuture<'static, ()>, raft: Raft) {
    closing::unless_closed(&raft, task).await;
}
