//! Compares the voters as leaders, from the result of a connectivity check. Has no I/O and no
//! clock.
//!
//! Two voters are *linked* if their probes of each other succeed in time. A leader *serves* the
//! linked voters that have healthy disks, including itself. A *healthy majority* is a majority of
//! voters that have healthy disks and are all linked to each other.
//!
//! Leaders are ranked by how many members of healthy majorities they serve, and then by how many
//! voters in total. A voter can therefore rank above the leader without serving more voters.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::voter_health::VoterHealth;

/// Maximum number of voters for which all majorities are enumerated. In larger clusters, only the
/// number of served voters counts.
const VOTERS_ENUMERATED_MAX: usize = 11;

/// One voter's response to a connectivity check.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Report {
    #[serde(rename = "standing")]
    pub health: VoterHealth,
    /// The duration of each successful probe, by the ID of the probed voter.
    pub probes: BTreeMap<u64, Duration>,
}

impl Report {
    /// Whether the probe of a voter has succeeded within `time_limit`.
    pub(super) fn reaches(&self, id: u64, time_limit: Duration) -> bool {
        self.probes
            .get(&id)
            .is_some_and(|elapsed| *elapsed <= time_limit)
    }

    /// Whether the voter does not reach the leader, but does reach enough others within
    /// `time_limit` to elect one of them.
    pub(super) fn reaches_majority_without_leader(
        &self,
        leader: u64,
        voter_count: usize,
        time_limit: Duration,
    ) -> bool {
        let reachable_count = self
            .probes
            .values()
            .filter(|elapsed| **elapsed <= time_limit)
            .count();
        let is_majority_with_self = 1 + reachable_count > voter_count / 2;
        !self.probes.contains_key(&leader) && is_majority_with_self
    }
}

/// The result of a connectivity check.
#[derive(Debug)]
pub(super) struct Connectivity {
    pub leader: u64,
    pub voters: Vec<u64>,
    /// A candidate's link counts if its probes took no longer than this. The leader's probes may
    /// take twice as long, so that two voters with similar links do not transfer the leadership to
    /// each other.
    pub probe_timeout: Duration,
    /// The reports that have arrived, by voter.
    pub reports: BTreeMap<u64, Report>,
}

impl Connectivity {
    /// The best candidates among those that rank above the leader and would resolve a fault: they
    /// would serve a voter in `faulty` that the leader does not, or the leader itself is in
    /// `faulty`.
    pub(super) fn better_leaders(&self, faulty: &BTreeSet<u64>) -> Vec<u64> {
        let served_by_leader = self.voters_served_by(self.leader);
        let quick_majority_members = self.healthy_majority_members(self.probe_timeout);
        let slow_majority_members = self.healthy_majority_members(2 * self.probe_timeout);
        // The elements of a score are in order of importance.
        let score = |served: &BTreeSet<u64>| {
            (
                served.intersection(&quick_majority_members).count(),
                served.intersection(&slow_majority_members).count(),
                served.len(),
            )
        };

        let mut scores = Vec::new();
        for (id, served) in self.candidates() {
            let resolves_fault = faulty.iter().any(|voter| {
                *voter == self.leader
                    || (served.contains(voter) && !served_by_leader.contains(voter))
            });
            if score(&served) > score(&served_by_leader) && resolves_fault {
                scores.push((score(&served), id));
            }
        }

        let best_score = scores.iter().map(|(score, _)| *score).max();
        scores.retain(|(score, _)| Some(*score) == best_score);
        scores.into_iter().map(|(_, id)| id).collect()
    }

    /// Whether a voter would serve more members of the majorities with quick links than the leader
    /// does.
    pub(super) fn serves_more_healthy_voters(&self, id: u64) -> bool {
        let healthy = self.healthy_majority_members(self.probe_timeout);
        let served_count = |leader| self.voters_served_by(leader).intersection(&healthy).count();
        served_count(id) > served_count(self.leader)
    }

    /// The voters that would serve every member that the leader does.
    pub(super) fn equally_good_leaders(&self) -> Vec<u64> {
        let served_by_leader = self.voters_served_by(self.leader);
        let equal = self
            .candidates()
            .filter(|(_, served)| served.is_superset(&served_by_leader));
        equal.map(|(id, _)| id).collect()
    }

    /// Whether enough reports have arrived for a decision.
    pub(super) fn is_conclusive(&self) -> bool {
        if self.reports.len() > self.voters.len() / 2 {
            return true;
        }
        // Without a majority, it is enough to know that the leader cannot lead, and another voter
        // can.
        self.voters_served_by(self.leader).is_empty() && self.candidates().next().is_some()
    }

