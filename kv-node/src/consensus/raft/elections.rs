//! Decides when a node starts an election.
//!
//! openraft has a single timer that counts from the last processed heartbeat. It gives a dead
//! leader as much time as a slow one, and on a busy machine it replaces leaders that work. That
//! timer is therefore off, and this module decides:
//!
//! - When a process dies, its connections break. A follower that loses the leader's connection, and
//!   hears nothing for one and a half heartbeat intervals, considers the leader dead.
//! - A leader that is only silent has the whole election timeout to respond.
//! - Time does not count while this node itself was delayed: a node that did not run for a second
//!   has not waited for a second.
//! - Voters start elections one after another, so that they do not split the vote. A failed
//!   election is repeated after a growing pause, because votes take time on slow disks.
//! - A node that refuses a candidate because of its log does not wait for its turn: it may be the
//!   only one that can win.
//! - A node that should not lead lets the others go first. One that may lack acknowledged writes
//!   does not campaign ([`super::forks`]).
//!
//! While heartbeats arrive, the timer ticks only once per heartbeat interval, to save CPU time. An
//! event that can lead to an election wakes it at once.
//!
//! The rest is up to openraft. Each election begins with a pre-vote, which voters reject while they
//! hear from the leader (see also [`vote_rejection`]).
//!
//! Heartbeats are also sent from here, because openraft's timer for them would fill its queue while
//! it waits for a full disk.

use std::time::Duration;

use openraft::{
    ServerState,
    async_runtime::watch::WatchReceiver,
    metrics::RaftServerMetrics,
    raft::{TransferLeaderRequest, VoteRequest, VoteResponse},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Raft,
    forks::PeerLogs,
    leader::{LeaderActivity, LeaderContact, leader_lease},
    roles::RoleWatcher,
};
use crate::{
    format::types::{LogId, TypeConfig, Vote},
    runtime::timer::CoalescingTimer,
};

/// Ticks per heartbeat interval, unless the timer is idle.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// An ID that no member has. A transfer to it only ends the leader's lease on this node. openraft
/// does not document this use, so `kv-node/tests/openraft_assumptions.rs` tests it.
const NO_NODE: u64 = 0;

/// The input of the election timer at one tick.
#[derive(Debug, Clone, Copy)]
struct TimerInput {
    /// The node's current term.
    term: u64,
    /// Whether the term has a leader, dead or alive.
    has_leader: bool,
    /// The signs of life from leaders.
    activity: LeaderActivity,
    /// The time since the last of them.
    since_last_contact: Duration,
    /// How many voters may campaign before this node.
    campaign_rank: u32,
    /// Whether this node is the only voter.
    is_sole_voter: bool,
    /// Whether this node waits for votes.
    is_candidate: bool,
    /// How much longer than the others this node waits.
    campaign_delay: Duration,
    /// False if this node may lack acknowledged writes, or another process may run as this member.
    may_campaign: bool,
}

/// What the node has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ElectionAction {
    Wait,
    /// Consider the leader dead, so that this node can vote for other candidates.
    AbandonLeader,
    Campaign,
}

/// Decides when to start an election, without I/O or a clock.
#[derive(Debug)]
struct ElectionTimer {
    heartbeat_interval: Duration,
    election_timeout: Duration,
    ticked_at: Duration,
    /// The term and the number of signs of life at the last check.
    last_term: u64,
    last_activity_count: u64,
    /// How long nothing has changed, counting only time in which this node was running.
    quiet_for: Duration,
    /// Whether the leader of this term is considered dead.
    has_abandoned_leader: bool,
    /// Whether the leader's connection was lost at the last check.
    was_disconnected: bool,
    /// Campaigns since the last sign of life from a leader.
    campaigns: u32,
    /// The pause after the latest campaign.
    pause: Duration,
    /// [`LeaderActivity::rejected_candidates`] at the last check.
    rejected_candidates: u64,
    early_campaign: EarlyCampaign,
    /// Whether no action can become due within a heartbeat interval, unless the leader's connection
    /// is lost, a candidate is rejected or the role changes. The next tick can then wait that long.
    is_idle: bool,
}

