//! A running node, as its APIs and tests use it, and its background work.
//! [`crate::startup::running`] starts it.
//!
//! May import `cluster` and the layers below it.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | [`Node`] |
//! | `maintenance` | compaction, backups, alarms, comparing members |
//! | `archiver`, `replication` | the archive; following another cluster as a standby, and taking over |
//! | `cluster_config`, `change_stream` | shared by the archiver and replication: the lineage, options and change stream |
//! | `leases` | lease counts by client, and the limit on leases without keys |
//! | `tokens` | tells the other members which tokens are in use |
//! | `env`, `faults` | the disk, network and clocks that a node is given, and how the demo breaks them |

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use kv_archive::ParentHistory;
use kv_core::{Alarm, AlarmKind, Caller, Command, Outcome, Source};
use kv_store::{Store, StoreFault, TimeResolver};
use kv_wal::Wal;
use openraft::{ServerState, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) mod archiver;
pub(crate) mod change_stream;
pub(crate) mod cluster_config;
pub(crate) mod env;
#[cfg(feature = "faults")]
pub(crate) mod faults;
pub(crate) mod features;
mod leases;
pub(crate) mod maintenance;
pub(crate) mod replication;
mod token_salt;
pub(crate) mod tokens;

use crate::{
    cluster::{
        control::LocalNode,
        leader_transfer::LeaderTransfer,
        lease::{renew::LeaseRenewer, route::LeaseRouter},
        membership::{JoinRejection, Membership, rules::Change},
        releases::VersionTracker,
        status::{Check, MemberInfo, Status, alarm_text},
    },
    consensus::{
        clock::ClusterClock,
        health::local::LocalProgress,
        raft::{
            Raft,
            forks::PeerLogs,
            leader::{LeaderContact, Leadership},
            roles::RoleWatcher,
            transfer,
        },
        read_index::ReadIndex,
        write::propose::Proposer,
    },
    data_dir::{last_error::LastError, quota::SpaceMonitor},
    format::types::AppliedClusterConfig,
    runtime::{shared::Shared, timer::CoalescingTimer},
    security::auth::Authenticator,
    telemetry::{audit::AuditLog, instruments::Instruments},
    watch::Hub,
};

pub(crate) use crate::cluster::membership::{changes::ChangeError, rules::Changed};
pub(crate) use crate::{consensus::read_index::ReadBarrierError, format::types::ProposeError};

/// Maximum number of requests that wait for a leader. Further ones are rejected at once.
pub(crate) const LEADER_WAITS_MAX: usize = 8192;

/// The IDs of a node and its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ids {
    /// The cluster.
    pub cluster_id: u64,
    /// The member.
    pub member_id: u64,
}

/// Limits for requests.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum size of a request.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// Maximum duration of a request.
    pub request_timeout: Duration,
}

/// A running node. Clones share it.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Shared<NodeInner>,
}

