//! Opens the engine in three steps: read both copies of the index, let the caller verify a state,
//! and only then change files.
//!
//! The index maps keys to their locations in the value files. One copy is in sled, and the other in
//! the manifest file. An `IndexImage` is a copy that has been read, and is *confirmed* if both
//! agree.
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
    Engine, EngineError, EngineSchema, FailureGuard, SledOptions, ValueLog, ValueLogOptions,
    files::{self, FileReferences, ValueFiles},
    image::{ImageSource, IndexImage, RecentRecords},
    indexes::{IndexDirs, SledIndexDirs},
    manifest::Manifest,
    slot::Location,
    writer_state::WriterState,
};
use crate::engine::MemEngine;

/// An index up to this size is rebuilt at once, and a larger one in the background.
const IMMEDIATE_REBUILD_BYTES_MAX: u64 = 256 << 10;

/// Everything that an engine keeps on disk.
pub(super) struct ValueLogStorage {
    pub(super) values_dir: Arc<dyn Disk>,
    /// The directory that contains the manifest.
    pub(super) manifest_dir: Arc<dyn Disk>,
    pub(super) index_dirs: Arc<dyn IndexDirs>,
    pub(super) options: ValueLogOptions,
}

impl ValueLog {
    /// Opens the engine in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// As [`SledEngine::open`](crate::SledEngine::open), and [`EngineError::Corrupt`] if the index
    /// refers to missing values.
    pub fn open(dir: &Path, options: &SledOptions) -> Result<ValueLog, EngineError> {
        let storage = ValueLogStorage::on_disk(dir, options, EngineSchema::NONE)?;
        let (log, ()) = storage.open(|log| log.files.check_readable())?;
        Ok(log)
    }

    /// Opens the best state that `verify` accepts. `verify` must only read. If it accepts none, no
    /// data has changed. The engine opens even if values are missing from their files, but reading
    /// those values fails.
    pub(crate) fn open_verified<T>(
        dir: &Path,
        options: &SledOptions,
        schema: EngineSchema,
        verify: impl Fn(&dyn Engine) -> Result<T, EngineError>,
    ) -> Result<(ValueLog, T), EngineError> {
        ValueLogStorage::on_disk(dir, options, schema)?.open(|log| verify(log))
    }

    /// Records an I/O error for the node's status. Corruption is not recorded, because a power cut
    /// can corrupt sled on a healthy disk.
    pub(super) fn record_recovered_error(&self, error: EngineError) {
        if matches!(error, EngineError::Io(_)) {
            *self.recovered_error.lock() = Some(error);
        }
    }

    /// Rejects an unconfirmed state that refers to a missing or short file. Its index may be out of
    /// date: it then names files that were cleaned since, and mistakes their moved values for
    /// garbage. If both copies agree, the file is really lost, and only reads of its values fail.
    fn check_files_if_unconfirmed(&self) -> Result<(), EngineError> {
        if self.writer.lock().copies_agreed_at_open {
            return Ok(());
        }
        self.files.check_readable()
    }

