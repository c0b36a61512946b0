//! Reads past writes in their original order, for watches that fell behind.

use std::ops::{Bound, Range};

use kv_core::internals::{Role, role};
use kv_core::{KeyValue, Record, Revision};

use crate::{
    Store,
    block::{Block, Unpacked},
    codec::Key,
    error::StoreFault,
    live::{Live, Visibility},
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
    /// Reads the records whose keys are `wanted`, starting at revision `from`, until a limit is
    /// reached.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] if `from` is below the compacted revision before or after the
    /// read.
    pub fn history(
        &self,
        from: i64,
        wanted: impl Fn(&[u8]) -> bool,
        limits: HistoryLimits,
    ) -> Result<History, HistoryError> {
        self.visible_history(from, wanted, limits, Visibility::Uncompacted)
    }

    pub(crate) fn visible_history(
        &self,
        from: i64,
        wanted: impl Fn(&[u8]) -> bool,
        limits: HistoryLimits,
        visibility: Visibility,
    ) -> Result<History, HistoryError> {
        let live = self.live();
        let current = self.readable(&live, from, visibility)?;
        let mut reading = Reading {
            records: Vec::new(),
            through: None,
            examined: 0,
            bytes: 0,
            last: 0,
            limits,
        };
        // The queue first: a record leaves it only once the engine has it.
        let queued = live.queue.from(first_of(from));
        let start = first_of(from);
        let end = first_of(current.saturating_add(1));
        let engine_end = queued.first().map_or(end, |records| records[0].0.min(end));
        reading
            .engine(&live, start..engine_end, &wanted)
            .map_err(|fault| live.record_damage(fault))?;
        reading.queued(&queued, start..end, &wanted);
        // A sweep may have removed records during the read, but only below the current compacted
        // revision.
        self.readable(&live, from, visibility)?;
        Ok(History {
            records: reading.records,
            through: reading.through.unwrap_or(current.max(from - 1)),
        })
    }

    /// The current revision, or an error if `from` is compacted.
    fn readable(
        &self,
        live: &Live,
        from: i64,
        visibility: Visibility,
    ) -> Result<i64, HistoryError> {
        let core = live.core.read();
        let compacted = match role(&core.state) {
            // A seeding standby has only what its source retained of compacted revisions, and keeps
            // its own history as a fallback.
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
        let places: Vec<Option<Revision>> = {
            let core = live.core.read();
            let place = |(key, main): (&[u8], i64)| {
                let readable = main > core.state.compacted();
                readable
                    .then(|| core.state.previous(key, first_of(main)))
                    .flatten()
            };
            writes.into_iter().map(place).collect()
        };
        // These values have been replaced, so caching them would only evict current ones.
        let value = |place: Option<Revision>| place.map_or(Ok(None), |at| live.read(at, false));
        let values: Result<_, _> = places.into_iter().map(value).collect();
        values.map_err(|fault| live.record_damage(fault))
    }

    /// The put at a revision taken from the key index; `None` if it has been compacted since. The
    /// value is not added to the cache.
    ///
    /// # Errors
    /// [`StoreFault`] if it cannot be read.
    pub fn put_at(&self, at: Revision) -> Result<Option<KeyValue>, StoreFault> {
        let live = self.live();
        live.read(at, false)
            .map_err(|fault| live.record_damage(fault))
    }
}

/// The first write of a revision.
fn first_of(main: i64) -> Revision {
    Revision {
        main: main.max(0),
        sub: 0,
    }
}

/// A read in progress.
struct Reading {
    records: Vec<(Revision, Record)>,
    /// The last revision to return, once a limit is reached.
    through: Option<i64>,
    examined: usize,
    bytes: usize,
    /// The revision of the last examined record.
    last: i64,
    limits: HistoryLimits,
}

impl Reading {
    /// Whether to examine the record at `at`. Ends the read at a limit.
    fn admit(&mut self, at: Revision) -> bool {
        let full = self.examined >= self.limits.records_max || self.bytes >= self.limits.bytes_max;
        if at.main != self.last && full {
            self.through.get_or_insert(at.main - 1);
        }
        self.last = at.main;
        self.examined += 1;
        self.through.is_none()
    }

    fn take(&mut self, at: Revision, record: Record) {
        self.bytes += match &record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        };
        self.records.push((at, record));
    }

    fn engine(
        &mut self,
        live: &Live,
        within: Range<Revision>,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<(), StoreFault> {
        let first = Block::find(&*live.engine, within.start)?;
        let first = Key::Block(first.map_or(within.start, |block| block.first())).to_bytes();
        let end = Key::Block(within.end).to_bytes();
        let range = (Bound::Included(&first[..]), Bound::Excluded(&end[..]));
        for pair in live.engine.scan(range) {
            let (key, value) = pair?;
            for entry in Unpacked::of(&key, &value, &live.dictionaries)?.records() {
                let (at, encoded) = entry?;
                if !within.contains(&at) {
                    continue;
                }
                if !self.admit(at) {
                    return Ok(());
                }
                let view = RecordView::decode(encoded)?;
                if wanted(view.key()) {
                    self.take(at, view.to_record(at));
                }
            }
        }
        Ok(())
    }

    fn queued(
        &mut self,
        queued: &[Records],
        within: Range<Revision>,
        wanted: impl Fn(&[u8]) -> bool,
    ) {
        for (at, record) in queued.iter().flat_map(|records| records.iter()) {
            if !within.contains(at) {
                continue;
            }
            if !self.admit(*at) {
                return;
            }
            if wanted(record.key()) {
                self.take(*at, record.clone());
            }
        }
    }
}
