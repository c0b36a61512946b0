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
use tokio::time::Instant;

use super::{Raft, roles::Roles};
use crate::{
    consensus::{
        health::{limits, serving::ServingState},
        peer::deadlines::Deadlines,
    },
    format::types::{LogId, Member, StoredMembership, TypeConfig},
};

/// A leader that transferred its leadership still works, unlike most leaders that are replaced. So
/// other nodes wait this many times longer for its last responses.
const TRANSFER_GRACE: u32 = 10;

/// For how long after a heartbeat that a quorum has answered a leader accepts writes. There is one
/// heartbeat at a time, so this has to cover two round trips.
pub(crate) fn lease(election: Duration) -> Duration {
    election * 3 / 2
}

/// Where to send a request for the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Leader {
    /// This node leads, or believes so. Reads and writes still need a quorum.
    Here,
    /// Another node leads.
    There(u64, Arc<Member>),
    /// An election is in progress, or there is no quorum.
    Unknown,
}

/// What this node has heard from leaders. Clones share the state.
#[derive(Clone)]
pub(crate) struct LeaderContact(Arc<Mutex<ContactState>>);

struct ContactState {
    last: Instant,
    signs: Signs,
    /// The latest term whose leader transferred its leadership.
    transferred: u64,
    /// The highest index that a leader has called committed.
    committed: u64,
    /// When `committed` last rose.
    committed_at: Instant,
    distrust: Option<Distrust>,
}

/// A leader whose signs of life do not count in elections for a while.
struct Distrust {
    leader: LeaderIdOf<TypeConfig>,
    until: Instant,
    /// Until when the leader's requests are delayed.
    held_until: Instant,
}

impl ContactState {
    fn distrust(&mut self) -> Option<&mut Distrust> {
        self.distrust
            .as_mut()
            .filter(|distrust| Instant::now() < distrust.until)
    }
}

/// Signs of life from leaders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Signs {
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
    pub(crate) fn now() -> LeaderContact {
        let state = ContactState {
            last: Instant::now(),
            signs: Signs::default(),
            transferred: 0,
            committed: 0,
            committed_at: Instant::now(),
            distrust: None,
        };
        LeaderContact(Arc::new(Mutex::new(state)))
    }

    /// Records a sign of life from the leader of a term, and the index that it calls committed.
    pub(crate) fn note(&self, term: u64, committed: u64) {
        let mut state = self.0.lock();
        if committed > state.committed {
            state.committed = committed;
            state.committed_at = Instant::now();
        }
        if term >= state.signs.term {
            state.last = Instant::now();
            if state
                .distrust()
                .is_some_and(|distrust| distrust.leader.term == term)
            {
                state.signs.is_connected = false;
                return;
            }
            state.signs = Signs {
                term,
                count: state.signs.count + 1,
                is_connected: true,
                ..state.signs
            };
        }
    }

    /// Records that a connection from the leader of a term was lost.
    pub(crate) fn lost(&self, term: u64) {
        let mut state = self.0.lock();
        if term == state.signs.term {
            state.signs.is_connected = false;
        }
    }

    /// Records that a candidate cannot have this node's vote, because its log is behind.
    pub(crate) fn note_rejected_candidate(&self) {
        self.0.lock().signs.rejected_candidates += 1;
    }

    /// Treats a leader for a while as if its connection were lost. It is replaced only if a
    /// majority does so.
    ///
    /// If the leader has been `silent` for some time, that begins with its next sign of life: it
    /// may be paused, and has the whole election timeout.
    pub(crate) fn distrust(
        &self,
        leader: LeaderIdOf<TypeConfig>,
        duration: Duration,
        silent: Duration,
    ) {
        let now = Instant::now();
        let mut state = self.0.lock();
        let held_until = state.distrust().map_or(now, |distrust| distrust.held_until);
        state.distrust = Some(Distrust {
            leader,
            until: now + duration,
            held_until,
        });
        drop(state);
        if self.ago() < silent {
            self.lost(leader.term);
        }
    }

    /// Ends [`LeaderContact::distrust`] early, if it applies to this leader.
    pub(crate) fn trust(&self, leader: LeaderIdOf<TypeConfig>) {
        self.0
            .lock()
            .distrust
            .take_if(|distrust| distrust.leader == leader);
    }

    /// Whether a member is a present or former leader that [`LeaderContact::distrust`] still
    /// applies to.
    pub(crate) fn is_distrusted(&self, id: u64) -> bool {
        let mut state = self.0.lock();
        let distrust = state.distrust();
        distrust.is_some_and(|distrust| distrust.leader.voted_for == id)
    }

    /// Delays the requests of a distrusted leader, so that an election can finish. Each of them
    /// would cancel this node's pre-vote, and each entry would make its log longer than the
    /// candidate's.
    pub(crate) fn hold_requests(&self, duration: Duration) {
        if let Some(distrust) = self.0.lock().distrust() {
            distrust.held_until = Instant::now() + duration;
        }
    }

    /// Whether a request from the leader of a term has to wait. That ends with a transfer, because
    /// the successor needs all entries.
    pub(crate) fn is_held(&self, term: u64) -> bool {
        let mut state = self.0.lock();
        let holds = |distrust: &mut Distrust| {
            distrust.leader.term == term && Instant::now() < distrust.held_until
        };
        state.transferred != term && state.distrust().is_some_and(holds)
    }

    /// Records that the leader of a term is transferring its leadership.
    pub(crate) fn transferred(&self, term: u64) {
        // An earlier leader's message may arrive later.
        let mut state = self.0.lock();
        state.transferred = state.transferred.max(term);
    }

    /// Whether the leader of a term is connected, has shown a sign of life `within` this time, and
    /// is not transferring its leadership.
    pub(crate) fn is_alive(&self, term: u64, within: Duration) -> bool {
        let state = self.0.lock();
        state.signs.term == term
            && state.signs.is_connected
            && state.transferred != term
            && state.last.elapsed() < within
    }

    /// The time since the last sign of life.
    pub(crate) fn ago(&self) -> Duration {
        self.0.lock().last.elapsed()
    }

    /// The highest index that a leader has called committed.
    pub(crate) fn committed(&self) -> u64 {
        self.0.lock().committed
    }

    /// The signs of life so far.
    pub(crate) fn signs(&self) -> Signs {
        self.0.lock().signs
    }
}

