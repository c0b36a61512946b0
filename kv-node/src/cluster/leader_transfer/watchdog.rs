//! Decides when a leader checks the connectivity of the voters. Has no I/O and no clock: time is
//! counted in ticks.
//!
//! A new fault starts a series of checks, each more tolerant than the one before ([`Check`]). While
//! the fault lasts, the series is repeated with exponential backoff.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::voter_health::VoterHealth;
use crate::consensus::health::{
    follower::{FollowerProgress, ReplicationSample},
    limits, next_streak,
};

/// How often [`limits::PRIORITY_STABLE`] doubles at most, if the leadership keeps coming back.
const STABLE_DOUBLINGS_MAX: u32 = 6;

/// The kinds of connectivity checks. While a fault lasts, the first three follow each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    /// Large probes, which also fail on links with a low bandwidth.
    Large,
    /// Small probes, which find a better leader even if all links have a low bandwidth.
    Small,
    /// Small probes with a long timeout, which find a better leader even if all links have a high
    /// latency.
    Slow,
    /// Precedes a transfer to a voter with a higher priority.
    Priority,
}

/// What the leader sees at one tick.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub own: VoterHealth,
    /// The voters other than the leader.
    pub voters: BTreeMap<u64, Voter>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Voter {
    /// `None` while the voter does not answer the leader's health poll.
    pub health: Option<VoterHealth>,
    /// Whether the voter's response to a heartbeat is overdue.
    pub is_late: bool,
    pub replication: ReplicationSample,
}

/// What the watchdog remembers about a voter between ticks.
#[derive(Debug, Default)]
struct VoterState {
    progress: FollowerProgress,
    /// Consecutive ticks at which work for the voter was overdue.
    faulty_ticks: u32,
    /// Consecutive ticks at which the voter could have taken over.
    ready_ticks: u32,
    is_late: bool,
    priority: u8,
}

impl VoterState {
    fn tick(&mut self, voter: &Voter, now: Duration, tick: Duration) {
        let overdue = tick * limits::OVERDUE;
        self.progress.record(now, tick, voter.replication);
        let has = |what: fn(VoterHealth) -> bool| voter.health.is_some_and(what);
        let is_overdue =
            self.progress.stuck_for() >= overdue || voter.is_late || has(|its| its.misses_leader);
        // Ignore a follower whose own disk is stalled: a transfer would not help it.
        let is_faulty = is_overdue && !has(|its| its.is_stalled);
        let is_ready = !is_faulty && self.progress.lag(now) < overdue && has(VoterHealth::is_fit);
        self.faulty_ticks = next_streak(self.faulty_ticks, is_faulty);
        self.ready_ticks = next_streak(self.ready_ticks, is_ready);
        self.is_late = voter.is_late;
        self.priority = voter.health.map_or(0, |its| its.priority);
    }
}

/// The leader's failure detector, for one term and one set of voters.
#[derive(Debug)]
pub(super) struct Watchdog {
    leader: u64,
    tick: Duration,
    /// The time of all ticks so far.
    now: Duration,
    /// For how many ticks a voter has to be ready before its priority counts.
    stable_ticks: u32,
    priority: u8,
    /// Whether the leader has a fault of its own that another leader could avoid.
    has_own_fault: bool,
    voters: BTreeMap<u64, VoterState>,
    running: Option<Check>,
    /// The next check of a series.
    next: Option<Check>,
    /// The voters whose current fault a check has covered.
    known: BTreeSet<u64>,
    /// The voters whose fault has lasted long enough at some tick since the check began.
    confirmed: BTreeSet<u64>,
    /// Ticks until the next check of a known fault.
    pause: u32,
    /// Ticks to pause after the next series of checks.
    next_pause: u32,
    /// Ticks until the next check for a priority is allowed.
    priority_pause: u32,
    /// Ticks until the next check with large probes is allowed.
    large_pause: u32,
    /// Ticks until a new fault may postpone lease expiry again.
    expiry_pause: u32,
    /// Ticks until the last false alarm is forgotten.
    false_alarm: u32,
    /// Remaining ticks in which a check that finds a better leader counts as the second one. The
    /// two may find different voters.
    second_check: u32,
}

