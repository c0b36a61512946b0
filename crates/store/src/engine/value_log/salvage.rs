//! Reads the directory of an engine without changing it. sled writes whenever it opens, so indexes
//! are read from copies.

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
    digest::Digest,
    image::{Image, Source},
    sled_bits,
    slot::{Extent, Slot},
};
use crate::engine::{
    Batch, Engine, EngineError, KeyRange, MemEngine, Scan, Size, SledEngine, SledOptions,
};

const MANIFEST: &str = "MANIFEST";
/// Damage can make sled hang. Reading times out after this long, plus one second per MiB.
const SLED_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes lost from a copied file for each unreadable sector.
const PAGE_BYTES: usize = 4096;

/// A way to read the index of an engine.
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
    pub(crate) fn all_in(dir: &Path) -> io::Result<Vec<IndexCopy>> {
        if dir.join("db").exists() {
            return Ok(vec![IndexCopy::OnlySled]);
        }
        let mut all = Vec::from_iter(dir.join(MANIFEST).exists().then_some(IndexCopy::Manifest));
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with("index-") {
                all.extend([IndexCopy::Sled(name.clone()), IndexCopy::SledSegments(name)]);
            }
        }
        Ok(all)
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

/// The values that one copy of the index leads to.
pub(crate) struct ReadOnlyLog {
    values: PathBuf,
    index: Arc<dyn Engine>,
    digest: Digest,
    /// False if the index may lack entries.
    pub(crate) is_complete: bool,
}

impl ReadOnlyLog {
    /// Reads an index by way of `scratch`, an empty directory. The outer error is one that is not
    /// caused by damage.
    pub(crate) fn open(
        dir: &Path,
        copy: &IndexCopy,
        scratch: &Path,
    ) -> io::Result<Result<ReadOnlyLog, EngineError>> {
        let original = dir.join(copy.name());
        let read = if *copy == IndexCopy::Manifest {
            copy_file(&original, &scratch.join(MANIFEST))?;
            let damaged = || EngineError::Corrupt("its first records cannot be read".into());
            Image::replay(&RealDisk::new(scratch)?)
                .and_then(|image| Ok((image.ok_or_else(damaged)?, true)))
        } else {
            let has_snapshot = !matches!(copy, IndexCopy::SledSegments(_));
            let bytes = copy_sled(&original, scratch, has_snapshot)?;
            let is_live = has_snapshot && original.join("COMPLETE").exists();
            read_sled_within(
                scratch,
                *copy == IndexCopy::OnlySled,
                SLED_TIMEOUT + Duration::from_secs(bytes >> 20),
            )
            .map(|(image, is_complete)| (image, is_complete && is_live))
        };
        if let Err(full @ (EngineError::NoSpace { .. } | EngineError::SpaceRanOut(_))) = read {
            return Err(io::Error::new(ErrorKind::StorageFull, full));
        }
        Ok(read.map(|(image, is_complete)| ReadOnlyLog {
            values: dir.join("values"),
            index: image.index,
            digest: image.digest,
            is_complete,
        }))
    }

    /// Whether both have the same values.
    pub(crate) fn is_like(&self, other: &ReadOnlyLog) -> bool {
        self.values == other.values && self.digest == other.digest
    }

    fn value(&self, slot: &Bytes) -> Result<Bytes, EngineError> {
        match Slot::decode(slot)? {
            Slot::Inline(value) => Ok(value),
            Slot::Extent(extent) => self.read(extent).map_err(|error| match error.kind() {
                ErrorKind::PermissionDenied => {
                    EngineError::Io(format!("{}: {error}", self.values.display()))
                }
                _ => EngineError::Corrupt(format!("cannot read the {extent}: {error}")),
            }),
        }
    }

    fn read(&self, extent: Extent) -> io::Result<Bytes> {
        let file = File::open(self.values.join(format!("{:08}.values", extent.file)))?;
        if file.metadata()?.len() < extent.end() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let mut value = vec![0; extent.bytes as usize];
        file.read_exact_at(&mut value, extent.offset.into())?;
        Ok(value.into())
    }

    fn pair(&self, (key, slot): (Bytes, Bytes)) -> Result<(Bytes, Bytes), EngineError> {
        Ok((key, self.value(&slot)?))
    }
}

impl Engine for ReadOnlyLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.index
            .get(key)?
            .map(|slot| self.value(&slot))
            .transpose()
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        let pairs = self.index.scan(range).map(|entry| self.pair(entry?));
        Box::new(pairs.scan(false, |has_failed, pair| {
            (!std::mem::replace(has_failed, pair.is_err())).then_some(pair)
        }))
    }

    fn lengths(
        &self,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), EngineError> {
        for entry in self.index.scan(range) {
            let (key, slot) = entry?;
            visit(&key, Slot::decode(&slot)?.location().packed().bytes.into());
        }
        Ok(())
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.index
            .last(range)?
            .map(|entry| self.pair(entry))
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

fn read_sled_within(
    dir: &Path,
    has_values: bool,
    timeout: Duration,
) -> Result<(Image, bool), EngineError> {
    let (sender, receiver) = mpsc::channel();
    let dir = dir.to_owned();
    thread::Builder::new().spawn(move || drop(sender.send(read_sled(&dir, has_values))))?;
    let answer = receiver.recv_timeout(timeout);
    answer.map_err(|_| EngineError::Corrupt("sled does not finish reading it".into()))?
}

/// The entries that can be reached from either end, and whether those are all.
fn read_sled(dir: &Path, has_values: bool) -> Result<(Image, bool), EngineError> {
    let sled = SledEngine::open(dir, &SledOptions::default())?;
    let mut batch = Batch::default();
    let slot = |stored| {
        if has_values {
            Slot::Inline(stored).encode()
        } else {
            stored
        }
    };
    let is_complete = sled.scan((Unbounded, Unbounded)).all(|entry| {
        entry
            .map(|(key, stored)| batch.put(key, slot(stored)))
            .is_ok()
    });
    let mut end: Option<Bytes> = None;
    while !is_complete
        && let Ok(Some((key, stored))) =
            sled.last((Unbounded, end.as_deref().map_or(Unbounded, Excluded)))
    {
        end = Some(key.clone());
        batch.put(key, slot(stored));
    }
    let index = MemEngine::default();
    index.batch(&batch)?;
    Ok((Image::scan(Arc::new(index), Source::Memory)?, is_complete))
}

/// Returns the number of bytes copied. Skips `conf`, which sled recreates, so that damage there
/// does not matter.
fn copy_sled(from: &Path, to: &Path, with_snapshot: bool) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in unless_damaged(fs::read_dir(from))?
        .into_iter()
        .flatten()
        .map_while(Result::ok)
    {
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
                sled_bits::correct_file(&target)?;
            }
        }
    }
    Ok(bytes)
}

/// Returns the number of bytes copied. Unreadable pages become zeros, which fail their checksum.
fn copy_file(from: &Path, to: &Path) -> io::Result<u64> {
    let Some(original) = unless_damaged(File::open(from))? else {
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

/// A file that only another user may read is not lost.
fn unless_damaged<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error),
        opened => Ok(opened.ok()),
    }
}
