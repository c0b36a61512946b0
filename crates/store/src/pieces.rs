//! Reads a range in pieces. Besides the current piece, this needs only 16 bytes of memory per key.

use std::sync::Arc;

use kv_core::{Caller, Error, KeyLookup, KeyValue, Plan, Range, Revision};

use crate::{
    Store,
    error::ReadError,
    live::{Live, Missing},
};

/// A range at one revision. It does not delay compactions: a compaction above its revision can end
/// it early.
pub struct RangePieces {
    live: Arc<Live>,
    plan: Plan,
}

impl Store {
    /// Plans a read for a caller. [`RangePieces::next_piece`] fetches the values.
    ///
    /// # Errors
    /// [`ReadError::Refused`] if the revision is compacted or in the future, or if the caller lacks
    /// permission.
    pub fn range_pieces_by(
        &self,
        caller: &Caller,
        range: &Range,
    ) -> Result<RangePieces, ReadError> {
        let live = self.live();
        let (plan, _) = live.plan(caller, range)?;
        Ok(RangePieces { live, plan })
    }
}

impl RangePieces {
    /// The revision for the response header: the current one when the read was planned.
    pub fn header_revision(&self) -> i64 {
        self.plan.header_revision
    }

    /// How much memory all pieces take together.
    pub fn memory_bytes(&self) -> usize {
        self.plan.memory_bytes()
    }

    /// Where the values are, for [`Store::puts_at`].
    pub fn places(&self) -> &[Revision] {
        self.plan.revisions()
    }

    /// Whether everything has been fetched.
    pub fn is_fetched(&self) -> bool {
        self.plan.is_fetched()
    }

    /// Number of keys in the range.
    pub fn count(&self) -> i64 {
        self.plan.count()
    }

    /// Whether the limit excludes keys.
    pub fn more(&self) -> bool {
        self.plan.more()
    }

    /// The next keys and values, about `bytes_max` bytes; empty after the last one. May block on
    /// the disk.
    ///
    /// # Errors
    /// [`ReadError::Refused`] if the remaining revisions have been compacted.
    ///
    /// # Panics
    /// If the range is sorted by value.
    pub fn next_piece(&mut self, bytes_max: usize) -> Result<Vec<KeyValue>, ReadError> {
        let values = self.live.values_for(&self.plan);
        let look_up = |lookup: &mut KeyLookup<'_>| self.live.core.read().state.look_up(lookup);
        match self.plan.next_piece_with(look_up, &values, bytes_max) {
            Ok(kvs) => Ok(kvs),
            Err(Missing::Gone(_))
                if self.live.core.read().state.compacted() > self.plan.revision() =>
            {
                Err(Error::Compacted.into())
            }
            Err(missing) => Err(self.live.record_damage(missing.into()).into()),
        }
    }
}
