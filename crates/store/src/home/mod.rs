//! The directory of a store, and which generation of the data is live.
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
//! [`Home::upgrade`] is called.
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

use kv_wal::internals::incidents::{self, noted};
use parking_lot::Mutex;

use crate::{
    current::{Current, FIRST, FORMAT, Format, PLAIN_FORMAT, parse, write},
    engine::{
        CLOSING_POLL, CLOSING_WAIT_MAX, Engine, EngineError, MemEngine, SledOptions, ValueLog,
    },
    error::OpenError,
    load::SCHEMA,
    options::Tuning,
    sim::SimDir,
};

const VERIFY: &str = "VERIFY";

/// Accepts or rejects the contents of an engine, without changing them.
pub(crate) type Verify<'a, T> = &'a dyn Fn(&dyn Engine) -> Result<T, EngineError>;

/// Where generations are stored.
#[derive(Debug)]
pub(crate) enum Home {
    /// In memory, until they are dropped.
    Memory,
    /// In a directory.
    Disk(DiskHome),
    /// In a simulated directory.
    Simulated(SimDir),
}

/// An open store directory.
#[derive(Debug)]
pub(crate) struct DiskHome {
    dir: PathBuf,
    sled: SledOptions,
    current: Mutex<Current>,
    /// Changed only while `current` is locked.
    format: Format,
    /// The format that `CURRENT` named at the start; `None` if that file was missing or damaged.
    found_format: Option<u32>,
    /// Closing the file unlocks it.
    _lock: File,
}

/// The directory of a generation. If the generation is marked as abandoned, dropping this deletes
/// the files.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(crate) number: u64,
    dir: Option<PathBuf>,
    abandoned: AtomicBool,
}

impl Generation {
    fn in_memory(number: u64, abandoned: bool) -> Generation {
        Generation {
            number,
            dir: None,
            abandoned: abandoned.into(),
        }
    }

    pub(crate) fn abandon(&self) {
        self.abandoned.store(true, Ordering::Relaxed);
    }

    fn keep(&self) {
        self.abandoned.store(false, Ordering::Relaxed);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Relaxed)
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if let Some(dir) = &self.dir
            && self.is_abandoned()
            && let Err(error) = fs::remove_dir_all(dir)
        {
            // The next open removes what is left.
            incidents::warn(dir, format!("cannot remove an old generation: {error}"));
        }
    }
}

