//! The state that one copy of the index describes: sled's, or the manifest's.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use kv_wal::Disk;

use super::{
    Contents, Engine, EngineError,
    digest::Digest,
    locations::Locations,
    manifest::{Manifest, Record},
    slot::Slot,
};
use crate::engine::MemEngine;

/// How far sled may be behind the manifest. Beyond that, it is rebuilt.
const BEHIND_BYTES_MAX: usize = 4 << 20;

/// Where an image comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The live index.
    Sled,
    /// A copy of it, which is not live yet.
    SledCopy,
    /// The manifest, or nothing in a new engine. The index is in memory, until it is rebuilt.
    Memory,
}

pub(super) struct Image {
    pub(super) source: Source,
    pub(super) index: Arc<dyn Engine>,
    pub(super) contents: Contents,
    pub(super) digest: Digest,
    /// Whether both copies agree on it.
    pub(super) is_confirmed: bool,
}

/// The last records of a manifest.
#[derive(Default)]
pub(super) struct Recent {
    records: VecDeque<Record>,
    bytes: usize,
}

impl Recent {
    pub(super) fn push(&mut self, record: Record) {
        while self.bytes > BEHIND_BYTES_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.writes.len();
        }
        self.bytes += record.writes.len();
        self.records.push_back(record);
    }
}

impl Image {
    /// Reads every entry of an index.
    pub(super) fn scan(index: Arc<dyn Engine>, source: Source) -> Result<Image, EngineError> {
        let mut locations = Locations::default();
        let mut digest = Digest::default();
        for pair in index.scan((Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            let location = Slot::decode(&value)?.location();
            digest.replace(&key, locations.insert(&key, location), Some(location));
        }
        let pending = BTreeMap::new();
        Ok(Image {
            source,
            index,
            contents: Contents { locations, pending },
            digest,
            is_confirmed: false,
        })
    }

    /// The last state that the manifest describes before any damage, if there is one.
    pub(super) fn replay(directory: &dyn Disk) -> Result<Option<Image>, EngineError> {
        let index = MemEngine::default();
        let mut expected = None;
        Manifest::read(directory, |record| {
            expected = record.digest;
            index.batch(&record.batch()?)
        })?;
        let image = Image::scan(Arc::new(index), Source::Memory)?;
        Ok((Some(image.digest) == expected).then_some(image))
    }

    /// Adds the commits that the index has missed, as pending writes, if the manifest knows its
    /// state.
    pub(super) fn catch_up(&mut self, recent: &Recent) -> Result<(), EngineError> {
        let is_own = |record: &Record| record.digest == Some(self.digest);
        let Some(own) = recent.records.iter().rposition(is_own) else {
            return Ok(());
        };
        for record in recent.records.range(own + 1..) {
            for (key, slot) in record.batch()?.writes {
                let slot = slot.as_ref().map(Slot::decode).transpose()?;
                self.contents.set(key, slot, &mut self.digest);
            }
            if record.digest != Some(self.digest) {
                return Err(EngineError::Corrupt(
                    "the manifest does not match its digest".into(),
                ));
            }
        }
        self.is_confirmed = true;
        Ok(())
    }
}
