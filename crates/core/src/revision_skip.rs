//! How a restored or recovered cluster avoids the revisions that clients may already have seen.
//!
//! A backup does not say how far its cluster got, or how often it has been restored. The new
//! revision therefore comes from the wall clock, which advances faster than any cluster writes.
//! Revisions stay below 2^53, so that JavaScript and jq read them exactly.
//!
//! Members are restored separately, so they cannot each read the clock. Instead, the restored state
//! is that of a standby, with the [`Source`] of a [`RevisionSkip`], and so rejects all writes. The
//! first leader skips and promotes with the same commands as a forced promotion, which earlier
//! releases apply too.
//!
//! An *epoch* is a span of [`ERA_REVISIONS`] revisions. Archives and standbys take a change of the
//! epoch for a forced promotion.

use serde::{Deserialize, Serialize};

use crate::{Copied, ERA_REVISIONS, Source, role::Epoch};

/// The clock gives 500,000 revisions per second.
const REVISIONS_PER_MS: i64 = 500;
/// The clock passes through an epoch in this time, and uses only the first half of its revisions.
/// Ordinary writes therefore never reach the next epoch.
const EPOCH_MS: i64 = ERA_REVISIONS / 2 / REVISIONS_PER_MS;
/// From 2020 to 2200. A clock outside this range is certainly wrong.
const PLAUSIBLE_UNIX_MS: std::ops::Range<i64> = 1_577_836_800_000..7_258_118_400_000;

/// A skip that a restored cluster has to make before it serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RevisionSkip {
    /// The revisions of the backup stay readable.
    KeepHistory,
    /// All history is compacted, because clients may know other writes by the same revisions.
    CompactHistory,
}

impl RevisionSkip {
    /// The source that a cluster has until it has skipped.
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

    /// The skip that a cluster with this source has yet to complete.
    pub fn pending(source: Option<Source>) -> Option<RevisionSkip> {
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

/// The revision at which a restored cluster continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkipTarget {
    /// It is greater than the restored revision.
    pub revision: i64,
    /// Whether the clock is wrong, or behind the restored data. Another restore of the same data
    /// may then reach the same revision.
    pub is_clock_unusable: bool,
}

impl SkipTarget {
    /// The number of revisions that are skipped at least if the clock is unusable. Every target is
    /// greater.
    pub const FALLBACK_REVISIONS: i64 = 1_000_000_000;

    /// The target at the Unix time `now_ms`. `written_ms` is the time of the restored revision, if
    /// that is known.
    pub fn new(restored_revision: i64, written_ms: Option<u64>, now_ms: u64) -> SkipTarget {
        let plausible =
            |ms: u64| Some(ms.cast_signed()).filter(|ms| PLAUSIBLE_UNIX_MS.contains(ms));
        let now_ms = plausible(now_ms);
        let elapsed_ms = now_ms
            .zip(written_ms.and_then(plausible))
            .map(|(now_ms, written_ms)| now_ms - written_ms);

        // A forced promotion can take a cluster ahead of the clock. Counting from its last write
        // then still gives each restore a higher revision than the one before.
        let by_elapsed_time = restored_revision + elapsed_ms.unwrap_or(0) * REVISIONS_PER_MS;
        let revision = by_elapsed_time.max(now_ms.map_or(0, clock_revision));

        let is_clock_unusable =
            revision <= restored_revision || elapsed_ms.is_some_and(|elapsed_ms| elapsed_ms < 0);
        let floor = if is_clock_unusable {
            restored_revision + SkipTarget::FALLBACK_REVISIONS
        } else {
            0
        };
        SkipTarget {
            revision: revision.max(floor),
            is_clock_unusable,
        }
    }
}

fn clock_revision(unix_ms: i64) -> i64 {
    Epoch(unix_ms / EPOCH_MS).first_revision() + unix_ms % EPOCH_MS * REVISIONS_PER_MS
}

impl Epoch {
    /// Whether a cluster reaches this epoch only by a skip, and not by forced promotions alone.
    pub fn follows_skip(self) -> bool {
        self.0 >= PLAUSIBLE_UNIX_MS.start / EPOCH_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start of an epoch, in 2027.
    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_later_restore_passes_the_writes_that_followed_an_earlier_one() {
        let ahead_of_clock = clock_revision(NOW_MS.cast_signed()) + ERA_REVISIONS + 7;
        let epoch_ms = EPOCH_MS.cast_unsigned();

        for restored in [1, 26, 3 * ERA_REVISIONS, ahead_of_clock] {
            for first_ms in [NOW_MS, NOW_MS + epoch_ms - 500, NOW_MS + 2 * epoch_ms] {
                let [first, second] = [first_ms, first_ms + 1000]
                    .map(|now_ms| SkipTarget::new(restored, Some(NOW_MS - 1000), now_ms));

                assert!(!first.is_clock_unusable && !second.is_clock_unusable);
                assert!(first.revision >= restored + 500_000);
                assert!(second.revision >= first.revision + 500_000);
            }
        }
    }

    #[test]
    fn targets_fit_a_double_and_leave_half_an_epoch() {
        for now_ms in [PLAUSIBLE_UNIX_MS.start, PLAUSIBLE_UNIX_MS.end - 1] {
            let revision = SkipTarget::new(5, None, now_ms.cast_unsigned()).revision;

            assert!(revision < 1 << 53 && revision % ERA_REVISIONS < ERA_REVISIONS / 2);
            assert!(Epoch::from_revision(revision).follows_skip());
        }
        assert!(!Epoch(100).follows_skip());
    }

    #[test]
    fn a_wrong_clock_still_skips_a_billion_revisions() {
        let recent = clock_revision(NOW_MS.cast_signed());

        for (restored, written_ms, now_ms) in [
            (5, None, 0),
            (5, Some(NOW_MS), u64::MAX),
            (recent, None, NOW_MS - 1),
            (recent, Some(NOW_MS), NOW_MS - 1),
        ] {
            let expected = SkipTarget {
                revision: restored + SkipTarget::FALLBACK_REVISIONS,
                is_clock_unusable: true,
            };
            assert_eq!(SkipTarget::new(restored, written_ms, now_ms), expected);
        }
    }
}