impl Watchdog {
    /// `transfers` is how often this leader has recently transferred the leadership because of a
    /// priority. Each time, the leadership has come back, so the preferred voter may be flapping.
    pub(super) fn new(leader: u64, tick: Duration, transfers: u32) -> Watchdog {
        Watchdog {
            leader,
            tick,
            now: Duration::ZERO,
            stable_ticks: limits::PRIORITY_STABLE << transfers.min(STABLE_DOUBLINGS_MAX),
            priority: 0,
            has_own_fault: false,
            voters: BTreeMap::new(),
            running: None,
            next: None,
            known: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            pause: 0,
            next_pause: limits::ELECTION_TICKS,
            priority_pause: 0,
            large_pause: 0,
            expiry_pause: 0,
            false_alarm: 0,
            second_check: 0,
        }
    }

    /// Returns a check that is to begin now, in place of any that is running.
    pub(super) fn tick(&mut self, sample: &Sample) -> Option<Check> {
        self.now += self.tick;
        self.priority = sample.own.priority;
        let is_willing = |voter: &Voter| voter.health.is_some_and(|health| !health.declines);
        self.has_own_fault = sample.own.is_stalled
            || (sample.own.declines && sample.voters.values().any(is_willing));
        for (id, voter) in &sample.voters {
            self.voters
                .entry(*id)
                .or_default()
                .tick(voter, self.now, self.tick);
        }
        for pause in [
            &mut self.pause,
            &mut self.priority_pause,
            &mut self.large_pause,
            &mut self.expiry_pause,
            &mut self.false_alarm,
            &mut self.second_check,
        ] {
            *pause = pause.saturating_sub(1);
        }
        self.confirmed.extend(self.faulty_for(limits::CONFIRMED));
        let faulty = self.faulty_for(1);
        self.known.retain(|id| faulty.contains(id));
        let is_new = faulty != self.known;
        if is_new && self.expiry_pause == 0 {
            self.expiry_pause = limits::EXPIRY_DELAY_INTERVAL;
        }
        let check = self.due(is_new, !faulty.is_empty())?;
        if is_new {
            self.next_pause = limits::ELECTION_TICKS;
        }
        if check == Check::Large {
            self.large_pause = limits::LARGE_PROBE_INTERVAL;
        }
        self.known = faulty;
        self.confirmed.clear();
        self.running = Some(check);
        self.running
    }

    /// The check to start at this tick. `is_new` is whether there is a fault that no check has
    /// covered.
    fn due(&self, is_new: bool, has_fault: bool) -> Option<Check> {
        // Large probes tell nothing more about a voter that does not even answer heartbeats.
        let answers = |voter: &VoterState| voter.faulty_ticks > 0 && !voter.is_late;
        let first = if self.voters.values().any(answers) {
            Check::Large
        } else {
            Check::Small
        };
        let check = match self.running {
            Some(running) if is_new && running != first && running != Check::Large => first,
            Some(_) => return None,
            None if is_new => first,
            None if self.priority_pause == 0 && !self.preferred().is_empty() => Check::Priority,
            None if has_fault && self.pause == 0 => self.next.unwrap_or(first),
            None => return None,
        };
        (check != Check::Large || self.large_pause == 0).then_some(check)
    }

    /// Schedules the next check. `is_faultless` is whether all probes have succeeded, in which case
    /// the fault may be a false alarm.
    pub(super) fn check_ended(&mut self, is_faultless: bool) {
        // At the beginning of a term, voters still report that they missed the previous leader.
        let is_settled = self.now > self.tick * limits::ELECTION_TICKS;
        if is_faultless && is_settled && self.running == Some(Check::Large) {
            self.note_false_alarm();
        }
        self.pause = 0;
        self.next = match self.running.take() {
            Some(Check::Large) => Some(Check::Small),
            Some(Check::Small) => Some(Check::Slow),
            Some(Check::Priority) => {
                self.priority_pause = limits::PRIORITY_PAUSE;
                None
            }
            Some(Check::Slow) | None => {
                self.pause = self.next_pause;
                self.next_pause = limits::CHECK_PAUSE_MAX.min(2 * self.next_pause);
                None
            }
        };
    }

    /// Makes [`Watchdog::allows_transfer`] require a second check for some time.
    pub(super) fn note_false_alarm(&mut self) {
        self.false_alarm = limits::FALSE_ALARM;
    }

