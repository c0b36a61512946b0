//! Decides when a leader surveys the links, without I/O or a clock. Time is counted in checks, which leaves out any in which the process
//! did not run.

use std::collections::{BTreeMap, BTreeSet};

use super::standing::Standing;
use crate::consensus::raft::lag::{LOOKS, Stall};

/// Work that has waited for this many checks is overdue.
pub(super) const OVERDUE_LOOKS: u32 = LOOKS / 2;
/// For how many further checks it has to wait before it justifies a handover. A survey with a failing probe takes longer.
const CONFIRMED_LOOKS: u32 = LOOKS / 2;
/// The shortest time between the beginnings of two surveys with large probes.
const LARGE_PAUSE_LOOKS: u32 = LOOKS;
/// For how long new trouble keeps leases from expiring, and how long after its beginning that can happen again.
const DOUBT_LOOKS: u32 = 3 * LOOKS;
const DOUBT_PAUSE_LOOKS: u32 = 10 * LOOKS;
/// The longest pause between surveys that find no better leader.
const PAUSE_LOOKS_MAX: u32 = 4 * LOOKS;
/// For how long a voter has to be fit and caught up before its priority counts.
const STEADY_LOOKS: u32 = 5 * LOOKS;
/// How often that time doubles at most, if the leadership keeps coming back.
const STEADY_DOUBLINGS_MAX: u32 = 6;
/// The pause after a survey that has spoken against a preferred voter.
const PRIORITY_PAUSE_LOOKS: u32 = 15 * LOOKS;

/// The kinds of surveys. For trouble, the first three follow each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Also finds thin links.
    Large,
    /// Finds a better leader although all links are thin.
    Small,
    /// Finds a better leader although all links are slow.
    Patient,
    /// Before a handover to a voter with a higher priority.
    Priority,
}

/// What the leader sees at one check.
#[derive(Debug, Clone)]
pub(super) struct Look {
    pub own: Standing,
    pub last_index: u64,
    /// Without the leader.
    pub voters: BTreeMap<u64, Voter>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Voter {
    pub standing: Option<Standing>,
    /// Whether its response to a heartbeat is overdue.
    pub is_late: bool,
    /// The last entry that it has confirmed.
    pub matched: u64,
    /// Then it confirms nothing for long, and its link is full.
    pub gets_snapshot: bool,
}

/// The recent past of a voter.
#[derive(Debug, Default)]
struct Track {
    replication: Stall,
    /// The checks in a row with overdue work.
    troubled: u32,
    is_late: bool,
    /// An entry that it has yet to confirm, and for how many checks it has not.
    goal: u64,
    behind: u32,
    /// The checks in a row at which it could have taken over.
    steady: u32,
    priority: u8,
}

impl Track {
    fn look(&mut self, voter: &Voter, last_index: u64) {
        let is_waiting = voter.matched < last_index && !voter.gets_snapshot;
        let is_stuck = self.replication.look(voter.matched, is_waiting) >= OVERDUE_LOOKS;
        let has = |what: fn(Standing) -> bool| voter.standing.is_some_and(what);
        // Another leader would not mend its disk.
        let is_troubled =
            (is_stuck || voter.is_late || has(|its| its.misses_leader)) && !has(|its| its.is_stalled);
        self.troubled = count(self.troubled, is_troubled);
        self.is_late = voter.is_late;
        self.behind = count(self.behind, voter.matched < self.goal);
        if self.behind == 0 {
            self.goal = last_index;
        }
        let is_ready = !is_troubled && self.behind < OVERDUE_LOOKS && has(Standing::is_fit);
        self.steady = count(self.steady, is_ready);
        self.priority = voter.standing.map_or(0, |its| its.priority);
    }
}

fn count(looks: u32, goes_on: bool) -> u32 {
    if goes_on { looks.saturating_add(1) } else { 0 }
}

/// The state for one term and one set of voters.
#[derive(Debug)]
pub(super) struct Watchdog {
    leader: u64,
    steady_looks: u32,
    own: Standing,
    tracks: BTreeMap<u64, Track>,
    running: Option<Kind>,
    /// The next survey of a series.
    next: Option<Kind>,
    /// The voters whose trouble a survey has looked into.
    known: BTreeSet<u64>,
    /// Those whose trouble has lasted long enough, since the survey began.
    confirmed: BTreeSet<u64>,
    /// Checks until the next survey for known trouble, and the length of the pause after that.
    pause: u32,
    next_pause: u32,
    priority_pause: u32,
    large_pause: u32,
    doubt_pause: u32,
}

impl Watchdog {
    /// `yields` is how often this leader has recently handed over for a priority. Each time, the leadership has come back, so the preferred
    /// voter may be flapping.
    pub(super) fn new(leader: u64, yields: u32) -> Watchdog {
        Watchdog {
            leader,
            steady_looks: STEADY_LOOKS << yields.min(STEADY_DOUBLINGS_MAX),
            own: Standing::with_priority(0),
            tracks: BTreeMap::new(),
            running: None,
            next: None,
            known: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            pause: 0,
            next_pause: LOOKS,
            priority_pause: 0,
            large_pause: 0,
            doubt_pause: 0,
        }
    }