/// Tracks the leader.
#[derive(Clone)]
pub(crate) struct Leadership {
    node_id: u64,
    metrics: Roles,
    /// Unlike `metrics`, these change with every entry.
    all_metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
    heard: LeaderContact,
    election: Duration,
    /// The last leader other than this node.
    other: Arc<Mutex<Option<OtherLeader>>>,
    serving: Arc<ServingState>,
}

struct OtherLeader {
    id: u64,
    member: Arc<Member>,
    /// The membership that the record is from.
    membership: Option<LogId>,
}

impl Leadership {
    /// Tracks the leader for a running node. `election` is the election timeout.
    pub(crate) fn new(raft: &Raft, heard: LeaderContact, election: Duration) -> Leadership {
        Leadership {
            node_id: *raft.node_id(),
            metrics: Roles::of(raft),
            all_metrics: raft.metrics(),
            heard,
            election,
            other: Arc::default(),
            serving: Arc::default(),
        }
    }

    /// The election timeout. Operators choose it by the round trips of their network.
    pub(crate) fn election(&self) -> Duration {
        self.election
    }

    /// The interval at which health is measured.
    pub(crate) fn tick(&self) -> Duration {
        Deadlines::of(self.election).tick()
    }

    /// A leader that is silent for longer is considered lost.
    fn silence_max(&self) -> Duration {
        lease(self.election)
    }

    pub(crate) fn serving(&self) -> &ServingState {
        &self.serving
    }

    /// Whether this node has been unable to serve for about three election timeouts, and still is.
    pub(crate) fn is_isolated(&self) -> bool {
        let is_left_behind = *self.serving.left_behind.borrow();
        let was_leaderless = self.serving.is_long_leaderless.load(Ordering::Relaxed);
        is_left_behind || (was_leaderless && !self.is_led()) || self.serving.is_unheard(self.tick())
    }

    /// Whether the leader has neither handled this node's calls nor committed anything for some
    /// time. A leader that has lost its quorum still sends heartbeats at intervals, and for each
    /// read.
    pub(crate) fn has_stalled_leader(&self) -> bool {
        let limit = self.tick() * limits::UNANSWERED;
        self.serving.unanswered_for() > limit && self.heard.0.lock().committed_at.elapsed() > limit
    }

    /// The deadline for finding a leader, for a request that arrives now.
    pub(crate) fn give_up(&self) -> Instant {
        Instant::now() + self.election * 5 / 2
    }

    /// The current leader.
    pub(crate) fn current(&self) -> Leader {
        let metrics = self.metrics.borrow_watched();
        match metrics.current_leader {
            None => Leader::Unknown,
            Some(id) if id == self.node_id => {
                if leads(&metrics) {
                    Leader::Here
                } else {
                    Leader::Unknown
                }
            }
            Some(_) if self.heard.ago() > self.silence_max() => Leader::Unknown,
            Some(id) => match self.member(id, &metrics.membership_config) {
                Some(member) => Leader::There(id, member),
                None => Leader::Unknown,
            },
        }
    }

