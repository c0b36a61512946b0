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
//! The rest is up to openraft. Each election begins with a pre-vote, which voters reject while they
//! hear from the leader (see also [`rejection`]).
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
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::{
    Raft,
    forks::PeerLogs,
    leader::{LeaderContact, Signs, lease},
};
use crate::format::types::{LogId, TypeConfig, Vote};

/// Ticks per heartbeat interval.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// An ID that no member has. A transfer to it only ends the leader's lease on this node. openraft
/// does not document this use, so `kv-node/tests/openraft_assumptions.rs` tests it.
const NO_NODE: u64 = 0;

/// The input of the election timer at one tick.
#[derive(Debug, Clone, Copy)]
struct View {
    /// The node's current term.
    term: u64,
    /// Whether the term has a leader, dead or alive.
    is_led: bool,
    /// The signs of life from leaders.
    signs: Signs,
    /// How many voters may campaign before this node.
    turn: u32,
    /// Whether this node is the only voter.
    is_alone: bool,
    /// Whether this node waits for votes.
    is_candidate: bool,
    /// How much longer than the others this node waits.
    campaign_delay: Duration,
    /// See [`PeerLogs::may_campaign`].
    may_campaign: bool,
}

/// What the node has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ElectionAction {
    Wait,
    /// Consider the leader dead, so that this node can vote for other candidates.
    GiveUp,
    Campaign,
}

/// Decides when to start an election, without I/O or a clock.
#[derive(Debug)]
struct ElectionTimer {
    heartbeat: Duration,
    election: Duration,
    ticked_at: Duration,
    /// The term and the number of signs of life at the last check.
    known: (u64, u64),
    /// How long nothing has changed, counting only time in which this node was running.
    quiet: Duration,
    /// Whether the leader of this term is considered dead.
    gave_up: bool,
    /// Whether the leader's connection was lost at the last check.
    was_lost: bool,
    /// Campaigns since the last sign of life from a leader, and the pause after the latest
    /// campaign.
    campaigns: u32,
    pause: Duration,
    /// [`Signs::rejected_candidates`] at the last check.
    rejected_candidates: u64,
    early_campaign: EarlyCampaign,
}

/// Whether a node skips its pause, because it has a longer log than a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EarlyCampaign {
    No,
    /// The node campaigns when the timer has been quiet for this long.
    First(Duration),
    /// The first early campaign has begun. If it only learns the term of the other candidate, a
    /// second one follows.
    Tried,
    Second(Duration),
}

impl ElectionTimer {
    fn new(heartbeat: Duration, election: Duration, now: Duration) -> ElectionTimer {
        ElectionTimer {
            heartbeat,
            election,
            ticked_at: now,
            known: (0, 0),
            quiet: Duration::ZERO,
            gave_up: false,
            was_lost: false,
            campaigns: 0,
            pause: Duration::ZERO,
            rejected_candidates: 0,
            early_campaign: EarlyCampaign::No,
        }
    }

    fn tick_interval(&self) -> Duration {
        self.heartbeat / TICKS_PER_HEARTBEAT
    }

    /// Decides what to do at `now`. `chance` is a random number between 0 and 1.
    fn decide(&mut self, now: Duration, view: &View, chance: f64) -> ElectionAction {
        let passed = now.saturating_sub(std::mem::replace(&mut self.ticked_at, now));
        self.quiet += passed.min(2 * self.tick_interval());
        let was_lost = std::mem::replace(&mut self.was_lost, is_lost(view));
        if self.was_lost && !was_lost && self.campaigns == 0 {
            // After a long silence, the turns of all voters would be over at once.
            self.quiet = self.quiet.min(self.until_dead() + view.campaign_delay);
        }
        self.early_campaign = self.next_early_campaign(view);
        self.rejected_candidates = view.signs.rejected_candidates;
        if view.signs.count != self.known.1 {
            self.campaigns = 0;
        }
        if self.known != (view.term, view.signs.count) {
            self.known = (view.term, view.signs.count);
            self.quiet = Duration::ZERO;
            self.gave_up = false;
        }
        if view.may_campaign && self.quiet >= self.timeout(view) + self.delay(view) {
            self.campaigns += 1;
            self.early_campaign = match self.early_campaign {
                EarlyCampaign::First(_) => EarlyCampaign::Tried,
                _ => EarlyCampaign::No,
            };
            self.quiet = Duration::ZERO;
            self.pause = self.next_pause(chance);
            return ElectionAction::Campaign;
        }
        let until_given_up = if is_lost(view) {
            self.until_dead()
        } else {
            self.election
        };
        if view.is_led && !self.gave_up && self.quiet >= until_given_up {
            self.gave_up = true;
            return ElectionAction::GiveUp;
        }
        ElectionAction::Wait
    }