    /// Must be called once for a check that has found a better leader. Returns whether to transfer
    /// the leadership.
    ///
    /// On a busy machine, the pauses of two processes can follow each other so that their link
    /// seems broken for a whole check. Such a machine causes false alarms far more often, so after
    /// one, a second check has to agree. The Lifeguard extension of SWIM has the same idea.
    pub(super) fn allows_transfer(&mut self) -> bool {
        let is_second = std::mem::replace(&mut self.second_check, limits::FALSE_ALARM) > 0;
        is_second || self.false_alarm == 0 || self.has_own_fault
    }

    /// The voters whose faults justify a transfer at the end of this check. The leader is among
    /// them if its own fault lasts.
    pub(super) fn confirmed_faults(&self) -> BTreeSet<u64> {
        let others = self.confirmed.iter().filter(|id| **id != self.leader);
        others
            .copied()
            .chain(self.has_own_fault.then_some(self.leader))
            .collect()
    }

    fn faulty_for(&self, ticks: u32) -> BTreeSet<u64> {
        let others = self
            .voters
            .iter()
            .filter(|(_, voter)| voter.faulty_ticks >= ticks);
        let own = self.has_own_fault.then_some(self.leader);
        others.map(|(id, _)| *id).chain(own).collect()
    }

    /// Whether there is a fault that is too new for the checks to have settled it.
    pub(super) fn expects_transfer(&self) -> bool {
        let is_recent = self.expiry_pause > limits::EXPIRY_DELAY_INTERVAL - limits::EXPIRY_DELAY;
        is_recent && !self.faulty_for(1).is_empty()
    }

    /// The voters that should lead because of their priority.
    pub(super) fn preferred(&self) -> BTreeSet<u64> {
        let ticks = if self.priority == 0 {
            limits::OVERDUE
        } else {
            self.stable_ticks
        };
        let is_preferred =
            |voter: &VoterState| voter.priority > self.priority && voter.ready_ticks >= ticks;
        let preferred = self.voters.iter().filter(|(_, voter)| is_preferred(voter));
        preferred.map(|(id, _)| *id).collect()
    }

