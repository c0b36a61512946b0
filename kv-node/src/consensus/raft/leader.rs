//! Tracks the leader, as far as this node knows it.
//!
//! openraft keeps naming a dead leader until another one is elected, which never happens without a
//! quorum. So this module also checks for signs of life: a follower must have heard from the leader
//! recently, and the leader from a quorum.
//!
//! openraft's leader lease lasts one and a half election timeouts, to cover two round trips. A
//! follower ends its side of the lease after one election timeout.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use openraft::{
    Instant as _, RaftMetrics, ServerState,
    alias::{LeaderIdOf, WatchReceiverOf},
    async_runtime::watch::WatchReceiver,
    metrics::RaftServerMetrics,
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{Raft, roles::RoleWatcher};
use crate::{
    consensus::{
        health::{limits, serving::ServingState},
        peer::deadlines::PeerTimeouts,
    },
    format::types::{LogId, Member, StoredMembership, TypeConfig},
    runtime::timer::CoalescingTimer,
};

/// A leader that transferred its leadership still works, unlike most leaders that are replaced. So
/// other nodes wait this many times longer for its last responses.
const TRANSFER_GRACE_FACTOR: u32 = 10;

/// For how long after a heartbeat that a quorum has answered a leader accepts writes. There is one
/// heartbeat at a time, so this has to cover two round trips.
pub(crate) fn leader_lease(election_timeout: Duration) -> Duration {
    election_timeout * 3 / 2
}

/// Where to send a request for the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Leader {
    /// This node leads, or believes so. Reads and writes still need a quorum.
    Local,
    /// Another node leads.
    Remote(u64, Arc<Member>),
    /// An election is in progress, or there is no quorum.
    Unknown,
}

/// What this node has heard from leaders. Clones share the state.
#[derive(Clone)]
pub(crate) struct LeaderContact(Arc<Mutex<ContactState>>);

struct ContactState {
    last_contact: Instant,
    activity: LeaderActivity,
    /// The leader of the latest term that has shown a sign of life.
    latest_leader: Option<LeaderIdOf<TypeConfig>>,
    /// The latest term whose leader transferred its leadership.
    transferred_term: u64,
    /// The highest index that a leader has reported as committed.
    committed: u64,
    /// When `committed` last rose.
    committed_at: Instant,
    distrust: Option<DistrustedLeader>,
    /// Wakes the election timer, see [`LeaderContact::wait_for_disruption`].
    disrupted: Arc<Notify>,
}

/// A leader whose signs of life do not count in elections for a while.
struct DistrustedLeader {
    leader: LeaderIdOf<TypeConfig>,
    until: Instant,
    /// Until when the leader's requests are delayed.
    delayed_until: Instant,
}

impl ContactState {
    fn set_disconnected(&mut self) {
        if std::mem::take(&mut self.activity.is_connected) {
            self.disrupted.notify_one();
        }
    }

    fn active_distrust(&mut self) -> Option<&mut DistrustedLeader> {
        self.distrust
            .as_mut()
            .filter(|distrust| Instant::now() < distrust.until)
    }
}

/// Signs of life from leaders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LeaderActivity {
    /// The latest term whose leader has shown a sign of life.
    pub term: u64,
    /// The number of signs of life. Leaders of earlier terms are ignored, because they may not know
    /// yet that they were replaced.
    pub count: u64,
    /// Whether no connection from that leader has been lost since its last sign of life.
    pub is_connected: bool,
    /// How often this node has refused a candidate whose log is behind its own.
    pub rejected_candidates: u64,
}

impl LeaderContact {
    /// Starts as if a leader had been heard just now, but is not connected.
    pub(crate) fn new() -> LeaderContact {
        let state = ContactState {
            last_contact: Instant::now(),
            activity: LeaderActivity::default(),
            latest_leader: None,
            transferred_term: 0,
            committed: 0,
            committed_at: Instant::now(),
            distrust: None,
            disrupted: Arc::default(),
        };
        LeaderContact(Arc::new(Mutex::new(state)))
    }

    /// Records a sign of life from a leader, and the index that it reports as committed.
    pub(crate) fn record_contact(&self, leader: LeaderIdOf<TypeConfig>, committed: u64) {
        let term = leader.term;
        let mut state = self.0.lock();
        if committed > state.committed {
            state.committed = committed;
            state.committed_at = Instant::now();
        }

        if term >= state.activity.term {
            state.last_contact = Instant::now();
            state.latest_leader = Some(leader);
            if state
                .active_distrust()
                .is_some_and(|distrust| distrust.leader.term == term)
            {
                // A distrusted leader counts as disconnected, whatever it sends.
                state.set_disconnected();
                return;
            }
            state.activity = LeaderActivity {
                term,
                count: state.activity.count + 1,
                is_connected: true,
                ..state.activity
            };
        }
    }