    /// Returns a survey that is to begin now, in place of any that is running.
    pub(super) fn look(&mut self, look: &Look) -> Option<Kind> {
        self.own = look.own;
        for (id, voter) in &look.voters {
            self.tracks.entry(*id).or_default().look(voter, look.last_index);
        }
        for pause in [
            &mut self.pause,
            &mut self.priority_pause,
            &mut self.large_pause,
            &mut self.doubt_pause,
        ] {
            *pause = pause.saturating_sub(1);
        }
        self.confirmed.extend(self.troubled_for(CONFIRMED_LOOKS));
        let troubled = self.troubled_for(1);
        self.known.retain(|id| troubled.contains(id));
        let is_new = troubled != self.known;
        if is_new && self.doubt_pause == 0 {
            self.doubt_pause = DOUBT_PAUSE_LOOKS;
        }
        let kind = self.due(is_new, !troubled.is_empty())?;
        if is_new {
            self.next_pause = LOOKS;
        }
        if kind == Kind::Large {
            self.large_pause = LARGE_PAUSE_LOOKS;
        }
        self.known = troubled;
        self.confirmed.clear();
        self.running = Some(kind);
        self.running
    }

    fn due(&self, is_new: bool, has_trouble: bool) -> Option<Kind> {
        // A voter that does not even answer heartbeats is not worth large probes.
        let answers = |track: &Track| track.troubled > 0 && !track.is_late;
        let first = if self.tracks.values().any(answers) {
            Kind::Large
        } else {
            Kind::Small
        };
        let kind = match self.running {
            Some(running) if is_new && running != first && running != Kind::Large => first,
            Some(_) => return None,
            None if is_new => first,
            None if self.priority_pause == 0 && !self.preferred().is_empty() => Kind::Priority,
            None if has_trouble && self.pause == 0 => self.next.unwrap_or(first),
            None => return None,
        };
        (kind != Kind::Large || self.large_pause == 0).then_some(kind)
    }

    /// Notes that the survey has ended.
    pub(super) fn surveyed(&mut self) {
        self.pause = 0;
        self.next = match self.running.take() {
            Some(Kind::Large) => Some(Kind::Small),
            Some(Kind::Small) => Some(Kind::Patient),
            Some(Kind::Priority) => {
                self.priority_pause = PRIORITY_PAUSE_LOOKS;
                None
            }
            Some(Kind::Patient) | None => {
                self.pause = self.next_pause;
                self.next_pause = PAUSE_LOOKS_MAX.min(2 * self.next_pause);
                None
            }
        };
    }

    /// The voters whose trouble justifies a handover at the end of this survey. The leader is among them if it is still stalled.
    pub(super) fn troubled(&self) -> BTreeSet<u64> {
        let others = self.confirmed.iter().filter(|id| **id != self.leader);
        others
            .copied()
            .chain(self.own.is_stalled.then_some(self.leader))
            .collect()
    }

    fn troubled_for(&self, looks: u32) -> BTreeSet<u64> {
        let others = self.tracks.iter().filter(|(_, track)| track.troubled >= looks);
        let own = self.own.is_stalled.then_some(self.leader);
        others.map(|(id, _)| *id).chain(own).collect()
    }

    /// Whether there is trouble that is too new for surveys to have settled it. That holds for less than a third of the time.
    pub(super) fn may_hand_over(&self) -> bool {
        self.doubt_pause > DOUBT_PAUSE_LOOKS - DOUBT_LOOKS && !self.troubled_for(1).is_empty()
    }

    /// The voters that should lead because of their priority.
    pub(super) fn preferred(&self) -> BTreeSet<u64> {
        let looks = if self.own.priority == 0 {
            OVERDUE_LOOKS
        } else {
            self.steady_looks
        };
        let is_preferred = |track: &Track| track.priority > self.own.priority && track.steady >= looks;
        let preferred = self.tracks.iter().filter(|(_, track)| is_preferred(track));
        preferred.map(|(id, _)| *id).collect()
    }

