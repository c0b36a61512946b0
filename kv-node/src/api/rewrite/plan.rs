//! Finds out what a rewrite has to change. Reads the store at fixed revisions, and holds its lock only for moments.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use kv_core::{Caller, Error, KeyRange, KeyValue, Range, Request, Revision, prefix_end};
use kv_proto::rewrite::{Dump, OPERATION_BYTES, REWRITE_BYTES_MAX};
use kv_store::{History, HistoryError, HistoryLimits, Store};

use super::{
    Rewrite,
    draft::{Draft, RewriteError, Scope, Target, quoted},
};
use crate::api::errors::ApiError;

/// Compares the keys, as they are now, with what they should become.
pub(super) fn plan(
    store: &Store,
    caller: &Caller,
    rewrite: &Rewrite,
    previewed: Option<i64>,
) -> Result<Draft, RewriteError> {
    let now = store.revision();
    let planner = Planner { store, caller, now };
    let planned = match rewrite {
        Rewrite::Undo { revision, force } => planner.undo(*revision, *force),
        Rewrite::Revert { key, is_prefix, to } => planner.revert(key, *is_prefix, *to),
        Rewrite::Import { dump, prune, exact } => planner.import(dump, *prune, *exact),
    };
    let checked = planned.and_then(|draft| match previewed {
        Some(previewed) if previewed > now => Err(Error::FutureRevision.into()),
        Some(previewed) => check_unchanged(store, draft.scope(), previewed).map(|()| draft),
        None => Ok(draft),
    });
    checked.map_err(|error| match error {
        RewriteError::Api(ApiError::Refused(Error::Compacted)) => RewriteError::Compacted {
            oldest: store.compacted(),
        },
        error => error,
    })
}

/// Returns an error that names the first key of the scope that was written after a revision.
pub(super) fn check_unchanged(store: &Store, scope: &Scope, since: i64) -> Result<(), RewriteError> {
    let (mut through, newest) = (since, store.revision());
    let is_found = Cell::new(false);
    let is_first = |key: &[u8]| scope.contains(key) && !is_found.replace(true);
    while through < newest {
        let history = history(store, through + 1, is_first, 1 << 16)?;
        if let Some((at, record)) = history.records.first() {
            return Err(RewriteError::Changed {
                key: record.key().clone(),
                at: at.main,
                is_since_undone: false,
            });
        }
        through = history.through;
    }
    Ok(())
}

fn history(
    store: &Store,
    from: i64,
    wanted: impl Fn(&[u8]) -> bool,
    records_max: usize,
) -> Result<History, RewriteError> {
    let limits = HistoryLimits {
        bytes_max: 1,
        records_max,
    };
    store.history(from, wanted, limits).map_err(|error| match error {
        HistoryError::Compacted(_) => Error::Compacted.into(),
        HistoryError::StoreFault(fault) => fault.into(),
    })
}

/// The values of keys; `None` for one that does not exist.
type Values = Box<dyn Iterator<Item = Result<Option<KeyValue>, RewriteError>>>;

struct Planner<'a> {
    store: &'a Store,
    caller: &'a Caller,
    /// The revision that counts as the current one.
    now: i64,
}

