//! The members of the cluster: joining, leaving, changing addresses, and changes requested by
//! clients.
//!
//! Only the leader changes the membership, one change at a time, because parallel changes could
//! leave a joint configuration behind. It first completes any change that a previous leader left
//! unfinished. Changes of voters are made with `retain` off, so that removed voters do not remain
//! as learners.
//!
//! | module | contents |
//! | --- | --- |
//! | `rules` | which changes are allowed (no I/O) |
//! | `admission` | which nodes may join without having been added (no I/O) |
//! | `changes` | changes requested by clients, on any node |
//! | `autopilot` | changes that the leader makes automatically (no I/O) |
//! | `health` | how long members have been silent, and whether their logs keep up |
//! | `autopilot_runner` | carries out the decisions of `autopilot` |
//! | `report`, `reporting` | a report on the members and autopilot's decisions for operators |
//! | `announce` | registers this node with the cluster, and detects when it was removed |
//! | `incumbents` | keeps a node from taking the ID or the name of a member that still responds |
//! | `forked` | records which members have a forked history |
//! | `moves` | follows members to the addresses that clients have given them |
//! | `member_cache` | passes the member list to the network layer, and saves it on disk |
//!
//! A history has forked if its committed entries differ from the cluster's.

mod admission;
mod announce;
pub(crate) mod autopilot;
mod autopilot_runner;
pub(crate) mod changes;
mod forked;
mod health;
mod incumbents;
pub(crate) mod member_cache;
mod moves;
pub(crate) mod report;
mod reporting;
pub(crate) mod rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use kv_core::AlarmKind;
use kv_store::Store;
use openraft::{
    ChangeMembers, Instant as _, RaftMetrics, ReadPolicy,
    async_runtime::watch::WatchReceiver,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
    metrics::RaftServerMetrics,
};
use tokio::{
    sync::{Mutex, Notify, OwnedMutexGuard},
    time::Instant,
};

use super::control::{
    ChangeResponse, ControlClient, MemberRequest, MemberResponse, MembershipHandler, ProtocolRange,
};
use super::duplicates::DuplicateCheck;
use crate::{
    consensus::health::limits,
    consensus::peer::network::Network,
    consensus::raft::roles::RoleWatcher,
    consensus::raft::{
        Raft,
        closing::run_until_shutdown,
        forks::PeerLogs,
        leader::{Leader, Leadership},
    },
    format::types::{LogId, Member, TypeConfig},
    runtime::wall_clock::UnixClock,
};
use autopilot::Policy;
use autopilot_runner::Decisions;
use health::HealthTracker;
use report::AutopilotReport;
use rules::{Change, PeerState, Roster};

pub(crate) use announce::{Announcer, JoinRejection};

/// How long a joining node waits for a live member with its name or address to stop responding.
/// If the node has lost its data, that member is the node's own previous identity.
const NAME_CONFLICT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a change waits for the previous one to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Changes the membership on behalf of nodes and clients. Clones share the state.
#[derive(Clone)]
pub struct Membership {
    cluster_id: u64,
    raft: Raft,
    leadership: Leadership,
    client: ControlClient,
    network: Network,
    duplicates: DuplicateCheck,
    peer_logs: PeerLogs,
    store: Store,
    requires_peer_certificate: bool,
    learners_max: usize,
    policy: Policy,
    unix_time: UnixClock,
    change_lock: Arc<Mutex<()>>,
    started_at: Instant,
    health: Arc<parking_lot::Mutex<HealthTracker>>,
    decisions: Arc<parking_lot::Mutex<Decisions>>,
    /// Wakes autopilot.
    change_due: Arc<Notify>,
    /// Wakes the task that checks whether this node is still a member.
    recheck_membership: Arc<Notify>,
}

/// Where the leader learns what Raft does not know about the members.
pub(crate) struct MemberSources {
    pub network: Network,
    /// Finds out which process runs as a member.
    pub duplicates: DuplicateCheck,
    pub peer_logs: PeerLogs,
    /// Contains the alarms, and whether authentication is enabled.
    pub store: Store,
    /// Whether every caller on this node's peer ports has presented a trusted certificate.
    pub requires_peer_certificate: bool,
}

