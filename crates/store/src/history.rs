//! Reads past writes in their original order, for watches that fell behind.
//!
//! They come from the `LiveGeneration`, the copy of the store's data that is in use. Its engine
//! holds records in blocks, and its queue holds those that are applied but not yet written.

use std::ops::{Bound, Range};

use kv_core::{KeyValue, Record, Revision, Role};

use crate::{
    Store,
    block::{Block, UnpackedBlock},
    codec::Key,
    error::StoreFault,
    live::{LiveGeneration, Visibility},
    queue::Records,
    record::RecordView,
};

/// Limits for one call of [`Store::history`]. They can be exceeded, because a revision is never
/// split.
#[derive(Debug, Clone, Copy)]
pub struct HistoryLimits {
    /// Bytes of returned keys and values.
    pub bytes_max: usize,
    /// Examined records, including those that are not wanted.
    pub records_max: usize,
}

/// A part of the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The wanted records, in order of revision.
    pub records: Vec<(Revision, Record)>,
    /// The last revision that was read completely. If there is nothing to read yet, it is the one
    /// before the requested revision.
    pub through: i64,
}

/// An error returned by [`Store::history`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum HistoryError {
    /// The requested revisions may have been compacted.
    #[error("compacted up to revision {0}")]
    Compacted(
        /// The oldest revision that can be read.
        i64,
    ),
    /// This node failed.
    #[error(transparent)]
    StoreFault(#[from] StoreFault),
}

impl Store {
    /// Reads the records whose keys satisfy `is_wanted`, starting at revision `from`, until a limit
    /// is reached.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] if `from` is below the compacted revision before or after the
    /// read.
    pub fn history(
        &self,
        from: i64,
        is_wanted: impl Fn(&[u8]) -> bool,
        limits: HistoryLimits,
    ) -> Result<History, HistoryError> {
        self.visible_history(from, is_wanted, limits, Visibility::Uncompacted)
    }

    /// Like [`Store::history`]; `visibility` selects the oldest revision that can be read.
    pub(crate) fn visible_history(
        &self,
        from: i64,
        is_wanted: impl Fn(&[u8]) -> bool,
        limits: HistoryLimits,
        visibility: Visibility,
    ) -> Result<History, HistoryError> {
        let live = self.live();
        let current = self.check_readable(&live, from, visibility)?;
        let mut reader = HistoryReader {
            records: Vec::new(),
            end_revision: None,
            examined_count: 0,
            bytes: 0,
            last_revision: 0,
            limits,
        };

        // The queue first: a record leaves it only once the engine has it.
        let queued = live.queue.records_from(revision_start(from));
        let start = revision_start(from);
        let end = revision_start(current.saturating_add(1));
        // The engine is read only up to the first queued record, so that none is returned twice.
        let engine_end = queued.first().map_or(end, |records| {
            let (first_queued, _) = records[0];
            first_queued.min(end)
        });
        reader
            .read_from_engine(&live, start..engine_end, &is_wanted)
            .map_err(|fault| live.record_damage(fault))?;
        reader.read_from_queue(&queued, start..end, &is_wanted);

        // A sweep may have removed records during the read, but only below the current compacted
        // revision.
        self.check_readable(&live, from, visibility)?;
        Ok(History {
            records: reader.records,
            through: reader.end_revision.unwrap_or(current.max(from - 1)),
        })
    }

    /// The revision before the first record at or after `from`; the current one if there is none.
    pub(crate) fn end_of_gap(&self, from: i64) -> Result<i64, HistoryError> {
        // These limits end the read at its first record.
        let limits = HistoryLimits {
            bytes_max: 0,
            records_max: 0,
        };
        Ok(self.history(from, |_| false, limits)?.through)
    }

    /// The current revision, or an error if `from` is compacted.
    fn check_readable(
        &self,
        live: &LiveGeneration,
        from: i64,
        visibility: Visibility,
    ) -> Result<i64, HistoryError> {
        let core = live.core.read();
        let compacted = match core.state.role() {
            // A seeding standby is copying a full backup of its source. Meanwhile its history mixes
            // the records that survived the source's compaction with its own earlier revisions,
            // which it keeps as a fallback. The source never had that history, so all past
            // revisions count as compacted.
            Role::Seeding { .. } => core.state.revision(),
            _ => core.oldest_revision(visibility),
        };

        if from < compacted {
            return Err(HistoryError::Compacted(compacted));
        }
        Ok(core.state.revision())
    }

