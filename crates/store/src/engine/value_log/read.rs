//! Reads: the location of a value comes from memory, and the value from its file with one system
//! call. Only an inline value that has been committed comes from the index.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;

use super::{
    Contents, EngineError, KeyRange, Scan, ValueLog, as_slice,
    files::ValueFile,
    locations::Locations,
    slot::{Extent, Location, Slot},
};

/// A value that can be read without a lock. A file stays readable after it has been deleted.
enum Found {
    Value(Bytes),
    In(Arc<ValueFile>, Extent),
}

impl Found {
    fn read(self) -> Result<Bytes, EngineError> {
        match self {
            Found::Value(value) => Ok(value),
            Found::In(file, extent) => file.read(extent),
        }
    }
}

impl ValueLog {
    /// The value of a key.
    pub(super) fn read_value(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let contents = self.contents.read();
        let Some(location) = contents.locations.get(key) else {
            return Ok(None);
        };
        let found = self.find(&contents, key, location)?;
        drop(contents);
        found.read().map(Some)
    }

    /// The pair that `choose` selects.
    pub(super) fn read_pair(
        &self,
        choose: impl Fn(&Locations) -> Option<(&[u8], Location)>,
    ) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.with_fallback(|| {
            let contents = self.contents.read();
            let Some((key, location)) = choose(&contents.locations) else {
                return Ok(None);
            };
            let found = self.find(&contents, key, location)?;
            let key = Bytes::copy_from_slice(key);
            drop(contents);
            Ok(Some((key, found.read()?)))
        })
    }

    /// The pairs of a range. Each is looked up when it is needed, so that no lock is held in
    /// between.
    pub(super) fn read_range(&self, (from, to): KeyRange<'_>) -> Scan<'_> {
        let mut next = Some(from.map(Bytes::copy_from_slice));
        let to = to.map(Bytes::copy_from_slice);
        Box::new(std::iter::from_fn(move || {
            let from = next.take()?;
            let pair = self
                .read_pair(|locations| locations.range((as_slice(&from), as_slice(&to))).next());
            if let Ok(Some((key, _))) = &pair {
                next = Some(Bound::Excluded(key.clone()));
            }
            pair.transpose()
        }))
    }

    /// While `contents` is locked, the file of an extent is not removed, and the index does not
    /// change for a key that is not pending.
    fn find(
        &self,
        contents: &Contents,
        key: &[u8],
        location: Location,
    ) -> Result<Found, EngineError> {
        Ok(match self.slot(contents, key, location)? {
            Slot::Inline(value) => Found::Value(value),
            Slot::Extent(extent) => Found::In(self.files.of(extent), extent),
        })
    }

    /// The index entry of a key at this location.
    pub(super) fn slot(
        &self,
        contents: &Contents,
        key: &[u8],
        location: Location,
    ) -> Result<Slot, EngineError> {
        if let Location::Extent(extent) = location {
            return Ok(Slot::Extent(extent));
        }
        if let Some(Some(slot)) = contents.pending.get(key) {
            return Ok(slot.clone());
        }
        self.with_index(|index| {
            let slot = index.get(key)?.as_ref().map(Slot::decode).transpose()?;
            slot.filter(|slot| slot.location() == location)
                .ok_or_else(|| EngineError::Corrupt("the index has lost a value".into()))
        })
    }
}
