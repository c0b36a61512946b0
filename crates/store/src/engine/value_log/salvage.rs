//! Reads the directory of an engine without changing it. sled writes whenever it opens, so the
//! files of an index are first copied to a scratch directory.
//!
//! Only a salvage reads the engine in this way. The engine's index maps each key to a `Slot`: the
//! value itself, or its `Extent` in a value file. The index is stored twice, in sled and in the
//! file `MANIFEST`. An `IndexImage` is one loaded copy, and its digest is a checksum over all
//! entries.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    ops::Bound::{Excluded, Unbounded},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use bytes::Bytes;
use kv_wal::RealDisk;

use super::{
    digest::IndexDigest,
    image::{ImageSource, IndexImage},
    sled_bits,
    slot::{Extent, Slot},
};
use crate::engine::{
    Batch, Engine, EngineError, KeyRange, MemEngine, Scan, Size, SledEngine, SledOptions,
};

const MANIFEST: &str = "MANIFEST";
/// Damage can make sled hang. Reading times out after this long, plus one second per MiB.
const SLED_TIMEOUT: Duration = Duration::from_secs(30);
/// Files are copied in pages of this size, so an unreadable sector loses only one page.
const PAGE_BYTES: usize = 4096;

/// A source from which the index of an engine can be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IndexCopy {
    Manifest,
    /// sled's directory of this name.
    Sled(String),
    /// sled's directory without its snapshot file, so that sled replays all segments. The result
    /// may be a mixture of states.
    SledSegments(String),
    /// The engine of format 2, which is sled alone. All its values are read into memory.
    OnlySled,
}

impl IndexCopy {
    /// The index copies in an engine's directory, the most promising first.
    pub(crate) fn list(dir: &Path) -> io::Result<Vec<IndexCopy>> {
        // In format 2, sled's file is directly in the engine's directory.
        if dir.join("db").exists() {
            return Ok(vec![IndexCopy::OnlySled]);
        }

        let mut copies = Vec::new();
        if dir.join(MANIFEST).exists() {
            copies.push(IndexCopy::Manifest);
        }
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with("index-") {
                copies.extend([IndexCopy::Sled(name.clone()), IndexCopy::SledSegments(name)]);
            }
        }
        Ok(copies)
    }

    /// The name of its file or directory.
    pub(crate) fn name(&self) -> &str {
        match self {
            IndexCopy::Manifest => MANIFEST,
            IndexCopy::OnlySled => "",
            IndexCopy::Sled(name) | IndexCopy::SledSegments(name) => name,
        }
    }
}

/// A read-only engine with the values that one copy of the index refers to.
pub(crate) struct ReadOnlyLog {
    values_dir: PathBuf,
    index: Arc<dyn Engine>,
    digest: IndexDigest,
    /// False if the index may lack entries.
    pub(crate) is_complete: bool,
}

impl ReadOnlyLog {
    /// Copies an index to `scratch`, an empty directory, and reads it there. The inner error means
    /// that the index is damaged. The outer one has another cause, such as a full disk.
    pub(crate) fn open(
        dir: &Path,
        copy: &IndexCopy,
        scratch: &Path,
    ) -> io::Result<Result<ReadOnlyLog, EngineError>> {
        let original = dir.join(copy.name());
        let result = if *copy == IndexCopy::Manifest {
            copy_file(&original, &scratch.join(MANIFEST))?;
            IndexImage::from_manifest(&RealDisk::new(scratch)?).and_then(|image| match image {
                Some(image) => {
                    // The manifest's digest has verified that no entry of this state is missing.
                    let is_complete = true;
                    Ok((image, is_complete))
                }
                None => Err(EngineError::Corrupt(
                    "its first records cannot be read".into(),
                )),
            })
        } else {
            let has_snapshot = !matches!(copy, IndexCopy::SledSegments(_));
            let copied_mib = copy_sled(&original, scratch, has_snapshot)? >> 20;
            // Without the `COMPLETE` marker, the index may be an unfinished rebuild. Without its
            // snapshot, it may be a mixture of states. Either can lack entries. Format 2 has
            // neither rebuilds nor the marker.
            let sled_stores_values = *copy == IndexCopy::OnlySled;
            let is_finished = sled_stores_values || original.join("COMPLETE").exists();
            let can_be_complete = has_snapshot && is_finished;
            let timeout = SLED_TIMEOUT + Duration::from_secs(copied_mib);
            read_sled_with_timeout(scratch, sled_stores_values, timeout)
                .map(|(image, is_complete)| (image, is_complete && can_be_complete))
        };

        // The disk was found full before a write (`NoSpace`), or became full during one.
        if let Err(no_space @ (EngineError::NoSpace { .. } | EngineError::SpaceRanOut(_))) = result
        {
            return Err(io::Error::new(ErrorKind::StorageFull, no_space));
        }
        Ok(result.map(|(image, is_complete)| ReadOnlyLog {
            values_dir: dir.join("values"),
            index: image.index,
            digest: image.digest,
            is_complete,
        }))
    }

