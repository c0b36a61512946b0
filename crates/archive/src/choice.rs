//! Which timeline a restore takes, and when only an operator can tell.
//!
//! A restored cluster replaces the one that it was restored from, unless that one goes on: then the restore was for practice, or the old
//! cluster was not stopped. The archive cannot know which. No clock decides whether a cluster went on. While it is the primary, it notes the
//! newest timeline that it has seen, in its own.

use kv_core::internals::{Epoch, Lineage};

use crate::Timeline;

/// Sorts timelines so that the default for a restore is the last, and notes their rivals.
pub(crate) fn rank(timelines: &mut [Timeline]) {
    let firsts: Vec<(u32, u32)> = timelines
        .iter()
        .map(|timeline| (timeline.number, first_of(timelines, timeline)))
        .collect();
    let first = |timeline: &Timeline| {
        firsts
            .iter()
            .find(|(number, _)| *number == timeline.number)
            .map_or(0, |(_, first)| *first)
    };
    for at in 0..timelines.len() {
        let one = &timelines[at];
        let rivals = timelines
            .iter()
            .filter(|other| are_rivals((one, first(one)), (other, first(other))));
        timelines[at].rivals = rivals.map(|rival| rival.number).collect();
    }
    // Timelines of 0.1.2 have only their times, so the best of each kind is compared by that.
    let best = |has_history: bool| {
        let of_kind = timelines
            .iter()
            .filter(|timeline| timeline.lineage().is_some() == has_history);
        of_kind
            .map(|timeline| (standing(timeline), by_time(timeline)))
            .max()
    };
    let is_history_later = best(true) >= best(false);
    timelines.sort_by_key(|timeline| {
        let (is_primary, unix_ms) = by_time(timeline);
        let order = match timeline.lineage() {
            // One whose end cannot be read may have had any number of promotions.
            Some(lineage) => {
                let end = timeline
                    .head
                    .as_ref()
                    .map(|head| (lineage.promotions, head.to.revision));
                let (promotions, revision) = end.unwrap_or((u64::MAX, i64::MAX));
                (first(timeline), promotions, is_primary, revision.unsigned_abs())
            }
            None => (0, 0, is_primary, unix_ms),
        };
        (
            standing(timeline),
            timeline.lineage().is_some() == is_history_later,
            order,
            timeline.number,
        )
    });
}

/// Whether it has anything to restore, and has not been replaced by force.
fn standing(timeline: &Timeline) -> (bool, bool) {
    (
        !timeline.backups.is_empty() || !timeline.problems.is_empty(),
        timeline.replaced_by.is_none(),
    )
}

/// One whose end cannot be read may be the latest. Then a restore fails with that damage, and does not take an older one.
fn by_time(timeline: &Timeline) -> (bool, u64) {
    timeline
        .head
        .as_ref()
        .map_or((true, u64::MAX), |head| (head.source.is_none(), head.unix_ms))
}

/// The number of the first timeline of the same history.
fn first_of(timelines: &[Timeline], timeline: &Timeline) -> u32 {
    let id = |timeline: &Timeline| timeline.lineage().map(|lineage| lineage.id);
    let same = timelines.iter().filter(|other| id(other) == id(timeline));
    same.map(|other| other.number).min().unwrap_or(timeline.number)
}

/// Each comes with the first timeline of its history.
fn are_rivals(one: (&Timeline, u32), other: (&Timeline, u32)) -> bool {
    planted!("practice-restore-takes-over" => return false);
    let ((earlier, _), (later, later_first)) = if one.1 < other.1 {
        (one, other)
    } else {
        (other, one)
    };
    let Some((of_earlier, of_later)) = earlier.lineage().zip(later.lineage()) else {
        return false;
    };
    if of_earlier.id == of_later.id || earlier.replaced_by.or(later.replaced_by).is_some() {
        return false;
    }
    let has_gone_on = earlier
        .head
        .as_ref()
        .is_some_and(|head| head.newest_seen >= later_first);
    (has_gone_on || !of_later.may_continue(of_earlier))
        && !is_replaced(earlier, Some(of_later), Epoch::of(of_later.since))
}

/// Whether a cluster in an epoch has replaced that of a timeline by force.
pub(crate) fn is_replaced(timeline: &Timeline, by: Option<&Lineage>, epoch: Epoch) -> bool {
    let is_earlier = timeline
        .head
        .as_ref()
        .is_some_and(|head| Epoch::of(head.to.revision) < epoch);
    is_earlier
        && by
            .zip(timeline.lineage())
            .is_none_or(|(by, own)| by.replaces(own))
}
