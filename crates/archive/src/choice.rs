//! Chooses the default timeline for a restore, and detects when the operator has to choose.
//!
//! A restored cluster supersedes its source, unless the source keeps running. In that case either
//! the restore was a drill or the old cluster was not stopped, and the archive cannot tell which.
//! Detecting this needs no clock: a primary records in its own timeline the newest timeline that it
//! has seen.

use kv_core::{
    Source,
    internals::{Epoch, Lineage},
};

use crate::{Archive, ArchiveError, Successor, Timeline};

/// Stands for the beginning of a history that is only an earlier name of another, see
/// [`is_handed_back`]. It is before all timelines.
const HANDED_BACK: u32 = 0;

impl Archive {
    /// All timelines that have anything. The one that a restore takes by default is the last: of
    /// the history that began last, that of the latest primary.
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
        rank(&mut timelines);
        Ok(timelines)
    }

    /// Makes a cluster at this revision the successor of all timelines of earlier eras.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn replace_earlier(
        &self,
        cluster_id: u64,
        revision: i64,
    ) -> Result<(), ArchiveError> {
        self.replace_ancestors(cluster_id, None, Epoch::from_revision(revision))
            .await
    }

    /// Like [`Archive::replace_earlier`], but only for the histories that a forced promotion was
    /// meant to replace.
    #[doc(hidden)]
    pub async fn replace_ancestors(
        &self,
        cluster_id: u64,
        lineage: Option<&Lineage>,
        epoch: Epoch,
    ) -> Result<(), ArchiveError> {
        let is_restored = |own: &Lineage| {
            !own.may_have_another_id() && !own.ancestors.first().is_some_and(|fork| fork.is_forced)
        };
        if epoch == Epoch::FIRST || lineage.is_some_and(is_restored) {
            return Ok(());
        }
        for timeline in self.timelines().await? {
            if timeline.replaced_by.is_none() && is_replaced(&timeline, lineage, epoch) {
                let revision = epoch.first_revision();
                self.set_successor(
                    timeline.number,
                    Some(Successor::Forced {
                        cluster_id,
                        revision,
                    }),
                )
                .await?;
            }
        }
        Ok(())
    }
}

/// The timeline that takes the place of the default one as soon as it has a full backup.
pub fn upcoming(timelines: &[Timeline]) -> Option<&Timeline> {
    timelines.iter().find(|timeline| timeline.is_upcoming)
}

/// Sorts timelines so that the default for a restore is the last, and notes their rivals.
fn rank(timelines: &mut [Timeline]) {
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
            .filter(|other| first(one) != HANDED_BACK && first(other) != HANDED_BACK)
            .filter(|other| are_rivals((one, first(one)), (other, first(other))));
        timelines[at].rivals = rivals.map(|rival| rival.number).collect();
    }
    // Timelines of 0.1.2 have only their times, so the best of each kind is compared by that.
    let best = |has_history: bool| {
        let of_kind = timelines
            .iter()
            .filter(|timeline| timeline.lineage().is_some() == has_history);
        of_kind
            .map(|timeline| (eligibility(timeline), by_time(timeline)))
            .max()
    };
    let is_history_later = best(true) >= best(false);
    let place = |timeline: &Timeline| {
        let (is_primary, unix_ms) = by_time(timeline);
        let order = match timeline.lineage() {
            // A timeline whose last segment is unreadable may have had any number of promotions.
            Some(lineage) => {
                let end = timeline
                    .head
                    .as_ref()
                    .map(|head| (lineage.promotions, head.to.revision));
                let (promotions, revision) = end.unwrap_or((u64::MAX, i64::MAX));
                (
                    first(timeline),
                    promotions,
                    is_primary,
                    revision.unsigned_abs(),
                )
            }
            None => (0, 0, is_primary, unix_ms),
        };
        let is_of_later_kind = timeline.lineage().is_some() == is_history_later;
        (
            eligibility(timeline).1,
            is_of_later_kind,
            order,
            timeline.number,
        )
    };
    timelines.sort_by_key(|timeline| (eligibility(timeline), place(timeline)));
    if let Some(latest) = timelines.iter_mut().max_by_key(|timeline| place(timeline)) {
        latest.is_upcoming = !eligibility(latest).0;
    }
}