    /// Whether every voter has reported, and has reached all others.
    pub(super) fn is_fully_connected(&self) -> bool {
        self.reports.len() == self.voters.len()
            && self
                .reports
                .values()
                .all(|report| report.probes.len() + 1 == self.voters.len())
    }

    /// Whether the leader's probe of a voter has failed, although that voter has answered the check
    /// and has reached the leader. The link then carries data in both directions, and the two
    /// processes were probably paused in turn.
    pub(super) fn is_contradictory(&self) -> bool {
        let Some(leader_report) = self.reports.get(&self.leader) else {
            return false;
        };

        let mut unreached = self
            .reports
            .iter()
            .filter(|(id, _)| !leader_report.probes.contains_key(id));
        unreached.any(|(_, report)| report.reaches(self.leader, self.probe_timeout))
    }

    /// Whether a voter's call to the leader is overdue, although the two reach each other and the
    /// leader reaches a majority. No link explains that, so the leader was probably paused, and a
    /// probe that has failed in the same check may have met the same pause.
    pub(super) fn has_unexplained_delay(&self) -> bool {
        let mut delayed = self
            .reports
            .iter()
            .filter(|(id, report)| **id != self.leader && report.health.is_leader_call_overdue());

        !self.is_fully_connected()
            && self.is_linked_to_majority(self.leader, self.probe_timeout)
            && delayed.any(|(id, _)| self.are_linked(self.leader, *id, self.probe_timeout))
    }

    /// The longest round trip to a voter that the leader has reached, and whose report is missing.
    /// `None` if no such report is missing. Zero while the leader's own report is missing, because
    /// no round trips are known then.
    pub(super) fn missing_report_delay(&self) -> Option<Duration> {
        let Some(leader_report) = self.reports.get(&self.leader) else {
            return Some(Duration::ZERO);
        };

        let missing = leader_report
            .probes
            .iter()
            .filter(|(id, _)| !self.reports.contains_key(id));
        // A probe takes two round trips, because it opens a connection.
        missing.map(|(_, elapsed)| *elapsed / 2).max()
    }

    /// Whether a voter and those that it is linked to within `time_limit` form a majority.
    pub(super) fn is_linked_to_majority(&self, id: u64, time_limit: Duration) -> bool {
        let linked = self.voters.iter().filter(|other| {
            self.reports.contains_key(other) && self.are_linked(id, **other, time_limit)
        });
        linked.count() > self.voters.len() / 2
    }

    /// The other voters that could lead, with those that each would serve.
    fn candidates(&self) -> impl Iterator<Item = (u64, BTreeSet<u64>)> {
        let others = self.reports.keys().filter(|id| **id != self.leader);
        let candidates = others.map(|id| (*id, self.voters_served_by(*id)));
        candidates.filter(|(_, served)| !served.is_empty())
    }

    /// The voters that a leader would serve; none if it could not commit anything, or declines to
    /// lead.
    fn voters_served_by(&self, leader: u64) -> BTreeSet<u64> {
        let time_limit = if leader == self.leader {
            2 * self.probe_timeout
        } else {
            self.probe_timeout
        };
        let served: BTreeSet<u64> = self
            .voters
            .iter()
            .copied()
            .filter(|id| self.has_healthy_disks(*id) && self.are_linked(leader, *id, time_limit))
            .collect();

        let can_commit = served.contains(&leader) && served.len() > self.voters.len() / 2;
        let declines_leadership = self
            .reports
            .get(&leader)
            .is_some_and(|report| report.health.declines_leadership);
        if can_commit && !declines_leadership {
            served
        } else {
            BTreeSet::new()
        }
    }

    /// The members of all majorities that have healthy disks and reach each other within
    /// `time_limit`. These voters take precedence if no leader can serve all.
    fn healthy_majority_members(&self, time_limit: Duration) -> BTreeSet<u64> {
        let count = self.voters.len();
        if count > VOTERS_ENUMERATED_MAX {
            return BTreeSet::new();
        }

        // Each bit mask selects a subset of the voters.
        let majorities =
            (0..1_u32 << count).filter(|mask| mask.count_ones() as usize == count / 2 + 1);
        let mut members = BTreeSet::new();
        for mask in majorities {
            let indexes = (0..count).filter(|index| (mask >> index) & 1 == 1);
            let group: Vec<u64> = indexes.map(|index| self.voters[index]).collect();
            if self.is_healthy_group(&group, time_limit) {
                members.extend(group);
            }
        }
        members
    }

    /// Whether these voters have healthy disks, and all reach each other within `time_limit`.
    fn is_healthy_group(&self, group: &[u64], time_limit: Duration) -> bool {
        group.iter().all(|id| {
            self.has_healthy_disks(*id)
                && group
                    .iter()
                    .all(|other| self.are_linked(*id, *other, time_limit))
        })
    }