    /// Whether both have the same values.
    pub(crate) fn has_same_values(&self, other: &ReadOnlyLog) -> bool {
        self.values_dir == other.values_dir && self.digest == other.digest
    }

    fn read_value(&self, slot: &Bytes) -> Result<Bytes, EngineError> {
        match Slot::decode(slot)? {
            Slot::Inline(value) => Ok(value),
            Slot::Extent(extent) => self
                .read_extent(extent)
                .map_err(|error| match error.kind() {
                    ErrorKind::PermissionDenied => {
                        EngineError::Io(format!("{}: {error}", self.values_dir.display()))
                    }
                    _ => EngineError::Corrupt(format!("cannot read the {extent}: {error}")),
                }),
        }
    }

    fn read_extent(&self, extent: Extent) -> io::Result<Bytes> {
        let file = File::open(self.values_dir.join(format!("{:08}.values", extent.file)))?;
        if file.metadata()?.len() < extent.end() {
            return Err(ErrorKind::UnexpectedEof.into());
        }

        let mut value = vec![0; extent.bytes as usize];
        file.read_exact_at(&mut value, extent.offset.into())?;
        Ok(value.into())
    }

    fn read_pair(&self, key: Bytes, slot: &Bytes) -> Result<(Bytes, Bytes), EngineError> {
        Ok((key, self.read_value(slot)?))
    }
}

impl Engine for ReadOnlyLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.index
            .get(key)?
            .map(|slot| self.read_value(&slot))
            .transpose()
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        let pairs = self.index.scan(range).map(|entry| {
            let (key, slot) = entry?;
            self.read_pair(key, &slot)
        });
        // The scan ends after its first error.
        Box::new(pairs.scan(false, |has_failed, pair| {
            let has_failed_before = std::mem::replace(has_failed, pair.is_err());
            if has_failed_before { None } else { Some(pair) }
        }))
    }

    fn lengths(
        &self,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), EngineError> {
        for entry in self.index.scan(range) {
            let (key, slot) = entry?;
            visit(&key, Slot::decode(&slot)?.location().value_bytes().into());
        }
        Ok(())
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.index
            .last(range)?
            .map(|(key, slot)| self.read_pair(key, &slot))
            .transpose()
    }

    fn batch(&self, _: &Batch) -> Result<(), EngineError> {
        Err(EngineError::NotWritable("a salvage only reads".into()))
    }

    fn sync(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn size(&self) -> Result<Size, EngineError> {
        let mut bytes = 0;
        self.lengths((Unbounded, Unbounded), &mut |_, length| bytes += length)?;
        Ok(Size {
            disk_bytes: bytes,
            used_bytes: bytes,
        })
    }
}

/// Runs `read_sled` on another thread, which is abandoned if sled hangs.
fn read_sled_with_timeout(
    dir: &Path,
    sled_stores_values: bool,
    timeout: Duration,
) -> Result<(IndexImage, bool), EngineError> {
    let (sender, receiver) = mpsc::channel();
    let dir = dir.to_owned();
    thread::Builder::new().spawn(move || drop(sender.send(read_sled(&dir, sled_stores_values))))?;

    let result = receiver.recv_timeout(timeout);
    result.map_err(|_| EngineError::Corrupt("sled does not finish reading it".into()))?
}

