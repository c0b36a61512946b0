//! Finds the keys of a rewrite in the index, in order. The index is read at fixed revisions, so
//! its lock can be released between batches of keys.
//!
//! An import that prunes also deletes the selected keys that it does not contain.
//!
//! `KeyWrites` is the history of one key in the index. `OPERATION_BYTES` is the overhead that the
//! size of a rewrite counts for each write and comparison.

use std::{cell::Cell, collections::BTreeSet};

use bytes::Bytes;
use kv_core::{
    AccessRequest, Caller, Error, KeyRange, KeySelector, KeyWrites, Range, ValueLocation,
    shortest_separator,
};
use kv_proto::rewrite::{OPERATION_BYTES, REWRITE_BYTES_MAX};
use kv_store::{HistoryError, HistoryLimits, Store};

use super::{
    error::RewriteError,
    request::{ImportEntry, Part, Rewrite},
};

/// How many keys are visited before the lock on the state is released.
const KEYS_PER_BATCH: usize = 1024;
/// Per-key overhead in the size of a part: applying a key takes about as long as copying this many
/// bytes.
const KEY_COST_BYTES: usize = 256;

/// A key that may have to change.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) key: Bytes,
    /// Its current version; `None` if the key does not exist.
    pub(super) current: Option<ValueLocation>,
    /// The revision of its last put or deletion; 0 if there is none.
    pub(super) last_write_revision: i64,
    pub(super) source: ValueSource<'a>,
}

/// Where a key's new value comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum ValueSource<'a> {
    /// The key's earlier value; `None` if it did not exist.
    Earlier(Option<ValueLocation>),
    Imported(&'a ImportEntry),
    /// The key is missing from an import that prunes.
    Pruned,
}

/// The candidates of a rewrite, or of one part.
#[derive(Debug, Default)]
pub(super) struct Selection<'a> {
    pub(super) candidates: Vec<Candidate<'a>>,
    /// Where the next part begins; `None` if no candidates are left.
    pub(super) next_part_start: Option<Bytes>,
    bytes: usize,
    /// Whether a candidate did not fit. That ends a part, and is an error in an atomic rewrite.
    is_full: bool,
}

/// Finds the keys that a rewrite may have to change, and checks that the caller may read them.
pub(super) struct CandidateFinder<'a> {
    pub(super) store: &'a Store,
    pub(super) caller: &'a Caller,
    /// The revision that counts as the current one.
    pub(super) current_revision: i64,
    /// The part to select; `None` for an atomic rewrite.
    pub(super) part: Option<&'a Part>,
}

