//! Finds the keys of a rewrite in the index, in order. Reads it at fixed revisions, and holds its
//! lock only for moments.

use std::{cell::Cell, collections::BTreeSet};

use bytes::Bytes;
use kv_core::{
    Caller, Error, KeyRange, Range, Request,
    internals::{KeySelector, KeyWrites, ValueLocation, shortest_separator},
};
use kv_proto::rewrite::{OPERATION_BYTES, REWRITE_BYTES_MAX};
use kv_store::{HistoryError, HistoryLimits, Store};

use super::{
    error::RewriteError,
    request::{Entry, Part, Rewrite},
};

/// Keys visited at a time, while the state is locked.
const KEYS_PER_SLICE: usize = 1024;
/// Per-key overhead in the size of a part: applying a key takes about as long as copying this many
/// bytes.
const KEY_COST_BYTES: usize = 256;

/// A key that may have to change.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub(super) key: Bytes,
    pub(super) now: Option<ValueLocation>,
    /// The revision of its last put or deletion; 0 if there is none.
    pub(super) last_write: i64,
    pub(super) source: Source<'a>,
}

/// Where a key's new value comes from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source<'a> {
    /// The key's earlier value; `None` if it did not exist.
    Earlier(Option<ValueLocation>),
    Given(&'a Entry),
    /// The key is missing from an import that prunes.
    Surplus,
}

/// The candidates of a rewrite, or of one part.
#[derive(Debug, Default)]
pub(super) struct Selection<'a> {
    pub(super) candidates: Vec<Candidate<'a>>,
    /// Where the next part begins.
    pub(super) next: Option<Bytes>,
    bytes: usize,
    is_full: bool,
}

pub(super) struct Selecting<'a> {
    pub(super) store: &'a Store,
    pub(super) caller: &'a Caller,
    /// The revision that counts as the current one.
    pub(super) now: i64,
    pub(super) part: Option<&'a Part>,
}