    fn next_early_campaign(&self, view: &View) -> EarlyCampaign {
        let own_turn = self.heartbeat / 2 * (1 + view.turn);
        let is_led =
            view.signs.count != self.known.1 || (view.is_led && !self.gave_up && !is_lost(view));
        let is_new_term = view.term != self.known.0;
        let quiet = if is_new_term {
            Duration::ZERO
        } else {
            self.quiet
        };
        match self.early_campaign {
            _ if is_led || view.is_candidate => EarlyCampaign::No,
            EarlyCampaign::No | EarlyCampaign::Tried
                if view.signs.rejected_candidates != self.rejected_candidates =>
            {
                EarlyCampaign::First(quiet + own_turn)
            }
            EarlyCampaign::First(_) | EarlyCampaign::Tried if is_new_term => {
                EarlyCampaign::Second(own_turn)
            }
            EarlyCampaign::Second(_) if is_new_term => EarlyCampaign::No,
            early_campaign => early_campaign,
        }
    }

    /// How long a leader has to reconnect after its connection was lost.
    fn until_dead(&self) -> Duration {
        self.heartbeat * 3 / 2
    }

    fn timeout(&self, view: &View) -> Duration {
        if let EarlyCampaign::First(due) | EarlyCampaign::Second(due) = self.early_campaign {
            due
        } else if self.campaigns > 0 {
            // Even the only voter pauses: a new campaign discards the votes of the previous one,
            // and storing a vote may take longer than a tick.
            self.pause
        } else if view.is_alone {
            Duration::ZERO
        } else if is_lost(view) {
            // First, the other voters must also have noticed that the leader is dead.
            self.until_dead() + self.heartbeat / 4 + self.heartbeat / 2 * view.turn
        } else if view.is_led {
            // The leader's last heartbeat may have reached the other voters later.
            self.election + self.heartbeat + self.election / 8 * view.turn
        } else {
            self.election / 4 + self.election / 8 * view.turn
        }
    }

    /// The campaign delay. A node with a longer log than a candidate may be the only one that can
    /// win, so a single unreachable voter does not delay it.
    fn delay(&self, view: &View) -> Duration {
        match self.early_campaign {
            EarlyCampaign::First(_) | EarlyCampaign::Second(_) => {
                view.campaign_delay.saturating_sub(all_turns(self.election))
            }
            EarlyCampaign::No | EarlyCampaign::Tried => view.campaign_delay,
        }
    }

    fn next_pause(&self, chance: f64) -> Duration {
        let doubled = self.election / 4 * (1 << self.campaigns.min(3).saturating_sub(1));
        doubled.mul_f64(1.0 + chance)
    }
}

/// The time between the turns of the first and the last of four candidates.
pub(crate) fn all_turns(election: Duration) -> Duration {
    election * 3 / 8
}

/// Whether there is a leader whose connection is lost.
fn is_lost(view: &View) -> bool {
    view.is_led && !(view.signs.is_connected && view.signs.term >= view.term)
}

