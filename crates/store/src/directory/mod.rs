//! The directory of a store, and which generation of the data is live. A generation is one complete
//! copy of the data, and installing a snapshot creates the next one.
//!
//! ```text
//! <dir>/LOCK              locked while a process has the store open
//! <dir>/CURRENT           names the live generation and its durable index
//! <dir>/VERIFY            exists if the next open has to read everything, because damage was found
//! <dir>/generation-N/     an engine: values/, MANIFEST and index-N/, see `engine::value_log`
//! ```
//!
//! A store of format 2, whose engine was sled alone, is copied into a new generation when it is
//! opened. A store of format 3 stays in that format, so that release 0.1.1 can still open it, until
//! [`StoreDir::upgrade`] is called.
//!
//! `CURRENT` is replaced by an atomic rename, synced before and after, so a crash leaves either the
//! old text or the new one. All other generations are abandoned, and removed once the next open has
//! verified the live one.

mod disk_usage;
mod recovery;

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Instant,
};

use kv_process::durable;
use kv_wal::incidents::{self, record_if_failed};
use parking_lot::Mutex;

use crate::{
    current::{
        CurrentGeneration, FIRST_GENERATION, NEWEST_FORMAT, StoreFormat, UNCOMPRESSED_FORMAT,
        parse_current, write_current,
    },
    engine::{
        CLOSE_POLL_INTERVAL, CLOSE_TIMEOUT, Engine, EngineError, MemEngine, SledOptions, ValueLog,
    },
    error::OpenError,
    load::ENGINE_SCHEMA,
    options::MaintenanceThresholds,
    sim::SimDir,
};

const VERIFY_MARKER: &str = "VERIFY";

/// Accepts or rejects the contents of an engine, without changing them.
pub(crate) type VerifyFn<'a, T> = &'a dyn Fn(&dyn Engine) -> Result<T, EngineError>;

/// A [`VerifyFn`] for a new engine, which has nothing to verify.
fn accept_any_contents(_: &dyn Engine) -> Result<(), EngineError> {
    Ok(())
}

/// Where generations are stored.
#[derive(Debug)]
pub(crate) enum StoreDir {
    /// In memory, until they are dropped.
    Memory,
    /// In a directory.
    Disk(DiskDir),
    /// In a simulated directory.
    Simulated(SimDir),
}

/// An open store directory.
#[derive(Debug)]
pub(crate) struct DiskDir {
    dir: PathBuf,
    sled_options: SledOptions,
    current: Mutex<CurrentGeneration>,
    /// Changed only while `current` is locked.
    format: StoreFormat,
    /// The format that `CURRENT` named at the start; `None` if that file was missing or damaged.
    format_at_open: Option<u32>,
    /// Closing the file unlocks it.
    _lock: File,
}

/// The directory of a generation. If the generation is marked as abandoned, dropping this deletes
/// the files.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(crate) number: u64,
    /// `None` for a store in memory or in a simulated directory.
    dir: Option<PathBuf>,
    is_abandoned: AtomicBool,
}

impl Generation {
    fn in_memory(number: u64, is_abandoned: bool) -> Generation {
        Generation {
            number,
            dir: None,
            is_abandoned: is_abandoned.into(),
        }
    }

    pub(crate) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    fn clear_abandoned(&self) {
        self.is_abandoned.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if let Some(dir) = &self.dir
            && self.is_abandoned()
            && let Err(error) = fs::remove_dir_all(dir)
        {
            // The next open removes the remaining files.
            incidents::warn(dir, format!("cannot remove an old generation: {error}"));
        }
    }
}

