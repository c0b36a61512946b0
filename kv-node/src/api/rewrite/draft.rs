//! Builds the transaction of a rewrite, key by key and in key order.
//!
//! Its comparisons make it fail if a key has changed since it was planned. Single-key comparisons
//! detect updates and deletions. If the rewrite must also fail when a key is created in a range,
//! that *guarded range* is covered with range comparisons. It is split around keys that may be
//! written concurrently, so that each segment needs one comparison.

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
    /// The key has a lease. Leased keys may be created, changed and deleted anywhere between the
    /// nearest keys without a lease. This is only checked within a guarded range.
    ///
    /// If all of them disappear, the rewrite has to be planned again, because a comparison cannot
    /// tell an empty range from a key without a lease.
    Leased,
}

/// A key, and the revision at which it was written.
#[derive(Debug)]
pub(super) struct WrittenKey {
    pub(super) key: Bytes,
    pub(super) revision: i64,
}

/// A transaction under construction.
#[derive(Debug)]
pub(super) struct TxnBuilder {
    txn: Txn,
    bytes: usize,
    planned_at_revision: i64,
    /// `None` if no range is guarded, so that new keys do not fail the transaction.
    remaining: Option<RemainingRange>,
    /// The latest write to a key with [`KeyGuard::Revision`].
    latest_write: Option<WrittenKey>,
}

/// The part of a guarded range that has no comparison yet.
#[derive(Debug)]
struct RemainingRange {
    start: Bytes,
    end: Bytes,
    /// Whether the next segment consists of leased keys.
    is_segment_leased: bool,
    /// The last key without a lease in the remaining range.
    last_unleased_key: Option<Bytes>,
}

impl TxnBuilder {
    /// Starts a transaction for keys as they are at `revision`. `guarded_range` is a `key` and a
    /// `range_end` as in etcd. The transaction fails if a key is created in it.
    pub(super) fn new(guarded_range: Option<(Bytes, Bytes)>, revision: i64) -> TxnBuilder {
        // An empty `end` means a single key. Convert that to a range, which can be split as usual.
        let remaining = guarded_range.map(|(start, end)| RemainingRange {
            end: if end.is_empty() {
                successor_key(&start)
            } else {
                end
            },
            start,
            is_segment_leased: false,
            last_unleased_key: None,
        });

        TxnBuilder {
            txn: Txn::default(),
            bytes: 0,
            planned_at_revision: revision,
            remaining,
            latest_write: None,
        }
    }

    /// Adds the comparisons that enforce `guard` for a key that the rewrite may change. Keys must
    /// be added in order.
    pub(super) fn add_guard(
        &mut self,
        candidate: &Candidate<'_>,
        guard: KeyGuard,
    ) -> Result<(), RewriteError> {
        let key = &candidate.key;
        // Count the key even if it gets no comparison. This leaves room for the metadata that is
        // stored with each write: a standby cluster must fit a whole revision into its log.
        self.add_operation_size(key.len())?;

        match guard {
            KeyGuard::None => {}
            KeyGuard::Leased => self.begin_leased_segment()?,
            KeyGuard::Revision => {
                let latest = self.latest_write.as_ref();
                if latest.is_none_or(|latest| candidate.last_write_revision > latest.revision) {
                    self.latest_write = Some(WrittenKey {
                        key: key.clone(),
                        revision: candidate.last_write_revision,
                    });
                }
                let is_excluded_from_ranges = false;
                self.advance_to(key, is_excluded_from_ranges)?;

                // If the key does not exist, the range comparison detects its creation.
                let is_covered_by_range = candidate.current.is_none() && self.remaining.is_some();
                if !is_covered_by_range {
                    let mod_revision = candidate.current.map_or(0, |stored| stored.at.main);
                    self.require_equal(key, CompareTarget::Mod(mod_revision));
                }
            }
            KeyGuard::Value(kv) => {
                self.add_operation_size(key.len() + kv.value.len())?;
                // The key may be written again with the same value, which would fail a range
                // comparison of revisions.
                let is_excluded_from_ranges = true;
                self.advance_to(key, is_excluded_from_ranges)?;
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

    /// Starts a segment of leased keys right after the previous key. Leased keys such as locks
    /// are short-lived, and do not count as conflicts.
    fn begin_leased_segment(&mut self) -> Result<(), RewriteError> {
        if let Some(last) = self
            .remaining
            .as_mut()
            .and_then(|remaining| remaining.last_unleased_key.take())
        {
            self.close_segment(successor_key(&last))?;
        }
        if let Some(remaining) = &mut self.remaining {
            remaining.is_segment_leased = true;
        }
        Ok(())
    }

    /// Advances to a key that is guarded by its revision or value. This ends a segment of leased
    /// keys. With `is_excluded_from_ranges`, it ends any segment, and the next begins after `key`.
    fn advance_to(
        &mut self,
        key: &Bytes,
        is_excluded_from_ranges: bool,
    ) -> Result<(), RewriteError> {
        if let Some(remaining) = &self.remaining {
            let ends_segment = is_excluded_from_ranges || remaining.is_segment_leased;
            // An empty segment needs no comparison. Closing one at the smallest key, a zero byte,
            // would even be wrong: as a range end, that byte means "unbounded".
            let is_segment_nonempty = remaining.start < key;
            if ends_segment && is_segment_nonempty {
                self.close_segment(key.clone())?;
            }
        }

        match &mut self.remaining {
            Some(remaining) if is_excluded_from_ranges => remaining.start = successor_key(key),
            Some(remaining) => remaining.last_unleased_key = Some(key.clone()),
            None => {}
        }
        Ok(())
    }

    /// Adds the comparison for the segment from the start of the remaining range up to `end`.
    fn close_segment(&mut self, end: Bytes) -> Result<(), RewriteError> {
        let Some(remaining) = &mut self.remaining else {
            return Ok(());
        };

        // In a leased segment, every key must have a lease. In any other, no key may have been
        // written since the transaction was planned.
        let (result, target) = if remaining.is_segment_leased {
            (CompareResult::NotEqual, CompareTarget::Lease(0))
        } else {
            (
                CompareResult::Less,
                CompareTarget::Mod(self.planned_at_revision + 1),
            )
        };

        let key = std::mem::replace(&mut remaining.start, end.clone());
        remaining.is_segment_leased = false;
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
        self.add_operation_size(bytes)
    }

    pub(super) fn put(&mut self, put: Put) -> Result<(), RewriteError> {
        self.add_operation_size(put.key.len() + put.value.len())?;
        self.txn.success.push(Op::Put(put));
        Ok(())
    }

    pub(super) fn delete(&mut self, key: Bytes) -> Result<(), RewriteError> {
        self.add_operation_size(key.len())?;
        self.txn.success.push(Op::DeleteRange(DeleteRange {
            key,
            ..DeleteRange::default()
        }));
        Ok(())
    }

    /// Adds an operation to the size of the transaction, and checks the limit.
    fn add_operation_size(&mut self, bytes: usize) -> Result<(), RewriteError> {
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
            self.close_segment(end)?;
        }
        Ok((self.txn, self.latest_write))
    }
}

/// The key that directly follows this one.
fn successor_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
