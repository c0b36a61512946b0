//! The directories `index-N`. The last one that is marked as complete is the live index.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kv_wal::internals::incidents::noted;
use parking_lot::Mutex;

use crate::engine::{Engine, EngineError, SledEngine, SledOptions, sled_engine::check_space};

const PREFIX: &str = "index-";
/// Name of the file that marks an index as complete.
const COMPLETE: &str = "COMPLETE";
/// Exists while sled opens the index. If damage makes it hang or abort there, the next start does
/// without it.
const OPENING: &str = "OPENING";
/// Free space without which sled is not opened.
const OPEN_BYTES: u64 = 2 << 20;

/// Creates indexes, and knows which one is live.
pub(super) trait Indexes: Send + Sync + 'static {
    /// Opens the live index, if there is one.
    fn open(&self) -> Result<Option<Arc<dyn Engine>>, EngineError>;

    /// Like [`Indexes::create`], with the contents of the live index, whose files do not change.
    fn open_copy(&self) -> Result<Option<Arc<dyn Engine>>, EngineError>;

    /// Deletes the indexes that are not open, provided that the live one is.
    fn remove_unused(&self) -> Result<(), EngineError>;

    /// Creates an empty index that is not live yet.
    ///
    /// # Errors
    /// [`EngineError`]
    fn create(&self) -> Result<Arc<dyn Engine>, EngineError>;

    /// Makes the index that was created last the live one, durably. The previous one is deleted
    /// when it is dropped.
    ///
    /// # Errors
    /// [`EngineError`]
    fn switch(&self) -> Result<(), EngineError>;

    /// Returns an error if the disk has no space for `bytes` more.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`]
    fn check_space(&self, bytes: u64) -> Result<(), EngineError>;
}

/// Indexes in sled.
pub(super) struct SledIndexes {
    dir: PathBuf,
    options: SledOptions,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    live: Option<(Arc<SledEngine>, PathBuf)>,
    /// The previous live index, which deletes itself once its readers are done.
    retired: Option<PathBuf>,
    next: Option<(Arc<SledEngine>, PathBuf)>,
}

impl SledIndexes {
    pub(super) fn new(dir: &Path, options: SledOptions) -> SledIndexes {
        SledIndexes {
            dir: dir.to_owned(),
            options,
            known: Mutex::default(),
        }
    }

    fn present(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let mut found = Vec::new();
        let entries = fs::read_dir(&self.dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in noted(&self.dir, "list", entries)? {
            let name = entry.file_name();
            if let Some(number) = name
                .to_str()
                .and_then(|name| name.strip_prefix(PREFIX)?.parse().ok())
            {
                found.push((number, entry.path()));
            }
        }
        found.sort();
        Ok(found)
    }

    /// The last index that is marked as complete.
    fn live(&self) -> io::Result<Option<(u64, PathBuf)>> {
        for (number, dir) in self.present()?.into_iter().rev() {
            if noted(&dir, "examine", dir.join(COMPLETE).try_exists())? {
                return Ok(Some((number, dir)));
            }
        }
        Ok(None)
    }

    /// Opens the next index in a new directory, after `fill` has put its files there.
    fn make(
        &self,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Arc<dyn Engine>, EngineError> {
        let mut known = self.known.lock();
        let last = self.present()?.last().map_or(0, |(number, _)| *number);
        known.give_up_next();
        let dir = self.dir.join(format!("{PREFIX}{}", last + 1));
        noted(&dir, "create", fs::create_dir(&dir))?;
        let opened = noted(&dir, "fill", fill(&dir))
            .map_err(EngineError::from)
            .and_then(|()| SledEngine::open(&dir, &self.options));
        // If this fails too, `remove_unused` does it later.
        let next = Arc::new(opened.inspect_err(|_| drop(remove(&dir)))?);
        known.next = Some((next.clone(), dir));
        Ok(next)
    }

    fn complete(&self, dir: &Path) -> io::Result<()> {
        File::create(dir.join(COMPLETE))?.sync_all()?;
        File::open(dir)?.sync_all()?;
        File::open(&self.dir)?.sync_all()
    }
}

impl Known {
    fn give_up_next(&mut self) {
        if let Some((next, _)) = self.next.take() {
            next.remove_when_dropped();
        }
    }
}

impl Drop for Known {
    fn drop(&mut self) {
        self.give_up_next();
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    noted(dir, "remove", fs::remove_dir_all(dir))
}

/// Copies sled's files durably.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let target = to.join(&name);
        if entry.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy(&entry.path(), &target)?;
        } else if name != COMPLETE && name != OPENING {
            // `fs::copy` also sets the mode, which some mounts refuse.
            let mut copied = File::create(target)?;
            io::copy(&mut File::open(entry.path())?, &mut copied)?;
            copied.sync_all()?;
        }
    }
    Ok(())
}

impl Indexes for SledIndexes {
    fn open(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let Some((_, dir)) = self.live()? else {
            return Ok(None);
        };
        // sled writes when it opens.
        check_space(&dir, OPEN_BYTES)?;
        let marker = dir.join(OPENING);
        let opened = match noted(&marker, "create", File::create_new(&marker)) {
            Ok(_) => SledEngine::open(&dir, &self.options),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(
                EngineError::Stopped("the last start ended while sled opened its files".into()),
            ),
            Err(error) => return Err(error.into()),
        };
        noted(&marker, "remove", fs::remove_file(&marker))?;
        let live = Arc::new(opened?);
        self.known.lock().live = Some((live.clone(), dir));
        Ok(Some(live))
    }

    fn open_copy(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let present = self.present()?;
        // If the mark is lost, the oldest is the live one, and any other an unfinished copy of it.
        let Some((live, original)) = self.live()?.or_else(|| present.first().cloned()) else {
            return Ok(None);
        };
        // A rebuild leaves one extra index. Further ones are from starts that were killed, and must
        // not fill the disk.
        for (_, dir) in present.iter().filter(|(number, _)| *number > live).skip(1) {
            remove(dir)?;
        }
        self.make(|dir| copy(&original, dir)).map(Some)
    }

    fn remove_unused(&self) -> Result<(), EngineError> {
        let known = self.known.lock();
        let Some((_, live)) = &known.live else {
            return Ok(());
        };
        let used = [
            Some(live),
            known.next.as_ref().map(|(_, dir)| dir),
            known.retired.as_ref(),
        ];
        for (_, dir) in self.present()? {
            if !used.contains(&Some(&dir)) {
                remove(&dir)?;
            }
        }
        Ok(())
    }

    fn create(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.make(|_| Ok(()))
    }

    fn switch(&self) -> Result<(), EngineError> {
        let mut known = self.known.lock();
        let Some((next, dir)) = known.next.take() else {
            return Err(EngineError::Stopped(
                "there is no index to switch to".into(),
            ));
        };
        noted(&dir, "complete", self.complete(&dir))?;
        if let Some((old, dir)) = known.live.replace((next, dir)) {
            known.retired = Some(dir);
            old.remove_when_dropped();
        }
        Ok(())
    }

    fn check_space(&self, bytes: u64) -> Result<(), EngineError> {
        check_space(&self.dir, self.options.reserve_bytes + bytes)
    }
}