impl StoreDir {
    /// Locks a directory, which is created in `format_if_created` if it is missing.
    pub(crate) fn open(
        dir: &Path,
        sled_options: SledOptions,
        format_if_created: u32,
    ) -> Result<StoreDir, OpenError> {
        // `UNCOMPRESSED_FORMAT` is format 3.
        assert!(
            (UNCOMPRESSED_FORMAT..=NEWEST_FORMAT).contains(&format_if_created),
            "format {format_if_created} cannot be written"
        );

        let from_io_error = |error: io::Error| open_error(dir, error.into());
        fs::create_dir_all(dir).map_err(from_io_error)?;
        let lock = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join("LOCK"))
            .map_err(from_io_error)?;
        lock_with_retries(&lock).map_err(|error| match error {
            TryLockError::WouldBlock => OpenError::Locked {
                dir: dir.to_owned(),
            },
            TryLockError::Error(error) => from_io_error(error),
        })?;

        // `None` if `CURRENT` is damaged or lost. Recovery then searches for the live generation.
        let current_file = match fs::read(dir.join("CURRENT")) {
            Ok(text) => match parse_current(dir, &text) {
                Err(OpenError::Damaged { .. }) => None,
                parsed => Some(parsed?),
            },
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(from_io_error(error));
            }
            // Neither `CURRENT` nor a generation exists: this is a new store.
            Err(_) if list_generations(dir).map_err(from_io_error)?.is_empty() => {
                sync_parent(dir).map_err(from_io_error)?;
                write_current(dir, format_if_created, FIRST_GENERATION).map_err(from_io_error)?;
                Some((format_if_created, FIRST_GENERATION))
            }
            Err(_) => None,
        };

        // Without `CURRENT`, the format is unknown. The newest format is assumed, which also covers
        // a store in format 3. `FIRST_GENERATION` is a placeholder, which recovery replaces with
        // the generation that it finds.
        let (format, current) = current_file.unwrap_or((NEWEST_FORMAT, FIRST_GENERATION));
        Ok(StoreDir::Disk(DiskDir {
            dir: dir.to_owned(),
            sled_options,
            current: Mutex::new(current),
            format: StoreFormat::new(format == NEWEST_FORMAT),
            format_at_open: current_file.map(|(format, _)| format),
            _lock: lock,
        }))
    }

    /// The contents of `CURRENT`.
    pub(crate) fn current(&self) -> CurrentGeneration {
        match self {
            StoreDir::Memory => FIRST_GENERATION,
            StoreDir::Disk(disk) => *disk.current.lock(),
            StoreDir::Simulated(dir) => dir.current(),
        }
    }

    pub(crate) fn maintenance_thresholds(&self) -> MaintenanceThresholds {
        match self {
            StoreDir::Memory | StoreDir::Disk(_) => MaintenanceThresholds::PRODUCTION,
            StoreDir::Simulated(_) => MaintenanceThresholds::SIMULATED,
        }
    }

    /// The format in which this store must be written.
    pub(crate) fn format(&self) -> StoreFormat {
        match self {
            StoreDir::Memory => {
                let is_newest = true;
                StoreFormat::new(is_newest)
            }
            StoreDir::Simulated(dir) => dir.format(),
            StoreDir::Disk(disk) => disk.format.clone(),
        }
    }

    /// Changes to the newest format. No data are rewritten, because it includes all of format 3.
    pub(crate) fn upgrade(&self) -> Result<(), EngineError> {
        let StoreDir::Disk(disk) = self else {
            self.format().upgrade();
            return Ok(());
        };

        let current = disk.current.lock();
        if !disk.format.is_newest() {
            record_if_failed(
                &disk.dir,
                "write CURRENT in",
                write_current(&disk.dir, NEWEST_FORMAT, *current),
            )?;
            disk.format.upgrade();
        }
        Ok(())
    }

    /// Whether damage was found since the store was last read completely.
    pub(crate) fn is_verification_required(&self) -> bool {
        match self {
            StoreDir::Memory => false,
            StoreDir::Simulated(dir) => dir.is_verification_required(),
            StoreDir::Disk(disk) => {
                let marker = disk.dir.join(VERIFY_MARKER);
                // If the marker cannot be examined, verifying is the safe choice.
                record_if_failed(&marker, "examine", marker.try_exists()).unwrap_or(true)
            }
        }
    }

    /// Changes the result of [`StoreDir::is_verification_required`], durably.
    pub(crate) fn set_verification_required(&self, is_required: bool) -> io::Result<()> {
        match self {
            StoreDir::Memory => {}
            StoreDir::Simulated(dir) => dir.set_verification_required(is_required),
            StoreDir::Disk(disk) => {
                if is_required {
                    File::create(disk.dir.join(VERIFY_MARKER))?;
                } else {
                    fs::remove_file(disk.dir.join(VERIFY_MARKER))?;
                }
                File::open(&disk.dir)?.sync_all()?;
            }
        }
        Ok(())
    }

    /// Opens the engine of the live generation. Nothing is deleted unless `verify` accepts it.
    pub(crate) fn open_live<T>(
        &self,
        verify: VerifyFn<'_, T>,
    ) -> Result<(Arc<dyn Engine>, Generation, T), EngineError> {
        let engine: Arc<dyn Engine> = match self {
            StoreDir::Memory => Arc::new(MemEngine::default()),
            StoreDir::Simulated(dir) => dir.open_live()?,
            StoreDir::Disk(disk) => {
                let (engine, verified) = disk.recover(verify)?;
                let number = self.current().generation;
                let generation = Generation {
                    number,
                    dir: Some(disk.generation_dir(number)),
                    is_abandoned: false.into(),
                };
                return Ok((Arc::new(engine), generation, verified));
            }
        };

        let verified = verify(&*engine)?;
        let is_abandoned = false;
        Ok((
            engine,
            Generation::in_memory(self.current().generation, is_abandoned),
            verified,
        ))
    }

    /// Creates an engine for a new generation, which is marked as abandoned until
    /// [`StoreDir::switch_generation`].
    pub(crate) fn create_next_generation(
        &self,
    ) -> Result<(Arc<dyn Engine>, Generation), EngineError> {
        let is_abandoned = true;
        let disk = match self {
            StoreDir::Memory => {
                return Ok((
                    Arc::new(MemEngine::default()),
                    Generation::in_memory(0, is_abandoned),
                ));
            }
            StoreDir::Simulated(dir) => {
                let number = dir.next_generation();
                return Ok((
                    dir.engine(number),
                    Generation::in_memory(number, is_abandoned),
                ));
            }
            StoreDir::Disk(disk) => disk,
        };

        let last_number = list_generations(&disk.dir)?
            .into_iter()
            .map(|(number, _)| number)
            .max();
        // Abandoned generations may still exist, so their numbers are skipped too.
        let number = last_number.unwrap_or(0).max(disk.current.lock().generation) + 1;
        let dir = disk.generation_dir(number);

        // Marked as abandoned before anything is written, so that a failure leaves nothing behind.
        let generation = Generation {
            number,
            dir: Some(dir.clone()),
            is_abandoned: is_abandoned.into(),
        };
        record_if_failed(&dir, "create", fs::create_dir(&dir))?;
        let (engine, ()) = disk.open_engine(number, &accept_any_contents)?;
        Ok((Arc::new(engine), generation))
    }

    /// Makes a generation the live one. `durable_index` is the log index up to which it is durable.
    pub(crate) fn switch_generation(
        &self,
        generation: &Generation,
        durable_index: u64,
    ) -> Result<(), EngineError> {
        let next = CurrentGeneration {
            generation: generation.number,
            durable_index,
        };

        // Protect the generation from deletion first, because even a write that fails may have made
        // `CURRENT` point to it.
        generation.clear_abandoned();
        match self {
            StoreDir::Memory => {}
            StoreDir::Simulated(dir) => dir.set_current(next)?,
            StoreDir::Disk(disk) => {
                let mut current = disk.current.lock();
                disk.save_current(next)?;
                *current = next;
            }
        }
        Ok(())
    }

    /// Records the durable index of a generation, unless it is no longer the live one.
    pub(crate) fn record_durable(
        &self,
        generation: &Generation,
        durable_index: u64,
    ) -> Result<(), EngineError> {
        // The new contents of `CURRENT`; `None` if they stay the same.
        let with_new_durable_index = |current: CurrentGeneration| {
            let is_newer =
                current.generation == generation.number && current.durable_index < durable_index;
            is_newer.then_some(CurrentGeneration {
                durable_index,
                ..current
            })
        };

        match self {
            StoreDir::Memory => {}
            StoreDir::Simulated(dir) => {
                if let Some(next) = with_new_durable_index(dir.current()) {
                    dir.set_current(next)?;
                }
            }
            StoreDir::Disk(disk) => {
                let mut current = disk.current.lock();
                if let Some(next) = with_new_durable_index(*current) {
                    disk.save_current(next)?;
                    *current = next;
                }
            }
        }
        Ok(())
    }
}

