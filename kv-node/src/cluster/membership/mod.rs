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
//! | `changes` | changes requested by clients, on any node |
//! | `autopilot` | changes that the leader makes automatically (no I/O) |
//! | `health` | how long members have been silent, and whether their logs keep up |
//! | `pilot` | carries out the decisions of `autopilot` |
//! | `report`, `reporting` | a report on the members and autopilot's decisions for operators |
//! | `announce` | registers this node with the cluster, and detects when it was removed |
//! | `incumbents` | keeps a node from taking the ID or the name of a member that still responds |
//! | `forked` | records which members have a forked history |
//! | `moves` | follows members to the addresses that clients have given them |
//! | `member_cache` | keeps the member list for the network and on disk |

mod announce;
pub(crate) mod autopilot;
pub(crate) mod changes;
mod forked;
mod health;
mod incumbents;
pub(crate) mod member_cache;
mod moves;
mod pilot;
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

use super::control::{ChangeAnswer, ControlClient, MemberAnswer, MemberRequest, Members, Speaks};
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
use health::Health;
use pilot::Decisions;
use report::Report;
use rules::{Change, Peer, Roster};

pub(crate) use announce::{Announced, Refused};

/// How long a joining node waits for a live member with its name or address to stop responding.
/// After a node has lost its data, that member is its former self.
const NAME_CONFLICT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a change waits for the previous one to be committed.
const COMMITTED_WITHIN: Duration = Duration::from_secs(2);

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
    learners_max: usize,
    policy: Policy,
    unix_time: UnixClock,
    one_at_a_time: Arc<Mutex<()>>,
    started: Instant,
    health: Arc<parking_lot::Mutex<Health>>,
    decisions: Arc<parking_lot::Mutex<Decisions>>,
    /// Wakes autopilot.
    change_due: Arc<Notify>,
    /// Wakes the task that checks whether this node is still a member.
    recheck_membership: Arc<Notify>,
}

/// Where the leader learns what Raft does not know about the members.
pub(crate) struct MemberSources {
    pub network: Network,
    pub duplicates: DuplicateCheck,
    pub peer_logs: PeerLogs,
    /// Contains the alarms.
    pub store: Store,
}

/// Why a membership change did not succeed.
enum ChangeFailure {
    /// Certainly not made: this node does not lead, or another change is in progress.
    NotMade,
    /// The change may have been made, or may still be.
    Unknown(String),
}

