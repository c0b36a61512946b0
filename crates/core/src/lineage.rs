//! The identity of a lineage, and its ancestry.
//!
//! A *lineage*, or *history*, is one continuous sequence of revisions, identified by a random ID. A
//! standby has that of its primary, and continues it after a planned promotion. A restore or a
//! forced promotion begins a new one, because the old one may continue elsewhere. Cluster IDs
//! cannot tell lineages apart: they follow from the flags, so a cluster that starts again with
//! empty disks has the same one.

use serde::{Deserialize, Serialize};

use crate::role::Epoch;

/// The number of ancestors that are kept. It is limited because every segment of an archive repeats
/// the list.
const ANCESTORS_MAX: usize = 16;
/// Stands for an ancestor whose ID is not known, such as that of a backup file.
const UNKNOWN_ID: u64 = 0;

/// The identity of a lineage. It is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The lineage's ID: random, and not 0.
    pub id: u64,
    /// The revision at which the lineage got this ID. Later revisions are always archived with the
    /// ID.
    pub since: i64,
    /// The number of planned promotions so far.
    pub promotions: u64,
    /// The lineages that it continues, the nearest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Fork>,
}

/// Where a lineage diverged from an ancestor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fork {
    /// The ID of the ancestor; 0 if that is unknown.
    pub id: u64,
    /// The last revision that they share.
    pub revision: i64,
    /// Whether the cause was a forced promotion, and not a restore.
    pub is_forced: bool,
}

/// The time during which one cluster is the primary of a lineage. A fence names the term that it
/// ends, so that a delayed fence cannot stop a later primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryTerm {
    /// [`Lineage::id`].
    pub history: u64,
    /// [`Lineage::promotions`].
    pub promotions: u64,
}

/// What the data of two clusters say about whether they have the same lineage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// Both clusters have the same write at the same revision.
    Confirms,
    /// The clusters have different writes at the same revision.
    Contradicts,
    /// There is nothing to compare, for example after a compaction.
    Inconclusive,
}

impl Evidence {
    /// Compares the timestamps that two clusters have for the same revision.
    pub fn from_timestamps(local_ms: Option<u64>, remote_ms: Option<u64>) -> Evidence {
        match (local_ms, remote_ms) {
            (Some(local), Some(remote)) if local == remote => Evidence::Confirms,
            (Some(_), Some(_)) => Evidence::Contradicts,
            _ => Evidence::Inconclusive,
        }
    }
}

impl Lineage {
    /// A new lineage without ancestors.
    pub fn new(random_id: u64, since: i64) -> Lineage {
        Lineage {
            id: random_id.max(1),
            since,
            ..Lineage::default()
        }
    }

    /// Marks this lineage as a fork of `parent` after `revision`. `None` means that the parent is
    /// unknown.
    #[must_use]
    pub fn forked_from(
        mut self,
        parent: Option<&Lineage>,
        revision: i64,
        is_forced: bool,
    ) -> Lineage {
        let fork = Fork {
            id: parent.map_or(UNKNOWN_ID, |parent| parent.id),
            revision,
            is_forced,
        };
        // This lineage shares no more with an older ancestor than it took over from the parent.
        let earlier = parent
            .into_iter()
            .flat_map(|parent| &parent.ancestors)
            .map(|earlier| Fork {
                revision: earlier.revision.min(revision),
                ..*earlier
            });

        self.ancestors = std::iter::once(fork)
            .chain(earlier)
            .take(ANCESTORS_MAX)
            .collect();
        self
    }

    /// Identifies the current primary by the lineage's ID and its number of promotions.
    pub fn primary_term(&self) -> PrimaryTerm {
        PrimaryTerm {
            history: self.id,
            promotions: self.promotions,
        }
    }

    /// The last revision that this lineage shares with the lineage `id`: `i64::MAX` if they are the
    /// same, and `None` if `id` is not a known ancestor.
    pub fn last_shared_revision(&self, id: u64) -> Option<i64> {
        if id == self.id {
            return Some(i64::MAX);
        }
        let fork = self.ancestors.iter().find(|fork| fork.id == id)?;
        Some(fork.revision)
    }

    /// Whether this lineage may descend from `other`, or from one of its ancestors. A lineage that
    /// was created empty has no ancestors.
    pub fn may_descend_from(&self, other: &Lineage) -> bool {
        let any_fork = |_: &Fork| true;
        may_intersect(&self.ancestry_ids(any_fork), &other.ancestry_ids(any_fork))
    }

    /// Whether this lineage began with a forced promotion, which skipped to [`Lineage::since`].
    pub fn began_by_force(&self) -> bool {
        self.ancestors.first().is_some_and(|fork| fork.is_forced)
    }