    /// Makes a verified state durable in both copies of the index, and then removes what it does
    /// not need.
    fn activate(&self, source: ImageSource) -> Result<(), EngineError> {
        let writer = &mut *self.writer.lock();
        if source == ImageSource::SledCopy {
            tracing::info!(
                "the store's manifest is missing or incomplete: writing it from the index"
            );
            self.sync_index()?;
            // The copy on which sled was opened replaces the original.
            self.index_dirs.switch()?;
        }

        // A process that was killed may not have synced the manifest or its directory.
        if let Some(manifest) = &writer.manifest {
            manifest.sync()?;
        }
        self.manifest_dir.sync_dir()?;

        writer.may_change_files = true;
        match self.finish_recovery(writer) {
            // Reads work even if the recovery is unfinished, and the background work completes it
            // once there is space.
            Err(EngineError::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }

    /// Brings both copies of the index up to date, and removes an earlier process's unused files.
    fn finish_recovery(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        Manifest::remove_unfinished_manifest(&*self.manifest_dir)?;
        self.commit(writer)?;
        while writer.needs_rebuild && writer.index_entry_bytes <= IMMEDIATE_REBUILD_BYTES_MAX {
            self.rebuild_step(writer)?;
        }
        self.remove_unused(writer)
    }

    /// Removes value files and indexes that are no longer used, such as an earlier process's.
    pub(super) fn remove_unused(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        self.commit(writer)?;
        self.files.remove_unused(|| self.sync_index())?;
        self.index_dirs.remove_unused()
    }
}

impl ValueLogStorage {
    fn on_disk(
        dir: &Path,
        options: &SledOptions,
        schema: EngineSchema,
    ) -> Result<ValueLogStorage, EngineError> {
        Ok(ValueLogStorage {
            manifest_dir: Arc::new(RealDisk::new(dir)?),
            values_dir: Arc::new(RealDisk::new(dir.join("values"))?),
            index_dirs: Arc::new(SledIndexDirs::new(dir, options.clone())),
            options: ValueLogOptions {
                schema,
                ..ValueLogOptions::default()
            },
        })
    }

    /// Opens the first candidate that `verify` accepts.
    pub(super) fn open<T>(
        &self,
        verify: impl Fn(&ValueLog) -> Result<T, EngineError>,
    ) -> Result<(ValueLog, T), EngineError> {
        let mut errors = Vec::new();
        let mut candidates = self.open_candidates(&mut errors)?.into_iter();
        while let Some((log, source)) = candidates.next() {
            match log.check_files_if_unconfirmed().and_then(|()| verify(&log)) {
                Ok(verified) => {
                    drop(candidates);
                    for error in errors {
                        tracing::warn!(
                            "restoring one copy of the store's index from the other: {error}"
                        );
                        log.record_recovered_error(error);
                    }
                    log.activate(source)?;
                    return Ok((log, verified));
                }
                // Among corruption errors, the first in the list is reported.
                Err(error @ EngineError::Corrupt(_)) => errors.insert(0, error),
                Err(error) => return Err(error),
            }
        }

        // A copy that could not be read may be intact, so report corruption only if there is no
        // other error.
        let is_corruption = |error: &EngineError| matches!(error, EngineError::Corrupt(_));
        let cause = errors.into_iter().min_by_key(is_corruption);
        Err(cause.unwrap_or_else(|| {
            EngineError::Corrupt("there are values, but no index of them".into())
        }))
    }

    /// One engine for each usable copy of the index, the most promising first. They must only be
    /// read until `activate` is called. `errors` gets the reasons why a copy is unusable.
    pub(super) fn open_candidates(
        &self,
        errors: &mut Vec<EngineError>,
    ) -> Result<Vec<(ValueLog, ImageSource)>, EngineError> {
        let mut recent_records = RecentRecords::default();
        let manifest = Manifest::read(&*self.manifest_dir, |record| {
            recent_records.push(record);
            Ok(())
        });
        let manifest = collect_recoverable_error(manifest, errors)?;

        let sled_image =
            collect_recoverable_error(self.read_sled(manifest.is_some(), &recent_records), errors)?;
        let is_confirmed = sled_image.as_ref().is_some_and(|image| image.is_confirmed);
        let mut images = Vec::from_iter(sled_image);
        // The manifest is a separate candidate only if it has not confirmed sled's state.
        if !is_confirmed
            && let Some(image) =
                collect_recoverable_error(IndexImage::from_manifest(&*self.manifest_dir), errors)?
        {
            if errors.is_empty() {
                tracing::info!(
                    "sled and the manifest differ, as after a crash or an earlier release: using the later state"
                );
            }
            images.push(image);
        }

        // Nothing is stored yet: this is a new engine.
        if images.is_empty()
            && errors.is_empty()
            && files::list_file_numbers(&*self.values_dir)?.is_empty()
        {
            images.push(IndexImage::from_index(
                Arc::new(MemEngine::default()),
                ImageSource::InMemory,
            )?);
        }

        let results = images
            .into_iter()
            .map(|image| self.engine_from_image(image, manifest.clone()));
        let mut candidates = results.collect::<Result<Vec<_>, _>>()?;
        // The newest state first, and then the one with fewer damaged value files.
        candidates.sort_by_cached_key(|(log, source)| {
            // A number that grows with each batch that was written; 0 if it is unknown.
            let progress = (self.options.schema.progress)(log);
            let damaged_file_count = log.files.damage_errors().count();
            // The manifest's state wins a tie, because only it is verified by a digest. But if the
            // manifest is incomplete and its progress is unknown, it may be older than sled's.
            let is_from_manifest = *source == ImageSource::InMemory;
            let may_be_outdated = manifest.is_none() && progress == 0;
            let wins_tie = is_from_manifest && !may_be_outdated;
            (Reverse(progress), damaged_file_count, Reverse(wins_tie))
        });
        Ok(candidates)
    }

    /// Reads sled's state, and adds the commits in `recent_records` that it has missed.
    fn read_sled(
        &self,
        has_intact_manifest: bool,
        recent_records: &RecentRecords,
    ) -> Result<Option<IndexImage>, EngineError> {
        let image = if has_intact_manifest {
            self.index_dirs
                .open()?
                .map(|index| IndexImage::from_index(index, ImageSource::Sled))
        } else {
            self.index_dirs
                .open_copy()?
                .map(|index| IndexImage::from_index(index, ImageSource::SledCopy))
        };

        let Some(mut image) = image.transpose()? else {
            return Ok(None);
        };
        image.catch_up(recent_records)?;
        Ok(Some(image))
    }

    fn engine_from_image(
        &self,
        image: IndexImage,
        manifest: Option<Manifest>,
    ) -> Result<(ValueLog, ImageSource), EngineError> {
        let mut referenced = BTreeMap::<u32, FileReferences>::new();
        let mut index_entry_bytes = 0;
        for (key, location) in image.memory_index.locations.iter_from(Bound::Unbounded) {
            index_entry_bytes += location.entry_bytes(key);
            if let Location::Extent(extent) = location {
                let references = referenced.entry(extent.file).or_default();
                references.live_bytes += u64::from(extent.bytes);
                references.end_offset = extent.end().max(references.end_offset);
            }
        }
        let (files, appender) = ValueFiles::open(self.values_dir.clone(), &referenced)?;

        let mut writer = WriterState::new(appender, index_entry_bytes, image.digest);
        // A manifest that describes another state cannot be appended to, and must be replaced.
        writer.manifest = manifest.filter(|manifest| manifest.digest == Some(image.digest));
        writer.copies_agreed_at_open = image.is_confirmed;
        writer.sled_disk_bytes = image.index.size()?.disk_bytes;
        // An index that is only in memory must be copied into a new sled database.
        writer.needs_rebuild = image.source == ImageSource::InMemory;
        if !image.memory_index.pending.is_empty() {
            // These are the commits that sled has missed. Recording a write makes the next commit
            // store them.
            let written_bytes = 0;
            writer.record_pending_write(written_bytes);
            // sled may be behind because it is damaged. It would then accept the writes, and lose
            // them again.
            writer.needs_rebuild = true;
        }

        let log = ValueLog {
            options: self.options.clone(),
            files,
            manifest_dir: self.manifest_dir.clone(),
            memory_index: RwLock::new(image.memory_index),
            index: RwLock::new(image.index),
            is_index_damaged: false.into(),
            recovered_error: Mutex::default(),
            writer: Mutex::new(writer),
            guard: FailureGuard::default(),
            index_disk_bytes: 0.into(),
            index_used_bytes: 0.into(),
            index_dirs: self.index_dirs.clone(),
        };
        log.update_index_size(&log.writer.lock());
        Ok((log, image.source))
    }
}

/// If one copy of the index could not be read, adds the error to `errors` and returns `None`. An
/// error that also affects the other copy is returned instead.
fn collect_recoverable_error<T>(
    result: Result<Option<T>, EngineError>,
    errors: &mut Vec<EngineError>,
) -> Result<Option<T>, EngineError> {
    result.or_else(|error| match error {
        EngineError::Locked(_) | EngineError::NotWritable(_) => Err(error),
        _ => {
            errors.push(error);
            Ok(None)
        }
    })
}
