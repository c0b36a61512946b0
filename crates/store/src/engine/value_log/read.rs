//! Reads: the location of a value comes from memory, and the value from its file with one system
//! call. Only an inline value that has been committed comes from the index.
//!
//! The index is on disk, and has a `Slot` for each key: either the value itself (inline), or an
//! `Extent`, a byte range in a value file. Pending writes have not reached the index yet.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;

use super::{
    EngineError, KeyRange, MemoryIndex, Scan, ValueLog, borrow_bound,
    files::ValueFile,
    locations::LocationMap,
    slot::{Extent, Location, Slot},
};

/// A value that can be read without a lock. A file stays readable after it has been deleted.
enum ValueHandle {
    Inline(Bytes),
    InFile(Arc<ValueFile>, Extent),
}

impl ValueHandle {
    fn read(self) -> Result<Bytes, EngineError> {
        match self {
            ValueHandle::Inline(value) => Ok(value),
            ValueHandle::InFile(file, extent) => file.read(extent),
        }
    }
}

impl ValueLog {
    /// The value of a key.
    pub(super) fn read_value(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let memory_index = self.memory_index.read();
        let Some(location) = memory_index.locations.get(key) else {
            return Ok(None);
        };

        let handle = self.value_handle(&memory_index, key, location)?;
        drop(memory_index);
        handle.read().map(Some)
    }

    /// Reads the key and value of the entry that `choose` selects.
    pub(super) fn read_pair(
        &self,
        choose: impl Fn(&LocationMap) -> Option<(&[u8], Location)>,
    ) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        // Runs once more if a fault of the index may have caused a failure.
        self.with_index_fallback(|| {
            let memory_index = self.memory_index.read();
            let Some((key, location)) = choose(&memory_index.locations) else {
                return Ok(None);
            };

            let handle = self.value_handle(&memory_index, key, location)?;
            let key = Bytes::copy_from_slice(key);
            drop(memory_index);
            Ok(Some((key, handle.read()?)))
        })
    }

    /// The pairs of a range. Each is looked up when it is needed, so that no lock is held in
    /// between.
    pub(super) fn read_range(&self, range: KeyRange<'_>) -> Scan<'_> {
        let (from, to) = range;
        let mut cursor = Some(from.map(Bytes::copy_from_slice));
        let to = to.map(Bytes::copy_from_slice);

        Box::new(std::iter::from_fn(move || {
            let from = cursor.take()?;
            let pair = self.read_pair(|locations| {
                locations
                    .range((borrow_bound(&from), borrow_bound(&to)))
                    .next()
            });
            if let Ok(Some((key, _))) = &pair {
                cursor = Some(Bound::Excluded(key.clone()));
            }
            pair.transpose()
        }))
    }

    /// Resolves a location to a handle. The caller's lock on `memory_index` ensures that the file
    /// of an extent is not removed, and that the index does not change for a key that is not
    /// pending.
    fn value_handle(
        &self,
        memory_index: &MemoryIndex,
        key: &[u8],
        location: Location,
    ) -> Result<ValueHandle, EngineError> {
        Ok(match self.read_slot(memory_index, key, location)? {
            Slot::Inline(value) => ValueHandle::Inline(value),
            Slot::Extent(extent) => ValueHandle::InFile(self.files.file_for_extent(extent), extent),
        })
    }

    /// The index entry of a key at this location.
    pub(super) fn read_slot(
        &self,
        memory_index: &MemoryIndex,
        key: &[u8],
        location: Location,
    ) -> Result<Slot, EngineError> {
        if let Location::Extent(extent) = location {
            return Ok(Slot::Extent(extent));
        }
        // An inline value is in the pending writes until it is committed, and then in the index.
        if let Some(Some(slot)) = memory_index.pending.get(key) {
            return Ok(slot.clone());
        }

        self.with_index(|index| {
            let slot = index.get(key)?.as_ref().map(Slot::decode).transpose()?;
            slot.filter(|slot| slot.location() == location)
                .ok_or_else(|| EngineError::Corrupt("the index has lost a value".into()))
        })
    }
}
