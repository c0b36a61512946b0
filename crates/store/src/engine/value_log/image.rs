//! The state that one copy of the index describes: sled's, or the manifest's.
//!
//! The index maps keys to the locations of their values. It is kept in sled, and a second time in
//! the *manifest*, a log of its changes. A slot is an index entry, and the digest is a hash of all
//! entries.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use kv_wal::Disk;

use super::{
    Engine, EngineError, MemoryIndex,
    digest::IndexDigest,
    locations::LocationMap,
    manifest::{Manifest, ManifestRecord},
    slot::Slot,
};
use crate::engine::MemEngine;

/// How far sled may be behind the manifest. Beyond that, it is rebuilt.
const SLED_LAG_BYTES_MAX: usize = 4 << 20;

/// Where an image comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageSource {
    /// The sled database in the live index directory.
    Sled,
    /// A copy of that database in another directory, which is not live yet.
    SledCopy,
    /// A map in memory, usually read from the manifest, and empty in a new engine. It serves as the
    /// index until a rebuild has copied it to sled.
    InMemory,
}

/// One copy of the index, and the in-memory state that was read from it.
pub(super) struct IndexImage {
    pub(super) source: ImageSource,
    pub(super) index: Arc<dyn Engine>,
    pub(super) memory_index: MemoryIndex,
    pub(super) digest: IndexDigest,
    /// Whether the manifest has confirmed that this is the latest committed state.
    pub(super) is_confirmed: bool,
}

/// The last records of a manifest, with which sled's index can catch up.
#[derive(Default)]
pub(super) struct RecentRecords {
    records: VecDeque<ManifestRecord>,
    /// The total size of the records' encoded writes.
    bytes: usize,
}

impl RecentRecords {
    pub(super) fn push(&mut self, record: ManifestRecord) {
        while self.bytes > SLED_LAG_BYTES_MAX
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.writes.len();
        }

        self.bytes += record.writes.len();
        self.records.push_back(record);
    }
}

impl IndexImage {
    /// Reads every entry of an index.
    pub(super) fn from_index(
        index: Arc<dyn Engine>,
        source: ImageSource,
    ) -> Result<IndexImage, EngineError> {
        let mut locations = LocationMap::default();
        let mut digest = IndexDigest::default();
        for pair in index.scan((Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            let location = Slot::decode(&value)?.location();
            let previous_location = locations.insert(&key, location);
            digest.replace(&key, previous_location, Some(location));
        }

        // Pending writes are those that `index` does not contain yet.
        let pending = BTreeMap::new();
        Ok(IndexImage {
            source,
            index,
            memory_index: MemoryIndex { locations, pending },
            digest,
            is_confirmed: false,
        })
    }

    /// Replays the manifest up to its first damaged record. Returns `None` if the result does not
    /// match the digest in the last intact record.
    pub(super) fn from_manifest(
        manifest_dir: &dyn Disk,
    ) -> Result<Option<IndexImage>, EngineError> {
        let index = MemEngine::default();
        let mut expected_digest = None;
        Manifest::read(manifest_dir, |record| {
            expected_digest = record.digest;
            index.batch(&record.to_batch()?)
        })?;

        let image = IndexImage::from_index(Arc::new(index), ImageSource::InMemory)?;
        Ok((Some(image.digest) == expected_digest).then_some(image))
    }

    /// Looks for the record after which the manifest had the digest of this image. If there is one,
    /// adds the later commits as pending writes, and marks the image as confirmed. Otherwise the
    /// image stays unchanged.
    pub(super) fn catch_up(&mut self, recent: &RecentRecords) -> Result<(), EngineError> {
        let Some(last_applied) = recent
            .records
            .iter()
            .rposition(|record| record.digest == Some(self.digest))
        else {
            return Ok(());
        };

        for record in recent.records.range(last_applied + 1..) {
            for (key, slot) in record.to_batch()?.writes {
                let slot = slot.as_ref().map(Slot::decode).transpose()?;
                self.memory_index
                    .add_pending_write(key, slot, &mut self.digest);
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