    /// A voter without a report is assumed to have healthy disks.
    fn has_healthy_disks(&self, id: u64) -> bool {
        self.reports
            .get(&id)
            .is_none_or(|report| !report.health.is_stalled)
    }

    /// Whether two voters reach each other within `time_limit`. A missing report does not count
    /// against the link, because a voter that the leader does not reach cannot report.
    fn are_linked(&self, first: u64, second: u64, time_limit: Duration) -> bool {
        let reaches = |from, to| {
            let report = self.reports.get(&from);
            report.is_none_or(|report| report.reaches(to, time_limit))
        };
        first == second || (reaches(first, second) && reaches(second, first))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
    /// The voter that leads in most tests.
    const LEADER: u64 = 0;
    const QUICK_MS: u64 = 1;
    /// The duration of a probe that fails.
    const TIMED_OUT_MS: u64 = 9999;

    /// A check by `leader`, in which a probe takes `probe_ms(from, to)`, or fails after twice
    /// `PROBE_TIMEOUT`.
    fn connectivity(voters: u64, leader: u64, probe_ms: impl Fn(u64, u64) -> u64) -> Connectivity {
        let reports = (0..voters).map(|from| {
            let probes = (0..voters).map(|to| (to, Duration::from_millis(probe_ms(from, to))));
            let report = Report {
                health: VoterHealth::with_priority(1),
                probes: probes
                    .filter(|(_, elapsed)| *elapsed <= 2 * PROBE_TIMEOUT)
                    .collect(),
            };
            (from, report)
        });

        Connectivity {
            leader,
            voters: (0..voters).collect(),
            probe_timeout: PROBE_TIMEOUT,
            reports: reports.collect(),
        }
    }

    /// A check by voter 0, in which the probes along the `(from, to)` links in `cut` time out.
    fn with_cut_links(voters: u64, cut: &[(u64, u64)]) -> Connectivity {
        connectivity(voters, LEADER, |from, to| {
            if cut.contains(&(from, to)) {
                TIMED_OUT_MS
            } else {
                QUICK_MS
            }
        })
    }

    #[test]
    fn best_connected_voter_is_chosen_if_it_resolves_the_fault() {
        for (voters, cut, faulty, expected) in [
            // Only the link to voter 1 is cut, so voter 2 would serve all three.
            (3, &[(0, 1)][..], 1, &[2][..]),
            // The leader accepts no connections.
            (3, &[(1, 0), (2, 0)], 1, &[1, 2]),
            // One voter is down.
            (3, &[(0, 1), (2, 1)], 1, &[]),
            // Only voter 4 is faulty, and no voter reaches it. The cut link to voter 1 has delayed
            // no work, so it justifies no transfer.
            (5, &[(0, 1), (0, 4), (1, 4), (2, 4), (3, 4)], 4, &[]),
            // Voters 1 and 2 would serve as many voters as the leader. But the leader serves voter
            // 4, which is in no healthy majority, instead of voter 3.
            (5, &[(0, 3), (4, 1), (4, 2), (4, 3)], 3, &[1, 2]),
        ] {
            let better = with_cut_links(voters, cut).better_leaders(&[faulty].into());
            assert_eq!(better, expected, "{cut:?}");
        }
    }

    #[test]
    fn an_overdue_call_is_unexplained_only_on_a_good_link_to_a_leader_with_a_majority() {
        for (voters, cut, delayed, is_unexplained) in [
            (3, &[(0, 1)][..], 2, true),
            (3, &[(0, 1)], 1, false),
            (3, &[], 2, false),
            // The calls of voter 4 wait because the leader cannot commit.
            (5, &[(0, 1), (0, 2), (0, 3)], 4, false),
        ] {
            let mut connectivity = with_cut_links(voters, cut);
            // `is_fully_connected` counts the probes, and a real voter does not probe itself.
            for (id, report) in &mut connectivity.reports {
                report.probes.remove(id);
            }
            assert!(!connectivity.has_unexplained_delay());

            let report = connectivity.reports.get_mut(&delayed).unwrap();
            report.health.misses_leader = true;
            assert_eq!(
                connectivity.has_unexplained_delay(),
                is_unexplained,
                "{cut:?}, {delayed}"
            );
        }
    }

    #[test]
    fn a_majority_with_quick_links_is_served_before_one_with_a_slow_link() {
        let slow_ms = 480;
        let connectivity = connectivity(3, LEADER, |from, to| match (from.min(to), from.max(to)) {
            (0, 1) => TIMED_OUT_MS,
            (0, 2) => slow_ms,
            _ => QUICK_MS,
        });
        assert_eq!(connectivity.better_leaders(&[1].into()), [1, 2]);
    }

    #[test]
    fn one_viable_successor_makes_a_check_conclusive() {
        let mut connectivity = with_cut_links(5, &[(0, 2), (0, 3), (0, 4)]);
        connectivity.reports.retain(|id, _| *id < 2);
        assert!(connectivity.is_conclusive());

        connectivity.reports.remove(&1);
        assert!(!connectivity.is_conclusive());
    }

    #[test]
    fn a_stalled_leader_is_replaced_unless_the_others_are_stalled_too() {
        let mut connectivity = with_cut_links(3, &[]);
        // The leader stalls first. Then voter 1 stalls too, which leaves no healthy majority.
        for (stalled, expected) in [(0, &[1, 2][..]), (1, &[])] {
            connectivity
                .reports
                .get_mut(&stalled)
                .unwrap()
                .health
                .is_stalled = true;
            assert_eq!(connectivity.better_leaders(&[LEADER].into()), expected);
        }
    }

    #[test]
    fn a_voter_without_space_does_not_lead_but_counts_towards_the_quorum() {
        let mut connectivity = with_cut_links(3, &[(0, 2), (1, 2)]);
        // Voter 2 is unreachable. The leader declines first, and then voter 1 does too.
        for (declining, expected) in [(0, &[1][..]), (1, &[])] {
            connectivity
                .reports
                .get_mut(&declining)
                .unwrap()
                .health
                .declines_leadership = true;
            assert_eq!(connectivity.better_leaders(&[LEADER].into()), expected);
        }
    }

    #[test]
    fn follower_distrusts_an_unreachable_leader_only_if_it_reaches_a_majority() {
        for (to_leader_ms, to_other_ms, expected) in [
            (TIMED_OUT_MS, 1, true),
            (400, 1, false),
            (TIMED_OUT_MS, 400, false),
        ] {
            // Voter 1 probes the leader and voter 2.
            let connectivity = connectivity(3, LEADER, |_, to| {
                [to_leader_ms, TIMED_OUT_MS, to_other_ms][to as usize]
            });
            assert_eq!(
                connectivity.reports[&1].reaches_majority_without_leader(LEADER, 3, PROBE_TIMEOUT),
                expected
            );
        }
    }

    #[test]
    fn missing_report_delay_is_the_longest_round_trip() {
        let probe_ms_by_target = [0, 2, 400, TIMED_OUT_MS];
        let mut connectivity = connectivity(4, LEADER, |_, to| probe_ms_by_target[to as usize]);
        // The report of a voter that the leader has not reached is not awaited.
        connectivity.reports.remove(&3);
        assert_eq!(connectivity.missing_report_delay(), None);

        // The slowest successful probe took 400 ms, which is two round trips.
        connectivity.reports.retain(|id, _| *id == LEADER);
        assert_eq!(
            connectivity.missing_report_delay(),
            Some(Duration::from_millis(200))
        );
    }

    #[test]
    fn distant_voter_is_not_linked_to_a_majority() {
        let connectivity = connectivity(
            3,
            LEADER,
            |from, to| if from == 2 || to == 2 { 400 } else { 1 },
        );
        let near = [0, 1, 2].map(|id| connectivity.is_linked_to_majority(id, PROBE_TIMEOUT));
        assert_eq!(near, [true, true, false]);
    }

    #[test]
    fn a_preferred_voter_must_serve_all_that_the_leader_does() {
        assert_eq!(with_cut_links(3, &[]).equally_good_leaders(), [1, 2]);
        assert_eq!(with_cut_links(5, &[(1, 2)]).equally_good_leaders(), [3, 4]);
    }

    proptest! {
        #[test]
        fn a_fault_that_all_links_share_changes_nothing(ms in 0..1000_u64, voters in 2..8_u64) {
            let better = connectivity(voters, LEADER, |_, _| ms).better_leaders(&(1..voters).collect());
            prop_assert!(better.is_empty());
        }

        /// While the links stay the same, the leadership never returns to a voter. `ms` is the
        /// 5 × 5 matrix of probe durations.
        #[test]
        fn transfers_never_cycle(ms in prop::collection::vec(prop::sample::select(vec![1, 1, 1, 300, TIMED_OUT_MS]), 25)) {
            let mut leaders = vec![0];
            loop {
                let leader = leaders[leaders.len() - 1];
                let connectivity = connectivity(5, leader, |from, to| ms[(from * 5 + to) as usize]);
                let faulty = (0..5).filter(|id| *id != leader).collect();
                let Some(next) = connectivity.better_leaders(&faulty).pop() else { break };
                prop_assert!(!leaders.contains(&next), "{:?}", leaders);
                leaders.push(next);
            }
        }
    }
}
