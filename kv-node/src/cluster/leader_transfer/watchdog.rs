//! Decides when a leader checks the connectivity of the voters. Has no I/O and no clock: time is
//! counted in ticks.
//!
//! A new fault starts a series of checks, each more tolerant than the one before ([`CheckKind`]).
//! While the fault lasts, the series is repeated with exponential backoff.
//!
//! The constants in `limits` are numbers of ticks: work is overdue after `OVERDUE_TICKS`, and
//! justifies a transfer once it has been overdue for `FAULT_CONFIRMATION_TICKS`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::voter_health::VoterHealth;
use crate::consensus::health::{
    count_consecutive,
    follower::{FollowerProgress, ReplicationSample},
    limits,
};

/// How often [`limits::PRIORITY_STABLE_TICKS`] doubles at most, if the leadership keeps coming
/// back.
const STABLE_DOUBLINGS_MAX: u32 = 6;

/// The kinds of connectivity checks. While a fault lasts, the first three follow each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckKind {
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
pub(super) struct ClusterSample {
    pub leader_health: VoterHealth,
    /// The voters other than the leader.
    pub voters: BTreeMap<u64, VoterSample>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct VoterSample {
    /// `None` while the voter does not answer the leader's health poll.
    pub health: Option<VoterHealth>,
    /// Whether the voter's response to a heartbeat is overdue.
    pub is_heartbeat_overdue: bool,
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
    is_heartbeat_overdue: bool,
    /// The voter's `--leader-priority`; 0 while it does not answer the leader's health poll.
    priority: u8,
}

impl VoterState {
    fn update(&mut self, voter: &VoterSample, elapsed: Duration, tick_interval: Duration) {
        let overdue_after = tick_interval * limits::OVERDUE_TICKS;
        self.progress
            .record(elapsed, tick_interval, voter.replication);

        let has_reported = |condition: fn(VoterHealth) -> bool| voter.health.is_some_and(condition);
        let is_overdue = self.progress.no_progress_for() >= overdue_after
            || voter.is_heartbeat_overdue
            || has_reported(VoterHealth::is_leader_call_overdue);
        // Ignore a follower whose own disk is stalled: a transfer would not help it.
        let is_faulty = is_overdue && !has_reported(|health| health.is_stalled);
        let is_ready = !is_faulty
            && self.progress.lag(elapsed) < overdue_after
            && has_reported(VoterHealth::is_eligible_to_lead);

        self.faulty_ticks = count_consecutive(self.faulty_ticks, is_faulty);
        self.ready_ticks = count_consecutive(self.ready_ticks, is_ready);
        self.is_heartbeat_overdue = voter.is_heartbeat_overdue;
        self.priority = voter.health.map_or(0, |health| health.priority);
    }
}

/// The leader's failure detector, for one term and one set of voters.
#[derive(Debug)]
pub(super) struct Watchdog {
    leader: u64,
    tick_interval: Duration,
    /// The time since the watchdog was created, counted in whole ticks.
    elapsed: Duration,
    /// For how many ticks a voter has to be ready before its priority counts.
    required_ready_ticks: u32,
    leader_priority: u8,
    /// Whether the leader has a fault of its own that another leader could avoid.
    is_leader_faulty: bool,
    voters: BTreeMap<u64, VoterState>,
    running_check: Option<CheckKind>,
    /// The next check of a series.
    next_check: Option<CheckKind>,
    /// The voters whose current fault a check has covered.
    checked_faults: BTreeSet<u64>,
    /// The voters whose fault has reached `FAULT_CONFIRMATION_TICKS` at some tick since the latest
    /// check began.
    lasting_faults: BTreeSet<u64>,
    /// Ticks until the next check of a known fault.
    backoff_ticks: u32,
    /// Ticks to pause after the next series of checks.
    next_backoff_ticks: u32,
    /// Ticks until the next check for a priority is allowed.
    priority_cooldown_ticks: u32,
    /// Ticks until the next check with large probes is allowed.
    large_probe_cooldown_ticks: u32,
    /// Ticks until a new fault may postpone lease expiry again.
    expiry_cooldown_ticks: u32,
    /// Ticks until the last false alarm is forgotten.
    false_alarm_ticks: u32,
    /// Starts when a check finds a better leader. Another check that finds one before it runs out
    /// confirms the transfer, even if it prefers a different voter.
    confirmation_window_ticks: u32,
}

impl Watchdog {
    /// `priority_transfers` is how often this leader has recently transferred the leadership
    /// because of a priority. Each time, the leadership has come back, so the preferred voter may
    /// be flapping.
    pub(super) fn new(leader: u64, tick_interval: Duration, priority_transfers: u32) -> Watchdog {
        Watchdog {
            leader,
            tick_interval,
            elapsed: Duration::ZERO,
            required_ready_ticks: limits::PRIORITY_STABLE_TICKS
                << priority_transfers.min(STABLE_DOUBLINGS_MAX),
            leader_priority: 0,
            is_leader_faulty: false,
            voters: BTreeMap::new(),
            running_check: None,
            next_check: None,
            checked_faults: BTreeSet::new(),
            lasting_faults: BTreeSet::new(),
            backoff_ticks: 0,
            next_backoff_ticks: limits::ELECTION_TICKS,
            priority_cooldown_ticks: 0,
            large_probe_cooldown_ticks: 0,
            expiry_cooldown_ticks: 0,
            false_alarm_ticks: 0,
            confirmation_window_ticks: 0,
        }
    }

