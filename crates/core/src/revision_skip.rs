//! How a cluster that continues from an earlier copy of its data avoids the revisions that clients
//! may have seen: after a restore, a recovery, a forced promotion or a rollback of its disks.
//!
//! A copy does not say how far its cluster got, or which other copies have been used since. So all
//! of them skip to the same *clock line*, a revision that depends on the time alone and rises
//! faster than a cluster writes. Counting from the copy instead would let a recent copy of the
//! original cluster fall below an old one that was restored before it.
//!
//! A skip passes all earlier revisions if, since the previous skip, the cluster has averaged at
//! most 25,000 writes per second, and no clock is off by more than a quarter of the time between
//! the two. With exact clocks, the limit is 50,000. The first skip of a cluster needs no clock at
//! all.
//!
//! The line stays below 10^14 until 2065, because Lua's JSON encoder keeps only 14 digits. Release
//! 0.1.6 skipped to a steeper line with 16 digits, which the clusters that are on it keep.
//!
//! Only a standby can change its revision, so every skip is an empty copy followed by a promotion,
//! which earlier releases apply too. Members are restored separately, and cannot each read the
//! clock. Their restored state is therefore that of a standby, with the [`Source`] of a
//! [`RevisionSkip`], and the first leader skips.

use serde::{Deserialize, Serialize};

use crate::{Copied, ERA_REVISIONS, Source, role::Epoch};

/// From 2020 to 2200. A clock outside this range is certainly wrong.
const PLAUSIBLE_UNIX_MS: std::ops::Range<i64> = 1_577_836_800_000..7_258_118_400_000;

/// A revision for each time.
struct ClockLine {
    /// The time at which the line is at the start of `first_epoch`.
    origin_ms: i64,
    first_epoch: Epoch,
    revisions_per_ms: i64,
    /// The line passes through an epoch in this time, and leaves out the rest of its revisions.
    /// Archives and standbys take a change of the epoch for a skip, so ordinary writes must not
    /// reach the next one.
    epoch_ms: i64,
}

impl ClockLine {
    /// The epochs before it are left to the forced promotions of releases up to 0.1.6.
    const SHORT: ClockLine = ClockLine {
        origin_ms: PLAUSIBLE_UNIX_MS.start,
        first_epoch: Epoch(10),
        revisions_per_ms: 50,
        epoch_ms: ERA_REVISIONS / 5 * 4 / 50,
    };
    /// The line of release 0.1.6. It stays below 2^53, so JavaScript and jq read it exactly.
    const LONG: ClockLine = ClockLine {
        origin_ms: 0,
        first_epoch: Epoch::FIRST,
        revisions_per_ms: 500,
        epoch_ms: ERA_REVISIONS / 2 / 500,
    };
    /// At all plausible times, this lies between the two lines.
    const LONG_REVISION_MIN: i64 = 10_i64.pow(15);

    fn for_revision(revision: i64) -> ClockLine {
        if revision < ClockLine::LONG_REVISION_MIN {
            ClockLine::SHORT
        } else {
            ClockLine::LONG
        }
    }

    fn revision_at(&self, unix_ms: i64) -> i64 {
        let elapsed_ms = unix_ms - self.origin_ms;
        let epoch = Epoch(self.first_epoch.0 + elapsed_ms / self.epoch_ms);
        epoch.first_revision() + elapsed_ms % self.epoch_ms * self.revisions_per_ms
    }
}

/// What a skip does with the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RevisionSkip {
    /// The revisions of the copy stay readable.
    KeepHistory,
    /// All history is compacted, because clients may know other writes by the same revisions.
    CompactHistory,
}

impl RevisionSkip {
    /// The source that a cluster with rolled-back disks has until it has skipped. A running primary
    /// accepts only a source that fences it. This one names no successor.
    pub const AFTER_ROLLBACK: Source = Source::diverged(0);

    /// The source that a restored cluster has until it has skipped.
    pub fn source(self) -> Source {
        let cutover = match self {
            RevisionSkip::KeepHistory => Source::FORCED - 1,
            RevisionSkip::CompactHistory => Source::FORCED - 2,
        };
        Source {
            cluster_id: 0,
            backup_revision: 0,
            cutover,
        }
    }

    /// Whether a cluster with this source is a primary that has yet to complete a skip.
    pub fn is_pending(source: Option<Source>) -> bool {
        source == Some(RevisionSkip::AFTER_ROLLBACK)
            || RevisionSkip::after_restore(source).is_some()
    }

    /// The skip that a restored cluster with this source has yet to complete.
    pub fn after_restore(source: Option<Source>) -> Option<RevisionSkip> {
        [RevisionSkip::KeepHistory, RevisionSkip::CompactHistory]
            .into_iter()
            .find(|skip| Some(skip.source()) == source)
    }

