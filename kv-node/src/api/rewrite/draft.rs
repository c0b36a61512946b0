//! Collects the transaction of a rewrite, key by key and in order.
//!
//! A rewrite is an undo, a revert or an import. A `Candidate` is a key that it may change, with its
//! current state.

use bytes::Bytes;
use kv_core::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, KeyValue, Op, Put, Txn,
};
use kv_proto::rewrite::{OPERATION_BYTES, REWRITE_BYTES_MAX};

use super::{error::RewriteError, select::Candidate};

/// What must still be true of a key when the transaction is applied.
#[derive(Debug)]
pub(super) enum KeyGuard {
    /// Nothing: any concurrent write to the key is acceptable.
    None,
    /// The key has not been written since the rewrite was planned.
    Revision,
    /// The key has this value and this lease.
    Value(KeyValue),
    /// All keys between the nearest keys without a lease have one, including this key and any new
    /// ones. This is only checked within a guarded range.
    Leased,
}

/// A revision, and a key that it has written.
pub(super) type WrittenKey = (i64, Bytes);

/// A transaction under construction.
#[derive(Debug)]
pub(super) struct TxnBuilder {
    txn: Txn,
    bytes: usize,
    /// The revision at which the transaction was planned.
    revision: i64,
    /// `None` if no range is guarded, so that new keys do not fail the transaction.
    remaining: Option<RemainingRange>,
    /// The latest write to a key with [`KeyGuard::Revision`].
    latest_write: Option<WrittenKey>,
}

/// The part of a guarded range that has no comparison yet. Single-key comparisons detect deletions,
/// and range comparisons detect new keys.
#[derive(Debug)]
struct RemainingRange {
    start: Bytes,
    end: Bytes,
    /// Whether the remaining range begins with leased keys.
    is_leased: bool,
    /// The last key without a lease in the remaining range.
    last_unleased_key: Option<Bytes>,
}

impl TxnBuilder {
    /// Starts a transaction for keys as they are at `revision`. `range` is the guarded range, if
    /// any: the transaction fails if a key is created in it.
    pub(super) fn new(range: Option<(Bytes, Bytes)>, revision: i64) -> TxnBuilder {
        // A single key is a range, too, so that it can be divided in the same way.
        let remaining = range.map(|(start, end)| RemainingRange {
            end: if end.is_empty() {
                successor_key(&start)
            } else {
                end
            },
            start,
            is_leased: false,
            last_unleased_key: None,
        });

        TxnBuilder {
            txn: Txn::default(),
            bytes: 0,
            revision,
            remaining,
            latest_write: None,
        }
    }

    /// Adds the comparisons that enforce `guard`. Keys must be added in order.
    pub(super) fn add_guard(
        &mut self,
        candidate: &Candidate<'_>,
        guard: KeyGuard,
    ) -> Result<(), RewriteError> {
        let key = &candidate.key;
        // Count the key even without a comparison. The stored record of a write is larger than its
        // put, and a standby cluster must fit all records of a revision into its log.
        self.count_operation(key.len())?;

        match guard {
            KeyGuard::None => {}
            KeyGuard::Leased => self.begin_leased_range()?,
            KeyGuard::Revision => {
                let latest = self.latest_write.as_ref();
                if latest.is_none_or(|(revision, _)| candidate.last_write > *revision) {
                    self.latest_write = Some((candidate.last_write, key.clone()));
                }
                let is_exempt = false;
                self.advance_to(key, is_exempt)?;

                // If the key does not exist, the range comparison detects its creation.
                let is_covered_by_range = candidate.current.is_none() && self.remaining.is_some();
                if !is_covered_by_range {
                    let mod_revision = candidate.current.map_or(0, |stored| stored.at.main);
                    self.require_equal(key, CompareTarget::Mod(mod_revision));
                }
            }
            KeyGuard::Value(kv) => {
                self.count_operation(key.len() + kv.value.len())?;
                // The key may be written again with the same value, which would fail a range
                // comparison of revisions.
                let is_exempt = true;
                self.advance_to(key, is_exempt)?;
                self.require_equal(key, CompareTarget::Value(kv.value));
                self.require_equal(key, CompareTarget::Lease(kv.lease));
            }
        }
        Ok(())
    }