    /// Returns a check that is to begin now, in place of any that is running.
    pub(super) fn tick(&mut self, sample: &ClusterSample) -> Option<CheckKind> {
        self.elapsed += self.tick_interval;
        self.leader_priority = sample.leader_health.priority;
        // A leader declines the leadership if its disk is nearly full. That counts as a fault only
        // if another voter is willing to lead.
        let has_willing_voter = sample.voters.values().any(|voter| {
            voter
                .health
                .is_some_and(|health| !health.declines_leadership)
        });
        self.is_leader_faulty = sample.leader_health.is_stalled
            || (sample.leader_health.declines_leadership && has_willing_voter);
        for (id, voter) in &sample.voters {
            self.voters
                .entry(*id)
                .or_default()
                .update(voter, self.elapsed, self.tick_interval);
        }

        for countdown in [
            &mut self.backoff_ticks,
            &mut self.priority_cooldown_ticks,
            &mut self.large_probe_cooldown_ticks,
            &mut self.expiry_cooldown_ticks,
            &mut self.false_alarm_ticks,
            &mut self.confirmation_window_ticks,
        ] {
            *countdown = countdown.saturating_sub(1);
        }

        // Update the faults. A new one postpones lease expiry, unless another has recently done so.
        self.lasting_faults
            .extend(self.voters_faulty_for(limits::FAULT_CONFIRMATION_TICKS));
        let faulty = self.faulty_voters();
        self.checked_faults.retain(|id| faulty.contains(id));
        let has_new_fault = faulty != self.checked_faults;
        if has_new_fault && self.expiry_cooldown_ticks == 0 {
            self.expiry_cooldown_ticks = limits::EXPIRY_DELAY_INTERVAL_TICKS;
        }

        let has_fault = !faulty.is_empty();
        let check = self.due_check(has_new_fault, has_fault)?;
        if has_new_fault {
            self.next_backoff_ticks = limits::ELECTION_TICKS;
        }
        if check == CheckKind::Large {
            self.large_probe_cooldown_ticks = limits::LARGE_PROBE_INTERVAL_TICKS;
        }

        self.checked_faults = faulty;
        self.lasting_faults.clear();
        self.running_check = Some(check);
        self.running_check
    }

    /// The check to start at this tick. `has_new_fault` is whether there is a fault that no check
    /// has covered.
    fn due_check(&self, has_new_fault: bool, has_fault: bool) -> Option<CheckKind> {
        // Large probes tell nothing more about a voter that does not even answer heartbeats.
        let has_responsive_faulty_voter = self
            .voters
            .values()
            .any(|voter| voter.faulty_ticks > 0 && !voter.is_heartbeat_overdue);
        let first_of_series = if has_responsive_faulty_voter {
            CheckKind::Large
        } else {
            CheckKind::Small
        };

        let check = match self.running_check {
            // A new fault restarts the series, unless the running check is at least as strict as
            // the first one. `Large` is the strictest.
            Some(running)
                if has_new_fault && running != first_of_series && running != CheckKind::Large =>
            {
                first_of_series
            }
            Some(_) => return None,
            None if has_new_fault => first_of_series,
            None if self.priority_cooldown_ticks == 0 && !self.preferred_voters().is_empty() => {
                CheckKind::Priority
            }
            None if has_fault && self.backoff_ticks == 0 => {
                self.next_check.unwrap_or(first_of_series)
            }
            None => return None,
        };

        if check == CheckKind::Large && self.large_probe_cooldown_ticks > 0 {
            return None;
        }
        Some(check)
    }