/// Whether a node skips its pause, because it has a longer log than a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EarlyCampaign {
    NotScheduled,
    /// The node campaigns when `quiet_for` reaches this duration.
    FirstScheduled(Duration),
    /// The first early campaign has begun. If it only reveals the higher term of the other
    /// candidate, a second one follows.
    FirstStarted,
    /// Like `FirstScheduled`, for the second and last early campaign.
    SecondScheduled(Duration),
}

impl ElectionTimer {
    fn new(
        heartbeat_interval: Duration,
        election_timeout: Duration,
        now: Duration,
    ) -> ElectionTimer {
        ElectionTimer {
            heartbeat_interval,
            election_timeout,
            ticked_at: now,
            last_term: 0,
            last_activity_count: 0,
            quiet_for: Duration::ZERO,
            has_abandoned_leader: false,
            was_disconnected: false,
            campaigns: 0,
            pause: Duration::ZERO,
            rejected_candidates: 0,
            early_campaign: EarlyCampaign::NotScheduled,
            is_idle: false,
        }
    }

    fn tick_interval(&self) -> Duration {
        self.heartbeat_interval / TICKS_PER_HEARTBEAT
    }

    /// The longest time until the next tick.
    fn next_tick_after(&self) -> Duration {
        if self.is_idle {
            self.heartbeat_interval
        } else {
            self.tick_interval()
        }
    }

    /// Updates the timer with the time that has passed, and with what has changed meanwhile.
    fn advance(&mut self, now: Duration, input: &TimerInput) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        // A longer gap between ticks means that this node was not running, and does not count.
        let elapsed = elapsed.min(self.next_tick_after() + self.tick_interval());
        self.quiet_for += elapsed;

        let is_disconnected = is_leader_disconnected(input);
        if is_disconnected && !self.was_disconnected && self.campaigns == 0 {
            // The timeouts for a lost connection are shorter. After a long silence, they would all
            // have passed, and the voters would campaign at once instead of in turns.
            self.quiet_for = self
                .quiet_for
                .min(self.reconnect_timeout() + input.campaign_delay);
        }
        self.was_disconnected = is_disconnected;

        self.early_campaign = self.next_early_campaign(input);
        self.rejected_candidates = input.activity.rejected_candidates;