/// Why a membership change did not succeed.
enum ChangeFailure {
    /// The change was not made: this node does not lead, or another change is in progress.
    NotExecuted,
    /// The change may have been made, or may still be.
    Unknown(String),
}

/// The right to change the membership. While it is held, there are no other changes.
struct ChangePermit {
    _guard: OwnedMutexGuard<()>,
    /// A log index that covers every write acknowledged before the permit was requested. The
    /// applied index in openraft's metrics does not, because it may be updated after the response.
    read_index: u64,
}

impl Membership {
    /// Creates the membership of a running node. Clients may add up to `learners_max` learners.
    pub(crate) fn new(
        cluster_id: u64,
        raft: Raft,
        leadership: Leadership,
        sources: MemberSources,
        learners_max: usize,
        policy: Policy,
        unix_time: UnixClock,
    ) -> Membership {
        let health = HealthTracker::new(leadership.tick_interval());
        Membership {
            cluster_id,
            raft,
            leadership,
            client: sources.duplicates.client.clone(),
            network: sources.network,
            duplicates: sources.duplicates,
            peer_logs: sources.peer_logs,
            store: sources.store,
            requires_peer_certificate: sources.requires_peer_certificate,
            learners_max,
            policy,
            unix_time,
            change_lock: Arc::default(),
            started_at: Instant::now(),
            health: Arc::new(health.into()),
            decisions: Arc::default(),
            change_due: Arc::default(),
            recheck_membership: Arc::default(),
        }
    }

    /// Returns the right to change the membership, after earlier changes have been committed and
    /// completed. Returns `None` if this node does not lead with a quorum, or if it takes too long.
    async fn acquire_change_permit(&self) -> Option<ChangePermit> {
        let guard = self.change_lock.clone().lock_owned().await;

        // A leader that does not know that it was replaced may have an old membership.
        let confirmed = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
        let (read_log_id, _) = run_until_shutdown(&self.raft, confirmed).await?.ok()?;

        self.wait_until_committed().await?;
        if self.is_joint_config() {
            tracing::info!("finishing a membership change");
            // An empty change makes openraft leave the joint configuration.
            self.commit_change(ChangeMembers::AddVoterIds(BTreeSet::new()))
                .await
                .ok()?;
        }

        Some(ChangePermit {
            _guard: guard,
            read_index: read_log_id.index(),
        })
    }

    /// Admits a node, or updates its name and addresses. `Leader(None)` tells the node to retry.
    async fn admit_as_leader(&self, request: MemberRequest) -> MemberResponse {
        let remote_versions = request.speaks;
        if !remote_versions.is_compatible() {
            let local_versions = ProtocolRange::CURRENT;
            return MemberResponse::Refused(format!(
                "it supports versions {remote_versions} of the protocol between nodes, but the leader supports {local_versions}: upgrade \
                 all nodes one release at a time"
            ));
        }

        if request.join
            && let Some(reason) = self.find_name_conflict(&request).await
        {
            return MemberResponse::Refused(reason);
        }

        let member_before_check = self.member(request.node_id);
        // Refuse the request if another running process is already this member.
        if let Some(response) = self.check_incumbent(&request).await {
            return response;
        }

        let Some(permit) = self.acquire_change_permit().await else {
            return MemberResponse::Leader(None);
        };
        // Another process may have announced itself as this member in the meantime.
        if self.member(request.node_id) != member_before_check {
            return MemberResponse::Leader(None);
        }

        let MemberRequest {
            node_id,
            mut member,
            join,
            ..
        } = request;
        let change = match self.member(node_id) {
            // A `claim` is the ID of the member's data directory.
            Some(listed) if listed.is_started() && listed.claim != member.claim => {
                return MemberResponse::Refused(format!(
                    "member {node_id:x} has been started before, with another data directory: remove the member and \
                     add it again"
                ));
            }
            Some(listed) => {
                // The node reports its name and URLs, but only the leader sets these two fields.
                member.role = listed.role;
                member.is_forked = listed.is_forked;
                // The announcement is the node's description of itself. It does not undo a client's
                // update of the peer URLs, unless the node now advertises other ones.
                let member = listed.with_announcement(member);
                if listed == member {
                    return MemberResponse::Done;
                }
                ChangeMembers::SetNodes([(node_id, member)].into())
            }
            None if join => match self.check_newcomer(&member, &permit).await {
                MemberResponse::Done => self.plan_join(node_id, member),
                response => return response,
            },
            None => return MemberResponse::Removed,
        };

        match self.commit_change(change).await {
            Ok(()) => MemberResponse::Done,
            Err(ChangeFailure::NotExecuted) => MemberResponse::Leader(None),
            Err(ChangeFailure::Unknown(error)) => {
                tracing::warn!(error, "cannot change the membership");
                MemberResponse::Leader(None)
            }
        }
    }