    /// The priorities of the voters that could take over now.
    pub(super) fn ready(&self) -> BTreeMap<u64, u8> {
        let ready = self.tracks.iter().filter(|(_, track)| track.steady > 0);
        ready.map(|(id, track)| (*id, track.priority)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 200 checks under steady writes, with surveys that take `SURVEY_LOOKS` and find nothing. `change` alters what leader 0 sees of
    /// voters 1 and 2 at a check. Returns when which survey begins.
    fn surveys(change: impl Fn(u64, &mut Look)) -> String {
        const SURVEY_LOOKS: u64 = 6;
        let mut watchdog = Watchdog::new(0, 0);
        let (mut begun, mut ends) = (Vec::new(), None);
        for at in 0..200 {
            let voter = Voter {
                standing: Some(Standing::with_priority(1)),
                is_late: false,
                matched: at,
                gets_snapshot: false,
            };
            let mut look = Look {
                own: Standing::with_priority(1),
                last_index: at + 1,
                voters: [(1, voter), (2, voter)].into(),
            };
            change(at, &mut look);
            if ends.take_if(|end| *end == at).is_some() {
                watchdog.surveyed();
            }
            if let Some(kind) = watchdog.look(&look) {
                begun.push(format!("{at} {kind:?}"));
                ends = Some(at + SURVEY_LOOKS);
            }
        }
        begun[..begun.len().min(6)].join(", ")
    }

    fn voter(look: &mut Look, id: u64) -> &mut Voter {
        look.voters.get_mut(&id).unwrap()
    }

    fn standing(look: &mut Look, id: u64) -> &mut Standing {
        voter(look, id).standing.as_mut().unwrap()
    }

    #[test]
    fn progress_however_slow_causes_no_survey() {
        assert_eq!(surveys(|_, _| {}), "");
        assert_eq!(surveys(|at, look| voter(look, 1).matched = 1 + at / 5), "");
    }

    #[test]
    fn stuck_replication_is_surveyed_in_every_way_and_then_less_often() {
        assert_eq!(
            surveys(|at, look| voter(look, 1).matched = at.min(10)),
            "15 Large, 21 Small, 27 Patient, 42 Large, 48 Small, 54 Patient"
        );
    }

    #[test]
    fn a_stalled_disk_or_a_snapshot_explains_it() {
        let stuck = |explain: fn(&mut Look)| {
            surveys(|_, look| {
                voter(look, 1).matched = 0;
                explain(look);
            })
        };
        assert_eq!(stuck(|look| standing(look, 1).is_stalled = true), "");
        assert_eq!(stuck(|look| voter(look, 1).gets_snapshot = true), "");
    }

    #[test]
    fn new_trouble_does_not_wait_for_a_slow_survey() {
        let change = |at, look: &mut Look| {
            voter(look, 1).is_late = true;
            standing(look, 2).misses_leader = (8..12).contains(&at);
        };
        assert_eq!(
            surveys(change),
            "0 Small, 6 Patient, 8 Large, 14 Small, 20 Patient, 35 Small"
        );
    }

    #[test]
    fn trouble_that_comes_and_goes_is_never_confirmed_and_delays_expiry_only_at_times() {
        let mut watchdog = Watchdog::new(0, 0);
        let mut doubts = 0;
        for at in 0..1000 {
            let voter = Voter {
                standing: None,
                is_late: at % CONFIRMED_LOOKS > 0,
                matched: 0,
                gets_snapshot: false,
            };
            watchdog.look(&Look {
                own: Standing::with_priority(1),
                last_index: 0,
                voters: [(1, voter)].into(),
            });
            assert!(watchdog.troubled().is_empty());
            doubts += u32::from(watchdog.may_hand_over());
        }
        assert!((200..333).contains(&doubts), "{doubts}");
    }

    #[test]
    fn a_higher_priority_counts_once_its_voter_is_steady() {
        let preferred = |also: fn(u64, &mut Look)| {
            surveys(|at, look| {
                standing(look, 1).priority = 2;
                also(at, look);
            })
        };
        assert_eq!(preferred(|_, _| {}), "49 Priority");
        assert_eq!(
            preferred(|at, look| standing(look, 1).is_resting = at < 100),
            "149 Priority"
        );
        assert_eq!(
            preferred(|at, look| standing(look, 1).is_stalled = at % 40 == 0),
            ""
        );
        assert_eq!(preferred(|_, look| look.own.priority = 2), "");
        assert_eq!(
            preferred(|_, look| look.own.priority = 0),
            "4 Priority, 159 Priority"
        );
    }

    #[test]
    fn a_preferred_voter_waits_longer_each_time_that_the_leadership_has_come_back() {
        let voter = Voter {
            standing: Some(Standing::with_priority(2)),
            is_late: false,
            matched: 7,
            gets_snapshot: false,
        };
        let look = Look {
            own: Standing::with_priority(1),
            last_index: 7,
            voters: [(1, voter)].into(),
        };
        let waited = |yields| {
            let mut watchdog = Watchdog::new(0, yields);
            (1..10_000).find(|_| watchdog.look(&look) == Some(Kind::Priority))
        };
        assert_eq!([0, 1, 2, 6, 40].map(waited), [50, 100, 200, 3200, 3200].map(Some));
    }
}