        let has_new_activity = input.activity.count != self.last_activity_count;
        if has_new_activity {
            self.campaigns = 0;
        }
        let is_new_term = input.term != self.last_term;
        if has_new_activity || is_new_term {
            self.last_term = input.term;
            self.last_activity_count = input.activity.count;
            // An idle timer notices a heartbeat late, which must not postpone the timeouts.
            self.quiet_for = if self.is_idle && !is_new_term {
                input.since_last_contact.min(elapsed)
            } else {
                Duration::ZERO
            };
            self.has_abandoned_leader = false;
        }
        self.is_idle = has_new_activity && self.is_leader_healthy(input);
    }

    /// Whether a leader is connected, and its last heartbeat is recent.
    fn is_leader_healthy(&self, input: &TimerInput) -> bool {
        input.has_leader
            && !input.is_sole_voter
            && !is_leader_disconnected(input)
            && self.quiet_for <= self.heartbeat_interval
    }

    /// Decides what to do at `now`. `jitter` is a random number between 0 and 1.
    fn decide(&mut self, now: Duration, input: &TimerInput, jitter: f64) -> ElectionAction {
        self.advance(now, input);

        if input.may_campaign
            && self.quiet_for >= self.campaign_timeout(input) + self.effective_campaign_delay(input)
        {
            self.campaigns += 1;
            self.early_campaign = match self.early_campaign {
                EarlyCampaign::FirstScheduled(_) => EarlyCampaign::FirstStarted,
                _ => EarlyCampaign::NotScheduled,
            };
            self.quiet_for = Duration::ZERO;
            self.pause = self.next_pause(jitter);
            return ElectionAction::Campaign;
        }

        let leader_timeout = if is_leader_disconnected(input) {
            self.reconnect_timeout()
        } else {
            self.election_timeout
        };
        if input.has_leader && !self.has_abandoned_leader && self.quiet_for >= leader_timeout {
            self.has_abandoned_leader = true;
            return ElectionAction::AbandonLeader;
        }
        ElectionAction::Wait
    }

    /// The state of the early campaign after this tick. Must be called before `advance` records the
    /// input, because it compares the input with the previous one.
    fn next_early_campaign(&self, input: &TimerInput) -> EarlyCampaign {
        // Early campaigns also take turns, half a heartbeat interval apart.
        let rank_delay = self.heartbeat_interval / 2 * (1 + input.campaign_rank);
        let has_live_leader = input.activity.count != self.last_activity_count
            || (input.has_leader && !self.has_abandoned_leader && !is_leader_disconnected(input));
        let has_rejected_candidate = input.activity.rejected_candidates != self.rejected_candidates;
        let is_new_term = input.term != self.last_term;
        // `advance` is about to reset `quiet_for` if the term is new.
        let quiet_for = if is_new_term {
            Duration::ZERO
        } else {
            self.quiet_for
        };

        match self.early_campaign {
            _ if has_live_leader || input.is_candidate => EarlyCampaign::NotScheduled,
            EarlyCampaign::NotScheduled | EarlyCampaign::FirstStarted if has_rejected_candidate => {
                EarlyCampaign::FirstScheduled(quiet_for + rank_delay)
            }
            // A new term restarts the timer, so the early campaign is scheduled again, but only
            // once.
            EarlyCampaign::FirstScheduled(_) | EarlyCampaign::FirstStarted if is_new_term => {
                EarlyCampaign::SecondScheduled(rank_delay)
            }
            EarlyCampaign::SecondScheduled(_) if is_new_term => EarlyCampaign::NotScheduled,
            early_campaign => early_campaign,
        }
    }

    /// How long a leader has to reconnect after its connection was lost.
    fn reconnect_timeout(&self) -> Duration {
        self.heartbeat_interval * 3 / 2
    }

    /// How long the timer has to be quiet before this node campaigns, without the campaign delay.
    /// Each rank adds one turn, so that the voters campaign one after another.
    fn campaign_timeout(&self, input: &TimerInput) -> Duration {
        if let EarlyCampaign::FirstScheduled(due) | EarlyCampaign::SecondScheduled(due) =
            self.early_campaign
        {
            due
        } else if self.campaigns > 0 {
            // Even the only voter pauses: a new campaign discards the votes of the previous one,
            // and storing a vote may take longer than a tick.
            self.pause
        } else if input.is_sole_voter {
            Duration::ZERO
        } else if is_leader_disconnected(input) {
            // First, the other voters must also have noticed that the leader is dead.
            self.reconnect_timeout()
                + self.heartbeat_interval / 4
                + self.heartbeat_interval / 2 * input.campaign_rank
        } else if input.has_leader {
            // The leader's last heartbeat may have reached the other voters later.
            self.election_timeout
                + self.heartbeat_interval
                + self.election_timeout / 8 * input.campaign_rank
        } else {
            self.election_timeout / 4 + self.election_timeout / 8 * input.campaign_rank
        }
    }

    /// How much longer than its turn this node waits. `input.campaign_delay` is at least one
    /// `campaign_spread` for each voter that this node cannot reach, up to two. An early campaign
    /// waits one `campaign_spread` less, because this node may be the only one that can win.
    fn effective_campaign_delay(&self, input: &TimerInput) -> Duration {
        match self.early_campaign {
            EarlyCampaign::FirstScheduled(_) | EarlyCampaign::SecondScheduled(_) => input
                .campaign_delay
                .saturating_sub(campaign_spread(self.election_timeout)),
            EarlyCampaign::NotScheduled | EarlyCampaign::FirstStarted => input.campaign_delay,
        }
    }

    /// Exponential backoff from a quarter of the election timeout to a whole one, plus jitter.
    fn next_pause(&self, jitter: f64) -> Duration {
        let doublings = self.campaigns.saturating_sub(1).min(2);
        let backoff = self.election_timeout / 4 * (1 << doublings);
        backoff.mul_f64(1.0 + jitter)
    }
}