/// Starts elections for a node, and sends heartbeats while it leads. Returns when Raft has stopped.
/// `campaign_delay` says by how much its campaigns are to be delayed.
pub(crate) async fn run(
    raft: Raft,
    heard: LeaderContact,
    peer_logs: PeerLogs,
    (heartbeat, election): (Duration, Duration),
    campaign_delay: impl Fn() -> Duration,
) {
    let started = Instant::now();
    let mut timer = ElectionTimer::new(heartbeat, election, Duration::ZERO);
    let mut ticks = interval(timer.tick_interval());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let metrics = raft.server_metrics();
    let mut heartbeat_due = started;
    loop {
        let was_paused = ticks.tick().await.elapsed() > heartbeat;
        if metrics.borrow_watched().state == ServerState::Leader {
            if was_paused {
                // openraft suspends heartbeats if its lease has expired, which it seems to have
                // until the waiting responses are read.
                tokio::time::sleep(timer.tick_interval()).await;
            }
            // Heartbeats follow the clock, because a process that is short of CPU time misses most
            // ticks.
            if Instant::now() >= heartbeat_due {
                heartbeat_due = Instant::now() + heartbeat - timer.tick_interval() / 2;
                if raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
            continue;
        }
        let (view, vote) = {
            let metrics = metrics.borrow_watched();
            (
                view(&metrics, heard.signs(), campaign_delay()),
                metrics.vote,
            )
        };
        let Some(mut view) = view else { continue };
        view.may_campaign =
            peer_logs.may_campaign() && (view.is_alone || !peer_logs.may_be_duplicate());
        let stopped = match timer.decide(started.elapsed(), &view, rand::random()) {
            ElectionAction::Wait => continue,
            ElectionAction::GiveUp => {
                if is_lost(&view) {
                    tracing::info!(
                        term = view.term,
                        "lost the connection to the leader; starting an election"
                    );
                }
                let give_up = TransferLeaderRequest::new(vote, NO_NODE, None);
                raft.handle_transfer_leader(give_up).await.is_err()
            }
            ElectionAction::Campaign => {
                tracing::info!(
                    term = view.term,
                    "no heartbeat from a leader; starting an election"
                );
                hold_requests(&raft, &heard);
                raft.trigger().elect(true).await.is_err()
            }
        };
        if stopped {
            return;
        }
    }
}

/// Rejects a request for a vote or pre-vote while this node hears from its leader. Returns `None`
/// to let openraft decide.
///
/// openraft has the same rule, but [`ElectionAction::GiveUp`] turns it off for the rest of the
/// term, even if the leader is back a moment later. The next node that loses its connection could
/// then depose a leader that works.
///
/// A former leader that this node does not reach is rejected too. It has the longest log, and would
/// win whenever another candidate loses.
pub(crate) fn rejection(
    raft: &Raft,
    heard: &LeaderContact,
    request: &VoteRequest<TypeConfig>,
) -> Option<VoteResponse<TypeConfig>> {
    planted!("given-up-leader-stays-lost" => return None);
    let vote = raft.server_metrics().borrow_watched().vote;
    let election = Duration::from_millis(raft.config().election_timeout_min);
    let is_led = vote.committed && heard.is_alive(vote.leader_id.term, election);
    let is_unwanted = is_led || heard.is_distrusted(request.vote.leader_id.voted_for);
    // The last entry is left out: it would only delay the candidate's timer in openraft, which is
    // off.
    (is_unwanted && request.leadership_transfer_from.is_none())
        .then(|| VoteResponse::new(vote, None, false))
}

/// Treats this node's leader as lost if it asks for a pre-vote. It has stepped down then, and its
/// voters would otherwise reject all candidates until its lease ends.
pub(crate) fn note_candidate(
    raft: &Raft,
    heard: &LeaderContact,
    request: &VoteRequest<TypeConfig>,
) {
    let leader = raft.server_metrics().borrow_watched().vote.leader_id;
    let candidate = request.vote.leader_id;
    if candidate.voted_for == leader.voted_for && candidate.term > leader.term {
        heard.lost(leader.term);
    }
}

/// Gives an election that is beginning enough time for two candidates, because the first one may
/// have a shorter log than a voter. See [`LeaderContact::hold_requests`].
pub(crate) fn hold_requests(raft: &Raft, heard: &LeaderContact) {
    heard.hold_requests(Duration::from_millis(raft.config().election_timeout_min) * 3 / 4);
}

/// Records a rejected candidate if this node's answer shows that its own log is longer. Returns
/// whether the log is longer.
pub(crate) fn note_answer(
    heard: &LeaderContact,
    theirs: Option<LogId>,
    answer: &VoteResponse<TypeConfig>,
) -> bool {
    let is_longer = answer.last_log_id > theirs;
    if is_longer {
        heard.note_rejected_candidate();
    }
    is_longer
}

/// Stops following the leader after this node has rejected a candidate with an outdated log. The
/// candidate's new term ends the leader's anyway. But entries of that leader can keep arriving on a
/// slow link, and would keep this node from campaigning although only it may be able to win.
pub(crate) fn give_up_leader(raft: &Raft, heard: &LeaderContact, candidate_term: u64) {
    let vote = raft.server_metrics().borrow_watched().vote;
    if vote.committed && vote.leader_id.term < candidate_term {
        let election = Duration::from_millis(raft.config().election_timeout_min);
        heard.distrust(vote.leader_id, lease(election), Duration::MAX);
    }
}

/// Names the leader that has handed over to a candidate, if this node follows it. See
/// `format::peer::predecessor`.
pub(crate) fn with_predecessor(
    raft: &Raft,
    mut request: VoteRequest<TypeConfig>,
) -> VoteRequest<TypeConfig> {
    let own = raft.server_metrics().borrow_watched().vote;
    if let Some(from) = &mut request.leadership_transfer_from
        && from.leader_id.term == own.leader_id.term
    {
        *from = Vote::new_committed(own.leader_id.term, own.leader_id.voted_for);
    }
    request
}

/// Returns `None` if this node must not campaign.
fn view(
    metrics: &RaftServerMetrics<TypeConfig>,
    signs: Signs,
    campaign_delay: Duration,
) -> Option<View> {
    let membership = metrics.membership_config.membership();
    // A voter whose removal is not committed may be the only node that has this entry. Its log is
    // then longer than those of the others, so it votes for none of them, and only it can be
    // elected to finish the change.
    let mut committed = metrics.committed_membership_config.membership().voter_ids();
    let was_voter = committed.any(|id| id == metrics.id);
    if metrics.state == ServerState::Learner && !was_voter {
        return None;
    }
    let leader = metrics.current_leader;
    let mut voters: Vec<u64> = membership.voter_ids().collect();
    voters.sort_unstable();
    voters.dedup();
    let before = voters
        .iter()
        .filter(|id| **id < metrics.id && Some(**id) != leader);
    let is_alone = voters == [metrics.id];
    Some(View {
        term: metrics.vote.leader_id.term,
        is_led: leader.is_some(),
        signs,
        turn: before.count() as u32,
        is_alone,
        is_candidate: metrics.state == ServerState::Candidate,
        campaign_delay: if is_alone {
            Duration::ZERO
        } else {
            campaign_delay
        },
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

    fn follower() -> View {
        let signs = Signs {
            term: 1,
            count: 1,
            is_connected: true,
            rejected_candidates: 0,
        };
        View {
            term: 1,
            is_led: true,
            signs,
            turn: 0,
            is_alone: false,
            is_candidate: false,
            campaign_delay: Duration::ZERO,
            may_campaign: true,
        }
    }

    /// The metrics of node 1, which is no longer a member according to its log.
    fn leaving(committed: Vec<BTreeSet<u64>>) -> RaftServerMetrics<TypeConfig> {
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
        let may_campaign =
            |committed| view(&leaving(committed), Signs::default(), Duration::ZERO).is_some();
        assert!(may_campaign(vec![[1, 2].into(), [2].into()]));
        assert!(may_campaign(vec![[1, 2].into()]));
        assert!(!may_campaign(vec![[2].into()]));
    }

    /// Checks a view that does not change. Returns after how many milliseconds the timer gives up
    /// the leader and campaigns.
    fn wait_for(view: &View) -> (Option<u128>, u128) {
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        timer.decide(Duration::ZERO, view, 0.5);
        let mut gave_up = None;
        for tick in 1.. {
            match timer.decide(TICK * tick, view, 0.5) {
                ElectionAction::Wait => {}
                ElectionAction::GiveUp => gave_up = Some((TICK * tick).as_millis()),
                ElectionAction::Campaign => return (gave_up, (TICK * tick).as_millis()),
            }
        }
        unreachable!("the loop ends only with a campaign")
    }

    #[test]
    fn a_lost_connection_counts_at_once_and_silence_for_longer() {
        let silent = follower();
        assert_eq!(wait_for(&silent), (Some(1000), 1100));
        assert_eq!(wait_for(&View { turn: 1, ..silent }), (Some(1000), 1225));
        let delayed = View {
            campaign_delay: ELECTION,
            ..silent
        };
        assert_eq!(wait_for(&delayed), (Some(1000), 2100));
        let mut lost = silent;
        lost.signs.is_connected = false;
        assert_eq!(wait_for(&lost), (Some(150), 175));
        assert_eq!(wait_for(&View { turn: 1, ..lost }), (Some(150), 225));
        // Only connected to the leader of an older term.
        assert_eq!(wait_for(&View { term: 2, ..silent }), (Some(150), 175));
        let not_led = View {
            is_led: false,
            ..silent
        };
        assert_eq!(wait_for(&not_led), (None, 250));
        // The only voter needs no timeout, but its disk may need time to store the vote.
        let alone = View {
            is_alone: true,
            ..not_led
        };
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        assert_eq!(
            timer.decide(Duration::ZERO, &alone, 0.5),
            ElectionAction::Campaign
        );
        assert_eq!(timer.decide(TICK, &alone, 0.5), ElectionAction::Wait);
    }

    #[test]
    fn voters_take_turns_if_the_connection_breaks_after_a_silence() {
        let first_campaign = |turn| {
            let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
            let mut view = View { turn, ..follower() };
            let campaigns = |tick: &u32| {
                view.signs.is_connected = *tick < 20;
                timer.decide(TICK * *tick, &view, 0.0) == ElectionAction::Campaign
            };
            (0..).find(campaigns).map(|tick| (TICK * tick).as_millis())
        };
        assert_eq!([0, 1, 2].map(first_campaign), [525, 575, 625].map(Some));
    }

    #[test]
    fn failed_campaigns_are_repeated_after_growing_pauses() {
        let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
        let mut campaigns = Vec::new();
        let mut view = follower();
        for tick in 0..400 {
            if timer.decide(TICK * tick, &view, 0.0) == ElectionAction::Campaign {
                campaigns.push((TICK * tick).as_millis());
                // The node has become a candidate.
                view.term += 1;
                view.is_led = false;
            }
        }
        let apart: Vec<_> = campaigns.windows(2).map(|two| two[1] - two[0]).collect();
        assert_eq!(apart[..4], [275, 525, 1025, 1025]);
    }

    #[test]
    fn a_node_with_a_longer_log_than_a_candidate_skips_its_pause() {
        // The node refuses a candidate after 550 ms, and learns of a new term every 100 ms from
        // 650 ms on.
        let campaigns = |view: View| {
            let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
            let campaigns = (0..40_u32).filter(|tick| {
                let mut view = view;
                view.signs.rejected_candidates = u64::from(*tick >= 22);
                view.term += u64::from(tick.saturating_sub(22) / 4);
                timer.decide(TICK * *tick, &view, 0.0) == ElectionAction::Campaign
            });
            campaigns
                .map(|tick| (TICK * tick).as_millis())
                .collect::<Vec<_>>()
        };
        let not_led = View {
            is_led: false,
            ..follower()
        };
        assert_eq!(campaigns(not_led), [250, 500, 600, 700]);
        let candidate = View {
            is_candidate: true,
            ..not_led
        };
        assert_eq!(campaigns(candidate), [250, 500]);
        assert_eq!(campaigns(follower()), [0; 0]);
    }

    proptest! {
        /// However late the checks are: a node starts no election if it hears from its leader at
        /// least once per election timeout, measured by its own running time.
        #[test]
        fn a_node_that_is_held_up_does_not_blame_its_leader(ticks in prop::collection::vec((1..5_000u64, 0..20u32), 1..300)) {
            let mut timer = ElectionTimer::new(HEARTBEAT, ELECTION, Duration::ZERO);
            let mut now = Duration::ZERO;
            let mut view = follower();
            let mut without = 0;
            for (late_ms, heard) in ticks {
                now += Duration::from_millis(late_ms);
                // At least one heartbeat in twenty checks, because each check counts for at most
                // 50 ms.
                if heard == 0 || without == 20 {
                    view.signs.count += 1;
                    without = 0;
                } else {
                    without += 1;
                }
                prop_assert_ne!(timer.decide(now, &view, 0.0), ElectionAction::Campaign);
            }
        }
    }
}