impl Selecting<'_> {
    pub(super) fn select<'r>(&self, rewrite: &'r Rewrite) -> Result<Selection<'r>, RewriteError> {
        let mut selection = Selection::default();
        match rewrite {
            Rewrite::Undo { revision, .. } => self.undo(*revision, &mut selection)?,
            Rewrite::Revert { keys, to } => self.revert(keys, *to, &mut selection)?,
            Rewrite::Import {
                entries, pruned, ..
            } => self.import(entries, pruned.as_ref(), &mut selection)?,
        }
        // Check for compaction after selecting, because a compacted value is indistinguishable from
        // one that did not exist.
        self.check_revision(self.oldest_needed(rewrite))?;
        if selection.is_full && self.part.is_none() {
            Err(RewriteError::TooLarge)
        } else {
            Ok(selection)
        }
    }

    /// The revision at which the new values are read.
    pub(super) fn oldest_needed(&self, rewrite: &Rewrite) -> i64 {
        match rewrite {
            Rewrite::Undo { revision, .. } => revision - 1,
            Rewrite::Revert { to, .. } => *to,
            Rewrite::Import { .. } => self.now,
        }
    }

    fn check_revision(&self, revision: i64) -> Result<(), Error> {
        if revision > self.now {
            Err(Error::FutureRevision)
        } else if revision < self.store.compacted() {
            Err(Error::Compacted)
        } else {
            Ok(())
        }
    }

    fn undo(&self, revision: i64, selection: &mut Selection<'_>) -> Result<(), RewriteError> {
        self.check_revision(revision)
            .and(self.check_revision(revision - 1))?;
        let undone = |key: &[u8], trail: KeyWrites<'_>| {
            self.candidate(key, trail, Source::Earlier(trail.value_at(revision - 1)))
        };
        if self.part.is_none() {
            for key in self.written_at(revision)? {
                // Check the permission first, because later errors reveal the key.
                self.may_read(KeyRange::One(&key))?;
                self.add(
                    selection,
                    self.store
                        .with_state(|state| undone(&key, KeyWrites::new(state, &key))),
                );
            }
            return Ok(());
        }
        // The records of a revision are not ordered by key, and reading them all for each part
        // would take quadratic time.
        let written = |key: &[u8], trail: KeyWrites<'_>| {
            (trail.last_write_through(revision) == revision).then(|| undone(key, trail))
        };
        self.walk(&[0], &[0], written, |candidate| {
            self.may_read(KeyRange::One(&candidate.key))?;
            Ok(self.add(selection, candidate))
        })
    }

    fn written_at(&self, revision: i64) -> Result<BTreeSet<Bytes>, RewriteError> {
        // One revision can delete all keys of the store.
        let bytes = Cell::new(0);
        let fits = |key: &[u8]| {
            bytes.set(bytes.get() + key.len() + OPERATION_BYTES);
            bytes.get() <= REWRITE_BYTES_MAX
        };
        let limits = HistoryLimits {
            bytes_max: 1,
            records_max: 1,
        };
        let history = self
            .store
            .history(revision, fits, limits)
            .map_err(|error| match error {
                HistoryError::Compacted(_) => RewriteError::from(Error::Compacted),
                HistoryError::StoreFault(fault) => fault.into(),
            })?;
        if bytes.get() > REWRITE_BYTES_MAX {
            return Err(RewriteError::TooLarge);
        }
        // After a restore, revisions can be missing, and the history continues with a later one.
        let own = history.records.iter().filter(|(at, _)| at.main == revision);
        Ok(own
            .map(|(_, record)| Bytes::copy_from_slice(record.key()))
            .collect())
    }

    fn revert(
        &self,
        keys: &KeySelector,
        to: i64,
        selection: &mut Selection<'_>,
    ) -> Result<(), RewriteError> {
        let (start, end) = self.readable_range(keys)?;
        self.check_revision(to)?;
        let selected = |key: &[u8], trail: KeyWrites<'_>| {
            let earlier = trail.value_at(to);
            let now = trail.value_at(self.now);
            // An atomic rewrite also depends on the unchanged keys. A rewrite in parts does not.
            let matters = earlier != now || (now.is_some() && self.part.is_none());
            (matters && keys.contains(key))
                .then(|| self.candidate(key, trail, Source::Earlier(earlier)))
        };
        self.walk(&start, &end, selected, |candidate| {
            Ok(self.add(selection, candidate))
        })
    }

    fn import<'r>(
        &self,
        entries: &'r [Entry],
        pruned: Option<&KeySelector>,
        selection: &mut Selection<'r>,
    ) -> Result<(), RewriteError> {
        let given = |entry: &'r Entry| {
            self.may_read(KeyRange::One(&entry.key))?;
            let candidate = |state: &_| {
                self.candidate(
                    &entry.key,
                    KeyWrites::new(state, &entry.key),
                    Source::Given(entry),
                )
            };
            Ok::<_, RewriteError>(self.store.with_state(candidate))
        };
        let mut entries = entries.iter().peekable();
        if let Some(keys) = pruned {
            let (start, end) = self.readable_range(keys)?;
            let existing = |key: &[u8], trail: KeyWrites<'_>| {
                (trail.value_at(self.now).is_some() && keys.contains(key))
                    .then(|| self.candidate(key, trail, Source::Surplus))
            };
            self.walk(&start, &end, existing, |mut existing| {
                while let Some(entry) = entries.next_if(|entry| entry.key < existing.key) {
                    self.add(selection, given(entry)?);
                }
                let own = entries.next_if(|entry| entry.key == existing.key);
                existing.source = own.map_or(Source::Surplus, Source::Given);
                Ok(self.add(selection, existing))
            })?;
        }
        for entry in entries {
            self.add(selection, given(entry)?);
        }
        Ok(())
    }

    fn candidate<'r>(&self, key: &[u8], trail: KeyWrites<'_>, source: Source<'r>) -> Candidate<'r> {
        Candidate {
            key: Bytes::copy_from_slice(key),
            now: trail.value_at(self.now),
            last_write: trail.last_write_through(self.now),
            source,
        }
    }

    /// Adds a candidate, unless the selection is full. Returns whether there may be room for more.
    fn add<'r>(&self, selection: &mut Selection<'r>, candidate: Candidate<'r>) -> bool {
        if selection.is_full {
            return false;
        }
        let (bytes, bytes_max) = match self.part {
            // The old value counts too, so that the undo of a part is no larger than the part.
            Some(part) => (candidate.bytes() + KEY_COST_BYTES, part.bytes),
            None => (candidate.key.len() + OPERATION_BYTES, REWRITE_BYTES_MAX),
        };
        selection.bytes += bytes;
        match selection
            .candidates
            .last()
            .filter(|_| selection.bytes > bytes_max)
        {
            Some(last) => {
                selection.next = Some(shortest_separator(&last.key, &candidate.key));
                selection.is_full = true;
            }
            None => selection.candidates.push(candidate),
        }
        !selection.is_full
    }

    /// Maps each key that is in both the range and the part with `pick`, and passes the results to
    /// `take` until it returns false.
    fn walk<'r>(
        &self,
        start: &[u8],
        end: &[u8],
        pick: impl Fn(&[u8], KeyWrites<'_>) -> Option<Candidate<'r>>,
        mut take: impl FnMut(Candidate<'r>) -> Result<bool, RewriteError>,
    ) -> Result<(), RewriteError> {
        let (from, before) = self
            .part
            .map_or((&[][..], None), |part| (&part.from, part.before.as_ref()));
        let is_in_part = |key: &[u8]| {
            KeyRange::new(start, end).contains(key) && before.is_none_or(|before| key < before)
        };
        let mut next = Some(Bytes::copy_from_slice(start.max(from)));
        while let Some(first) = next.filter(|first| is_in_part(first)) {
            let mut picked = Vec::new();
            let visit = |key: &[u8], trail: KeyWrites<'_>| {
                picked.extend(is_in_part(key).then(|| pick(key, trail)).flatten())
            };
            next = self.store.with_state(|state| {
                KeyWrites::visit(state, KeyRange::new(&first, end), KEYS_PER_SLICE, visit)
            });
            for candidate in picked {
                if !take(candidate)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn readable_range(&self, keys: &KeySelector) -> Result<(Bytes, Bytes), RewriteError> {
        let (key, range_end) = keys.range();
        let range = Range {
            key,
            range_end,
            ..Range::default()
        };
        range.validate()?;
        self.may_read(KeyRange::new(&range.key, &range.range_end))?;
        Ok((range.key, range.range_end))
    }

    fn may_read(&self, keys: KeyRange<'_>) -> Result<(), RewriteError> {
        Ok(self.store.authorize(self.caller, Request::Read(keys))?)
    }
}

impl Candidate<'_> {
    /// The bytes of its old and its new value, each with the key.
    fn bytes(&self) -> usize {
        let bytes =
            |stored: Option<ValueLocation>| stored.map_or(self.key.len(), |stored| stored.bytes);
        bytes(self.now)
            + match self.source {
                Source::Earlier(earlier) => bytes(earlier),
                Source::Given(entry) => entry.key.len() + entry.value.len(),
                Source::Surplus => self.key.len(),
            }
    }
}