    /// A member's record. Each forwarded write asks for it, so it is not copied every time.
    fn member(&self, id: u64, membership: &StoredMembership) -> Option<Arc<Member>> {
        let mut other = self.other.lock();
        if let Some(known) = &*other
            && known.id == id
            && known.membership == *membership.log_id()
        {
            return Some(known.member.clone());
        }
        let member = Arc::new(membership.membership().get_node(&id)?.clone());
        *other = Some(OtherLeader {
            id,
            member: member.clone(),
            membership: *membership.log_id(),
        });
        Some(member)
    }

    /// Whether the leader of a term has shown a sign of life since this node was started.
    /// Otherwise, the node only remembers for whom it voted.
    pub(crate) fn has_heard(&self, term: u64) -> bool {
        self.heard.signs().term >= term
    }

    /// The term in which this node leads, if it does.
    pub(crate) fn own_term(&self) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        leads(&metrics).then_some(metrics.vote.leader_id.term)
    }

    /// The leader's ID, unless the leader is considered lost.
    pub(crate) fn alive(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let silent = if metrics.state == ServerState::Leader {
            let alone = metrics.membership_config.membership().voter_ids().count() == 1;
            !alone
                && metrics
                    .last_quorum_acked
                    .as_ref()
                    .is_none_or(|acked| acked.elapsed() > self.silence_max())
        } else {
            self.heard.ago() > self.silence_max()
        };
        metrics.current_leader.filter(|_| !silent)
    }

    /// Whether there is a leader that is not considered lost.
    pub(crate) fn is_led(&self) -> bool {
        self.alive(&self.all_metrics.borrow_watched()).is_some()
    }

    /// Whether this node leads and a quorum responds to it.
    pub(crate) fn has_quorum(&self) -> bool {
        let metrics = self.all_metrics.borrow_watched();
        self.alive(&metrics) == Some(self.node_id)
    }

    /// Resolves `grace` after another node has replaced `leader`, which can still answer pending
    /// requests during that time. After a leadership transfer, it waits [`TRANSFER_GRACE`] times as
    /// long.
    pub(crate) async fn replaced(&self, leader: u64, grace: Duration) {
        let mut leadership = self.clone();
        let term = self.metrics.borrow_watched().vote.leader_id.term;
        loop {
            match leadership.current() {
                Leader::Here => break,
                Leader::There(id, _) if id != leader => break,
                Leader::There(..) | Leader::Unknown => {}
            }
            leadership.changed(Instant::now() + self.election).await;
        }
        tokio::time::sleep(grace).await;
        // Check only after the grace period: the old leader's transfer request can arrive after the
        // new leader's first message.
        let is_transfer = self.heard.0.lock().transferred == term;
        if is_transfer {
            tokio::time::sleep(grace * (TRANSFER_GRACE - 1)).await;
        }
    }

    /// Calls `attempt` with the current leader until it returns a result. `None` from an attempt
    /// means that the node was not the leader. Between attempts, waits for a change of leader, but
    /// not longer than `pause`. Returns `None` after `give_up`.
    pub(crate) async fn ask<T, F: Future<Output = Option<T>>>(
        &mut self,
        give_up: Instant,
        pause: Duration,
        attempt: impl Fn(Leader) -> F,
    ) -> Option<T> {
        loop {
            if let Some(result) = attempt(self.current()).await {
                return Some(result);
            }
            if Instant::now() >= give_up {
                return None;
            }
            self.changed(give_up.min(Instant::now() + pause)).await;
        }
    }

    /// Waits for a change of the leader or the membership. Returns `false` at the deadline.
    pub(crate) async fn changed(&mut self, deadline: Instant) -> bool {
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
fn leads(metrics: &RaftServerMetrics<TypeConfig>) -> bool {
    metrics.state == ServerState::Leader
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::types::Vote;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn only_the_requests_of_a_distrusted_leader_are_held() {
        let heard = LeaderContact::now();
        heard.hold_requests(SECOND);
        assert!(!heard.is_held(5));
        heard.distrust(Vote::new(5, 1).leader_id, 3 * SECOND, SECOND);
        assert!(!heard.is_held(5));
        heard.hold_requests(SECOND);
        assert!(heard.is_held(5));
        assert!(!heard.is_held(6));
        tokio::time::advance(SECOND).await;
        assert!(!heard.is_held(5));
        heard.hold_requests(SECOND);
        heard.transferred(5);
        assert!(!heard.is_held(5));
    }
}