    /// Records that a connection from the leader of a term was lost.
    pub(crate) fn record_disconnect(&self, term: u64) {
        let mut state = self.0.lock();
        if term == state.activity.term {
            state.set_disconnected();
        }
    }

    /// Records that a candidate cannot have this node's vote, because its log is behind.
    pub(crate) fn record_rejected_candidate(&self) {
        let mut state = self.0.lock();
        state.activity.rejected_candidates += 1;
        state.disrupted.notify_one();
    }

    /// Waits until the leader's connection is lost or a candidate is rejected, or returns at once
    /// if that has happened since the last call. Only one task may wait.
    pub(crate) async fn wait_for_disruption(&self) {
        let disrupted = Arc::clone(&self.0.lock().disrupted);
        disrupted.notified().await;
    }

    /// Treats a leader as if its connection were lost, for `duration`. The leader is only replaced
    /// if a majority of the voters does the same.
    ///
    /// If the leader has been silent for `silence_threshold`, it counts as disconnected only from
    /// its next sign of life: it may be paused, and gets the whole election timeout to resume.
    pub(crate) fn distrust(
        &self,
        leader: LeaderIdOf<TypeConfig>,
        duration: Duration,
        silence_threshold: Duration,
    ) {
        let now = Instant::now();
        let mut state = self.0.lock();
        let delayed_until = state
            .active_distrust()
            .map_or(now, |distrust| distrust.delayed_until);
        state.distrust = Some(DistrustedLeader {
            leader,
            until: now + duration,
            delayed_until,
        });
        drop(state);

        if self.since_last_contact() < silence_threshold {
            self.record_disconnect(leader.term);
        }
    }

    /// Ends [`LeaderContact::distrust`] early, if it applies to this leader.
    pub(crate) fn clear_distrust(&self, leader: LeaderIdOf<TypeConfig>) {
        self.0
            .lock()
            .distrust
            .take_if(|distrust| distrust.leader == leader);
    }

    /// Whether a member is a present or former leader that [`LeaderContact::distrust`] still
    /// applies to.
    pub(crate) fn is_distrusted(&self, id: u64) -> bool {
        let mut state = self.0.lock();
        let distrust = state.active_distrust();
        distrust.is_some_and(|distrust| distrust.leader.voted_for == id)
    }

    /// Delays the requests of a distrusted leader, so that an election can finish. Each of them
    /// would cancel this node's pre-vote, and each entry would make its log longer than the
    /// candidate's.
    pub(crate) fn delay_requests(&self, duration: Duration) {
        if let Some(distrust) = self.0.lock().active_distrust() {
            distrust.delayed_until = Instant::now() + duration;
        }
    }

    /// Whether a request from the leader of a term has to wait. Nothing waits once that leader
    /// transfers its leadership, because the successor needs all entries.
    pub(crate) fn should_delay_request(&self, term: u64) -> bool {
        let mut state = self.0.lock();
        state.transferred_term != term
            && state.active_distrust().is_some_and(|distrust| {
                distrust.leader.term == term && Instant::now() < distrust.delayed_until
            })
    }

    /// Records that the leader of a term is transferring its leadership.
    pub(crate) fn record_transfer(&self, term: u64) {
        // An earlier leader's message may arrive later.
        let mut state = self.0.lock();
        state.transferred_term = state.transferred_term.max(term);
    }

    /// Whether the leader of a term is connected, has shown a sign of life `within` this time, and
    /// is not transferring its leadership.
    pub(crate) fn is_alive(&self, term: u64, within: Duration) -> bool {
        let state = self.0.lock();
        state.activity.term == term
            && state.activity.is_connected
            && state.transferred_term != term
            && state.last_contact.elapsed() < within
    }

    /// The time since the last sign of life.
    pub(crate) fn since_last_contact(&self) -> Duration {
        self.0.lock().last_contact.elapsed()
    }

    /// The highest index that a leader has reported as committed.
    pub(crate) fn committed(&self) -> u64 {
        self.0.lock().committed
    }

    /// The signs of life so far.
    pub(crate) fn activity(&self) -> LeaderActivity {
        self.0.lock().activity
    }
}

/// Tracks the leader.
#[derive(Clone)]
pub(crate) struct Leadership {
    node_id: u64,
    metrics: RoleWatcher,
    /// Unlike `metrics`, these change with every entry.
    all_metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    contact: LeaderContact,
    election_timeout: Duration,
    /// The cached record of the last leader other than this node.
    remote_leader: Arc<Mutex<Option<RemoteLeader>>>,
    /// The faults that separate this node from its cluster, and so keep it from serving clients.
    serving: Arc<ServingState>,
    timer: CoalescingTimer,
    /// See [`Leadership::ahead_of_disk`].
    is_ahead_of_disk: bool,
}