/// The state that the clones of a [`Node`] share.
pub(crate) struct NodeInner {
    pub(crate) ids: Ids,
    pub(crate) limits: Limits,
    pub(crate) lease_ttl_s_min: i64,
    /// Replaces the limit that follows from the quota.
    pub(crate) keyless_leases_max: Option<u64>,
    pub(crate) leadership: Leadership,
    /// When this node last heard from the leader.
    pub(crate) leader_contact: LeaderContact,
    /// What the other members report about their logs, to detect conflicting histories.
    pub(crate) peer_logs: PeerLogs,
    /// The stored identity. Weak, because it holds the lock of the data directory.
    pub(crate) local_node: Weak<Mutex<LocalNode>>,
    pub(crate) raft: Raft,
    pub(crate) wal: Wal,
    pub(crate) store: Store,
    pub(crate) authenticator: Authenticator,
    pub(crate) tokens: tokens::TokenSharing,
    /// Delivers events to watches.
    pub(crate) hub: Hub,
    pub(crate) watch_progress_interval: Duration,
    /// Whether the node has begun to serve clients.
    pub(crate) is_serving: watch::Sender<bool>,
    /// Limits the requests that wait for a leader to [`LEADER_WAITS_MAX`].
    pub(crate) leader_waits: Semaphore,
    pub(crate) leader_transfer: LeaderTransfer,
    pub(crate) proposer: Proposer,
    pub(crate) read_index: ReadIndex,
    pub(crate) clock: ClusterClock,
    pub(crate) renewer: LeaseRenewer,
    /// Asks the leader about leases.
    pub(crate) lease_route: LeaseRouter,
    /// Which releases the other members run.
    pub(crate) releases: VersionTracker,
    /// `--compatible-with`: the earlier release that must remain able to run this member.
    pub(crate) compatible_with: Option<String>,
    /// Tracks the quota and the free disk space.
    pub(crate) space: SpaceMonitor,
    pub(crate) membership: Membership,
    pub(crate) instruments: Instruments,
    pub(crate) audit: Option<AuditLog>,
    pub(crate) archive_and_standby_status: change_stream::ArchiveAndStandbyStatus,
    /// The cluster that this one is a standby of, according to the locally applied state.
    pub(crate) source: watch::Receiver<Option<Source>>,
    pub(crate) cluster_config: watch::Receiver<AppliedClusterConfig>,
    /// The backup or archive position from which the data directory was restored.
    pub(crate) restored_from: Option<ParentHistory>,
    /// When this node was last known to lead, if it has an archive.
    pub(crate) last_led_at: Mutex<Option<Instant>>,
    /// Maps revisions to the times at which they were written. Locked while it reads new ones.
    pub(crate) revision_times: Mutex<TimeResolver>,
    /// Whether the node was started with `--standby-of`, which names the source to replicate.
    pub(crate) has_standby_of_flag: bool,
    pub(crate) started_at: Instant,
    /// For how long the log and the store have made no progress.
    pub(crate) progress: Arc<Mutex<LocalProgress>>,
    pub(crate) background: TaskTracker,
    pub(crate) stop: CancellationToken,
    /// Why the cluster rejected this node, if it did.
    pub(crate) rejection: watch::Sender<Option<JoinRejection>>,
    /// Why the node must restart, such as to replace its store.
    pub(crate) restart_reason: OnceLock<String>,
    /// The last disk error.
    pub(crate) last_error: LastError,
}

/// Error message of a removed member.
pub(crate) const REMOVED_MESSAGE: &str = "this member was removed from its cluster, and its data directory cannot be used again: \
    to bring the machine back, move the directory aside and let it join as a new member";