    /// Tells a node whether it may join, without changing anything.
    async fn preview_admission_as_leader(&self, request: MemberRequest) -> MemberResponse {
        let Some(permit) = self.acquire_change_permit().await else {
            return MemberResponse::Leader(None);
        };
        if self.member(request.node_id).is_some() {
            return MemberResponse::Done;
        }
        self.check_newcomer(&request.member, &permit).await
    }

    /// `Done` if a node that is not a member may become one: a client has added it, or it meets the
    /// rules of [`admission`].
    async fn check_newcomer(&self, newcomer: &Member, permit: &ChangePermit) -> MemberResponse {
        if self.find_unstarted_member(&newcomer.peer_urls).is_some() {
            return MemberResponse::Done;
        }

        // A new leader may not have applied `auth enable` yet.
        let wait = self.raft.wait(Some(COMMIT_TIMEOUT));
        let applied = wait.applied_index_at_least(Some(permit.read_index), "admitting a node");
        if applied.await.is_err() {
            return MemberResponse::Leader(None);
        }
        let lacks_credentials =
            self.store.auth(|auth| auth.is_enabled()) && !self.requires_peer_certificate;

        // This node may lead before its current settings are in the membership.
        let local = self.duplicates.local_hello().seen;
        let mut members = self.list_members();
        members.insert(local.node_id, local.member);
        let members: Vec<Member> = members.into_values().collect();

        let Err(exclusion) = admission::check(newcomer, &members, lacks_credentials) else {
            return MemberResponse::Done;
        };
        tracing::warn!(
            name = newcomer.name,
            peer_urls = newcomer.peer_urls.join(","),
            "refused a node that nobody has added: {exclusion}"
        );
        MemberResponse::Refused(exclusion.explain(newcomer))
    }

    /// The response that refers a node to the leader; `None` if this node leads.
    fn refer_to_leader(&self) -> Option<MemberResponse> {
        match self.leadership.current() {
            Leader::Local => None,
            Leader::Remote(_, member) => {
                Some(MemberResponse::Leader(Some(Arc::unwrap_or_clone(member))))
            }
            Leader::Unknown => Some(MemberResponse::Leader(None)),
        }
    }

    /// Why a node must not join: a member with its address or name is alive. A machine that lost
    /// its data also returns with the same name and address, but its previous process has stopped
    /// responding or soon will, so this waits before it reports a conflict.
    async fn find_name_conflict(&self, request: &MemberRequest) -> Option<String> {
        let deadline = Instant::now() + NAME_CONFLICT_TIMEOUT.max(2 * self.silence_timeout());
        loop {
            let (id, member) = match self.find_conflicting_member(request) {
                Some(conflict) => conflict,
                None => self.find_running_member_by_name(request).await?,
            };
            if Instant::now() >= deadline {
                return Some(format!(
                    "member {name:?} ({id:x}) is alive at {urls}: give this node its own --name and \
                     --initial-advertise-peer-urls, and do not start a node twice",
                    name = member.name,
                    urls = member.peer_urls.join(","),
                ));
            }
            tokio::time::sleep(self.leadership.tick_interval()).await;
        }
    }

    /// Another responsive member with the name or a peer URL of a joining node.
    fn find_conflicting_member(&self, request: &MemberRequest) -> Option<(u64, Member)> {
        for (id, peer) in self.roster().peers {
            let has_same_url = peer.member.shares_url(&request.member.peer_urls);
            let is_live_peer =
                id != request.node_id && peer.member.is_started() && peer.is_responsive;
            if is_live_peer && (has_same_url || peer.member.name == request.member.name) {
                return Some((id, peer.member));
            }
        }
        None
    }