    /// The empty copy that advances a cluster to `revision`.
    pub fn copy_to(self, revision: i64) -> Copied {
        let compacted = match self {
            RevisionSkip::KeepHistory => crate::State::NEVER_COMPACTED,
            RevisionSkip::CompactHistory => revision,
        };
        Copied {
            revision,
            compacted,
            ..Copied::default()
        }
    }
}

/// The revision at which a cluster continues after a skip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipTarget {
    /// It is greater than every revision that is known to have been issued.
    pub revision: i64,
    /// Whether the clock is wrong, or its line is behind the data. A skip from another copy may
    /// then reach the same revisions.
    pub is_clock_unusable: bool,
}

impl SkipTarget {
    /// The number of revisions that are skipped at least if the line is behind the data. Every
    /// target is greater.
    pub const FALLBACK_REVISIONS: i64 = 1_000_000_000;

    /// The target at the Unix time `now_ms`, for a copy that ends with `copy_revision`.
    /// `written_ms` is the time of that revision, which etcd's backups lack. `issued_revision` is
    /// the highest one that is known from elsewhere, such as an archive, or 0.
    pub fn new(
        copy_revision: i64,
        written_ms: Option<u64>,
        issued_revision: i64,
        now_ms: u64,
    ) -> SkipTarget {
        let plausible =
            |ms: u64| Some(ms.cast_signed()).filter(|ms| PLAUSIBLE_UNIX_MS.contains(ms));
        let now_ms = plausible(now_ms);
        let highest = copy_revision.max(issued_revision);
        let line = ClockLine::for_revision(highest);
        let on_line = now_ms.map_or(0, |now_ms| line.revision_at(now_ms));

        // A fast clock or `--bump-revision` can take a cluster above the line. Its copies then rise
        // with their age, so that each skip from one copy passes the one before. They rise at half
        // the rate, so that the line catches up with them.
        let age_ms = now_ms
            .zip(written_ms.and_then(plausible))
            .map_or(0, |(now_ms, written_ms)| (now_ms - written_ms).max(0));
        let by_age = highest.max(copy_revision + age_ms * line.revisions_per_ms / 2);

        let revision = if on_line > highest {
            on_line.max(by_age)
        } else {
            by_age + SkipTarget::FALLBACK_REVISIONS
        };
        SkipTarget {
            revision,
            is_clock_unusable: revision != on_line,
        }
    }
}

