//! The in-memory engine: a `BTreeMap`. Its contents are lost when it is dropped.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use parking_lot::RwLock;

use super::{Batch, Engine, EngineError, KeyRange, Scan, Size, is_empty_range};

/// Number of pairs that a scan copies each time it takes the lock, so that a long scan does not
/// block writers.
const SCAN_PAGE_PAIRS: usize = 256;

/// An engine in memory.
#[derive(Debug, Default)]
pub struct MemEngine {
    pairs: RwLock<BTreeMap<Bytes, Bytes>>,
}

impl MemEngine {
    /// An engine that holds these pairs.
    pub(crate) fn from_pairs(pairs: BTreeMap<Bytes, Bytes>) -> MemEngine {
        MemEngine {
            pairs: RwLock::new(pairs),
        }
    }

    fn read_page(&self, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Vec<(Bytes, Bytes)> {
        let pairs = self.pairs.read();
        let range = pairs.range::<Bytes, _>((from.as_ref(), to.as_ref()));
        range
            .take(SCAN_PAGE_PAIRS)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }
}

impl Engine for MemEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.pairs.read().get(key).cloned())
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }

        let (start, end) = range;
        let mut from = start.map(Bytes::copy_from_slice);
        let to = end.map(Bytes::copy_from_slice);
        let mut page = Vec::new().into_iter();
        Box::new(std::iter::from_fn(move || {
            if page.len() == 0 {
                page = self.read_page(&from, &to).into_iter();
            }
            let (key, value): (Bytes, Bytes) = page.next()?;
            from = Bound::Excluded(key.clone());
            Some(Ok((key, value)))
        }))
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if is_empty_range(&range) {
            return Ok(None);
        }

        let pairs = self.pairs.read();
        Ok(pairs
            .range::<[u8], _>(range)
            .next_back()
            .map(|(key, value)| (key.clone(), value.clone())))
    }

    fn batch(&self, batch: &Batch) -> Result<(), EngineError> {
        let mut pairs = self.pairs.write();
        for (key, value) in &batch.writes {
            match value {
                Some(value) => pairs.insert(key.clone(), value.clone()),
                None => pairs.remove(key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn size(&self) -> Result<Size, EngineError> {
        let pairs = self.pairs.read();
        let bytes = pairs
            .iter()
            .map(|(key, value)| (key.len() + value.len()) as u64)
            .sum();
        Ok(Size {
            disk_bytes: bytes,
            used_bytes: bytes,
        })
    }
}