    /// Adds a node that joins through `--join`. If a client has added a member with its address,
    /// the node replaces that member and keeps its role.
    fn plan_join(&self, node_id: u64, mut member: Member) -> ChangeMembers<u64, Member> {
        tracing::info!(
            node_id = format!("{node_id:x}"),
            name = member.name,
            "a node is joining as a learner"
        );

        let mut changes = Vec::new();
        if let Some((unstarted_id, placeholder)) = self.find_unstarted_member(&member.peer_urls) {
            member.role = placeholder.role;
            changes.push(ChangeMembers::RemoveNodes([unstarted_id].into()));
        }
        changes.push(ChangeMembers::AddNodes([(node_id, member)].into()));
        ChangeMembers::Batch(changes)
    }

    fn find_unstarted_member(&self, peer_urls: &[String]) -> Option<(u64, Member)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut nodes = metrics.membership_config.membership().nodes();
        nodes
            .find(|(_, member)| !member.is_started() && member.shares_url(peer_urls))
            .map(|(id, member)| (*id, member.clone()))
    }

    /// A member, according to the latest membership that this node knows to be committed.
    fn member(&self, node_id: u64) -> Option<Member> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.committed_membership_config.membership();
        committed.get_node(&node_id).cloned()
    }

    async fn commit_change(&self, change: ChangeMembers<u64, Member>) -> Result<(), ChangeFailure> {
        assert!(
            self.change_lock.try_lock().is_err(),
            "a membership change needs the permit"
        );

        let retain = false;
        let result =
            run_until_shutdown(&self.raft, self.raft.change_membership(change, retain)).await;
        match result.ok_or_else(|| ChangeFailure::Unknown("this node is stopping".to_owned()))? {
            Ok(response) => {
                self.wait_for_metrics(&response.log_id).await;
                Ok(())
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ))) => Err(ChangeFailure::NotExecuted),
            Err(error) => Err(ChangeFailure::Unknown(error.to_string())),
        }
    }

    /// Waits until openraft's metrics include a change. openraft completes the call first, and
    /// callers that are notified must see the change.
    async fn wait_for_metrics(&self, change: &LogId) {
        let mut metrics = RoleWatcher::new(&self.raft);
        while Self::lacks_change(&metrics.borrow_watched(), change) {
            // Raft has stopped, so nothing will change.
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn lacks_change(metrics: &RaftServerMetrics<TypeConfig>, change: &LogId) -> bool {
        metrics.membership_config.log_id().as_ref() < Some(change)
    }

    fn is_membership_committed(metrics: &RaftServerMetrics<TypeConfig>) -> bool {
        metrics.membership_config.log_id() == metrics.committed_membership_config.log_id()
    }

    /// Waits until the membership that this leader uses is committed. openraft uses a new
    /// membership immediately, although it may still be lost, and nodes must not learn that they
    /// joined or left before that. Returns `None` if it takes too long.
    async fn wait_until_committed(&self) -> Option<()> {
        let mut metrics = RoleWatcher::new(&self.raft);
        let committed = async {
            while !Self::is_membership_committed(&metrics.borrow_watched()) {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        tokio::time::timeout(COMMIT_TIMEOUT, committed).await.ok()?
    }

    fn is_joint_config(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_joint_config()
            .len()
            > 1
    }

    /// Whether each started member responds, by ID. Omits members that have only just stopped
    /// responding. Without a quorum, it omits all silent members, because this node may be the one
    /// that is cut off. This node must be the leader.
    pub(crate) fn responsiveness(&self) -> BTreeMap<u64, bool> {
        let roster = self.roster();
        let has_quorum = roster.has_responsive_quorum();
        let started = roster
            .peers
            .into_iter()
            .filter(|(_, peer)| peer.member.is_started());

        // Require a minimum silence, because a new leader has not heard from any member yet.
        let silent_after = self.silence_timeout();
        let conclusive = started.filter(|(_, peer)| {
            peer.is_responsive || (has_quorum && peer.state_duration >= silent_after)
        });
        conclusive
            .map(|(id, peer)| (id, peer.is_responsive))
            .collect()
    }

    /// How long a member may go without a response before it counts as silent. The last response of
    /// a live member is up to a heartbeat interval and a round trip old, so this limit grows with
    /// the election timeout, as those do.
    fn silence_timeout(&self) -> Duration {
        self.leadership.tick_interval() * limits::FOLLOWER_SILENCE_TICKS
    }

    /// The members as this leader sees them.
    fn roster(&self) -> Roster {
        let corrupt_ids: BTreeSet<u64> = self.store.with_state(|state| {
            let corrupt = state
                .alarms()
                .filter(|alarm| alarm.kind == AlarmKind::Corrupt);
            corrupt.map(|alarm| alarm.member_id).collect()
        });

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_index = metrics.last_log_index.unwrap_or(0);
        let tick = self.leadership.tick_interval();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let health = self.health.lock();
        let now = self.started_at.elapsed();
        let silence_timeout = self.silence_timeout();

        let peers = membership.nodes().map(|(id, member)| {
            let is_responsive = has_responded(&metrics, *id, silence_timeout);
            let state_duration = match health.responsiveness(*id, now) {
                Some((was_responsive, duration)) if was_responsive == is_responsive => duration,
                // The state has changed since the last tick, or is not tracked yet.
                _ => Duration::ZERO,
            };

            let is_local = *id == metrics.id;
            let progress = health.progress(*id);
            // Under load, even a healthy member lacks some entries. It keeps up if they are few and
            // were written recently.
            let keeps_up = match_index(&metrics, *id).is_some_and(|matched| {
                let lacks_only_recent_entries = progress
                    .is_none_or(|progress| progress.is_keeping_up(now, Some(matched), tick));
                let missing_entries = last_index.saturating_sub(matched);
                missing_entries == 0
                    || (missing_entries <= limits::CAUGHT_UP_ENTRIES && lacks_only_recent_entries)
            });
            let is_in_sync = is_local || keeps_up;
            let stalled_for = progress.and_then(|progress| progress.stalled_for(tick));

            let peer = PeerState {
                member: member.clone(),
                has_vote: voters.contains(id),
                is_responsive,
                // A member whose data differs from the leader's may hold writes that no other has.
                may_be_last_copy: member.is_forked || corrupt_ids.contains(id),
                is_in_sync,
                stalled_for: stalled_for.filter(|_| is_responsive && !is_in_sync),
                state_duration,
            };
            (*id, peer)
        });

        Roster {
            peers: peers.collect(),
            learners_max: self.learners_max,
            policy: self.policy,
        }
    }
}

/// The index of the last entry that a member has confirmed to this leader.
fn match_index(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&id)?.as_ref()?.index)
}

/// Whether a member has responded to this leader within `silence_timeout`. Always `true` for the
/// leader itself.
fn has_responded(metrics: &RaftMetrics<TypeConfig>, id: u64, silence_timeout: Duration) -> bool {
    let last_ack = metrics.heartbeat.as_ref().and_then(|acks| acks.get(&id));
    id == metrics.id || matches!(last_ack, Some(Some(acked)) if acked.elapsed() < silence_timeout)
}

impl MembershipHandler for Membership {
    fn admit(&self, request: MemberRequest) -> BoxFuture<'_, MemberResponse> {
        Box::pin(async move {
            match self.refer_to_leader() {
                Some(referral) => referral,
                None => self.admit_as_leader(request).await,
            }
        })
    }

    fn preview_admission(&self, request: MemberRequest) -> BoxFuture<'_, MemberResponse> {
        Box::pin(async move {
            match self.refer_to_leader() {
                Some(referral) => referral,
                None => self.preview_admission_as_leader(request).await,
            }
        })
    }

    fn change(&self, change: Change) -> BoxFuture<'_, ChangeResponse> {
        let membership = self.clone();
        Box::pin(membership.apply_change_as_leader(change))
    }

    fn list_members(&self) -> BTreeMap<u64, Member> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(id, member)| (*id, member.clone())).collect()
    }

    fn recheck_membership(&self) {
        self.recheck_membership.notify_one();
    }

    fn autopilot_report(&self) -> Option<AutopilotReport> {
        (self.leadership.current() == Leader::Local).then(|| self.build_report())
    }
}
