//! Opens the engine in three steps: read both copies of the index, let the caller verify a state,
//! and only then change files.
//!
//! Usually the manifest has the digest of sled's state, and there is one candidate. Otherwise
//! either may be damaged or out of date: sled drops everything behind a record that it cannot read,
//! and releases before 0.1.3 write no manifest. Then the one that is further ahead is tried first.
//!
//! sled modifies its files when it opens them. Unless the manifest is intact, sled is therefore
//! opened on a copy.

use std::{cmp::Reverse, collections::BTreeMap, ops::Bound, path::Path, sync::Arc};

use kv_wal::{Disk, RealDisk};
use parking_lot::{Mutex, RwLock};

use super::{
    Engine, EngineError, Guard, Schema, SledOptions, ValueLog, ValueLogOptions,
    files::{self, Files},
    image::{Image, Recent, Source},
    indexes::{Indexes, SledIndexes},
    manifest::Manifest,
    slot::Location,
    writer_state::WriterState,
};
use crate::engine::MemEngine;

/// An index up to this size is rebuilt at once, and a larger one in the background.
const REBUILT_AT_ONCE_BYTES: u64 = 256 << 10;

/// Everything that an engine keeps on disk.
pub(super) struct Parts {
    pub(super) values: Arc<dyn Disk>,
    /// The directory that contains the manifest.
    pub(super) directory: Arc<dyn Disk>,
    pub(super) indexes: Arc<dyn Indexes>,
    pub(super) options: ValueLogOptions,
}

impl ValueLog {
    /// Opens the engine in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// As [`SledEngine::open`](crate::SledEngine::open), and [`EngineError::Corrupt`] if the index
    /// refers to missing values.
    pub fn open(dir: &Path, options: &SledOptions) -> Result<ValueLog, EngineError> {
        let verify = |log: &ValueLog| log.files.damage().next().map_or(Ok(()), Err);
        Ok(Parts::real(dir, options, Schema::NONE)?.open(verify)?.0)
    }

    /// Opens the best state that `verify` accepts, which must only read. If there is none, no data
    /// has changed. Values can be missing from their files: reading those fails.
    pub(crate) fn open_verified<T>(
        dir: &Path,
        options: &SledOptions,
        schema: Schema,
        verify: impl Fn(&dyn Engine) -> Result<T, EngineError>,
    ) -> Result<(ValueLog, T), EngineError> {
        Parts::real(dir, options, schema)?.open(|log| verify(log))
    }

    /// Records an I/O error for the node's status. Corruption is not recorded, because a power cut
    /// can corrupt sled on a healthy disk.
    pub(super) fn absorb(&self, error: EngineError) {
        if matches!(error, EngineError::Io(_)) {
            *self.absorbed_error.lock() = Some(error);
        }
    }

    /// An index that is out of date names files that were cleaned since, and takes their moved
    /// values for garbage. So a file only counts as lost if both copies name it.
    fn check_files(&self) -> Result<(), EngineError> {
        let is_confirmed = self.writer.lock().is_confirmed;
        self.files
            .damage()
            .next()
            .filter(|_| !is_confirmed)
            .map_or(Ok(()), Err)
    }

    /// Makes a verified state durable in both copies of the index, and then removes what it does
    /// not need.
    fn adopt(&self, source: Source) -> Result<(), EngineError> {
        let writer = &mut *self.writer.lock();
        if source == Source::SledCopy {
            tracing::info!(
                "the store's manifest is missing or incomplete: writing it from the index"
            );
            self.sync_index()?;
            self.indexes.switch()?;
        }
        // A process that was killed may not have synced these.
        writer.manifest.as_ref().map_or(Ok(()), Manifest::sync)?;
        self.directory.sync_dir()?;
        writer.is_adopted = true;
        match self.complete(writer) {
            // Reads need none of it, and the background work continues once there is space.
            Err(EngineError::NoSpace { .. }) => Ok(()),
            completed => completed,
        }
    }

    fn complete(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        Manifest::remove_next(&*self.directory)?;
        self.commit(writer)?;
        while writer.wants_rebuild && writer.index_bytes <= REBUILT_AT_ONCE_BYTES {
            self.rebuild(writer)?;
        }
        self.remove_unused(writer)
    }

    /// Removes value files and indexes that an earlier process has left.
    pub(super) fn remove_unused(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        self.commit(writer)?;
        self.files.remove_unused(|| self.sync_index())?;
        self.indexes.remove_unused()
    }
}

impl Parts {
    fn real(dir: &Path, options: &SledOptions, schema: Schema) -> Result<Parts, EngineError> {
        Ok(Parts {
            directory: Arc::new(RealDisk::new(dir)?),
            values: Arc::new(RealDisk::new(dir.join("values"))?),
            indexes: Arc::new(SledIndexes::new(dir, options.clone())),
            options: ValueLogOptions {
                schema,
                ..ValueLogOptions::default()
            },
        })
    }