    /// The priorities of the voters that could take over now.
    pub(super) fn ready(&self) -> BTreeMap<u64, u8> {
        let ready = self
            .voters
            .iter()
            .filter(|(_, voter)| voter.ready_ticks > 0);
        ready.map(|(id, voter)| (*id, voter.priority)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// Leader 0 and two healthy voters at a tick, under steady writes.
    fn healthy(at: u64) -> Sample {
        let voter = Voter {
            health: Some(VoterHealth::with_priority(1)),
            is_late: false,
            replication: ReplicationSample {
                matched: Some(at),
                leader_last: Some(at + 1),
                is_receiving_snapshot: false,
            },
        };
        Sample {
            own: VoterHealth::with_priority(1),
            voters: [(1, voter), (2, voter)].into(),
        }
    }

    /// Runs 200 ticks, with checks that take `CHECK_TICKS` and find nothing. `change` alters what
    /// the leader sees at a tick. Returns the first checks, each with the tick at which it begins.
    fn checks(change: impl Fn(u64, &mut Sample)) -> String {
        const CHECK_TICKS: u64 = 6;
        let mut watchdog = Watchdog::new(0, TICK, 0);
        let mut begun = Vec::new();
        let mut ends = None;
        for at in 0..200 {
            let mut sample = healthy(at);
            change(at, &mut sample);
            if ends.take_if(|end| *end == at).is_some() {
                watchdog.check_ended(false);
            }
            if let Some(check) = watchdog.tick(&sample) {
                begun.push(format!("{at} {check:?}"));
                ends = Some(at + CHECK_TICKS);
            }
        }
        begun[..begun.len().min(6)].join(", ")
    }

    fn voter(sample: &mut Sample, id: u64) -> &mut Voter {
        sample.voters.get_mut(&id).unwrap()
    }

    fn health(sample: &mut Sample, id: u64) -> &mut VoterHealth {
        voter(sample, id).health.as_mut().unwrap()
    }

    #[test]
    fn progress_however_slow_causes_no_check() {
        assert_eq!(checks(|_, _| {}), "");
        assert_eq!(
            checks(|at, sample| voter(sample, 1).replication.matched = Some(1 + at / 5)),
            ""
        );
    }

    #[test]
    fn stuck_replication_is_checked_in_every_way_and_then_less_often() {
        assert_eq!(
            checks(|at, sample| voter(sample, 1).replication.matched = Some(at.min(10))),
            "15 Large, 21 Small, 27 Slow, 42 Large, 48 Small, 54 Slow"
        );
    }

    #[test]
    fn a_stalled_disk_or_a_snapshot_explains_stuck_replication() {
        let stuck = |explain: fn(&mut Sample)| {
            checks(|_, sample| {
                voter(sample, 1).replication.matched = Some(0);
                explain(sample);
            })
        };
        assert_eq!(stuck(|sample| health(sample, 1).is_stalled = true), "");
        assert_eq!(
            stuck(|sample| voter(sample, 1).replication.is_receiving_snapshot = true),
            ""
        );
    }

    #[test]
    fn a_leader_without_space_looks_for_a_successor_only_if_a_voter_has_space() {
        let with_full = |voters: &[u64]| {
            checks(|_, sample| {
                sample.own.declines = true;
                for id in voters {
                    health(sample, *id).declines = true;
                }
            })
        };
        assert!(with_full(&[1]).starts_with("0 Small"));
        assert_eq!(with_full(&[1, 2]), "");
    }

    #[test]
    fn a_new_fault_does_not_wait_for_a_slow_check() {
        let change = |at, sample: &mut Sample| {
            voter(sample, 1).is_late = true;
            health(sample, 2).misses_leader = (8..12).contains(&at);
        };
        assert_eq!(
            checks(change),
            "0 Small, 6 Slow, 8 Large, 14 Small, 20 Slow, 35 Small"
        );
    }

    #[test]
    fn a_fault_that_comes_and_goes_is_never_confirmed_and_delays_expiry_only_at_times() {
        let mut watchdog = Watchdog::new(0, TICK, 0);
        let mut delays = 0;
        for at in 0..1000 {
            let mut sample = healthy(at);
            voter(&mut sample, 1).is_late = at % u64::from(limits::CONFIRMED) > 0;
            watchdog.tick(&sample);
            assert!(watchdog.confirmed_faults().is_empty());
            delays += u32::from(watchdog.expects_transfer());
        }
        assert!((200..333).contains(&delays), "{delays}");
    }

    #[test]
    fn after_a_false_alarm_a_second_check_has_to_agree() {
        let confirmations = |alarm_at: u64, ticks: u64| {
            let mut watchdog = Watchdog::new(0, TICK, 0);
            for at in 0..ticks {
                let mut sample = healthy(at);
                health(&mut sample, 1).misses_leader = at == alarm_at;
                if watchdog.tick(&sample).is_some() {
                    watchdog.check_ended(true);
                }
            }
            [watchdog.allows_transfer(), watchdog.allows_transfer()]
        };
        assert_eq!(confirmations(50, 100), [false, true]);
        assert_eq!(
            confirmations(50, 300),
            [true, true],
            "the alarm is long ago"
        );
        assert_eq!(
            confirmations(2, 100),
            [true, true],
            "the term had just begun"
        );
    }

    #[test]
    fn a_higher_priority_counts_once_its_voter_is_stable() {
        let preferred = |also: fn(u64, &mut Sample)| {
            checks(|at, sample| {
                health(sample, 1).priority = 2;
                also(at, sample);
            })
        };
        assert_eq!(preferred(|_, _| {}), "49 Priority");
        assert_eq!(
            preferred(|at, sample| health(sample, 1).in_cooldown = at < 100),
            "149 Priority"
        );
        assert_eq!(
            preferred(|at, sample| health(sample, 1).is_stalled = at % 40 == 0),
            ""
        );
        assert_eq!(preferred(|_, sample| sample.own.priority = 2), "");
        assert_eq!(
            preferred(|_, sample| sample.own.priority = 0),
            "4 Priority, 159 Priority"
        );
    }

    #[test]
    fn a_preferred_voter_waits_longer_each_time_that_the_leadership_has_come_back() {
        let waited = |transfers| {
            let mut watchdog = Watchdog::new(0, TICK, transfers);
            (1..10_000).find(|at| {
                let mut sample = healthy(*at);
                health(&mut sample, 1).priority = 2;
                watchdog.tick(&sample) == Some(Check::Priority)
            })
        };
        assert_eq!(
            [0, 1, 2, 6, 40].map(waited),
            [50, 100, 200, 3200, 3200].map(Some)
        );
    }
}