    /// For each key and revision, the key and its value before that revision; `None` if it did not
    /// exist or was compacted.
    ///
    /// # Errors
    /// [`StoreFault`] if a value cannot be read.
    pub fn previous<'a>(
        &self,
        writes: impl IntoIterator<Item = (&'a [u8], i64)>,
    ) -> Result<Vec<Option<KeyValue>>, StoreFault> {
        let live = self.live();
        let revisions: Vec<Option<Revision>> = {
            let core = live.core.read();
            writes
                .into_iter()
                .map(|(key, write_revision)| {
                    if write_revision > core.state.compacted() {
                        core.state.previous(key, revision_start(write_revision))
                    } else {
                        None
                    }
                })
                .collect()
        };

        // These values have been replaced, so caching them would only evict current ones.
        let should_cache = false;
        let values: Result<_, _> = revisions
            .into_iter()
            .map(|revision| match revision {
                Some(revision) => live.read_value(revision, should_cache),
                None => Ok(None),
            })
            .collect();
        values.map_err(|fault| live.record_damage(fault))
    }

    /// Reads the put at a revision taken from the key index; `None` if it has been compacted since.
    /// The value is not added to the cache.
    ///
    /// # Errors
    /// [`StoreFault`] if it cannot be read.
    pub fn put_at(&self, revision: Revision) -> Result<Option<KeyValue>, StoreFault> {
        let live = self.live();
        let should_cache = false;
        live.read_value(revision, should_cache)
            .map_err(|fault| live.record_damage(fault))
    }
}

/// The first write of a revision.
fn revision_start(main: i64) -> Revision {
    Revision {
        main: main.max(0),
        sub: 0,
    }
}

/// A read in progress.
struct HistoryReader {
    records: Vec<(Revision, Record)>,
    /// The last revision to return, once a limit is reached.
    end_revision: Option<i64>,
    examined_count: usize,
    bytes: usize,
    /// The revision of the last examined record.
    last_revision: i64,
    limits: HistoryLimits,
}

impl HistoryReader {
    /// Counts a record, and returns whether to examine it. Ends the read at a limit.
    fn visit_record(&mut self, revision: Revision) -> bool {
        let is_at_limit =
            self.examined_count >= self.limits.records_max || self.bytes >= self.limits.bytes_max;
        // A revision is never split, so the read ends only at the first record of the next one.
        if revision.main != self.last_revision && is_at_limit {
            self.end_revision.get_or_insert(revision.main - 1);
        }

        self.last_revision = revision.main;
        self.examined_count += 1;
        self.end_revision.is_none()
    }

    fn push_record(&mut self, revision: Revision, record: Record) {
        self.bytes += match &record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        };
        self.records.push((revision, record));
    }

    fn read_from_engine(
        &mut self,
        live: &LiveGeneration,
        revisions: Range<Revision>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<(), StoreFault> {
        let first_block = Block::find(&*live.engine, revisions.start)?;
        let first = Key::Block(first_block.map_or(revisions.start, |block| block.first_revision()))
            .to_bytes();
        let end = Key::Block(revisions.end).to_bytes();
        let range = (Bound::Included(&first[..]), Bound::Excluded(&end[..]));

        for pair in live.engine.scan(range) {
            let (key, value) = pair?;
            for entry in UnpackedBlock::decode(&key, &value, &live.dictionaries)?.records() {
                let (revision, encoded) = entry?;
                if !revisions.contains(&revision) {
                    continue;
                }
                if !self.visit_record(revision) {
                    return Ok(());
                }

                let view = RecordView::decode(encoded)?;
                if is_wanted(view.key()) {
                    self.push_record(revision, view.to_record(revision));
                }
            }
        }
        Ok(())
    }

    fn read_from_queue(
        &mut self,
        queued: &[Records],
        revisions: Range<Revision>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) {
        for (revision, record) in queued.iter().flat_map(|records| records.iter()) {
            if !revisions.contains(revision) {
                continue;
            }
            if !self.visit_record(*revision) {
                return;
            }
            if is_wanted(record.key()) {
                self.push_record(*revision, record.clone());
            }
        }
    }
}