/// The time between the turns of the first and the last of four candidates.
pub(crate) fn campaign_spread(election_timeout: Duration) -> Duration {
    election_timeout * 3 / 8
}

/// Whether there is a leader whose connection is lost.
fn is_leader_disconnected(input: &TimerInput) -> bool {
    let is_connected_in_term = input.activity.is_connected && input.activity.term >= input.term;
    input.has_leader && !is_connected_in_term
}

/// Starts elections for a node, and sends heartbeats while it leads. Returns when Raft has stopped.
/// `campaign_delay` says by how much its campaigns are to be delayed.
pub(crate) async fn run(
    raft: Raft,
    leader_contact: LeaderContact,
    peer_logs: PeerLogs,
    heartbeat_interval: Duration,
    election_timeout: Duration,
    coalescing_timer: CoalescingTimer,
    campaign_delay: impl Fn() -> Duration,
) {
    let started = Instant::now();
    let mut timer = ElectionTimer::new(heartbeat_interval, election_timeout, Duration::ZERO);
    let mut roles = RoleWatcher::new(&raft);
    let mut next_tick = started;
    let mut heartbeat_due = started;

    loop {
        tokio::select! {
            biased;
            () = sleep_until(next_tick) => {}
            () = leader_contact.wait_for_disruption(), if timer.is_idle => {}
            changed = roles.changed() => if changed.is_err() { return },
        }

        if roles.borrow_and_update().state == ServerState::Leader {
            if next_tick.elapsed() > heartbeat_interval {
                // openraft suspends heartbeats while the leader lease is expired. After a pause of
                // the process, the lease appears expired until the followers' waiting responses
                // have been read, so allow one tick for that.
                sleep(timer.tick_interval()).await;
            }
            if Instant::now() >= heartbeat_due {
                heartbeat_due = coalescing_timer.deadline(heartbeat_interval);
                if raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
            next_tick = heartbeat_due;
            continue;
        }

        let (input, vote) = {
            let metrics = roles.borrow_watched();
            (
                timer_input(&metrics, &leader_contact, campaign_delay()),
                metrics.vote,
            )
        };
        let Some(mut input) = input else {
            next_tick = coalescing_timer.deadline(heartbeat_interval);
            continue;
        };
        // Do not campaign while another process may run as this member. A sole voter is exempt,
        // because it has no peers that could rule that out, or that it could mislead.
        input.may_campaign =
            peer_logs.may_campaign() && (input.is_sole_voter || !peer_logs.may_be_duplicate());

        let action = timer.decide(started.elapsed(), &input, rand::random());
        next_tick = coalescing_timer.deadline(timer.next_tick_after());
        let has_stopped = match action {
            ElectionAction::Wait => continue,
            ElectionAction::AbandonLeader => {
                if is_leader_disconnected(&input) {
                    tracing::info!(
                        term = input.term,
                        "lost the connection to the leader; starting an election"
                    );
                }
                let last_log_id = None;
                let end_lease = TransferLeaderRequest::new(vote, NO_NODE, last_log_id);
                raft.handle_transfer_leader(end_lease).await.is_err()
            }
            ElectionAction::Campaign => {
                tracing::info!(
                    term = input.term,
                    "no heartbeat from a leader; starting an election"
                );
                delay_leader_requests(&raft, &leader_contact);
                let with_pre_vote = true;
                raft.trigger().elect(with_pre_vote).await.is_err()
            }
        };
        if has_stopped {
            return;
        }
    }
}

/// Rejects a request for a vote or pre-vote while this node hears from its leader. Returns `None`
/// to let openraft decide.
///
/// openraft has the same rule, but [`ElectionAction::AbandonLeader`] turns it off for the rest of
/// the term, even if the leader is back a moment later. The next node that loses its connection
/// could then depose a leader that works.
///
/// A distrusted former leader, such as one that this node cannot reach, is rejected too. It has the
/// longest log, and would win whenever another candidate loses. To distrust a leader is to treat it
/// for a limited time as if its connection were lost.
pub(crate) fn vote_rejection(
    raft: &Raft,
    leader_contact: &LeaderContact,
    request: &VoteRequest<TypeConfig>,
) -> Option<VoteResponse<TypeConfig>> {
    test_only_bug!("given-up-leader-stays-lost" => return None);
    let vote = raft.server_metrics().borrow_watched().vote;
    let election_timeout = Duration::from_millis(raft.config().election_timeout_min);
    let has_leader =
        vote.committed && leader_contact.is_alive(vote.leader_id.term, election_timeout);
    let should_reject =
        has_leader || leader_contact.is_distrusted(request.vote.leader_id.voted_for);

    // The last entry is left out: it would only delay the candidate's timer in openraft, which is
    // off.
    let last_log_id = None;
    let is_granted = false;
    // A candidate to which the leader has transferred the leadership is not rejected.
    (should_reject && request.leadership_transfer_from.is_none())
        .then(|| VoteResponse::new(vote, last_log_id, is_granted))
}

/// Treats this node's leader as lost if it asks for a pre-vote. It has stepped down then, and its
/// voters would otherwise reject all candidates until its lease ends.
pub(crate) fn detect_leader_step_down(
    raft: &Raft,
    leader_contact: &LeaderContact,
    request: &VoteRequest<TypeConfig>,
) {
    let leader = raft.server_metrics().borrow_watched().vote.leader_id;
    let candidate = request.vote.leader_id;
    if candidate.voted_for == leader.voted_for && candidate.term > leader.term {
        leader_contact.record_disconnect(leader.term);
    }
}

/// Delays the requests of a distrusted leader, which would cancel the election that is beginning.
/// The delay is long enough for two candidates, because the first one may have a shorter log than a
/// voter. See [`LeaderContact::delay_requests`].
pub(crate) fn delay_leader_requests(raft: &Raft, leader_contact: &LeaderContact) {
    leader_contact
        .delay_requests(Duration::from_millis(raft.config().election_timeout_min) * 3 / 4);
}

/// Records a rejected candidate if this node's answer shows that its own log is longer. Returns
/// whether the log is longer.
pub(crate) fn record_vote_response(
    leader_contact: &LeaderContact,
    candidate_last: Option<LogId>,
    response: &VoteResponse<TypeConfig>,
) -> bool {
    let is_longer = response.last_log_id > candidate_last;
    if is_longer {
        leader_contact.record_rejected_candidate();
    }
    is_longer
}

/// Stops following the leader after this node has rejected a candidate with an outdated log. The
/// candidate's new term ends the leader's anyway. But entries of that leader can keep arriving on a
/// slow link, and would keep this node from campaigning although only it may be able to win.
pub(crate) fn abandon_leader(raft: &Raft, leader_contact: &LeaderContact, candidate_term: u64) {
    let vote = raft.server_metrics().borrow_watched().vote;
    if vote.committed && vote.leader_id.term < candidate_term {
        let election_timeout = Duration::from_millis(raft.config().election_timeout_min);
        // The distrust begins now, however long the leader has been silent.
        let silence_threshold = Duration::MAX;
        leader_contact.distrust(
            vote.leader_id,
            leader_lease(election_timeout),
            silence_threshold,
        );
    }
}

/// Fills in the ID of the leader that has transferred the leadership to a candidate, if this node
/// is in that leader's term. openraft needs the ID, but on the wire a request only says that there
/// was a transfer.
pub(crate) fn with_transfer_source(
    raft: &Raft,
    mut request: VoteRequest<TypeConfig>,
) -> VoteRequest<TypeConfig> {
    let local_vote = raft.server_metrics().borrow_watched().vote;
    if let Some(from) = &mut request.leadership_transfer_from
        && from.leader_id.term == local_vote.leader_id.term
    {
        *from = Vote::new_committed(local_vote.leader_id.term, local_vote.leader_id.voted_for);
    }
    request
}

/// Returns `None` if this node must not campaign.
fn timer_input(
    metrics: &RaftServerMetrics<TypeConfig>,
    leader_contact: &LeaderContact,
    campaign_delay: Duration,
) -> Option<TimerInput> {
    let membership = metrics.membership_config.membership();
    // A voter whose removal is not committed may be the only node that has this entry. Its log is
    // then longer than those of the others, so it votes for none of them, and only it can be
    // elected to finish the change.
    let mut committed_voters = metrics.committed_membership_config.membership().voter_ids();
    let was_voter = committed_voters.any(|id| id == metrics.id);
    if metrics.state == ServerState::Learner && !was_voter {
        return None;
    }

    let leader = metrics.current_leader;
    let mut voters: Vec<u64> = membership.voter_ids().collect();
    voters.sort_unstable();
    voters.dedup();
    let earlier_voters = voters
        .iter()
        .filter(|id| **id < metrics.id && Some(**id) != leader);
    let is_sole_voter = voters == [metrics.id];

    Some(TimerInput {
        term: metrics.vote.leader_id.term,
        has_leader: leader.is_some(),
        activity: leader_contact.activity(),
        since_last_contact: leader_contact.since_last_contact(),
        campaign_rank: earlier_voters.count() as u32,
        is_sole_voter,
        is_candidate: metrics.state == ServerState::Candidate,
        campaign_delay: if is_sole_voter {
            Duration::ZERO
        } else {
            campaign_delay
        },
        // The caller decides this from the logs of the peers.
        may_campaign: true,
    })
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use openraft::{Membership, StoredMembership};
    use proptest::prelude::*;

    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const ELECTION: Duration = Duration::from_millis(1000);
    const TICK: Duration = Duration::from_millis(25);
    const NO_JITTER: f64 = 0.0;
    /// Any jitter between 0 and 1, for tests that do not measure the pause after a campaign.
    const JITTER: f64 = 0.5;

    fn follower() -> TimerInput {
        let activity = LeaderActivity {
            term: 1,
            count: 1,
            is_connected: true,
            rejected_candidates: 0,
        };
        TimerInput {
            term: 1,
            has_leader: true,
            activity,
            since_last_contact: Duration::ZERO,
            campaign_rank: 0,
            is_sole_voter: false,
            is_candidate: false,
            campaign_delay: Duration::ZERO,
            may_campaign: true,
        }
    }

    /// The metrics of node 1, which is no longer a member according to its log.
    fn removed_node_metrics(committed: Vec<BTreeSet<u64>>) -> RaftServerMetrics<TypeConfig> {
        let stored = |voters| {
            Arc::new(StoredMembership::new(
                None,
                Membership::new_with_defaults(voters, []),
            ))
        };
        RaftServerMetrics {
            id: 1,
            vote: Vote::new(1, 1),
            state: ServerState::Learner,
            current_leader: None,
            last_leader_contact: None,
            membership_config: stored(vec![[2].into()]),
            committed_membership_config: stored(committed),
        }
    }

    #[test]
    fn a_voter_campaigns_until_its_removal_is_committed() {
        let may_campaign = |committed| {
            timer_input(
                &removed_node_metrics(committed),
                &LeaderContact::new(),
                Duration::ZERO,
            )
            .is_some()
        };
        assert!(may_campaign(vec![[1, 2].into(), [2].into()]));
        assert!(may_campaign(vec![[1, 2].into()]));
        assert!(!may_campaign(vec![[2].into()]));
    }

    /// Runs the timer with an input that does not change. Returns after how many milliseconds the
    /// timer gives up the leader and campaigns.
    fn action_times_ms(input: &TimerInput) -> (Option<u128>, u128) {
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        timer.decide(Duration::ZERO, input, JITTER);

        let mut abandoned_ms = None;
        for tick in 1.. {
            match timer.decide(TICK * tick, input, JITTER) {
                ElectionAction::Wait => {}
                ElectionAction::AbandonLeader => abandoned_ms = Some((TICK * tick).as_millis()),
                ElectionAction::Campaign => return (abandoned_ms, (TICK * tick).as_millis()),
            }
        }
        unreachable!("the loop ends only with a campaign")
    }

    #[test]
    fn disconnected_leader_is_replaced_sooner_than_a_silent_one() {
        let silent = follower();
        assert_eq!(action_times_ms(&silent), (Some(1000), 1100));
        assert_eq!(
            action_times_ms(&TimerInput {
                campaign_rank: 1,
                ..silent
            }),
            (Some(1000), 1225)
        );

        let delayed = TimerInput {
            campaign_delay: ELECTION,
            ..silent
        };
        assert_eq!(action_times_ms(&delayed), (Some(1000), 2100));

        let mut disconnected = silent;
        disconnected.activity.is_connected = false;
        assert_eq!(action_times_ms(&disconnected), (Some(150), 175));
        assert_eq!(
            action_times_ms(&TimerInput {
                campaign_rank: 1,
                ..disconnected
            }),
            (Some(150), 225)
        );

        // Only connected to the leader of an older term.
        assert_eq!(
            action_times_ms(&TimerInput { term: 2, ..silent }),
            (Some(150), 175)
        );

        let leaderless = TimerInput {
            has_leader: false,
            ..silent
        };
        assert_eq!(action_times_ms(&leaderless), (None, 250));

        // The only voter needs no timeout, but its disk may need time to store the vote.
        let alone = TimerInput {
            is_sole_voter: true,
            ..leaderless
        };
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        assert_eq!(
            timer.decide(Duration::ZERO, &alone, JITTER),
            ElectionAction::Campaign
        );
        assert_eq!(timer.decide(TICK, &alone, JITTER), ElectionAction::Wait);
    }

    /// Runs the timer as `run` does, with heartbeats that end at `last_heartbeat`. Returns the
    /// number of ticks until then, and how long after it the node campaigns.
    fn campaign_after(last_heartbeat: Duration, disconnect: Option<Duration>) -> (u32, Duration) {
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        let mut input = follower();
        let mut now = Duration::ZERO;
        let mut ticks = 0;

        loop {
            let heartbeats_to_come = last_heartbeat.saturating_sub(now).as_millis().div_ceil(100);
            let latest_heartbeat =
                last_heartbeat.checked_sub(HEARTBEAT * heartbeats_to_come as u32);
            input.activity.count = 1000 - heartbeats_to_come as u64;
            input.since_last_contact = now - latest_heartbeat.unwrap_or_default();
            input.activity.is_connected = disconnect.is_none_or(|at| now < at);
            ticks += u32::from(now < last_heartbeat);
            if timer.decide(now, &input, JITTER) == ElectionAction::Campaign {
                return (ticks, now - last_heartbeat);
            }

            let next_tick = now + timer.next_tick_after();
            let disruption = disconnect.filter(|at| timer.is_idle && *at > now);
            now = disruption.map_or(next_tick, |at| at.min(next_tick));
        }
    }

    #[test]
    fn an_idle_timer_ticks_once_per_heartbeat_and_delays_no_election() {
        let ms = Duration::from_millis;
        for last_heartbeat in (1001..=1100).map(ms) {
            let (ticks, delay) = campaign_after(last_heartbeat, None);
            assert_eq!(ticks, 11);
            assert!((ms(1100)..ms(1100) + TICK).contains(&delay), "{delay:?}");

            for lifetime in (0..100).map(ms) {
                let (_, delay) = campaign_after(last_heartbeat, Some(last_heartbeat + lifetime));
                assert!((ms(175)..ms(175) + TICK).contains(&delay), "{delay:?}");
            }
        }
    }

    #[test]
    fn voters_take_turns_if_the_connection_breaks_after_a_silence() {
        let first_campaign = |campaign_rank| {
            let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
            let mut input = TimerInput {
                campaign_rank,
                ..follower()
            };
            for tick in 0_u32.. {
                // The connection breaks after 500 ms of silence.
                input.activity.is_connected = tick < 20;
                if timer.decide(TICK * tick, &input, NO_JITTER) == ElectionAction::Campaign {
                    return Some((TICK * tick).as_millis());
                }
            }
            None
        };

        assert_eq!([0, 1, 2].map(first_campaign), [525, 575, 625].map(Some));
    }

    #[test]
    fn failed_campaigns_are_repeated_after_growing_pauses() {
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        let mut campaigns = Vec::new();
        let mut input = follower();

        for tick in 0..400 {
            if timer.decide(TICK * tick, &input, NO_JITTER) == ElectionAction::Campaign {
                campaigns.push((TICK * tick).as_millis());
                // The node has become a candidate.
                input.term += 1;
                input.has_leader = false;
            }
        }

        let intervals_ms: Vec<_> = campaigns.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_eq!(intervals_ms[..4], [275, 525, 1025, 1025]);
    }

    #[test]
    fn a_node_with_a_longer_log_than_a_candidate_skips_its_pause() {
        // The node refuses a candidate after 550 ms, and learns of a new term every 100 ms from
        // 650 ms on.
        const REJECTION_TICK: u32 = 22;
        const TICKS_PER_TERM: u32 = 4;
        let campaigns = |input: TimerInput| {
            let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
            let campaigns = (0..40_u32).filter(|tick| {
                let mut input = input;
                input.activity.rejected_candidates = u64::from(*tick >= REJECTION_TICK);
                input.term += u64::from(tick.saturating_sub(REJECTION_TICK) / TICKS_PER_TERM);
                timer.decide(TICK * *tick, &input, NO_JITTER) == ElectionAction::Campaign
            });
            campaigns
                .map(|tick| (TICK * tick).as_millis())
                .collect::<Vec<_>>()
        };

        let leaderless = TimerInput {
            has_leader: false,
            ..follower()
        };
        assert_eq!(campaigns(leaderless), [250, 500, 600, 700]);

        let candidate = TimerInput {
            is_candidate: true,
            ..leaderless
        };
        assert_eq!(campaigns(candidate), [250, 500]);
        assert_eq!(campaigns(follower()), Vec::<u128>::new());
    }

    proptest! {
        /// However late the checks are: a node starts no election if it hears from its leader at
        /// least once per election timeout, measured by its own running time.
        #[test]
        fn paused_node_does_not_campaign(
            ticks in prop::collection::vec((1..5_000u64, 0..20u32), 1..300),
        ) {
            let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
            let mut now = Duration::ZERO;
            let mut input = follower();
            let mut silent_ticks = 0;

            for (late_ms, heartbeat_draw) in ticks {
                now += Duration::from_millis(late_ms);
                // Heartbeats arrive at random, but at least once in twenty checks. That is one
                // election timeout, because each check counts for at most 50 ms.
                if heartbeat_draw == 0 || silent_ticks == 20 {
                    input.activity.count += 1;
                    silent_ticks = 0;
                } else {
                    silent_ticks += 1;
                }
                prop_assert_ne!(timer.decide(now, &input, NO_JITTER), ElectionAction::Campaign);
            }
        }
    }
}
