//! Chooses the default timeline for a restore, and detects when the operator has to choose.
//!
//! A restored cluster supersedes its source, unless the source keeps running. In that case either
//! the restore was a test or the old cluster was not stopped, and the archive cannot tell which.
//! Detecting this needs no clock: a primary records in its own timeline the newest timeline that it
//! has seen.
//!
//! The `source` of a timeline's `head` is `None` for a primary.

use std::collections::BTreeMap;

use kv_core::{Epoch, Lineage, Source};

use crate::{Archive, ArchiveError, Successor, Timeline};

/// The `history_start` of a timeline whose history continues under another ID, see
/// [`has_failed_back`]. It sorts before all timeline numbers.
const FAILED_BACK_START: u32 = 0;

impl Archive {
    /// All timelines that are not empty. The last one is the default for a restore: it is the
    /// timeline of the latest primary in the most recent history.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn timelines(&self) -> Result<Vec<Timeline>, ArchiveError> {
        let mut timelines = Vec::new();
        for number in self.timeline_numbers().await? {
            timelines.push(self.timeline(number).await?);
        }

        timelines
            .retain(|timeline| timeline.cluster_id().is_some() || !timeline.problems.is_empty());
        sort_by_priority(&mut timelines);
        Ok(timelines)
    }

    /// Marks the timelines that a forced promotion of this cluster was meant to replace. Without a
    /// `lineage`, the epoch of the cluster's `revision` alone decides.
    pub async fn mark_ancestors_replaced(
        &self,
        cluster_id: u64,
        lineage: Option<&Lineage>,
        revision: i64,
    ) -> Result<(), ArchiveError> {
        // Only a forced promotion replaces timelines, and none has happened in the first epoch. A
        // lineage that did not begin with a forced fork is that of a restored cluster, which has
        // only inherited its epoch. The exception is a lineage that got its ID when it already had
        // data (`may_have_another_id`), because its ancestors do not show how it began.
        // A restore that skips revisions is recognized by its epoch.
        let epoch = Epoch::from_revision(revision);
        let is_origin_known =
            epoch.follows_skip() || lineage.is_some_and(|lineage| !lineage.may_have_another_id());
        let takeover_revision = match lineage {
            Some(lineage) if lineage.began_by_force() => lineage.since,
            _ if epoch == Epoch::FIRST || is_origin_known => return Ok(()),
            _ => epoch.first_revision(),
        };

        for timeline in self.timelines().await? {
            if timeline.replaced_by.is_none()
                && is_replaced_by_force(&timeline, lineage, takeover_revision)
            {
                let successor = Successor::Forced {
                    cluster_id,
                    revision: takeover_revision,
                };
                self.set_successor(timeline.number, Some(successor)).await?;
            }
        }
        Ok(())
    }
}

/// The highest revision that any of these timelines has reached, or 0.
pub fn highest_revision(timelines: &[Timeline]) -> i64 {
    let heads = timelines
        .iter()
        .filter_map(|timeline| timeline.head.as_ref());
    heads.map(|head| head.to.revision).max().unwrap_or(0)
}

/// The timeline that takes the place of the default one as soon as it has a full backup.
pub fn upcoming_timeline(timelines: &[Timeline]) -> Option<&Timeline> {
    timelines.iter().find(|timeline| timeline.is_upcoming)
}

/// Sorts timelines so that the default for a restore is the last, and records their conflicts.
fn sort_by_priority(timelines: &mut [Timeline]) {
    let history_starts: BTreeMap<u32, u32> = timelines
        .iter()
        .map(|timeline| (timeline.number, history_start(timelines, timeline)))
        .collect();
    record_conflicts(timelines, &history_starts);

    let prefers_lineage = should_prefer_lineage(timelines);
    let priority = |timeline: &Timeline| {
        Priority::new(timeline, history_starts[&timeline.number], prefers_lineage)
    };
    timelines.sort_by_key(|timeline| (may_have_backup(timeline), priority(timeline)));

    if let Some(latest) = timelines
        .iter_mut()
        .max_by_key(|timeline| priority(timeline))
    {
        latest.is_upcoming = !may_have_backup(latest);
    }
}

/// Stores in each timeline the numbers of the timelines that conflict with it.
fn record_conflicts(timelines: &mut [Timeline], history_starts: &BTreeMap<u32, u32>) {
    for index in 0..timelines.len() {
        let timeline = &timelines[index];
        let conflicts = timelines
            .iter()
            .filter(|other| are_in_conflict(timeline, other, history_starts))
            .map(|other| other.number)
            .collect();
        timelines[index].conflicts = conflicts;
    }
}