impl DiskDir {
    fn save_current(&self, current: CurrentGeneration) -> io::Result<()> {
        let written = write_current(&self.dir, self.format.version(), current);
        record_if_failed(&self.dir, "write CURRENT in", written)
    }

    fn generation_dir(&self, number: u64) -> PathBuf {
        self.dir.join(format!("generation-{number}"))
    }

    /// Opens or creates the engine of a generation, and makes the name of its directory durable.
    fn open_engine<T>(
        &self,
        number: u64,
        verify: VerifyFn<'_, T>,
    ) -> Result<(ValueLog, T), EngineError> {
        let opened = ValueLog::open_verified(
            &self.generation_dir(number),
            &self.sled_options,
            ENGINE_SCHEMA,
            verify,
        )?;
        record_if_failed(
            &self.dir,
            "sync",
            File::open(&self.dir).and_then(|dir| dir.sync_all()),
        )?;
        Ok(opened)
    }
}

/// Makes the name of a directory durable.
fn sync_parent(dir: &Path) -> io::Result<()> {
    File::open(dir.join(".."))?.sync_all()
}

/// Locks the file. An earlier store of this process may take a moment to close.
fn lock_with_retries(lock: &File) -> Result<(), TryLockError> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(CLOSE_POLL_INTERVAL)
            }
            result => return result,
        }
    }
}