    /// Whether this lineage began with a forced promotion that was meant to replace `other`, or a
    /// common ancestor. A restore replaces nothing.
    ///
    /// Skips follow the clock, so `since` shows which of two lineages began later. A restored or
    /// recovered cluster stands in for its ancestors only if it has skipped: otherwise it may have
    /// been restored after the promotion.
    pub fn replaces(&self, other: &Lineage) -> bool {
        let has_other_skipped = Epoch::from_revision(other.since).follows_skip()
            && (other.ancestors.first()).is_some_and(|fork| fork.revision < other.since);
        let other_ids = other.ancestry_ids(|fork| fork.is_forced || has_other_skipped);

        self.began_by_force()
            && other.since < self.since
            && may_intersect(&self.ancestry_ids(|fork| fork.is_forced), &other_ids)
    }

    /// The IDs of this lineage and of its ancestors, up to the first fork that fails `condition`.
    fn ancestry_ids(&self, condition: impl Fn(&Fork) -> bool) -> Vec<u64> {
        let forks = self.ancestors.iter().take_while(|fork| condition(fork));
        std::iter::once(self.id)
            .chain(forks.map(|fork| fork.id))
            .collect()
    }

    /// Whether the lineage got its ID when it already had data from elsewhere, such as a standby
    /// that was promoted while it ran release 0.1.2. Other clusters may then know the same lineage
    /// by another ID. Such a lineage has a single, unknown ancestor, which it did not replace by
    /// force.
    pub fn may_have_another_id(&self) -> bool {
        matches!(
            self.ancestors[..],
            [Fork {
                id: UNKNOWN_ID,
                is_forced: false,
                ..
            }]
        )
    }
}

/// Whether the lists may have an ID in common. An unknown ID in `ids` may be any other one.
fn may_intersect(ids: &[u64], other_ids: &[u64]) -> bool {
    ids.iter()
        .any(|id| *id == UNKNOWN_ID || other_ids.contains(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    // Values of `is_forced`.
    const FORCED_PROMOTION: bool = true;
    const RESTORE: bool = false;

    fn fork(id: u64, parent: &Lineage, revision: i64, is_forced: bool) -> Lineage {
        Lineage::new(id, revision).forked_from(Some(parent), revision, is_forced)
    }

    #[test]
    fn forced_promotion_replaces_related_histories_but_a_restore_does_not() {
        let original = Lineage::new(1, 1);
        let promoted = fork(2, &original, 50, FORCED_PROMOTION);
        let rival = fork(3, &original, 80, FORCED_PROMOTION);
        let restored = fork(4, &promoted, 70, RESTORE);

        assert!(promoted.replaces(&original) && rival.replaces(&promoted));
        assert!(
            !original.replaces(&promoted)
                && !promoted.replaces(&rival)
                && !restored.replaces(&original)
                && !restored.replaces(&promoted)
        );
        assert!(!rival.replaces(&restored) && rival.may_descend_from(&restored));

        // The parent of a backup file is unknown, so it may be any lineage.
        let from_file = Lineage::new(7, 9).forked_from(None, 9, RESTORE);
        let empty = Lineage::new(5, 1);
        assert!(
            !empty.may_descend_from(&restored)
                && !empty.may_descend_from(&from_file)
                && from_file.may_descend_from(&empty)
        );
        assert!(
            Lineage::new(6, 9)
                .forked_from(None, 9, FORCED_PROMOTION)
                .replaces(&original)
        );
    }

    #[test]
    fn forced_promotion_replaces_a_related_cluster_that_skipped_before_it() {
        let original = Lineage::new(1, 1);
        let unrelated = Lineage::new(9, 1);
        let skip = |id, parent, since, is_forced| {
            Lineage::new(id, Epoch(20).first_revision() + since).forked_from(parent, 50, is_forced)
        };
        let promoted = skip(2, Some(&original), 2000, FORCED_PROMOTION);

        assert!(promoted.replaces(&skip(3, Some(&original), 1000, RESTORE)));
        assert!(!promoted.replaces(&skip(3, Some(&original), 3000, RESTORE)));
        assert!(!promoted.replaces(&skip(3, Some(&unrelated), 1000, RESTORE)));
        assert!(!promoted.replaces(&skip(3, None, 1000, RESTORE)));
    }

    #[test]
    fn a_restore_to_an_earlier_revision_shares_less_with_every_ancestor() {
        let first = Lineage::new(1, 1);
        let third = fork(3, &fork(2, &first, 50, RESTORE), 40, RESTORE);
        let shared = [1, 2, 3, 4].map(|id| third.last_shared_revision(id));
        assert_eq!(shared, [Some(40), Some(40), Some(i64::MAX), None]);
    }

    #[test]
    fn only_the_nearest_ancestors_are_kept() {
        let last = (2..100).fold(Lineage::new(1, 1), |parent, id| {
            fork(id, &parent, 1, RESTORE)
        });
        assert_eq!(
            (last.ancestors.len(), last.ancestors[0].id),
            (ANCESTORS_MAX, 98)
        );
    }
}