    pub(super) fn open<T>(
        &self,
        verify: impl Fn(&ValueLog) -> Result<T, EngineError>,
    ) -> Result<(ValueLog, T), EngineError> {
        let mut errors = Vec::new();
        let mut candidates = self.candidates(&mut errors)?.into_iter();
        while let Some((log, source)) = candidates.next() {
            match log.check_files().and_then(|()| verify(&log)) {
                Ok(verified) => {
                    drop(candidates);
                    for error in errors {
                        tracing::warn!(
                            "restoring one copy of the store's index from the other: {error}"
                        );
                        log.absorb(error);
                    }
                    log.adopt(source)?;
                    return Ok((log, verified));
                }
                Err(error @ EngineError::Corrupt(_)) => errors.insert(0, error),
                Err(error) => return Err(error),
            }
        }
        // A copy that could not be read may be intact.
        let cause = errors
            .into_iter()
            .min_by_key(|error| matches!(error, EngineError::Corrupt(_)));
        Err(cause.unwrap_or_else(|| {
            EngineError::Corrupt("there are values, but no index of them".into())
        }))
    }

    /// Engines that only read, the most promising first. `errors` gets the reasons why there are no
    /// others.
    pub(super) fn candidates(
        &self,
        errors: &mut Vec<EngineError>,
    ) -> Result<Vec<(ValueLog, Source)>, EngineError> {
        let mut recent = Recent::default();
        let manifest = Manifest::read(&*self.directory, |record| {
            recent.push(record);
            Ok(())
        });
        let manifest = tolerate(manifest, errors)?;
        let sled = tolerate(self.read_sled(manifest.is_some(), &recent), errors)?;
        let is_confirmed = sled.as_ref().is_some_and(|image| image.is_confirmed);
        let mut images = Vec::from_iter(sled);
        if !is_confirmed && let Some(image) = tolerate(Image::replay(&*self.directory), errors)? {
            if errors.is_empty() {
                tracing::info!(
                    "sled and the manifest differ, as after a crash or an earlier release: using the later state"
                );
            }
            images.push(image);
        }
        if images.is_empty() && errors.is_empty() && files::numbers(&*self.values)?.is_empty() {
            images.push(Image::scan(Arc::new(MemEngine::default()), Source::Memory)?);
        }
        let assembled = images
            .into_iter()
            .map(|image| self.assemble(image, manifest.clone()));
        let mut candidates = assembled.collect::<Result<Vec<_>, _>>()?;
        candidates.sort_by_cached_key(|(log, source)| {
            let progress = (self.options.schema.progress)(log);
            // Only the manifest's state is verified by a digest. If that file ends early, it may
            // still be the older one.
            let is_preferred = *source == Source::Memory && (manifest.is_some() || progress > 0);
            (Reverse(progress), log.files.damage().count(), !is_preferred)
        });
        Ok(candidates)
    }

    fn read_sled(
        &self,
        is_dispensable: bool,
        recent: &Recent,
    ) -> Result<Option<Image>, EngineError> {
        let image = if is_dispensable {
            self.indexes
                .open()?
                .map(|index| Image::scan(index, Source::Sled))
        } else {
            self.indexes
                .open_copy()?
                .map(|index| Image::scan(index, Source::SledCopy))
        };
        let Some(mut image) = image.transpose()? else {
            return Ok(None);
        };
        image.catch_up(recent)?;
        Ok(Some(image))
    }

    fn assemble(
        &self,
        image: Image,
        manifest: Option<Manifest>,
    ) -> Result<(ValueLog, Source), EngineError> {
        let mut named = BTreeMap::new();
        let mut index_bytes = 0;
        for (key, location) in image.contents.locations.from(Bound::Unbounded) {
            index_bytes += location.entry_bytes(key);
            if let Location::Extent(extent) = location {
                let (live, end) = named.entry(extent.file).or_insert((0, 0));
                *live += u64::from(extent.bytes);
                *end = extent.end().max(*end);
            }
        }
        let (files, tail) = Files::open(self.values.clone(), &named)?;
        let mut writer = WriterState::new(tail, index_bytes, image.digest);
        writer.manifest = manifest.filter(|manifest| manifest.digest == Some(image.digest));
        writer.is_confirmed = image.is_confirmed;
        writer.sled_bytes = image.index.size()?.disk_bytes;
        writer.wants_rebuild = image.source == Source::Memory;
        if !image.contents.pending.is_empty() {
            writer.wrote(0);
            // sled may be behind because it is damaged. It would then accept the writes, and lose
            // them again.
            writer.wants_rebuild = true;
        }
        let log = ValueLog {
            options: self.options.clone(),
            files,
            directory: self.directory.clone(),
            contents: RwLock::new(image.contents),
            index: RwLock::new(image.index),
            is_index_damaged: false.into(),
            absorbed_error: Mutex::default(),
            writer: Mutex::new(writer),
            guard: Guard::default(),
            index_disk_bytes: 0.into(),
            index_used_bytes: 0.into(),
            indexes: self.indexes.clone(),
        };
        log.note_index_size(&log.writer.lock());
        Ok((log, image.source))
    }
}

/// Notes why one copy of the index cannot be read, unless the other one cannot help either.
fn tolerate<T>(
    read: Result<Option<T>, EngineError>,
    errors: &mut Vec<EngineError>,
) -> Result<Option<T>, EngineError> {
    read.or_else(|error| match error {
        EngineError::Locked(_) | EngineError::NotWritable(_) => Err(error),
        _ => {
            errors.push(error);
            Ok(None)
        }
    })
}