impl Planner<'_> {
    fn undo(&self, revision: i64, force: bool) -> Result<Draft, RewriteError> {
        if revision > self.now {
            return Err(Error::FutureRevision.into());
        }
        // Otherwise a conflict would suggest `force`, which cannot help.
        if revision <= self.store.compacted() {
            return Err(Error::Compacted.into());
        }
        let keys = self.written_at(revision)?;
        // Before any error names a key.
        keys.iter().try_for_each(|key| self.may_read(key))?;
        if !force {
            self.check_not_written_since(&keys, revision)?;
        }
        let (earlier, current) = (
            self.values_at(&keys, revision - 1)?,
            self.values_at(&keys, self.now)?,
        );
        let mut draft = Draft::new(Scope::Keys(BTreeSet::new()), self.now);
        for (key, (earlier, current)) in keys.iter().zip(earlier.zip(current)) {
            draft.add(key, current?.as_ref(), self.earlier(earlier?))?;
        }
        Ok(draft)
    }

    fn check_not_written_since(&self, keys: &BTreeSet<Bytes>, revision: i64) -> Result<(), RewriteError> {
        for key in keys {
            let last = self.store.with_state(|state| state.last_write(key));
            if let Some(at) = last.filter(|at| *at > revision) {
                return Err(RewriteError::Changed {
                    key: key.clone(),
                    at,
                    is_since_undone: true,
                });
            }
        }
        Ok(())
    }

    fn written_at(&self, revision: i64) -> Result<BTreeSet<Bytes>, RewriteError> {
        // One revision can delete all keys of the store.
        let bytes = Cell::new(0);
        let fits = |key: &[u8]| {
            bytes.set(bytes.get() + key.len() + OPERATION_BYTES);
            bytes.get() <= REWRITE_BYTES_MAX
        };
        let records = history(self.store, revision, fits, 1)?.records;
        if bytes.get() > REWRITE_BYTES_MAX {
            return Err(RewriteError::TooLarge);
        }
        // After a restore, revisions can be missing, and the history continues with a later one.
        let own = records.iter().filter(|(at, _)| at.main == revision);
        Ok(own
            .map(|(_, record)| Bytes::copy_from_slice(record.key()))
            .collect())
    }

    fn revert(&self, key: &Bytes, is_prefix: bool, to: i64) -> Result<Draft, RewriteError> {
        let range = match is_prefix {
            true => with_prefix(key),
            false => Range {
                key: key.clone(),
                ..Range::default()
            },
        };
        range.validate()?;
        let earlier = self.scan(&range, to)?;
        if to > self.now {
            return Err(Error::FutureRevision.into());
        }
        let targets = earlier.map(|kv| kv.map(|kv| (kv.key.clone(), self.earlier(Some(kv)))));
        self.merge(&range, targets, |_| Target::Absent)
    }

    fn import(&self, dump: &Dump, prune: bool, exact: bool) -> Result<Draft, RewriteError> {
        let pruned = match (&dump.prefix, prune) {
            (None, true) => return Err(RewriteError::BadImport("pruning needs a prefix".to_owned())),
            (prefix, _) => prefix.as_ref().filter(|_| prune).map(|prefix| &prefix.0),
        };
        let mut targets = BTreeMap::new();
        for entry in &dump.keys {
            let (key, value) = (&entry.key.0, entry.value.0.clone());
            let why = if key.is_empty() {
                "is empty"
            } else if pruned.is_some_and(|prefix| !key.starts_with(prefix) || (exact && key != prefix)) {
                "does not begin with the prefix that is pruned"
            } else if targets
                .insert(key.clone(), Target::Value { value, lease: None })
                .is_some()
            {
                "occurs twice"
            } else {
                continue;
            };
            return Err(RewriteError::BadImport(format!("key {} {why}", quoted(key))));
        }
        if let Some(prefix) = pruned {
            // No export contains the keys of leases, such as locks.
            let surplus = |kv: &KeyValue| {
                if kv.lease == 0 {
                    Target::Absent
                } else {
                    Target::Same
                }
            };
            let mut range = with_prefix(prefix);
            if exact {
                range.range_end.clear();
            }
            return self.merge(&range, targets.into_iter().map(Ok), surplus);
        }
        let mut draft = Draft::new(Scope::Keys(BTreeSet::new()), self.now);
        targets.keys().try_for_each(|key| self.may_read(key))?;
        let current = self.values_at(targets.keys(), self.now)?;
        for ((key, target), current) in targets.into_iter().zip(current) {
            draft.add(&key, current?.as_ref(), target)?;
        }
        Ok(draft)
    }

    /// Compares a range with its targets, which are sorted. `surplus` decides on keys that have none.
    fn merge(
        &self,
        range: &Range,
        targets: impl Iterator<Item = Result<(Bytes, Target), RewriteError>>,
        surplus: impl Fn(&KeyValue) -> Target,
    ) -> Result<Draft, RewriteError> {
        let scope = Scope::Range {
            key: range.key.clone(),
            range_end: range.range_end.clone(),
        };
        let mut draft = Draft::new(scope, self.now);
        let mut current = self.scan(range, self.now)?;
        let mut next = current.next().transpose()?;
        for pair in targets {
            let (key, target) = pair?;
            while let Some(kv) = next.take_if(|kv| kv.key < key) {
                draft.add(&kv.key, Some(&kv), surplus(&kv))?;
                next = current.next().transpose()?;
            }
            let now = next.take_if(|kv| kv.key == key);
            if now.is_some() {
                next = current.next().transpose()?;
            }
            draft.add(&key, now.as_ref(), target)?;
        }
        while let Some(kv) = next {
            draft.add(&kv.key, Some(&kv), surplus(&kv))?;
            next = current.next().transpose()?;
        }
        Ok(draft)
    }

    /// The keys of a range at a revision, in order.
    fn scan(
        &self,
        range: &Range,
        revision: i64,
    ) -> Result<impl Iterator<Item = Result<KeyValue, RewriteError>> + use<>, RewriteError> {
        let pieces = self.store.range_pieces_by(
            self.caller,
            &Range {
                revision,
                ..range.clone()
            },
        )?;
        if pieces.count() > (REWRITE_BYTES_MAX / OPERATION_BYTES) as i64 {
            return Err(RewriteError::TooLarge);
        }
        let kvs = self
            .store
            .puts_at(pieces.places().to_vec(), revision, REWRITE_BYTES_MAX)?;
        Ok(kvs.map(|kv| Ok(kv?)))
    }

    /// What each of these keys was at a revision.
    fn values_at<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        revision: i64,
    ) -> Result<Values, RewriteError> {
        let after = Revision {
            main: revision + 1,
            sub: 0,
        };
        let place = |key: &Bytes| self.store.with_state(|state| state.previous(key, after));
        let places: Vec<_> = keys.into_iter().map(place).collect();
        // Afterwards, because a compacted value looks like one that did not exist.
        if self.store.compacted() > revision {
            return Err(Error::Compacted.into());
        }
        let existing = places.iter().flatten().copied().collect();
        let mut kvs = self.store.puts_at(existing, revision, REWRITE_BYTES_MAX)?;
        let value = move |place: Option<Revision>| Ok(place.and_then(|_| kvs.next()).transpose()?);
        Ok(Box::new(places.into_iter().map(value)))
    }

    /// The target for a key that should be as it was. A lock whose holder is gone must not return.
    fn earlier(&self, was: Option<KeyValue>) -> Target {
        match was {
            None => Target::Absent,
            Some(kv) if kv.lease != 0 && self.store.with_state(|state| state.lease(kv.lease).is_none()) => {
                Target::LeftOut
            }
            Some(kv) => Target::Value {
                value: kv.value,
                lease: Some(kv.lease),
            },
        }
    }

    fn may_read(&self, key: &[u8]) -> Result<(), RewriteError> {
        Ok(self
            .store
            .authorize(self.caller, Request::Read(KeyRange::One(key)))?)
    }
}

fn with_prefix(prefix: &Bytes) -> Range {
    let key = if prefix.is_empty() {
        Bytes::from_static(&[0])
    } else {
        prefix.clone()
    };
    Range {
        key,
        range_end: prefix_end(prefix),
        ..Range::default()
    }
}