/// Converts an error from opening an engine.
pub(crate) fn open_error(dir: &Path, error: EngineError) -> OpenError {
    let dir = dir.to_owned();
    match error {
        EngineError::Locked(_) => OpenError::Locked { dir },
        EngineError::NotWritable(reason) => OpenError::NotWritable { dir, reason },
        EngineError::NoSpace { free_bytes, .. } => OpenError::NoSpace { dir, free_bytes },
        EngineError::Corrupt(reason) => OpenError::Damaged { dir, reason },
        EngineError::SpaceRanOut(_) => OpenError::NoSpace { dir, free_bytes: 0 },
        EngineError::Io(reason) | EngineError::Stopped(reason) => OpenError::Io { dir, reason },
    }
}

/// Renames a store directory to the first free `<dir>.damaged-N`.
pub(crate) fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let parent = dir.parent().unwrap_or(Path::new("."));
    let name = dir
        .file_name()
        .ok_or_else(|| io::Error::other("the directory has no name"))?;

    let mut number = 1;
    loop {
        let mut target = name.to_owned();
        target.push(format!(".damaged-{number}"));
        let target = parent.join(target);
        if !target.try_exists()? {
            fs::rename(dir, &target)?;
            durable::sync_dir(parent)?;
            return Ok(target);
        }
        number += 1;
    }
}

/// The existing generations and their numbers, the oldest first.
fn list_generations(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut dirs = Vec::new();
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in record_if_failed(dir, "list", entries)? {
        let name = entry.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix("generation-")?.parse().ok());
        if let Some(number) = number {
            dirs.push((number, entry.path()));
        }
    }

    dirs.sort();
    Ok(dirs)
}