/// Pause before looking for a leader again, unless the leader changes earlier.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often to check whether the store or the log has failed. Without writes, nothing else would
/// notice.
const STORE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Node {
    /// Proposes a validated command on behalf of the node itself, without a permission check, and
    /// waits until it is applied.
    ///
    /// # Errors
    /// See [`ProposeError`], which says whether the command may have been executed.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let no_address = String::new();
        let command = self.attach_origin(command, Caller::Node, no_address);
        self.propose_with_origin(&command, deadline).await
    }

    /// Attaches the caller, its address and the current time to a command.
    pub(crate) fn attach_origin(
        &self,
        command: Command,
        caller: Caller,
        address: String,
    ) -> Command {
        self.inner.proposer.with_origin(command, caller, address)
    }

    /// Like [`Node::propose`], for the result of [`Node::attach_origin`]. The caller's permissions
    /// are checked when it is applied.
    ///
    /// # Errors
    /// As [`Node::propose`].
    pub(crate) async fn propose_with_origin(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        self.inner.proposer.propose(command, deadline).await
    }

    /// Identifies callers by their tokens.
    pub(crate) fn authenticator(&self) -> &Authenticator {
        &self.inner.authenticator
    }

    /// Waits until this node has applied everything acknowledged before the call.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), ReadBarrierError> {
        self.inner.read_index.barrier(deadline).await
    }

    /// Like [`Node::read_barrier`], and also waits until [`Node::members`] includes every change
    /// acknowledged before the call.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn members_barrier(&self, deadline: Instant) -> Result<(), ReadBarrierError> {
        self.read_barrier(deadline).await?;
        self.inner.read_index.wait_for_metrics(deadline).await
    }

    /// Waits until this node has applied everything that it acknowledged before it was started.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn startup_barrier(&self, deadline: Instant) -> Result<(), ReadBarrierError> {
        self.inner.read_index.ensure_caught_up(deadline).await
    }

    /// Whether [`Node::startup_barrier`] would not wait.
    pub(crate) fn has_passed_startup_barrier(&self) -> bool {
        self.inner.read_index.has_caught_up()
    }

    /// Whether this node has begun to serve clients.
    pub fn is_serving(&self) -> bool {
        *self.inner.is_serving.borrow()
    }

    /// Waits until this node serves clients. Returns `false` at the deadline, and earlier if it
    /// finds no leader or stops.
    pub(crate) async fn wait_until_serving(&self, deadline: Instant) -> bool {
        let mut is_serving = self.inner.is_serving.subscribe();
        loop {
            tokio::select! {
                biased;
                result = is_serving.wait_for(|is_serving| *is_serving) => return result.is_ok(),
                () = self.inner.stop.cancelled() => return false,
                () = tokio::time::sleep_until(deadline.min(self.election_deadline())) => {}
            }

            if Instant::now() >= deadline || self.leader().is_none() {
                return false;
            }
        }
    }

    /// Waits until this node has a leader that it can use. Returns `false` at the deadline, if the
    /// node stops, or if too many requests wait.
    ///
    /// The conditions depend on the time since the leader's last response, so no event announces
    /// them. They are checked at each tick.
    pub(crate) async fn wait_for_usable_leader(&self, deadline: Instant) -> bool {
        let Ok(_permit) = self.inner.leader_waits.try_acquire() else {
            return false;
        };

        let leadership = &self.inner.leadership;
        while Instant::now() < deadline && !self.inner.stop.is_cancelled() {
            tokio::time::sleep_until(deadline.min(Instant::now() + leadership.tick_interval()))
                .await;
            if self.no_leader_reason().is_none() && !leadership.is_isolated() {
                return true;
            }
        }
        false
    }

    /// How long a request may wait for a leader. The formula is that of etcd.
    pub(crate) fn leader_wait_max(&self) -> Duration {
        self.limits().request_timeout + 2 * self.inner.leadership.election_timeout()
    }

    /// The cluster clock, by which leases expire, in milliseconds. Never ahead of the leader's.
    pub fn clock_ms(&self) -> u64 {
        self.inner.clock.now_ms()
    }

    /// The shortest TTL of a lease in seconds. Shorter ones are raised to it.
    pub(crate) fn lease_ttl_s_min(&self) -> i64 {
        self.inner.lease_ttl_s_min
    }

    /// Restarts a lease's TTL, together with all other waiting renewals, and returns it in seconds,
    /// or 0 if there is no such lease.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn renew_lease(&self, id: i64) -> Result<i64, ProposeError> {
        self.inner.renewer.renew(id).await
    }

    /// The milliseconds that each of these leases has left, according to the leader; `None` for
    /// those that do not exist. With at least one ID, it includes a [`Node::read_barrier`].
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub async fn leases_left_ms(&self, ids: &[i64]) -> Result<Vec<Option<u64>>, ReadBarrierError> {
        self.inner.lease_route.time_left_ms(ids).await
    }

    /// The applied state.
    pub fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Delivers events to watches.
    pub fn hub(&self) -> &Hub {
        &self.inner.hub
    }

    /// Interval of progress notifications on idle watches.
    pub(crate) fn watch_progress_interval(&self) -> Duration {
        self.inner.watch_progress_interval
    }

    /// The leader, if it has recently shown signs of life.
    pub fn leader(&self) -> Option<u64> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.inner.leadership.live_leader_id(&metrics)
    }

    /// Whether there is a leader; waits for one that is being elected.
    pub(crate) async fn wait_for_leader(&self) -> bool {
        let mut leadership = self.inner.leadership.clone();
        let leader = leadership.retry_on_leader(
            leadership.retry_deadline(),
            LEADER_POLL_INTERVAL,
            |_| async { self.leader() },
        );
        let has_leader = leader.await.is_some();

        if has_leader {
            // Clear `leaderless` now, because the task that updates it notices a new leader only
            // later. While the flag is set, each new stream that requires a leader ends at once.
            // `take` resets the flag, and returns whether it was set and receivers must be woken.
            let leaderless = &self.inner.leadership.serving().leaderless;
            leaderless.send_if_modified(std::mem::take);
        }
        has_leader
    }

    /// Deadline for finding a leader, for a request that starts now.
    pub(crate) fn election_deadline(&self) -> Instant {
        self.inner.leadership.retry_deadline()
    }

    /// The latest leader known to this node, as `(term, leader ID)`. That leader may be dead.
    pub fn led(&self) -> Option<(u64, u64)> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .current_leader
            .map(|leader| (metrics.vote.leader_id.term, leader))
    }

    /// Reports whether there has been no leader for longer than an election takes.
    pub(crate) fn subscribe_leaderless(&self) -> watch::Receiver<bool> {
        self.inner.leadership.serving().leaderless.subscribe()
    }

    /// Whether there has been no leader for longer than an election takes, and there still is none.
    pub(crate) fn is_leaderless(&self) -> bool {
        let was_leaderless = *self.inner.leadership.serving().leaderless.borrow();
        was_leaderless && self.leader().is_none()
    }

    /// A token that is cancelled when the node begins to stop.
    pub(crate) fn shutdown_token(&self) -> CancellationToken {
        self.inner.stop.clone()
    }

    /// The log.
    pub fn wal(&self) -> &Wal {
        &self.inner.wal
    }

    /// The cluster ID and member ID.
    pub fn identity(&self) -> Ids {
        self.inner.ids
    }

    /// The measurements that are taken while the console or `top` is open.
    pub(crate) fn instruments(&self) -> &Instruments {
        &self.inner.instruments
    }

    /// The audit log, if there is one.
    pub(crate) fn audit(&self) -> Option<&AuditLog> {
        self.inner.audit.as_ref()
    }

    /// The time of day, in milliseconds since 1970.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.inner.instruments.timeline().now_ms()
    }

    /// Time since this node was started.
    pub(crate) fn uptime(&self) -> Duration {
        self.inner.started_at.elapsed()
    }

    /// Limits for requests.
    pub(crate) fn limits(&self) -> &Limits {
        &self.inner.limits
    }

    /// Raft's term, for response headers.
    pub fn term(&self) -> u64 {
        self.inner
            .raft
            .server_metrics()
            .borrow_watched()
            .vote
            .leader_id
            .term
    }

    /// Number of proposals waiting on this node.
    pub fn pending_proposals(&self) -> usize {
        self.inner.proposer.pending_count()
    }

    /// The current state of the node.
    pub fn status(&self) -> Status {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let store = &self.inner.store;
        let space = &self.inner.space;

        let mut errors = Vec::new();
        if let Err(fatal) = &metrics.running_state {
            errors.push(fatal.to_string());
        }
        let alarms = self.alarms();
        errors.extend(alarms.iter().map(alarm_text));
        let has_space_alarm = alarms
            .iter()
            .any(|alarm| alarm.member_id == metrics.id && alarm.kind == AlarmKind::NoSpace);
        // Writes are rejected even before the alarm is raised, and a full disk may have no room for
        // its entry.
        if space.is_exhausted() && !has_space_alarm {
            errors.push("NOSPACE".to_owned());
        }
        if let Some(damage) = store.damage() {
            errors.push(StoreFault::Damaged(damage).to_string());
        }

        let size = store.size().unwrap_or_default();
        Status {
            leader: self.inner.leadership.live_leader_id(&metrics),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: metrics.local_committed.map_or(0, |id| id.index),
            applied_index: metrics.last_applied.map_or(0, |id| id.index),
            is_learner: metrics.state == ServerState::Learner,
            db_size_bytes: size.disk_bytes,
            db_used_bytes: space.used_bytes(),
            quota_bytes: space.quota_bytes(),
            revision: store.revision(),
            errors,
        }
    }

    /// The raised alarms, according to the locally applied state.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.inner
            .store
            .with_state(|state| state.alarms().collect())
    }

    /// Whether this node rejects writes that grow the store, for lack of space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        self.inner.space.is_exhausted()
    }

    /// The members, sorted by ID.
    pub fn members(&self) -> Vec<MemberInfo> {
        MemberInfo::list(&self.inner.raft)
    }

    /// Whether the members contain this node with client URLs, which may be those of an earlier
    /// start.
    pub(crate) fn has_published_client_urls(&self) -> bool {
        self.members()
            .into_iter()
            .find(|member| member.id == self.inner.ids.member_id)
            .is_some_and(|member| !member.client_urls.is_empty())
    }

    /// Number of voting members.
    pub fn voters(&self) -> usize {
        // `Raft::voter_ids` would copy all members, and each write asks for this.
        let metrics = self.inner.raft.metrics();
        metrics
            .borrow_watched()
            .membership_config
            .voter_ids()
            .count()
    }

    /// Changes the membership, and waits until this node has applied the change, unless it is the
    /// one being removed.
    ///
    /// # Errors
    /// See [`ChangeError`], which says whether the change may have been made.
    pub async fn change_members(
        &self,
        change: Change,
        deadline: Instant,
    ) -> Result<Changed, ChangeError> {
        let changed = self
            .inner
            .membership
            .request_change(change, deadline)
            .await?;

        let is_still_member = changed
            .members
            .iter()
            .any(|member| member.id == self.identity().member_id);
        if is_still_member && self.members_barrier(deadline).await.is_err() {
            return Err(ChangeError::Unknown);
        }
        Ok(changed)
    }

    /// The membership of the cluster.
    pub fn membership(&self) -> &Membership {
        &self.inner.membership
    }

    /// Whether a member votes. A member that a client added as a voter only votes once it has
    /// caught up.
    pub(crate) fn is_voter(&self, id: u64) -> bool {
        transfer::is_voter(&self.inner.raft, id)
    }

    /// Transfers leadership to a voter, if this node leads. Returns `false` if `to` is not a voter,
    /// or has not taken over by the deadline.
    pub async fn transfer_leader(&self, to: u64, deadline: Instant) -> bool {
        let timeout = deadline.saturating_duration_since(Instant::now());
        transfer::transfer_leader(&self.inner.raft, to, timeout).await
    }

    /// Why this node has no usable leader; `None` if it leads or follows one.
    pub(crate) fn no_leader_reason(&self) -> Option<&'static str> {
        // A restarted node remembers the leader, but the leader may still be dialling the node's
        // old address. The node must not be ready until the leader has reached it, or a rolling
        // restart would continue while it does not count towards the quorum.
        let has_leader_contact = self.inner.leadership.has_contact_in_term(self.term());
        match self.leader() {
            _ if self.inner.peer_logs.history().is_outvoted() => {
                Some("the history of this member has forked from that of the cluster")
            }
            None => Some("no leader with a quorum"),
            Some(leader) if leader != self.inner.ids.member_id && !has_leader_contact => {
                Some("the leader has not reached this node yet")
            }
            Some(_) if self.inner.leadership.has_stalled_leader() => {
                Some("no leader with a quorum")
            }
            Some(_) => None,
        }
    }

    /// The conditions for being ready.
    pub fn checks(&self) -> Vec<Check> {
        let status = self.status();
        let raft_failure = self.raft_failure();
        let log_stats = self.inner.wal.stats();
        let stall_failure = log_stats
            .stalled_for
            .map(|duration| format!("the disk has been full for {} s", duration.as_secs()));
        let apply_failure = (self.inner.progress.lock())
            .apply_lag_reason(status.committed_index, status.applied_index);

        let check = |name, failure| Check { name, failure };
        let mut checks = vec![
            check("running", raft_failure),
            check("leader", self.no_leader_reason().map(str::to_owned)),
            check("caught_up", apply_failure),
            check("log", log_stats.failed.or(stall_failure)),
            check(
                "standby",
                (self.is_becoming_standby() || self.is_standby())
                    .then(|| "the cluster has not been promoted yet".to_owned()),
            ),
            check(
                "stopping",
                self.inner
                    .stop
                    .is_cancelled()
                    .then(|| "the node is stopping".to_owned()),
            ),
        ];
        // An empty cluster refuses clients while its archive may hold data that it has lost.
        checks.extend(archiver::empty_cluster::failed_check(self));
        checks
    }

    /// Resolves when the node can no longer run, with the reason.
    pub async fn failed(&self) -> String {
        // Watch the leader and the membership, which change far less often than Raft's metrics. The
        // channel closes when Raft stops.
        let mut roles = RoleWatcher::new(&self.inner.raft);
        let mut rejection = self.inner.rejection.subscribe();
        let mut next_store_check = Instant::now();

        loop {
            if let Some(reason) = self.raft_failure() {
                return reason;
            }
            match &*rejection.borrow_and_update() {
                Some(JoinRejection::Denied(reason)) => {
                    return format!("the cluster rejects this node: {reason}");
                }
                Some(JoinRejection::Removed) => return REMOVED_MESSAGE.to_owned(),
                None => {}
            }

            tokio::select! {
                changed = roles.changed() => if changed.is_err() {
                    return self.raft_failure().unwrap_or_else(|| "raft has stopped".to_owned());
                },
                _ = rejection.changed() => {}
                () = tokio::time::sleep_until(next_store_check) => {
                    if let Some(reason) = self.storage_failure() {
                        return reason;
                    }
                    next_store_check = self.timer().deadline(STORE_CHECK_INTERVAL);
                }
            }
        }
    }

    /// The timer for periodic tasks.
    pub(crate) fn timer(&self) -> CoalescingTimer {
        self.inner.leadership.timer()
    }

    /// The fatal error that has stopped Raft, if any.
    fn raft_failure(&self) -> Option<String> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string)
    }

    /// Why the store or the log has to be reopened. A full disk does not count, because
    /// writing resumes once there is space.
    fn storage_failure(&self) -> Option<String> {
        let write_fault = self.store().trouble();
        match write_fault {
            Some(StoreFault::NoSpace { .. }) | None => {
                let log_failure = self.wal().stats().failed;
                log_failure.or_else(|| self.inner.restart_reason.get().cloned())
            }
            Some(fault) => Some(fault.to_string()),
        }
    }
}