struct RemoteLeader {
    id: u64,
    member: Arc<Member>,
    /// The log ID of the membership from which `member` was copied.
    membership_log_id: Option<LogId>,
}

impl Leadership {
    /// Tracks the leader for a running node.
    pub(crate) fn new(
        raft: &Raft,
        contact: LeaderContact,
        election_timeout: Duration,
    ) -> Leadership {
        Leadership {
            node_id: *raft.node_id(),
            metrics: RoleWatcher::new(raft),
            all_metrics: raft.metrics(),
            contact,
            election_timeout,
            remote_leader: Arc::default(),
            serving: Arc::default(),
            timer: CoalescingTimer::new(),
            is_ahead_of_disk: false,
        }
    }

    /// A clone whose [`Leadership::current`] names a new leader as soon as it is heard. Raft names
    /// one only after it has stored its vote, which a stalled disk prevents. For requests that
    /// the leader confirms by itself, and that this node need not apply.
    pub(crate) fn ahead_of_disk(&self) -> Leadership {
        Leadership {
            is_ahead_of_disk: true,
            ..self.clone()
        }
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// The interval at which health is measured.
    pub(crate) fn tick_interval(&self) -> Duration {
        PeerTimeouts::from_election_timeout(self.election_timeout).tick()
    }

    /// The timer for the ticks, which all periodic tasks of this node share.
    pub(crate) fn timer(&self) -> CoalescingTimer {
        self.timer
    }

    /// A leader that is silent for longer is considered lost.
    fn silence_max(&self) -> Duration {
        leader_lease(self.election_timeout)
    }

    pub(crate) fn serving(&self) -> &ServingState {
        &self.serving
    }

    /// Whether this node has been unable to serve for about three election timeouts, and still is.
    pub(crate) fn is_isolated(&self) -> bool {
        // A node is left behind if the others commit entries that it does not get, store or apply.
        let is_left_behind = *self.serving.left_behind.borrow();
        let was_leaderless = self.serving.is_long_leaderless.load(Ordering::Relaxed);
        is_left_behind
            || (was_leaderless && !self.has_leader())
            || self.serving.is_leader_unreachable(self.tick_interval())
    }

    /// Whether the leader has neither handled this node's calls nor committed anything for some
    /// time. Heartbeats do not show this, because a leader that has lost its quorum still sends
    /// them, periodically and for each read.
    pub(crate) fn has_stalled_leader(&self) -> bool {
        let limit = self.tick_interval() * limits::UNANSWERED_TICKS;
        self.serving.unanswered_for() > limit
            && self.contact.0.lock().committed_at.elapsed() > limit
    }

    /// The deadline for finding a leader, for a request that arrives now. It leaves time to notice
    /// that the leader is gone and to elect another one.
    pub(crate) fn retry_deadline(&self) -> Instant {
        Instant::now() + self.election_timeout * 5 / 2
    }

    /// The current leader.
    pub(crate) fn current(&self) -> Leader {
        let metrics = self.metrics.borrow_watched();
        if self.is_ahead_of_disk
            && let Some(leader) = self.leader_without_stored_vote(&metrics)
        {
            return leader;
        }

        match metrics.current_leader {
            None => Leader::Unknown,
            Some(id) if id == self.node_id => {
                if is_leader(&metrics) {
                    Leader::Local
                } else {
                    Leader::Unknown
                }
            }
            Some(_) if self.contact.since_last_contact() > self.silence_max() => Leader::Unknown,
            Some(id) => match self.cached_member(id, &metrics.membership_config) {
                Some(member) => Leader::Remote(id, member),
                None => Leader::Unknown,
            },
        }
    }

    /// The leader that this node has heard last, if Raft has not accepted it yet.
    fn leader_without_stored_vote(
        &self,
        metrics: &RaftServerMetrics<TypeConfig>,
    ) -> Option<Leader> {
        let heard = self.contact.0.lock().latest_leader?;
        // Within a term, the vote for a leader supersedes that for a candidate.
        let stored = (metrics.vote.leader_id.term, metrics.vote.committed);
        if (heard.term, true) <= stored {
            return None;
        }

        let member = self.cached_member(heard.voted_for, &metrics.membership_config)?;
        Some(Leader::Remote(heard.voted_for, member))
    }

    /// A member's record. Each forwarded write asks for it, so it is not copied every time.
    fn cached_member(&self, id: u64, membership: &StoredMembership) -> Option<Arc<Member>> {
        let mut cache = self.remote_leader.lock();
        if let Some(cached) = &*cache
            && cached.id == id
            && cached.membership_log_id == *membership.log_id()
        {
            return Some(cached.member.clone());
        }

        let member = Arc::new(membership.membership().get_node(&id)?.clone());
        *cache = Some(RemoteLeader {
            id,
            member: member.clone(),
            membership_log_id: *membership.log_id(),
        });
        Some(member)
    }

    /// Whether the leader of a term has shown a sign of life since this node was started.
    /// Otherwise, the node only remembers for whom it voted.
    pub(crate) fn has_contact_in_term(&self, term: u64) -> bool {
        self.contact.activity().term >= term
    }

    /// The term in which this node leads, if it does.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        is_leader(&metrics).then_some(metrics.vote.leader_id.term)
    }