/// The right to change the membership. While it is held, there are no other changes.
struct ChangePermit {
    _turn: OwnedMutexGuard<()>,
    /// Covers every write that was acknowledged before the permit was requested. openraft's metrics
    /// do not: they can report an entry as applied only after its client has the response.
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
        let health = Health::new(leadership.tick_interval());
        Membership {
            cluster_id,
            raft,
            leadership,
            client: sources.duplicates.client.clone(),
            network: sources.network,
            duplicates: sources.duplicates,
            peer_logs: sources.peer_logs,
            store: sources.store,
            learners_max,
            policy,
            unix_time,
            one_at_a_time: Arc::default(),
            started: Instant::now(),
            health: Arc::new(health.into()),
            decisions: Arc::default(),
            change_due: Arc::default(),
            recheck_membership: Arc::default(),
        }
    }

    /// Returns the right to change the membership, after earlier changes have been committed and
    /// completed. Returns `None` if this node does not lead with a quorum, or if it takes too long.
    async fn begin(&self) -> Option<ChangePermit> {
        let turn = self.one_at_a_time.clone().lock_owned().await;
        // A leader that does not know that it was replaced may have an old membership.
        let confirmed = self.raft.get_read_log_id(ReadPolicy::ReadIndex);
        let (read, _) = run_until_shutdown(&self.raft, confirmed).await?.ok()?;
        self.committed().await?;
        if self.is_joint() {
            tracing::info!("finishing a membership change");
            self.change(ChangeMembers::AddVoterIds(BTreeSet::new()))
                .await
                .ok()?;
        }
        Some(ChangePermit {
            _turn: turn,
            read_index: read.index(),
        })
    }

    /// On the leader: admits a node, or updates its name and addresses.
    async fn admit(&self, request: MemberRequest) -> MemberAnswer {
        if !request.speaks.is_understood() {
            let theirs = request.speaks;
            let ours = Speaks::OURS;
            return MemberAnswer::Refused(format!(
                "it supports versions {theirs} of the protocol between nodes, but the leader supports {ours}: upgrade \
                 all nodes one release at a time"
            ));
        }
        if request.join
            && let Some(why) = self.name_conflict(&request).await
        {
            return MemberAnswer::Refused(why);
        }
        let checked = self.member(request.node_id);
        if let Some(answer) = self.objection_to(&request).await {
            return answer;
        }
        let Some(_permit) = self.begin().await else {
            return MemberAnswer::Leader(None);
        };
        // Another process may have announced itself as this member in the meantime.
        if self.member(request.node_id) != checked {
            return MemberAnswer::Leader(None);
        }
        let MemberRequest {
            node_id,
            mut member,
            join,
            ..
        } = request;
        let change = match self.member(node_id) {
            Some(known) if known.is_started() && known.claim != member.claim => {
                return MemberAnswer::Refused(format!(
                    "member {node_id:x} has been started before, with another data directory: remove the member and \
                     add it again"
                ));
            }
            Some(known) => {
                member.role = known.role;
                member.is_forked = known.is_forked;
                let member = known.with_announcement(member);
                if known == member {
                    return MemberAnswer::Done;
                }
                ChangeMembers::SetNodes([(node_id, member)].into())
            }
            None if join => self.newcomer(node_id, member),
            None => return MemberAnswer::Removed,
        };
        match self.change(change).await {
            Ok(()) => MemberAnswer::Done,
            Err(ChangeFailure::NotMade) => MemberAnswer::Leader(None),
            Err(ChangeFailure::Unknown(error)) => {
                tracing::warn!(error, "cannot change the membership");
                MemberAnswer::Leader(None)
            }
        }
    }

    /// Why a node must not join: a member with its address or name is alive. A machine that lost
    /// its data also returns with the same name and address, but its former self has stopped
    /// responding by then, or will soon.
    async fn name_conflict(&self, request: &MemberRequest) -> Option<String> {
        let taken = || {
            let peers = self.roster().peers;
            peers.into_iter().find_map(|(id, peer)| {
                let shares = peer.member.shares_url(&request.member.peer_urls);
                let is_other = id != request.node_id && peer.member.is_started() && peer.answers;
                (is_other && (shares || peer.member.name == request.member.name))
                    .then_some((id, peer.member))
            })
        };
        let deadline = Instant::now() + NAME_CONFLICT_TIMEOUT.max(2 * self.answered_within());
        loop {
            let (id, member) = match taken() {
                Some(taken) => taken,
                None => self.running_namesake(request).await?,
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

    /// Adds a node that joins through `--join`. If a client has added a member with its address,
    /// the node replaces that member and keeps its role.
    fn newcomer(&self, node_id: u64, mut member: Member) -> ChangeMembers<u64, Member> {
        tracing::info!(
            node_id = format!("{node_id:x}"),
            name = member.name,
            "a node is joining as a learner"
        );
        let mut changes = Vec::new();
        if let Some((unstarted, made)) = self.unstarted_at(&member.peer_urls) {
            member.role = made.role;
            changes.push(ChangeMembers::RemoveNodes([unstarted].into()));
        }
        changes.push(ChangeMembers::AddNodes([(node_id, member)].into()));
        ChangeMembers::Batch(changes)
    }

    fn unstarted_at(&self, peer_urls: &[String]) -> Option<(u64, Member)> {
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

    async fn change(&self, change: ChangeMembers<u64, Member>) -> Result<(), ChangeFailure> {
        use ChangeMembershipError as Refused;
        assert!(
            self.one_at_a_time.try_lock().is_err(),
            "a membership change needs the permit"
        );
        let changed =
            run_until_shutdown(&self.raft, self.raft.change_membership(change, false)).await;
        match changed.ok_or_else(|| ChangeFailure::Unknown("this node is stopping".to_owned()))? {
            Ok(done) => {
                self.until_reported(&done.log_id).await;
                Ok(())
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                Refused::InProgress(_) | Refused::UncommittedLeaderLog(_),
            ))) => Err(ChangeFailure::NotMade),
            Err(error) => Err(ChangeFailure::Unknown(error.to_string())),
        }
    }

    /// Waits until openraft's metrics include a change. openraft completes the call first, and
    /// callers that are notified must see the change.
    async fn until_reported(&self, change: &LogId) {
        let mut metrics = RoleWatcher::new(&self.raft);
        let is_behind = |metrics: &RaftServerMetrics<TypeConfig>| {
            metrics.membership_config.log_id().as_ref() < Some(change)
        };
        while is_behind(&metrics.borrow_watched()) {
            // Raft has stopped, so nothing will change.
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until the membership that this leader uses is committed. openraft uses a new
    /// membership immediately, although it may still be lost, and nodes must not learn that they
    /// joined or left before that. Returns `None` if it takes too long.
    async fn committed(&self) -> Option<()> {
        let mut metrics = RoleWatcher::new(&self.raft);
        let is_committed = |metrics: &RaftServerMetrics<TypeConfig>| {
            metrics.membership_config.log_id() == metrics.committed_membership_config.log_id()
        };
        let committed = async {
            while !is_committed(&metrics.borrow_watched()) {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        tokio::time::timeout(COMMITTED_WITHIN, committed)
            .await
            .ok()?
    }

    fn is_joint(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_joint_config()
            .len()
            > 1
    }

    /// Whether each started member responds, by ID. Leaves out those that have not been silent for
    /// long. Without a quorum, it is unknown which members are silent: this node may be the one
    /// that is cut off. This node must be the leader.
    pub(crate) fn responds(&self) -> BTreeMap<u64, bool> {
        let roster = self.roster();
        let has_quorum = roster.quorum_responds();
        let started = roster
            .peers
            .into_iter()
            .filter(|(_, peer)| peer.member.is_started());
        // A new leader has not heard from the others yet.
        let silent_after = self.answered_within();
        let known = started
            .filter(|(_, peer)| peer.answers || (has_quorum && peer.same_for >= silent_after));
        known.map(|(id, peer)| (id, peer.answers)).collect()
    }

    /// A member that has not responded for longer may be dead. The last response of a live one is
    /// up to a heartbeat interval and a round trip old, and both may be as long as the election
    /// timeout allows.
    fn answered_within(&self) -> Duration {
        self.leadership.tick_interval() * limits::FOLLOWER_SILENCE
    }

    /// The members as this leader sees them.
    fn roster(&self) -> Roster {
        let differing: BTreeSet<u64> = self.store.with_state(|state| {
            let corrupt = state
                .alarms()
                .filter(|alarm| alarm.kind == AlarmKind::Corrupt);
            corrupt.map(|alarm| alarm.member_id).collect()
        });
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let tick = self.leadership.tick_interval();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let health = self.health.lock();
        let now = self.started.elapsed();
        let within = self.answered_within();
        let peer = |(id, member): (&u64, &Member)| {
            let answers = answers(&metrics, *id, within);
            let same_for = health.of(*id, now).filter(|(before, _)| *before == answers);
            let is_own = *id == metrics.id;
            let progress = health.progress(*id);
            let keeps_up = matched(&metrics, *id).is_some_and(|matched| {
                let is_recent =
                    progress.is_none_or(|seen| seen.is_keeping_up(now, Some(matched), tick));
                matched >= last || (last - matched <= limits::CAUGHT_UP_ENTRIES && is_recent)
            });
            let stalled_for = progress.and_then(|progress| progress.stalled_for(tick));
            let peer = Peer {
                member: member.clone(),
                votes: voters.contains(id),
                answers,
                may_be_last_copy: member.is_forked || differing.contains(id),
                is_in_sync: is_own || keeps_up,
                stalled_for: stalled_for.filter(|_| answers && !is_own && !keeps_up),
                same_for: same_for.map_or(Duration::ZERO, |(_, same_for)| same_for),
            };
            (*id, peer)
        };
        Roster {
            peers: membership.nodes().map(peer).collect(),
            learners_max: self.learners_max,
            policy: self.policy,
        }
    }
}

/// The index of the last entry that a member has confirmed to this leader.
fn matched(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&id)?.as_ref()?.index)
}

/// Whether a member has responded to this leader in this time. Always `true` for the leader itself.
fn answers(metrics: &RaftMetrics<TypeConfig>, id: u64, within: Duration) -> bool {
    let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&id));
    id == metrics.id || matches!(heard, Some(Some(acked)) if acked.elapsed() < within)
}

impl Members for Membership {
    fn admit(&self, request: MemberRequest) -> BoxFuture<'_, MemberAnswer> {
        Box::pin(async move {
            match self.leadership.current() {
                Leader::Local => Membership::admit(self, request).await,
                Leader::Remote(_, member) => {
                    MemberAnswer::Leader(Some(Arc::unwrap_or_clone(member)))
                }
                Leader::Unknown => MemberAnswer::Leader(None),
            }
        })
    }

    fn change(&self, change: Change) -> BoxFuture<'_, ChangeAnswer> {
        let membership = self.clone();
        Box::pin(membership.change_here(change))
    }

    fn listed(&self) -> BTreeMap<u64, Member> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership().nodes();
        members.map(|(id, member)| (*id, member.clone())).collect()
    }

    fn recheck_membership(&self) {
        self.recheck_membership.notify_one();
    }

    fn autopilot(&self) -> Option<Report> {
        (self.leadership.current() == Leader::Local).then(|| self.report())
    }
}