    /// Schedules the next check. `is_fully_connected` is whether all probes have succeeded, in
    /// which case the fault may be a false alarm.
    pub(super) fn finish_check(&mut self, is_fully_connected: bool) {
        // At the beginning of a term, voters still report that they missed the previous leader.
        let is_past_term_start = self.elapsed > self.tick_interval * limits::ELECTION_TICKS;
        // Only large probes prove the links healthy: small ones also succeed with a low bandwidth.
        if is_fully_connected && is_past_term_start && self.running_check == Some(CheckKind::Large)
        {
            self.record_false_alarm();
        }

        self.backoff_ticks = 0;
        self.next_check = match self.running_check.take() {
            Some(CheckKind::Large) => Some(CheckKind::Small),
            Some(CheckKind::Small) => Some(CheckKind::Slow),
            Some(CheckKind::Priority) => {
                self.priority_cooldown_ticks = limits::PRIORITY_CHECK_COOLDOWN_TICKS;
                None
            }
            Some(CheckKind::Slow) | None => {
                self.backoff_ticks = self.next_backoff_ticks;
                self.next_backoff_ticks =
                    limits::CHECK_BACKOFF_TICKS_MAX.min(2 * self.next_backoff_ticks);
                None
            }
        };
    }

    /// Makes [`Watchdog::confirm_transfer`] require a second check for some time.
    pub(super) fn record_false_alarm(&mut self) {
        self.false_alarm_ticks = limits::FALSE_ALARM_MEMORY_TICKS;
    }

    /// Must be called once for a check that has found a better leader. Returns whether to transfer
    /// the leadership.
    ///
    /// On a busy machine, the pauses of two processes can follow each other so that their link
    /// seems broken for a whole check. Such a machine causes false alarms far more often, so after
    /// one, a second check has to agree. The Lifeguard extension of the SWIM failure detector has
    /// the same idea.
    pub(super) fn confirm_transfer(&mut self) -> bool {
        let is_second_check = self.confirmation_window_ticks > 0;
        self.confirmation_window_ticks = limits::FALSE_ALARM_MEMORY_TICKS;
        let has_recent_false_alarm = self.false_alarm_ticks > 0;
        is_second_check || !has_recent_false_alarm || self.is_leader_faulty
    }

    /// The voters whose faults justify a transfer at the end of this check. The leader is among
    /// them only while it still has its own fault.
    pub(super) fn confirmed_faults(&self) -> BTreeSet<u64> {
        let mut faulty = self.lasting_faults.clone();
        if self.is_leader_faulty {
            faulty.insert(self.leader);
        } else {
            faulty.remove(&self.leader);
        }
        faulty
    }

    /// The voters that are faulty at this tick, including the leader.
    fn faulty_voters(&self) -> BTreeSet<u64> {
        self.voters_faulty_for(1)
    }

    /// The voters that have been faulty for at least `ticks`, and the leader if it has a fault.
    fn voters_faulty_for(&self, ticks: u32) -> BTreeSet<u64> {
        let others = self
            .voters
            .iter()
            .filter(|(_, voter)| voter.faulty_ticks >= ticks);
        let faulty_leader = self.is_leader_faulty.then_some(self.leader);
        others.map(|(id, _)| *id).chain(faulty_leader).collect()
    }

    /// Whether there is a fault so recent that the checks may still lead to a transfer.
    pub(super) fn expects_transfer(&self) -> bool {
        // The countdown starts at `EXPIRY_DELAY_INTERVAL_TICKS` when a new fault appears, so this
        // holds for the first `EXPIRY_DELAY_TICKS` ticks.
        let is_recent = self.expiry_cooldown_ticks
            > limits::EXPIRY_DELAY_INTERVAL_TICKS - limits::EXPIRY_DELAY_TICKS;
        is_recent && !self.faulty_voters().is_empty()
    }