impl Home {
    /// Locks a directory, which is created in `new_format` if it is missing.
    pub(crate) fn open(dir: &Path, sled: SledOptions, new_format: u32) -> Result<Home, OpenError> {
        assert!(
            (PLAIN_FORMAT..=FORMAT).contains(&new_format),
            "format {new_format} cannot be written"
        );
        let failed = |error: io::Error| open_error(dir, error.into());
        fs::create_dir_all(dir).map_err(failed)?;
        let lock = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join("LOCK"))
            .map_err(failed)?;
        lock_when_closed(&lock).map_err(|error| match error {
            TryLockError::WouldBlock => OpenError::Locked {
                dir: dir.to_owned(),
            },
            TryLockError::Error(error) => failed(error),
        })?;
        let found = match fs::read(dir.join("CURRENT")) {
            Ok(text) => match parse(dir, &text) {
                Err(OpenError::Damaged { .. }) => None,
                parsed => Some(parsed?),
            },
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Err(_) if generations(dir).map_err(failed)?.is_empty() => {
                sync_parent(dir).map_err(failed)?;
                write(dir, new_format, FIRST).map_err(failed)?;
                Some((new_format, FIRST))
            }
            Err(_) => None,
        };
        // The newest format includes format 3, so it is right for both.
        let (format, current) = found.unwrap_or((FORMAT, FIRST));
        Ok(Home::Disk(DiskHome {
            dir: dir.to_owned(),
            sled,
            current: Mutex::new(current),
            format: Format::new(format == FORMAT),
            found_format: found.map(|(format, _)| format),
            _lock: lock,
        }))
    }

    /// The contents of `CURRENT`.
    pub(crate) fn current(&self) -> Current {
        match self {
            Home::Memory => FIRST,
            Home::Disk(home) => *home.current.lock(),
            Home::Simulated(dir) => dir.current(),
        }
    }

    pub(crate) fn tuning(&self) -> Tuning {
        match self {
            Home::Memory | Home::Disk(_) => Tuning::REAL,
            Home::Simulated(_) => Tuning::SIMULATED,
        }
    }

    /// What may be written here.
    pub(crate) fn format(&self) -> Format {
        match self {
            Home::Memory => Format::new(true),
            Home::Simulated(dir) => dir.format(),
            Home::Disk(home) => home.format.clone(),
        }
    }

    /// Changes to the current format, which includes all of format 3.
    pub(crate) fn upgrade(&self) -> Result<(), EngineError> {
        let Home::Disk(home) = self else {
            self.format().upgrade();
            return Ok(());
        };
        let current = home.current.lock();
        if !home.format.is_current() {
            noted(
                &home.dir,
                "write CURRENT in",
                write(&home.dir, FORMAT, *current),
            )?;
            home.format.upgrade();
        }
        Ok(())
    }

    /// Whether damage was found since the store was last read completely.
    pub(crate) fn is_distrusted(&self) -> bool {
        match self {
            Home::Memory => false,
            Home::Simulated(dir) => dir.is_distrusted(),
            Home::Disk(home) => {
                let marker = home.dir.join(VERIFY);
                noted(&marker, "examine", marker.try_exists()).unwrap_or(true)
            }
        }
    }

    /// Changes the answer of [`Home::is_distrusted`], durably.
    pub(crate) fn set_distrusted(&self, distrusted: bool) -> io::Result<()> {
        match self {
            Home::Memory => {}
            Home::Simulated(dir) => dir.set_distrusted(distrusted),
            Home::Disk(home) => {
                if distrusted {
                    File::create(home.dir.join(VERIFY))?;
                } else {
                    fs::remove_file(home.dir.join(VERIFY))?;
                }
                File::open(&home.dir)?.sync_all()?;
            }
        }
        Ok(())
    }

    /// Opens the engine of the live generation. Nothing is deleted unless `verify` accepts it.
    pub(crate) fn open_live<T>(
        &self,
        verify: Verify<'_, T>,
    ) -> Result<(Arc<dyn Engine>, Generation, T), EngineError> {
        let engine: Arc<dyn Engine> = match self {
            Home::Memory => Arc::new(MemEngine::default()),
            Home::Simulated(dir) => dir.open_live()?,
            Home::Disk(home) => {
                let (engine, verified) = home.recover(verify)?;
                let number = self.current().generation;
                let generation = Generation {
                    number,
                    dir: Some(home.generation_dir(number)),
                    abandoned: false.into(),
                };
                return Ok((Arc::new(engine), generation, verified));
            }
        };
        let verified = verify(&*engine)?;
        Ok((
            engine,
            Generation::in_memory(self.current().generation, false),
            verified,
        ))
    }

    /// Creates an engine for a new generation, which is marked as abandoned until [`Home::switch`].
    pub(crate) fn create_next(&self) -> Result<(Arc<dyn Engine>, Generation), EngineError> {
        let home = match self {
            Home::Memory => {
                return Ok((
                    Arc::new(MemEngine::default()),
                    Generation::in_memory(0, true),
                ));
            }
            Home::Simulated(dir) => {
                let number = dir.next_generation();
                return Ok((dir.engine(number), Generation::in_memory(number, true)));
            }
            Home::Disk(home) => home,
        };
        let last = generations(&home.dir)?
            .into_iter()
            .map(|(number, _)| number)
            .max();
        let number = last.unwrap_or(0).max(home.current.lock().generation) + 1;
        let dir = home.generation_dir(number);
        // Marked as abandoned before anything is written, so that a failure leaves nothing behind.
        let generation = Generation {
            number,
            dir: Some(dir.clone()),
            abandoned: true.into(),
        };
        noted(&dir, "create", fs::create_dir(&dir))?;
        Ok((
            Arc::new(home.open_engine(number, &|_| Ok(()))?.0),
            generation,
        ))
    }

    /// Makes a generation the live one, with `durable_index` as its durable index.
    pub(crate) fn switch(&self, to: &Generation, durable_index: u64) -> Result<(), EngineError> {
        let next = Current {
            generation: to.number,
            durable_index,
        };
        // Before the write, which may replace `CURRENT` even if it fails.
        to.keep();
        match self {
            Home::Memory => {}
            Home::Simulated(dir) => dir.set_current(next)?,
            Home::Disk(home) => {
                let mut current = home.current.lock();
                home.write(next)?;
                *current = next;
            }
        }
        Ok(())
    }

    /// Records the durable index of a generation, unless it is no longer the live one.
    pub(crate) fn record_durable(
        &self,
        of: &Generation,
        durable_index: u64,
    ) -> Result<(), EngineError> {
        let newer = |current: Current| {
            let is_newer = current.generation == of.number && current.durable_index < durable_index;
            is_newer.then_some(Current {
                durable_index,
                ..current
            })
        };
        match self {
            Home::Memory => {}
            Home::Simulated(dir) => {
                if let Some(next) = newer(dir.current()) {
                    dir.set_current(next)?;
                }
            }
            Home::Disk(home) => {
                let mut current = home.current.lock();
                if let Some(next) = newer(*current) {
                    home.write(next)?;
                    *current = next;
                }
            }
        }
        Ok(())
    }
}

impl DiskHome {
    fn write(&self, current: Current) -> io::Result<()> {
        let written = write(&self.dir, self.format.version(), current);
        noted(&self.dir, "write CURRENT in", written)
    }

    fn generation_dir(&self, number: u64) -> PathBuf {
        self.dir.join(format!("generation-{number}"))
    }

    fn open_engine<T>(
        &self,
        number: u64,
        verify: Verify<'_, T>,
    ) -> Result<(ValueLog, T), EngineError> {
        let opened =
            ValueLog::open_verified(&self.generation_dir(number), &self.sled, SCHEMA, verify)?;
        noted(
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
fn lock_when_closed(lock: &File) -> Result<(), TryLockError> {
    let deadline = Instant::now() + CLOSING_WAIT_MAX;
    loop {
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(CLOSING_POLL)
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
        let mut aside = name.to_owned();
        aside.push(format!(".damaged-{number}"));
        let aside = parent.join(aside);
        if !aside.try_exists()? {
            fs::rename(dir, &aside)?;
            File::open(parent)?.sync_all()?;
            return Ok(aside);
        }
        number += 1;
    }
}

/// The existing generations and their numbers, the oldest first.
fn generations(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in noted(dir, "list", entries)? {
        let name = entry.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix("generation-")?.parse().ok());
        if let Some(number) = number {
            found.push((number, entry.path()));
        }
    }
    found.sort();
    Ok(found)
}
