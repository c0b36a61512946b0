//! Reads the stream of changes, for an archive or a standby.
//!
//! Records and authors come from the store, so a reader can be as far behind as compaction allows.
//! An *author* says who wrote a revision, and when.
//!
//! Each change of metadata (leases, users and roles) is a `MetadataStep`. Every node keeps the
//! recent steps in its *journal*, which is only in memory. A reader that has missed some gets all
//! metadata instead, as soon as it has caught up.

use kv_core::{Changes, MetadataStep, Position};

use crate::{HistoryError, HistoryLimits, Store, live::Visibility, times::stored_authors};

/// Records that are read at a time, unless one revision has more.
const RECORDS_MAX: usize = 1 << 15;

impl Store {
    /// The changes after a position, up to about `bytes_max` of keys and values. A revision beyond
    /// the store's is lowered to the current one, which the caller can detect by comparing
    /// [`Changes::from`] with its position. [`Changes::read_ms`] is left to the caller, who has a
    /// clock.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] if some of them are compacted.
    pub fn changes(&self, from: Position, bytes_max: usize) -> Result<Changes, HistoryError> {
        self.visible_changes(from, bytes_max, Visibility::Uncompacted)
    }

    /// Like [`Store::changes`]; `visibility` selects the oldest revision that can be read.
    pub(crate) fn visible_changes(
        &self,
        mut from: Position,
        bytes_max: usize,
        visibility: Visibility,
    ) -> Result<Changes, HistoryError> {
        // The current engine and state, which a snapshot can replace.
        let live = self.live();
        let mut changes = Changes::default();
        let (store_position, standby_source, steps_or_all_metadata) = {
            let core = live.core.read();
            let store_position = Position {
                revision: core.state.revision(),
                index: core.applied.as_ref().map_or(0, |point| point.index),
            };
            changes.compacted = core.state.compacted();

            // The journal cannot be used if it lacks some steps, or if the reader is ahead of this
            // store. The fallback is a copy of all metadata, in `Err`.
            let journal_steps = core
                .journal
                .steps_after(from.index)
                .filter(|_| from.index <= store_position.index);
            let steps_or_all_metadata =
                journal_steps.ok_or_else(|| core.state.metadata().collect::<Vec<_>>());
            (
                store_position,
                core.state.source().copied(),
                steps_or_all_metadata,
            )
        };

        from.revision = from.revision.clamp(0, store_position.revision);
        let limits = HistoryLimits {
            bytes_max,
            records_max: RECORDS_MAX,
        };
        let all_keys = |_: &[u8]| true;
        let mut history = self.visible_history(from.revision + 1, all_keys, limits, visibility)?;
        let last_revision = history.through.min(store_position.revision);
        history
            .records
            .retain(|(revision, _)| revision.main <= last_revision);
        changes.records = history.records;

        // The author of `from` itself is read only for its time.
        let first_revision = live
            .core
            .read()
            .oldest_revision(visibility)
            .max(from.revision);
        let authors_max = usize::MAX;
        changes.authors = stored_authors(&live, first_revision..=last_revision, authors_max)
            .map_err(|fault| live.record_damage(fault))?;
        if changes
            .authors
            .first()
            .is_some_and(|author| author.revision == from.revision)
        {
            changes.from_ms = Some(changes.authors.remove(0).unix_ms);
        }

        changes.cluster_id = live.cluster_id.unwrap_or(0);
        changes.from = from;
        changes.newest = store_position.revision;

        let has_caught_up = last_revision == store_position.revision;
        if has_caught_up {
            changes.metadata = steps_or_all_metadata.unwrap_or_else(|all_metadata| {
                vec![MetadataStep::complete(store_position, all_metadata)]
            });
            changes.to = store_position;
            changes.source = standby_source;
        } else {
            // The complete metadata describes only the current revision. So if the journal lacks
            // steps, a reader that has not caught up gets no metadata, and keeps its index.
            changes.metadata = steps_or_all_metadata.unwrap_or_default();
            changes
                .metadata
                .retain(|step| step.at.revision <= last_revision);
            let index = changes
                .metadata
                .last()
                .map_or(from.index, |step| step.at.index);
            changes.to = Position {
                revision: last_revision,
                index,
            };
        }
        Ok(changes)
    }
}