/// Whether timelines with a lineage rank above those without, which release 0.1.2 wrote. The two
/// kinds have no common measure of progress, so this compares the best timeline of each kind by
/// its final role and time.
fn should_prefer_lineage(timelines: &[Timeline]) -> bool {
    let best_sort_key = |has_lineage: bool| {
        timelines
            .iter()
            .filter(|timeline| timeline.lineage().is_some() == has_lineage)
            .map(|timeline| {
                (
                    may_have_backup(timeline),
                    timeline.replaced_by.is_none(),
                    final_role_and_time(timeline),
                )
            })
            .max()
    };
    let best_with_lineage = best_sort_key(true);
    let best_without_lineage = best_sort_key(false);
    best_with_lineage >= best_without_lineage
}

/// The sort key of a timeline. Fields are compared in order, and a restore prefers the greatest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    is_not_replaced: bool,
    /// See [`should_prefer_lineage`].
    is_preferred_kind: bool,
    history_start: u32,
    promotions: u64,
    is_primary: bool,
    /// The time is used if the timeline has no lineage.
    last_revision_or_time: u64,
    number: u32,
}

impl Priority {
    fn new(timeline: &Timeline, history_start: u32, prefers_lineage: bool) -> Priority {
        let (is_primary, unix_ms) = final_role_and_time(timeline);
        let (history_start, promotions, last_revision_or_time) =
            match (timeline.lineage(), &timeline.head) {
                (Some(lineage), Some(head)) => (
                    history_start,
                    lineage.promotions,
                    head.to.revision.unsigned_abs(),
                ),
                // If the last segment is unreadable, there may have been any number of promotions.
                (Some(_), None) => (history_start, u64::MAX, i64::MAX.unsigned_abs()),
                // Without a lineage, neither the start of the history nor the promotions are known.
                (None, _) => (0, 0, unix_ms),
            };

        Priority {
            is_not_replaced: timeline.replaced_by.is_none(),
            is_preferred_kind: timeline.lineage().is_some() == prefers_lineage,
            history_start,
            promotions,
            is_primary,
            last_revision_or_time,
            number: timeline.number,
        }
    }
}

/// Whether a timeline has a full backup, or damage that may hide one.
fn may_have_backup(timeline: &Timeline) -> bool {
    !timeline.backups.is_empty() || !timeline.problems.is_empty()
}

/// Whether a timeline ends as that of a primary, and when it ends.
///
/// A timeline whose last segment is unreadable may be the latest. A restore must fail on that
/// damage instead of taking an older one.
fn final_role_and_time(timeline: &Timeline) -> (bool, u64) {
    timeline.head.as_ref().map_or((true, u64::MAX), |head| {
        (head.source.is_none(), head.unix_ms)
    })
}

/// The number of the first timeline of the same history.
fn history_start(timelines: &[Timeline], timeline: &Timeline) -> u32 {
    if timelines
        .iter()
        .any(|other| has_failed_back(timeline, other))
    {
        return FAILED_BACK_START;
    }

    let lineage_id = |timeline: &Timeline| timeline.lineage().map(|lineage| lineage.id);
    let same_history = timelines
        .iter()
        .filter(|other| lineage_id(other) == lineage_id(timeline));
    same_history
        .map(|other| other.number)
        .min()
        .unwrap_or(timeline.number)
}

/// Whether the cluster of `timeline` has handed back to that of `primary` and is now its standby,
/// although their lineage IDs differ. That can happen during an upgrade: a primary generates a new
/// ID for the same history if the other cluster still runs release 0.1.2, which has no lineages.
fn has_failed_back(timeline: &Timeline, primary: &Timeline) -> bool {
    let (Some(head), Some(primary_head)) = (&timeline.head, &primary.head) else {
        return false;
    };
    let (Some(lineage), Some(primary_lineage)) = (head.lineage(), primary_head.lineage()) else {
        return false;
    };

    // A lineage may have another ID if it got its own when it already had data from elsewhere.
    let may_be_same_history = lineage.id != primary_lineage.id
        && lineage.may_have_another_id()
        && (primary_lineage.may_have_another_id() || primary_lineage.ancestors.is_empty());
    let is_standby = head.source.is_some_and(|source: Source| {
        source.cluster_id == primary_head.cluster_id && !source.has_diverged()
    });
    may_be_same_history && is_standby && head.to.revision <= primary_head.to.revision
}