    /// The leader's ID, unless the leader is considered lost.
    pub(crate) fn live_leader_id(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let is_silent = if metrics.state == ServerState::Leader {
            // A sole voter is its own quorum, and needs no acknowledgements.
            let is_sole_voter = metrics.membership_config.membership().voter_ids().count() == 1;
            !is_sole_voter
                && metrics
                    .last_quorum_acked
                    .as_ref()
                    .is_none_or(|acked| acked.elapsed() > self.silence_max())
        } else {
            self.contact.since_last_contact() > self.silence_max()
        };

        if is_silent {
            None
        } else {
            metrics.current_leader
        }
    }

    /// Whether there is a leader that is not considered lost.
    pub(crate) fn has_leader(&self) -> bool {
        self.live_leader_id(&self.all_metrics.borrow_watched())
            .is_some()
    }

    /// Whether this node leads and a quorum responds to it.
    pub(crate) fn has_quorum(&self) -> bool {
        let metrics = self.all_metrics.borrow_watched();
        self.live_leader_id(&metrics) == Some(self.node_id)
    }

    /// Resolves `grace` after another node has replaced `leader`, which can still answer pending
    /// requests during that time. After a leadership transfer, it waits [`TRANSFER_GRACE_FACTOR`]
    /// times as long.
    pub(crate) async fn wait_until_replaced(&self, leader: u64, grace: Duration) {
        let mut leadership = self.clone();
        let term = self.metrics.borrow_watched().vote.leader_id.term;
        loop {
            match leadership.current() {
                Leader::Local => break,
                Leader::Remote(id, _) if id != leader => break,
                Leader::Remote(..) | Leader::Unknown => {}
            }
            leadership
                .wait_for_change(Instant::now() + self.election_timeout)
                .await;
        }

        tokio::time::sleep(grace).await;
        // Check only after the grace period: the old leader's transfer request can arrive after the
        // new leader's first message.
        let is_transfer = self.contact.0.lock().transferred_term == term;
        if is_transfer {
            tokio::time::sleep(grace * (TRANSFER_GRACE_FACTOR - 1)).await;
        }
    }

    /// Calls `attempt` with the current leader until it returns a result. `None` from an attempt
    /// means that the node was not the leader. Between attempts, waits for a change of leader, but
    /// not longer than `pause`. Returns `None` after `deadline`.
    pub(crate) async fn retry_on_leader<T, F: Future<Output = Option<T>>>(
        &mut self,
        deadline: Instant,
        pause: Duration,
        attempt: impl Fn(Leader) -> F,
    ) -> Option<T> {
        loop {
            if let Some(result) = attempt(self.current()).await {
                return Some(result);
            }
            if Instant::now() >= deadline {
                return None;
            }
            self.wait_for_change(deadline.min(Instant::now() + pause))
                .await;
        }
    }

    /// Waits for a change of the leader or the membership. Returns `false` at the deadline.
    pub(crate) async fn wait_for_change(&mut self, deadline: Instant) -> bool {
        match tokio::time::timeout_at(deadline, self.metrics.changed()).await {
            Ok(Ok(())) => true,
            // Raft has stopped, so nothing will change. Wait anyway, because callers retry in a
            // loop.
            Ok(Err(_)) => {
                tokio::time::sleep_until(deadline).await;
                false
            }
            Err(_) => false,
        }
    }
}

/// Whether this node leads. openraft keeps naming a leader that stepped down because it was
/// removed, since its vote is still the latest one.
fn is_leader(metrics: &RaftServerMetrics<TypeConfig>) -> bool {
    metrics.state == ServerState::Leader
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::types::Vote;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn only_the_requests_of_a_distrusted_leader_are_held() {
        let contact = LeaderContact::new();
        contact.delay_requests(SECOND);
        assert!(!contact.should_delay_request(5));

        let leader_of_term_5 = Vote::new(5, 1).leader_id;
        let distrust_duration = 3 * SECOND;
        let silence_threshold = SECOND;
        contact.distrust(leader_of_term_5, distrust_duration, silence_threshold);
        assert!(!contact.should_delay_request(5));
        contact.delay_requests(SECOND);
        assert!(contact.should_delay_request(5));
        assert!(!contact.should_delay_request(6));

        tokio::time::advance(SECOND).await;
        assert!(!contact.should_delay_request(5));

        contact.delay_requests(SECOND);
        contact.record_transfer(5);
        assert!(!contact.should_delay_request(5));
    }
}