impl Epoch {
    /// Whether a cluster reaches this epoch only by a skip to the clock line.
    pub fn follows_skip(self) -> bool {
        self >= ClockLine::SHORT.first_epoch
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// In January 2027.
    const NOW_MS: i64 = 1_800_000_000_000;
    const DAY_MS: i64 = 24 * 60 * 60 * 1000;
    /// Lua's JSON encoder rounds the numbers from here on.
    const LUA_LIMIT: i64 = 10_i64.pow(14);

    /// The end of a backup, a standby or a disk.
    #[derive(Clone, Copy)]
    struct DataCopy {
        revision: i64,
        written_ms: Option<i64>,
    }

    impl DataCopy {
        fn skip(self, now_ms: i64) -> SkipTarget {
            let written_ms = self.written_ms.map(i64::cast_unsigned);
            SkipTarget::new(self.revision, written_ms, 0, now_ms.cast_unsigned())
        }
    }

    /// A cluster runs for a while and is copied. Then it is replaced by any earlier copy.
    #[derive(Clone, Debug)]
    struct Period {
        /// How much longer than the shortest period it lasts.
        extra_ms: i64,
        writes_per_ms: i64,
        copied_at_percent: i64,
        /// The clock errors at the copy and at the skip, in percent of the tolerated one.
        error_percent: [i64; 2],
        has_time: bool,
        next_copy: prop::sample::Index,
    }

    fn periods(writes_per_ms_max: i64) -> impl Strategy<Value = Vec<Period>> {
        let error = || prop_oneof![Just(-100), Just(100), -100..=100_i64];
        let period = (
            prop_oneof![Just(0), 0..1000_i64, 0..300 * DAY_MS],
            prop_oneof![Just(0), Just(writes_per_ms_max), 0..writes_per_ms_max],
            0..=100_i64,
            [error(), error()],
            any::<(bool, prop::sample::Index)>(),
        )
            .prop_map(
                |(extra_ms, writes_per_ms, copied_at_percent, error_percent, choices)| Period {
                    extra_ms,
                    writes_per_ms,
                    copied_at_percent,
                    error_percent,
                    has_time: choices.0,
                    next_copy: choices.1,
                },
            );
        prop::collection::vec(period, 1..30)
    }

    /// Checks that each skip passes all revisions before it, and returns the last target.
    fn run_periods(first_revision: i64, periods: &[Period], error_ms: i64) -> i64 {
        let (mut revision, mut now_ms) = (first_revision, NOW_MS);
        let mut copies = Vec::new();

        for period in periods {
            let duration_ms = 4 * error_ms + 1 + period.extra_ms;
            let copied_after_ms = duration_ms * period.copied_at_percent / 100;
            let [copy_error_ms, skip_error_ms] =
                period.error_percent.map(|percent| error_ms * percent / 100);
            copies.push(DataCopy {
                revision: revision + copied_after_ms * period.writes_per_ms,
                written_ms: (period.has_time).then_some(now_ms + copied_after_ms + copy_error_ms),
            });

            let highest_issued = revision + (duration_ms - 1) * period.writes_per_ms;
            now_ms += duration_ms;
            revision = period
                .next_copy
                .get(&copies)
                .skip(now_ms + skip_error_ms)
                .revision;
            assert!(
                revision > highest_issued,
                "{revision} follows {highest_issued}"
            );
        }
        revision
    }

    proptest! {
        #[test]
        fn any_sequence_of_skips_passes_all_issued_revisions(
            // A new cluster, and one that an earlier release has promoted by force.
            first_revision in prop_oneof![Just(1), Just(3 * ERA_REVISIONS)],
            (periods, error_ms) in prop_oneof![(periods(25), 0..DAY_MS), (periods(49), Just(0))],
        ) {
            prop_assert!(run_periods(first_revision, &periods, error_ms) < LUA_LIMIT);
        }

        #[test]
        fn revisions_with_16_digits_keep_rising(periods in periods(250), error_ms in 0..DAY_MS) {
            let skipped_to = ClockLine::LONG.revision_at(NOW_MS - error_ms);
            prop_assert!(run_periods(skipped_to, &periods, error_ms) < 1 << 53);
        }
    }

    #[test]
    fn monthly_restores_keep_14_digits_until_2065() {
        const YEAR_2065_MS: i64 = 2_998_000_000_000;
        let mut copy = DataCopy {
            revision: 1,
            written_ms: None,
        };

        for now_ms in (NOW_MS..YEAR_2065_MS).step_by(30 * DAY_MS as usize) {
            let target = copy.skip(now_ms);
            assert!(!target.is_clock_unusable);
            copy = DataCopy {
                // A month of 10,000 writes per second.
                revision: target.revision + 30 * DAY_MS * 10,
                written_ms: Some(now_ms + 30 * DAY_MS),
            };

            let epoch = Epoch::from_revision(target.revision);
            assert!(epoch.follows_skip() && epoch == Epoch::from_revision(copy.revision));
            assert!(copy.revision < LUA_LIMIT);
        }
    }

    #[test]
    fn the_lines_never_meet_and_the_long_one_is_that_of_its_release() {
        let last_short = ClockLine::SHORT.revision_at(PLAUSIBLE_UNIX_MS.end);
        let first_long = ClockLine::LONG.revision_at(PLAUSIBLE_UNIX_MS.start);
        assert!((last_short..first_long).contains(&ClockLine::LONG_REVISION_MIN));
        assert_eq!(
            ClockLine::LONG.revision_at(NOW_MS + 2),
            1_800_000_000_001_000
        );
    }

    /// The manual advises this for a backup from before a skip to the long line.
    #[test]
    fn a_bump_by_the_unix_time_in_microseconds_passes_the_long_line() {
        for now_ms in (NOW_MS..NOW_MS + 30 * DAY_MS).step_by(DAY_MS as usize) {
            assert!(now_ms * 1000 >= ClockLine::LONG.revision_at(now_ms));
        }
    }

    #[test]
    fn a_copy_above_the_line_rises_until_the_line_has_caught_up() {
        let copy = DataCopy {
            revision: ClockLine::SHORT.revision_at(NOW_MS + 10 * DAY_MS),
            written_ms: Some(NOW_MS),
        };
        let targets = [0, 1, 9, 11, 19, 21].map(|days| copy.skip(NOW_MS + days * DAY_MS));

        assert!(targets.is_sorted_by(|earlier, later| earlier.revision < later.revision));
        assert_eq!(
            targets.map(|target| target.is_clock_unusable),
            [true, true, true, true, true, false]
        );
    }

    #[test]
    fn a_wrong_clock_still_skips_a_billion_revisions_beyond_all_that_are_known() {
        let recent = ClockLine::SHORT.revision_at(NOW_MS);
        let now_ms = NOW_MS.cast_unsigned();

        for (copy_revision, written_ms, issued_revision, now_ms) in [
            (5, None, 0, 0),
            (5, Some(now_ms), 0, u64::MAX),
            (recent, None, 0, now_ms - 1),
            (recent, Some(now_ms), 0, now_ms - 1),
            (5, Some(now_ms), recent, now_ms - 1),
        ] {
            let expected = SkipTarget {
                revision: copy_revision.max(issued_revision) + SkipTarget::FALLBACK_REVISIONS,
                is_clock_unusable: true,
            };
            let target = SkipTarget::new(copy_revision, written_ms, issued_revision, now_ms);
            assert_eq!(target, expected);
        }
    }
}
