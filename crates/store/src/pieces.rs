//! Reads a range in pieces. Besides the current piece, this needs only 16 bytes of memory per key.

use std::sync::Arc;

use kv_core::{Caller, Error, KeyValue, Plan, Range, Revision};

use crate::{
    Store,
    error::ReadError,
    live::{LiveGeneration, ValueError},
};

/// A range at one revision. It does not delay compactions: a compaction above its revision can end
/// it early.
pub struct RangePieces {
    /// The copy of the store's data that was in use when the read began.
    live: Arc<LiveGeneration>,
    /// The revisions of the values to return, and how far they have been fetched.
    plan: Plan,
}

impl Store {
    /// Starts a range read with the permissions of `caller`, and selects its keys without reading
    /// values. [`RangePieces::next_piece`] fetches those.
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
        let (plan, _compacted_revision) = live.plan_read(caller, range)?;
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

    /// The revision of each selected key's put, under which its value is stored.
    /// [`Store::puts_at`] reads the values at such revisions.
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

    /// etcd's `more`: whether the range has further keys beyond the request's limit.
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
        let values = self.live.values_for_plan(&self.plan);
        let piece = self.plan.next_piece_with(
            // A read of keys only is answered from the key index.
            |lookup| self.live.core.read().state.look_up(lookup),
            &values,
            bytes_max,
        );

        match piece {
            Ok(kvs) => Ok(kvs),
            // A missing value is damage, unless a compaction has passed the revision of the read.
            Err(ValueError::NotFound(_))
                if self.live.core.read().state.compacted() > self.plan.revision() =>
            {
                Err(Error::Compacted.into())
            }
            Err(error) => Err(self.live.record_damage(error.into()).into()),
        }
    }
}