    fn require_equal(&mut self, key: &Bytes, target: CompareTarget) {
        self.txn.compare.push(Compare {
            key: key.clone(),
            range_end: Bytes::new(),
            result: CompareResult::Equal,
            target,
        });
    }

    /// Starts a range of leased keys right after the previous key. Leased keys such as locks are
    /// short-lived, and do not count as conflicts.
    fn begin_leased_range(&mut self) -> Result<(), RewriteError> {
        if let Some(last) = self
            .remaining
            .as_mut()
            .and_then(|remaining| remaining.last_unleased_key.take())
        {
            self.close_range(successor_key(&last))?;
        }
        if let Some(remaining) = &mut self.remaining {
            remaining.is_leased = true;
        }
        Ok(())
    }

    /// Moves on to a key that has a guard of its own, which ends a range of leased keys. With
    /// `is_exempt`, the key is left out of all range comparisons.
    fn advance_to(&mut self, key: &Bytes, is_exempt: bool) -> Result<(), RewriteError> {
        // If `key` is the start of the remaining range, no keys precede it, so there is no range to
        // close. Closing at the smallest key, a zero byte, would even be wrong: as a range end,
        // that byte means "unbounded".
        if self
            .remaining
            .as_ref()
            .is_some_and(|remaining| (is_exempt || remaining.is_leased) && remaining.start < key)
        {
            self.close_range(key.clone())?;
        }

        match &mut self.remaining {
            Some(remaining) if is_exempt => remaining.start = successor_key(key),
            Some(remaining) => remaining.last_unleased_key = Some(key.clone()),
            None => {}
        }
        Ok(())
    }

    /// Adds the comparison for the remaining range up to `end`.
    fn close_range(&mut self, end: Bytes) -> Result<(), RewriteError> {
        let Some(remaining) = &mut self.remaining else {
            return Ok(());
        };

        let (result, target) = if remaining.is_leased {
            (CompareResult::NotEqual, CompareTarget::Lease(0))
        } else {
            (CompareResult::Less, CompareTarget::Mod(self.revision + 1))
        };

        let key = std::mem::replace(&mut remaining.start, end.clone());
        remaining.is_leased = false;
        remaining.last_unleased_key = None;

        let range_end = match KeyRange::new(&key, &end) {
            KeyRange::Nothing => return Ok(()),
            // Compare a single key, because a permission for one key does not cover a range.
            _ if end == successor_key(&key) => Bytes::new(),
            _ => end,
        };

        let bytes = key.len() + range_end.len();
        self.txn.compare.push(Compare {
            key,
            range_end,
            result,
            target,
        });
        self.count_operation(bytes)
    }

    pub(super) fn put(&mut self, put: Put) -> Result<(), RewriteError> {
        self.count_operation(put.key.len() + put.value.len())?;
        self.txn.success.push(Op::Put(put));
        Ok(())
    }

    pub(super) fn delete(&mut self, key: Bytes) -> Result<(), RewriteError> {
        self.count_operation(key.len())?;
        self.txn.success.push(Op::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        }));
        Ok(())
    }

    /// Adds an operation to the size of the transaction, and checks the limit.
    fn count_operation(&mut self, bytes: usize) -> Result<(), RewriteError> {
        self.bytes += bytes + OPERATION_BYTES;
        if self.bytes > REWRITE_BYTES_MAX {
            Err(RewriteError::TooLarge)
        } else {
            Ok(())
        }
    }

    /// The transaction, and the latest write to a key with `KeyGuard::Revision`.
    pub(super) fn finish(mut self) -> Result<(Txn, Option<WrittenKey>), RewriteError> {
        if let Some(end) = self
            .remaining
            .as_ref()
            .map(|remaining| remaining.end.clone())
        {
            self.close_range(end)?;
        }
        Ok((self.txn, self.latest_write))
    }
}

/// The key that directly follows this one.
fn successor_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