/// Reads the entries before the first damage and after the last, and returns whether those are all.
/// `sled_stores_values` is set for format 2, in which sled has values instead of slots.
fn read_sled(dir: &Path, sled_stores_values: bool) -> Result<(IndexImage, bool), EngineError> {
    let sled = SledEngine::open(dir, &SledOptions::default())?;
    let mut batch = Batch::default();
    let to_slot = |stored| {
        if sled_stores_values {
            Slot::Inline(stored).encode()
        } else {
            stored
        }
    };

    let mut is_complete = true;
    for entry in sled.scan((Unbounded, Unbounded)) {
        let Ok((key, stored)) = entry else {
            is_complete = false;
            break;
        };
        batch.put(key, to_slot(stored));
    }

    // Read the entries after the damage backwards, from the end.
    let mut upper_bound: Option<Bytes> = None;
    while !is_complete
        && let Ok(Some((key, stored))) = sled.last((
            Unbounded,
            upper_bound.as_deref().map_or(Unbounded, Excluded),
        ))
    {
        upper_bound = Some(key.clone());
        batch.put(key, to_slot(stored));
    }

    let index = MemEngine::default();
    index.batch(&batch)?;
    Ok((
        IndexImage::from_index(Arc::new(index), ImageSource::InMemory)?,
        is_complete,
    ))
}

/// Copies sled's directory, and returns the number of bytes copied. Skips `conf`, which sled
/// recreates, so that damage there does not matter.
fn copy_sled(from: &Path, to: &Path, with_snapshot: bool) -> io::Result<u64> {
    let Some(entries) = none_if_damaged(fs::read_dir(from))? else {
        return Ok(0);
    };

    let mut bytes = 0;
    for entry in entries.map_while(Result::ok) {
        let name = entry.file_name();
        let target = to.join(&name);
        if name == "blobs" {
            fs::create_dir(&target)?;
            bytes += copy_sled(&entry.path(), &target, with_snapshot)?;
        } else if name != "conf"
            && (with_snapshot || !name.as_encoded_bytes().starts_with(b"snap."))
        {
            bytes += copy_file(&entry.path(), &target)?;
            if name == "db" && target.exists() {
                // Correct single flipped bits, because sled stops at the first wrong checksum.
                sled_bits::correct_file(&target)?;
            }
        }
    }
    Ok(bytes)
}

/// Returns the number of bytes copied. Unreadable pages become zeros, which fail their checksum.
fn copy_file(from: &Path, to: &Path) -> io::Result<u64> {
    let Some(original) = none_if_damaged(File::open(from))? else {
        return Ok(0);
    };

    let bytes = original.metadata()?.len();
    let mut copy = File::create_new(to)?;
    let mut page = [0; PAGE_BYTES];
    for offset in (0..bytes).step_by(PAGE_BYTES) {
        let page = &mut page[..(bytes - offset).min(PAGE_BYTES as u64) as usize];
        if original.read_exact_at(page, offset).is_err() {
            page.fill(0);
        }
        copy.write_all(page)?;
    }
    Ok(bytes)
}

/// Treats every error as damage, except for a missing permission: that file may be intact.
fn none_if_damaged<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error),
        opened => Ok(opened.ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_intact_engine_of_format_2_is_complete() {
        let [dir, scratch] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let sled = SledEngine::open(dir.path(), &SledOptions::default()).unwrap();
        let mut batch = Batch::default();
        batch.put("key".into(), "value".into());
        sled.batch(&batch).unwrap();
        sled.sync().unwrap();
        drop(sled);

        let copies = IndexCopy::list(dir.path()).unwrap();
        assert_eq!(copies, [IndexCopy::OnlySled]);
        let log = ReadOnlyLog::open(dir.path(), &copies[0], scratch.path());
        let log = log.unwrap().unwrap();
        assert_eq!(log.get(b"key").unwrap(), Some("value".into()));
        assert!(log.is_complete);
    }
}