/// Whether two timelines belong to different histories, neither of which supersedes the other.
fn are_in_conflict(a: &Timeline, b: &Timeline, history_starts: &BTreeMap<u32, u32>) -> bool {
    let a_start = history_starts[&a.number];
    let b_start = history_starts[&b.number];
    if a_start == FAILED_BACK_START || b_start == FAILED_BACK_START {
        return false;
    }
    test_only_bug!("practice-restore-takes-over" => return false);

    let (earlier, later) = if a_start < b_start { (a, b) } else { (b, a) };
    let (Some(earlier_lineage), Some(later_lineage)) = (earlier.lineage(), later.lineage()) else {
        return false;
    };
    let is_either_replaced = earlier.replaced_by.is_some() || later.replaced_by.is_some();
    if earlier_lineage.id == later_lineage.id || is_either_replaced {
        return false;
    }

    // The later history supersedes the earlier one if it descends from it and the earlier cluster
    // has stopped, or if it has replaced it by force.
    let has_kept_running = earlier
        .head
        .as_ref()
        .is_some_and(|head| head.newest_seen >= history_starts[&later.number]);
    let is_superseded = !has_kept_running && later_lineage.may_descend_from(earlier_lineage);
    !is_superseded && !is_replaced_by_force(earlier, Some(later_lineage), later_lineage.since)
}

/// Whether a cluster with the lineage `successor` has replaced the timeline's cluster by force. If
/// either lineage is unknown, the revision at which it took over alone decides.
fn is_replaced_by_force(
    timeline: &Timeline,
    successor: Option<&Lineage>,
    takeover_revision: i64,
) -> bool {
    let Some(head) = &timeline.head else {
        return false;
    };
    match (successor, timeline.lineage()) {
        (Some(successor), Some(lineage)) => successor.replaces(lineage),
        _ => head.to.revision < takeover_revision,
    }
}

#[cfg(test)]
mod tests {
    use kv_core::Position;

    use super::*;
    use crate::{Header, segment::WriterIdentity};

    /// A timeline whose cluster ID and lineage ID both equal its number. A `source` of `None` makes
    /// the cluster a primary.
    fn timeline_with_new_lineage(
        number: u32,
        last_revision: i64,
        source: Option<Source>,
    ) -> Timeline {
        let (parent, since, is_forced) = (None, 5, false);
        let lineage = Lineage::new(number.into(), since).forked_from(parent, since, is_forced);
        let to = Position {
            revision: last_revision,
            index: 1,
        };
        let head = Header {
            cluster_id: number.into(),
            sequence: 0,
            span: 0,
            previous: String::new(),
            from: to,
            to,
            to_ms: None,
            unix_ms: 0,
            source,
            is_encrypted: false,
            writer: Some(WriterIdentity {
                incarnation: 1,
                lineage,
            }),
            // Both clusters have kept running after the second timeline began.
            newest_seen: 2,
            clock: Default::default(),
            log_end: None,
        };

        Timeline {
            number,
            backups: Vec::new(),
            head: Some(head),
            replaced_by: None,
            problems: Vec::new(),
            objects: Vec::new(),
            conflicts: Vec::new(),
            is_upcoming: false,
        }
    }

    #[test]
    fn a_later_timeline_without_a_backup_is_upcoming() {
        let upcoming_if_damaged = |number: usize| {
            let mut timelines = [
                timeline_with_new_lineage(1, 9, None),
                timeline_with_new_lineage(2, 12, None),
            ];
            // A damaged timeline counts as having something to restore.
            timelines[number - 1]
                .problems
                .push(ArchiveError::Store(String::new()));
            sort_by_priority(&mut timelines);
            upcoming_timeline(&timelines).map(|timeline| timeline.number)
        };

        assert_eq!(
            [upcoming_if_damaged(1), upcoming_if_damaged(2)],
            [Some(2), None]
        );
    }

    #[test]
    fn a_failback_during_an_upgrade_leaves_one_history() {
        // `Source::succeeded(n)` is the source of a former primary after cluster n has taken over.
        let default_and_conflicts = |source| {
            let mut timelines = [
                timeline_with_new_lineage(1, 9, None),
                timeline_with_new_lineage(2, 8, source),
            ];
            sort_by_priority(&mut timelines);
            (timelines[1].number, timelines[1].conflicts.clone())
        };

        assert_eq!(
            default_and_conflicts(Some(Source::succeeded(1))),
            (1, vec![])
        );
        assert_eq!(
            default_and_conflicts(Some(Source::succeeded(3))),
            (2, vec![1])
        );
        assert_eq!(default_and_conflicts(None), (2, vec![1]));
    }
}