impl CandidateFinder<'_> {
    pub(super) fn select<'r>(&self, rewrite: &'r Rewrite) -> Result<Selection<'r>, RewriteError> {
        let mut selection = Selection::default();
        match rewrite {
            Rewrite::Undo { revision, .. } => self.select_for_undo(*revision, &mut selection)?,
            Rewrite::Revert { keys, to } => self.select_for_revert(keys, *to, &mut selection)?,
            Rewrite::Import {
                entries,
                prune_scope,
                ..
            } => self.select_for_import(entries, prune_scope.as_ref(), &mut selection)?,
        }

        // Check for compaction after selecting, because a compacted value is indistinguishable from
        // one that did not exist.
        self.require_available_revision(self.source_revision(rewrite))?;
        if selection.is_full && self.part.is_none() {
            Err(RewriteError::TooLarge)
        } else {
            Ok(selection)
        }
    }

    /// The revision at which the new values are read.
    pub(super) fn source_revision(&self, rewrite: &Rewrite) -> i64 {
        match rewrite {
            Rewrite::Undo { revision, .. } => revision - 1,
            Rewrite::Revert { to, .. } => *to,
            Rewrite::Import { .. } => self.current_revision,
        }
    }

    fn require_available_revision(&self, revision: i64) -> Result<(), RewriteError> {
        if revision > self.current_revision {
            Err(Error::FutureRevision.into())
        } else if revision < self.store.compacted() {
            Err(Error::Compacted.into())
        } else if self.store.end_of_skip(revision)?.is_some() {
            Err(RewriteError::Skipped { revision })
        } else {
            Ok(())
        }
    }

    fn select_for_undo(
        &self,
        revision: i64,
        selection: &mut Selection<'_>,
    ) -> Result<(), RewriteError> {
        // The revision must exist, and the one before it, which has the values, must be readable.
        self.require_available_revision(revision)
            .and(self.require_available_revision(revision - 1))?;

        let undo_candidate = |key: &[u8], writes: KeyWrites<'_>| {
            self.candidate(
                key,
                writes,
                ValueSource::Earlier(writes.value_at(revision - 1)),
            )
        };

        if self.part.is_none() {
            for key in self.keys_written_at(revision)? {
                // Check the permission first, because later errors reveal the key.
                self.authorize_read(KeyRange::One(&key))?;
                let candidate = self
                    .store
                    .with_state(|state| undo_candidate(&key, KeyWrites::new(state, &key)));
                self.try_add(selection, candidate);
            }
            return Ok(());
        }

        // A part scans the index instead. The records of a revision are not ordered by key, and
        // reading them all for each part would take quadratic time.
        let pick_written = |key: &[u8], writes: KeyWrites<'_>| {
            let is_written_at_revision = writes.last_write_through(revision) == revision;
            is_written_at_revision.then(|| undo_candidate(key, writes))
        };
        // As in etcd, the range from a zero byte to a zero byte has all keys.
        self.scan_range(&[0], &[0], pick_written, |candidate| {
            self.authorize_read(KeyRange::One(&candidate.key))?;
            Ok(self.try_add(selection, candidate))
        })
    }

    fn keys_written_at(&self, revision: i64) -> Result<BTreeSet<Bytes>, RewriteError> {
        // One revision can delete all keys of the store. The filter of `history` therefore adds up
        // their sizes, and drops all keys beyond the limit.
        let bytes = Cell::new(0);
        let count_and_check_size = |key: &[u8]| {
            bytes.set(bytes.get() + key.len() + OPERATION_BYTES);
            bytes.get() <= REWRITE_BYTES_MAX
        };
        // The smallest limits yield one whole revision, because a revision is never split.
        let limits = HistoryLimits {
            bytes_max: 1,
            records_max: 1,
        };
        let history = self
            .store
            .history(revision, count_and_check_size, limits)
            .map_err(|error| match error {
                HistoryError::Compacted(_) => RewriteError::from(Error::Compacted),
                HistoryError::StoreFault(fault) => fault.into(),
            })?;

        if bytes.get() > REWRITE_BYTES_MAX {
            return Err(RewriteError::TooLarge);
        }

        // After a restore, revisions can be missing, and the history continues with a later one.
        let records = history.records.iter().filter(|(at, _)| at.main == revision);
        Ok(records
            .map(|(_, record)| Bytes::copy_from_slice(record.key()))
            .collect())
    }

    fn select_for_revert(
        &self,
        keys: &KeySelector,
        to: i64,
        selection: &mut Selection<'_>,
    ) -> Result<(), RewriteError> {
        let (start, end) = self.readable_range(keys)?;
        self.require_available_revision(to)?;

        let pick_relevant = |key: &[u8], writes: KeyWrites<'_>| {
            let earlier = writes.value_at(to);
            let current = writes.value_at(self.current_revision);
            // An atomic rewrite also selects unchanged keys, so that its transaction can check that
            // they stay unchanged.
            let is_atomic = self.part.is_none();
            let is_relevant = earlier != current || (current.is_some() && is_atomic);
            (is_relevant && keys.contains(key))
                .then(|| self.candidate(key, writes, ValueSource::Earlier(earlier)))
        };
        self.scan_range(&start, &end, pick_relevant, |candidate| {
            Ok(self.try_add(selection, candidate))
        })
    }

    fn select_for_import<'r>(
        &self,
        entries: &'r [ImportEntry],
        prune_scope: Option<&KeySelector>,
        selection: &mut Selection<'r>,
    ) -> Result<(), RewriteError> {
        let import_candidate = |entry: &'r ImportEntry| {
            self.authorize_read(KeyRange::One(&entry.key))?;
            let candidate = self.store.with_state(|state| {
                let writes = KeyWrites::new(state, &entry.key);
                self.candidate(&entry.key, writes, ValueSource::Imported(entry))
            });
            Ok::<_, RewriteError>(candidate)
        };

        let mut entries = entries.iter().peekable();
        if let Some(keys) = prune_scope {
            let (start, end) = self.readable_range(keys)?;
            let pick_existing = |key: &[u8], writes: KeyWrites<'_>| {
                (writes.value_at(self.current_revision).is_some() && keys.contains(key))
                    .then(|| self.candidate(key, writes, ValueSource::Pruned))
            };

            // Merge the existing keys with the imported ones, which are both in order.
            self.scan_range(&start, &end, pick_existing, |mut existing| {
                while let Some(entry) = entries.next_if(|entry| entry.key < existing.key) {
                    self.try_add(selection, import_candidate(entry)?);
                }
                let imported = entries.next_if(|entry| entry.key == existing.key);
                existing.source = imported.map_or(ValueSource::Pruned, ValueSource::Imported);
                Ok(self.try_add(selection, existing))
            })?;
        }

        for entry in entries {
            self.try_add(selection, import_candidate(entry)?);
        }
        Ok(())
    }

    fn candidate<'r>(
        &self,
        key: &[u8],
        writes: KeyWrites<'_>,
        source: ValueSource<'r>,
    ) -> Candidate<'r> {
        Candidate {
            key: Bytes::copy_from_slice(key),
            current: writes.value_at(self.current_revision),
            last_write_revision: writes.last_write_through(self.current_revision),
            source,
        }
    }

    /// Adds a candidate, unless the selection is full. Returns whether there may be room for more.
    fn try_add<'r>(&self, selection: &mut Selection<'r>, candidate: Candidate<'r>) -> bool {
        if selection.is_full {
            return false;
        }

        let (bytes, bytes_max) = match self.part {
            // The old value counts too, so that the undo of a part is no larger than the part.
            Some(part) => (
                candidate.old_and_new_bytes() + KEY_COST_BYTES,
                part.bytes_max,
            ),
            None => (candidate.key.len() + OPERATION_BYTES, REWRITE_BYTES_MAX),
        };
        selection.bytes += bytes;

        // The first candidate is accepted whatever its size, so that every part makes progress.
        match selection.candidates.last() {
            Some(last) if selection.bytes > bytes_max => {
                // A short prefix of the key is enough, and unlike a long key it fits into a URL.
                selection.next_part_start = Some(shortest_separator(&last.key, &candidate.key));
                selection.is_full = true;
            }
            _ => selection.candidates.push(candidate),
        }
        !selection.is_full
    }

    /// Visits the keys that are in both the range and the part, including deleted ones. `pick` runs
    /// with the state locked, and decides whether a key is a candidate. `consume` receives the
    /// candidates after the lock is released, and returns whether to continue.
    fn scan_range<'r>(
        &self,
        start: &[u8],
        end: &[u8],
        pick: impl Fn(&[u8], KeyWrites<'_>) -> Option<Candidate<'r>>,
        mut consume: impl FnMut(Candidate<'r>) -> Result<bool, RewriteError>,
    ) -> Result<(), RewriteError> {
        let (part_start, part_end) = match self.part {
            Some(part) => (&part.start_key[..], part.end_key.as_ref()),
            None => (&[][..], None),
        };
        let is_in_part = |key: &[u8]| {
            KeyRange::new(start, end).contains(key)
                && part_end.is_none_or(|part_end| key < part_end)
        };

        let mut next = Some(Bytes::copy_from_slice(start.max(part_start)));
        while let Some(batch_start) = next.filter(|key| is_in_part(key)) {
            let mut picked = Vec::new();
            next = self.store.with_state(|state| {
                let range = KeyRange::new(&batch_start, end);
                KeyWrites::visit(state, range, KEYS_PER_BATCH, |key, writes| {
                    if is_in_part(key) {
                        picked.extend(pick(key, writes));
                    }
                })
            });

            for candidate in picked {
                if !consume(candidate)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// The `key` and `range_end` of a selector. Fails if the caller may not read that range.
    fn readable_range(&self, keys: &KeySelector) -> Result<(Bytes, Bytes), RewriteError> {
        let (key, range_end) = keys.range();
        let range = Range {
            key,
            range_end,
            ..Range::default()
        };

        range.validate()?;
        self.authorize_read(KeyRange::new(&range.key, &range.range_end))?;
        Ok((range.key, range.range_end))
    }

    fn authorize_read(&self, keys: KeyRange<'_>) -> Result<(), RewriteError> {
        Ok(self
            .store
            .authorize(self.caller, AccessRequest::Read(keys))?)
    }
}

impl Candidate<'_> {
    /// The bytes of its old and its new value, each with the key.
    fn old_and_new_bytes(&self) -> usize {
        let stored_bytes =
            |stored: Option<ValueLocation>| stored.map_or(self.key.len(), |stored| stored.bytes);
        let new_bytes = match self.source {
            ValueSource::Earlier(earlier) => stored_bytes(earlier),
            ValueSource::Imported(entry) => entry.key.len() + entry.value.len(),
            ValueSource::Pruned => self.key.len(),
        };
        stored_bytes(self.current) + new_bytes
    }
}