/// The primary sort key: whether the timeline has anything to restore, and whether no forced
/// promotion has replaced it.
fn eligibility(timeline: &Timeline) -> (bool, bool) {
    (
        !timeline.backups.is_empty() || !timeline.problems.is_empty(),
        timeline.replaced_by.is_none(),
    )
}

/// A timeline whose last segment is unreadable may be the latest. A restore must fail on that
/// damage instead of taking an older one.
fn by_time(timeline: &Timeline) -> (bool, u64) {
    timeline.head.as_ref().map_or((true, u64::MAX), |head| {
        (head.source.is_none(), head.unix_ms)
    })
}

/// The number of the first timeline of the same history.
fn first_of(timelines: &[Timeline], timeline: &Timeline) -> u32 {
    if timelines
        .iter()
        .any(|other| is_handed_back(timeline, other))
    {
        return HANDED_BACK;
    }
    let id = |timeline: &Timeline| timeline.lineage().map(|lineage| lineage.id);
    let same = timelines.iter().filter(|other| id(other) == id(timeline));
    same.map(|other| other.number)
        .min()
        .unwrap_or(timeline.number)
}

/// Whether a timeline ends as a standby of the cluster of another, which knows their history by
/// another ID. Each of them makes one up if the other runs 0.1.2 while it is the primary.
fn is_handed_back(timeline: &Timeline, to: &Timeline) -> bool {
    let Some((own, theirs)) = timeline.head.as_ref().zip(to.head.as_ref()) else {
        return false;
    };
    let is_renamed = |(own, theirs): (&Lineage, &Lineage)| {
        own.id != theirs.id
            && own.may_have_another_id()
            && (theirs.may_have_another_id() || theirs.ancestors.is_empty())
    };
    let follows = |source: Source| source.cluster_id == theirs.cluster_id && !source.has_diverged();
    own.lineage().zip(theirs.lineage()).is_some_and(is_renamed)
        && own.source.is_some_and(follows)
        && own.to.revision <= theirs.to.revision
}

/// Each timeline is paired with the number of the first timeline of its history.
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
    (has_gone_on || !of_later.may_descend_from(of_earlier))
        && !is_replaced(
            earlier,
            Some(of_later),
            Epoch::from_revision(of_later.since),
        )
}

/// Whether a cluster in an epoch has replaced that of a timeline by force.
fn is_replaced(timeline: &Timeline, by: Option<&Lineage>, epoch: Epoch) -> bool {
    let is_earlier = timeline
        .head
        .as_ref()
        .is_some_and(|head| Epoch::from_revision(head.to.revision) < epoch);
    is_earlier
        && by
            .zip(timeline.lineage())
            .is_none_or(|(by, own)| by.replaces(own))
}

#[cfg(test)]
mod tests {
    use kv_core::Position;

    use super::*;
    use crate::{Header, segment::Writer};

    /// The timeline of the cluster with the same number, which has made up an ID for its history.
    fn renamed(number: u32, revision: i64, source: Option<Source>) -> Timeline {
        let lineage = Lineage::new(number.into(), 5).forked_from(None, 5, false);
        let to = Position { revision, index: 1 };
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
            writer: Some(Writer {
                incarnation: 1,
                lineage,
            }),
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
            rivals: Vec::new(),
            is_upcoming: false,
        }
    }

    #[test]
    fn a_later_timeline_without_a_backup_is_upcoming() {
        let upcoming_if_damaged = |number: usize| {
            let mut timelines = [renamed(1, 9, None), renamed(2, 12, None)];
            // A damaged timeline counts as having something to restore.
            timelines[number - 1]
                .problems
                .push(ArchiveError::Store(String::new()));
            rank(&mut timelines);
            upcoming(&timelines).map(|timeline| timeline.number)
        };
        assert_eq!([1, 2].map(upcoming_if_damaged), [Some(2), None]);
    }

    #[test]
    fn a_failback_during_an_upgrade_leaves_one_history() {
        let default = |source| {
            let mut timelines = [renamed(1, 9, None), renamed(2, 8, source)];
            rank(&mut timelines);
            (timelines[1].number, timelines[1].rivals.clone())
        };
        assert_eq!(default(Some(Source::succeeded(1))), (1, vec![]));
        assert_eq!(default(Some(Source::succeeded(3))), (2, vec![1]));
        assert_eq!(default(None), (2, vec![1]));
    }
}
