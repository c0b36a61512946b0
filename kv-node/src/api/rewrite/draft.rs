//! Collects the transaction of a rewrite, key by key and in order.

use bytes::Bytes;
use kv_core::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, KeyValue, Op, Put, Txn,
};
use kv_proto::rewrite::{OPERATION_BYTES, REWRITE_BYTES_MAX};

use super::{error::RewriteError, select::Candidate};

/// What must still be true of a key when the transaction is applied.
#[derive(Debug)]
pub(super) enum Guard {
    None,
    /// The key has not been written since the rewrite was planned.
    Revision,
    /// The key has this value and this lease.
    Value(KeyValue),
    /// The key has a lease, as does any key that appears next to it.
    Leased,
}

/// A revision, and a key that it has written.
pub(super) type Written = (i64, Bytes);

/// A transaction under construction.
#[derive(Debug)]
pub(super) struct Draft {
    txn: Txn,
    bytes: usize,
    /// The revision at which the transaction was planned.
    revision: i64,
    rest: Option<Rest>,
    newest: Option<Written>,
}

/// The part of a guarded range that has no comparison yet. Single-key comparisons detect deletions,
/// and range comparisons detect new keys.
#[derive(Debug)]
struct Rest {
    start: Bytes,
    end: Bytes,
    /// Whether the remaining range begins with leased keys.
    is_leased: bool,
    /// The last key without a lease in the remaining range.
    last: Option<Bytes>,
}

impl Draft {
    /// For keys as they are at `revision`. The transaction fails if a key appears in `range`.
    pub(super) fn new(range: Option<(Bytes, Bytes)>, revision: i64) -> Draft {
        // A single key is a range, too, so that it can be divided in the same way.
        let rest = range.map(|(start, end)| Rest {
            end: if end.is_empty() { after(&start) } else { end },
            start,
            is_leased: false,
            last: None,
        });
        Draft {
            txn: Txn::default(),
            bytes: 0,
            revision,
            rest,
            newest: None,
        }
    }

    pub(super) fn guard(
        &mut self,
        Candidate {
            key,
            now,
            last_write,
            ..
        }: &Candidate<'_>,
        guard: Guard,
    ) -> Result<(), RewriteError> {
        // Count the key even without a comparison: a record is larger than its put, and a standby
        // must fit a revision's records into its log.
        self.count(key.len())?;
        let targets = match guard {
            Guard::None => return Ok(()),
            Guard::Leased => return self.begin_leased(),
            Guard::Revision => {
                if self
                    .newest
                    .as_ref()
                    .is_none_or(|(newest, _)| last_write > newest)
                {
                    self.newest = Some((*last_write, key.clone()));
                }
                self.pass(key, false)?;
                let is_covered = now.is_none() && self.rest.is_some();
                [
                    Some(CompareTarget::Mod(now.map_or(0, |now| now.at.main)))
                        .filter(|_| !is_covered),
                    None,
                ]
            }
            Guard::Value(kv) => {
                self.count(key.len() + kv.value.len())?;
                self.pass(key, true)?;
                [
                    Some(CompareTarget::Value(kv.value)),
                    Some(CompareTarget::Lease(kv.lease)),
                ]
            }
        };
        let compare = |target| Compare {
            key: key.clone(),
            range_end: Bytes::new(),
            result: CompareResult::Equal,
            target,
        };
        self.txn
            .compare
            .extend(targets.into_iter().flatten().map(compare));
        Ok(())
    }

    /// Starts a range of leased keys right after the previous key. Leased keys such as locks are
    /// short-lived, and do not count as conflicts.
    fn begin_leased(&mut self) -> Result<(), RewriteError> {
        if let Some(last) = self.rest.as_mut().and_then(|rest| rest.last.take()) {
            self.close(after(&last))?;
        }
        self.rest.iter_mut().for_each(|rest| rest.is_leased = true);
        Ok(())
    }

    /// Moves on to a key that has a guard of its own. With `is_exempt`, no range contains it.
    fn pass(&mut self, key: &Bytes, is_exempt: bool) -> Result<(), RewriteError> {
        // No key precedes the start of the range, and the smallest key would mean "unbounded" as a
        // range end.
        if self
            .rest
            .as_ref()
            .is_some_and(|rest| (is_exempt || rest.is_leased) && rest.start < key)
        {
            self.close(key.clone())?;
        }
        match &mut self.rest {
            Some(rest) if is_exempt => rest.start = after(key),
            Some(rest) => rest.last = Some(key.clone()),
            None => {}
        }
        Ok(())
    }

    /// Adds the comparison for the rest up to `end`.
    fn close(&mut self, end: Bytes) -> Result<(), RewriteError> {
        let Some(rest) = &mut self.rest else {
            return Ok(());
        };
        let (result, target) = if rest.is_leased {
            (CompareResult::NotEqual, CompareTarget::Lease(0))
        } else {
            (CompareResult::Less, CompareTarget::Mod(self.revision + 1))
        };
        let key = std::mem::replace(&mut rest.start, end.clone());
        rest.is_leased = false;
        rest.last = None;
        let range_end = match KeyRange::new(&key, &end) {
            KeyRange::Nothing => return Ok(()),
            // Compare a single key, because a permission for one key does not cover a range.
            _ if end == after(&key) => Bytes::new(),
            _ => end,
        };
        let bytes = key.len() + range_end.len();
        self.txn.compare.push(Compare {
            key,
            range_end,
            result,
            target,
        });
        self.count(bytes)
    }

    pub(super) fn put(&mut self, put: Put) -> Result<(), RewriteError> {
        self.count(put.key.len() + put.value.len())?;
        self.txn.success.push(Op::Put(put));
        Ok(())
    }

    pub(super) fn delete(&mut self, key: Bytes) -> Result<(), RewriteError> {
        self.count(key.len())?;
        self.txn.success.push(Op::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        }));
        Ok(())
    }

    fn count(&mut self, bytes: usize) -> Result<(), RewriteError> {
        self.bytes += bytes + OPERATION_BYTES;
        if self.bytes > REWRITE_BYTES_MAX {
            Err(RewriteError::TooLarge)
        } else {
            Ok(())
        }
    }

    /// The transaction, and the key that was written last of those that must not be written again.
    pub(super) fn finish(mut self) -> Result<(Txn, Option<Written>), RewriteError> {
        if let Some(end) = self.rest.as_ref().map(|rest| rest.end.clone()) {
            self.close(end)?;
        }
        Ok((self.txn, self.newest))
    }
}

/// The key that directly follows this one.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