    /// The voters that should lead because of their priority.
    pub(super) fn preferred_voters(&self) -> BTreeSet<u64> {
        // A leader with priority 0 leads only until another voter can, so it does not wait for that
        // voter to prove stable.
        let ticks = if self.leader_priority == 0 {
            limits::OVERDUE_TICKS
        } else {
            self.required_ready_ticks
        };

        let preferred = self.voters.iter().filter(|(_, voter)| {
            voter.priority > self.leader_priority && voter.ready_ticks >= ticks
        });
        preferred.map(|(id, _)| *id).collect()
    }

    /// The priorities of the voters that could take over now.
    pub(super) fn ready_voters(&self) -> BTreeMap<u64, u8> {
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
    const LEADER: u64 = 0;
    const NO_PRIORITY_TRANSFERS: u32 = 0;

    /// Leader 0 and two healthy voters at a tick, under steady writes.
    fn healthy_sample(tick: u64) -> ClusterSample {
        let voter = VoterSample {
            health: Some(VoterHealth::with_priority(1)),
            is_heartbeat_overdue: false,
            replication: ReplicationSample {
                matched: Some(tick),
                leader_last_index: Some(tick + 1),
                is_receiving_snapshot: false,
            },
        };
        ClusterSample {
            leader_health: VoterHealth::with_priority(1),
            voters: [(1, voter), (2, voter)].into(),
        }
    }

    /// Runs 200 ticks, with checks that take `CHECK_TICKS` and find nothing. `change` alters what
    /// the leader sees at a tick. Returns the first six checks as "TICK KIND", where TICK is the
    /// tick at which the check begins.
    fn simulate_checks(change: impl Fn(u64, &mut ClusterSample)) -> String {
        const CHECK_TICKS: u64 = 6;
        let mut watchdog = Watchdog::new(LEADER, TICK, NO_PRIORITY_TRANSFERS);
        let mut started_checks = Vec::new();
        let mut end_tick = None;

        for tick in 0..200 {
            let mut sample = healthy_sample(tick);
            change(tick, &mut sample);
            if end_tick.take_if(|end| *end == tick).is_some() {
                let is_fully_connected = false;
                watchdog.finish_check(is_fully_connected);
            }
            if let Some(check) = watchdog.tick(&sample) {
                started_checks.push(format!("{tick} {check:?}"));
                end_tick = Some(tick + CHECK_TICKS);
            }
        }

        started_checks[..started_checks.len().min(6)].join(", ")
    }

    fn voter_mut(sample: &mut ClusterSample, id: u64) -> &mut VoterSample {
        sample.voters.get_mut(&id).unwrap()
    }

    fn health_mut(sample: &mut ClusterSample, id: u64) -> &mut VoterHealth {
        voter_mut(sample, id).health.as_mut().unwrap()
    }

    #[test]
    fn slow_progress_causes_no_check() {
        assert_eq!(simulate_checks(|_, _| {}), "");
        assert_eq!(
            simulate_checks(
                |tick, sample| voter_mut(sample, 1).replication.matched = Some(1 + tick / 5)
            ),
            ""
        );
    }

    #[test]
    fn stuck_replication_runs_all_check_kinds_with_backoff() {
        assert_eq!(
            simulate_checks(
                |tick, sample| voter_mut(sample, 1).replication.matched = Some(tick.min(10))
            ),
            "15 Large, 21 Small, 27 Slow, 42 Large, 48 Small, 54 Slow"
        );
    }

    #[test]
    fn a_stalled_disk_or_a_snapshot_explains_stuck_replication() {
        let checks_while_stuck = |add_cause: fn(&mut ClusterSample)| {
            simulate_checks(|_, sample| {
                voter_mut(sample, 1).replication.matched = Some(0);
                add_cause(sample);
            })
        };

        assert_eq!(
            checks_while_stuck(|sample| health_mut(sample, 1).is_stalled = true),
            ""
        );
        assert_eq!(
            checks_while_stuck(
                |sample| voter_mut(sample, 1).replication.is_receiving_snapshot = true
            ),
            ""
        );
    }

    #[test]
    fn a_leader_without_space_looks_for_a_successor_only_if_a_voter_has_space() {
        let checks_with_full_disks = |voters: &[u64]| {
            simulate_checks(|_, sample| {
                sample.leader_health.declines_leadership = true;
                for id in voters {
                    health_mut(sample, *id).declines_leadership = true;
                }
            })
        };

        assert!(checks_with_full_disks(&[1]).starts_with("0 Small"));
        assert_eq!(checks_with_full_disks(&[1, 2]), "");
    }

    #[test]
    fn a_new_fault_does_not_wait_for_a_slow_check() {
        let started_checks = simulate_checks(|tick, sample| {
            voter_mut(sample, 1).is_heartbeat_overdue = true;
            // Voter 2's call to the leader is overdue during the slow check that begins at tick 6.
            health_mut(sample, 2).misses_leader = (8..12).contains(&tick);
        });

        assert_eq!(
            started_checks,
            "0 Small, 6 Slow, 8 Large, 14 Small, 20 Slow, 35 Small"
        );
    }

    #[test]
    fn intermittent_fault_is_never_confirmed_and_delays_expiry_only_briefly() {
        let mut watchdog = Watchdog::new(LEADER, TICK, NO_PRIORITY_TRANSFERS);
        let mut delayed_ticks = 0;

        for tick in 0..1000 {
            let mut sample = healthy_sample(tick);
            // The fault always ends one tick before it would be confirmed.
            voter_mut(&mut sample, 1).is_heartbeat_overdue =
                tick % u64::from(limits::FAULT_CONFIRMATION_TICKS) > 0;
            watchdog.tick(&sample);
            assert!(watchdog.confirmed_faults().is_empty());
            if watchdog.expects_transfer() {
                delayed_ticks += 1;
            }
        }

        // Lease expiry is postponed repeatedly, but for less than a third of the 1000 ticks.
        assert!((200..333).contains(&delayed_ticks), "{delayed_ticks}");
    }

    #[test]
    fn after_a_false_alarm_a_second_check_has_to_agree() {
        // Raises a false alarm at tick `alarm_at`, and runs until tick `ticks`. Returns whether a
        // first and a second check would then lead to a transfer.
        let confirmations = |alarm_at: u64, ticks: u64| {
            let mut watchdog = Watchdog::new(LEADER, TICK, NO_PRIORITY_TRANSFERS);
            for tick in 0..ticks {
                let mut sample = healthy_sample(tick);
                health_mut(&mut sample, 1).misses_leader = tick == alarm_at;
                if watchdog.tick(&sample).is_some() {
                    let is_fully_connected = true;
                    watchdog.finish_check(is_fully_connected);
                }
            }
            [watchdog.confirm_transfer(), watchdog.confirm_transfer()]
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
        let checks_with_preferred_voter = |change: fn(u64, &mut ClusterSample)| {
            simulate_checks(|tick, sample| {
                health_mut(sample, 1).priority = 2;
                change(tick, sample);
            })
        };

        // The voter must be ready for 50 ticks in a row. A stall restarts the count, and so does
        // the cooldown of a voter that has recently given up the leadership because of a fault.
        assert_eq!(checks_with_preferred_voter(|_, _| {}), "49 Priority");
        assert_eq!(
            checks_with_preferred_voter(
                |tick, sample| health_mut(sample, 1).in_cooldown = tick < 100
            ),
            "149 Priority"
        );
        assert_eq!(
            checks_with_preferred_voter(
                |tick, sample| health_mut(sample, 1).is_stalled = tick % 40 == 0
            ),
            ""
        );
        // A leader with the same priority stays, and one with priority 0 waits for only 5 ticks.
        assert_eq!(
            checks_with_preferred_voter(|_, sample| sample.leader_health.priority = 2),
            ""
        );
        assert_eq!(
            checks_with_preferred_voter(|_, sample| sample.leader_health.priority = 0),
            "4 Priority, 159 Priority"
        );
    }

    #[test]
    fn a_preferred_voter_waits_longer_each_time_that_the_leadership_has_come_back() {
        let waited_ticks = [0, 1, 2, 6, 40].map(|priority_transfers| {
            let mut watchdog = Watchdog::new(LEADER, TICK, priority_transfers);
            (1..10_000).find(|tick| {
                let mut sample = healthy_sample(*tick);
                health_mut(&mut sample, 1).priority = 2;
                watchdog.tick(&sample) == Some(CheckKind::Priority)
            })
        });

        assert_eq!(waited_ticks, [50, 100, 200, 3200, 3200].map(Some));
    }
}
