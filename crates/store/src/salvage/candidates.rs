//! Finds the states from which a salvage of a damaged store can start: one for each generation and
//! copy of its index.
//!
//! A salvage creates a backup from such a state. A *generation* is a subdirectory with one complete
//! store, and `CURRENT` names the active one. Its index locates the values, and is kept both in
//! sled and in a manifest. A `ReadOnlyLog` reads the values through one of these copies.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::error::{Result, SalvageError, ignore_damage, unusable_error};
use crate::{
    AppliedPoint, Engine, OpenError,
    codec::Key,
    current,
    engine::{IndexCopy, ReadOnlyLog},
    meta::MetaRecord,
};

/// A state of a store, whose values have not been read yet.
pub struct Candidate {
    /// The path of the index copy that describes this state.
    pub path: PathBuf,
    /// The log index that its store had made durable; 0 if that is unknown.
    pub durable_index: u64,
    pub(super) engine: Arc<ReadOnlyLog>,
    /// The store's summary record, with its last applied entry; `None` if it is damaged.
    pub(super) meta: Option<MetaRecord>,
}

impl Candidate {
    /// The last entry that it contains, if that is known.
    pub fn applied(&self) -> Option<&AppliedPoint> {
        self.meta.as_ref()?.applied.as_ref()
    }

    /// True for a new store, an unfinished snapshot, and an index that sled has truncated to
    /// nothing.
    pub fn is_empty(&self) -> bool {
        self.meta
            .as_ref()
            .is_some_and(|meta| meta.applied.is_none())
    }

    /// The candidate's cluster ID, if known.
    pub fn cluster_id(&self) -> Option<u64> {
        self.meta.as_ref()?.cluster_id
    }
}

/// Collects the candidates of one or more store directories.
#[derive(Default)]
pub struct CandidateSearch {
    /// The distinct states that were found.
    pub candidates: Vec<Candidate>,
    /// Why other index copies yielded no candidate.
    pub failures: Vec<String>,
    /// The generation directories and index copies that were tried, so that none is read twice.
    attempts: Vec<(PathBuf, IndexCopy)>,
}

impl CandidateSearch {
    /// Adds the candidates of a store, from up to `copies_max` copies of each index, and returns
    /// the log index that it had made durable (0 if unknown). Writes only to `scratch_dir`.
    pub fn search(
        &mut self,
        store_dir: &Path,
        copies_max: usize,
        scratch_dir: &Path,
    ) -> Result<u64> {
        let text = fs::read(store_dir.join("CURRENT")).unwrap_or_default();
        let durable_index = match current::parse_current(store_dir, &text) {
            Err(newer @ OpenError::NewerVersion { .. }) => {
                return Err(SalvageError::NewerVersion(newer));
            }
            parsed => parsed.map_or(0, |(_, current)| current.durable_index),
        };

        for dir in self.entries_or_empty(store_dir, generation_dirs(store_dir))? {
            let index_copies = self.entries_or_empty(&dir, IndexCopy::list(&dir))?;
            for copy in index_copies.into_iter().take(copies_max) {
                self.try_add_candidate(&dir, &copy, durable_index, scratch_dir)?;
            }
        }
        Ok(durable_index)
    }

    /// Records a failed directory listing and treats it as empty, unless permission was denied.
    fn entries_or_empty<T>(
        &mut self,
        dir: &Path,
        entries: io::Result<Vec<T>>,
    ) -> io::Result<Vec<T>> {
        entries.or_else(|error| {
            if error.kind() == io::ErrorKind::PermissionDenied {
                return Err(error);
            }
            self.record_failure(dir, &error);
            Ok(Vec::new())
        })
    }

    /// Records why a path yielded no candidate.
    fn record_failure(&mut self, path: &Path, reason: &dyn std::fmt::Display) {
        let failure = format!("{}: {reason}", path.display());
        if !self.failures.contains(&failure) {
            self.failures.push(failure);
        }
    }

    fn try_add_candidate(
        &mut self,
        dir: &Path,
        copy: &IndexCopy,
        durable_index: u64,
        scratch_dir: &Path,
    ) -> Result<()> {
        let attempt = (dir.to_owned(), copy.clone());
        if self.attempts.contains(&attempt) {
            return Ok(());
        }
        self.attempts.push(attempt);

        let scratch_dir = scratch_dir.join(format!("index-{}", self.attempts.len()));
        fs::create_dir(&scratch_dir)?;
        let opened = ReadOnlyLog::open(dir, copy, &scratch_dir)?;
        // This only frees space early: the caller removes all of its scratch directory.
        drop(fs::remove_dir_all(scratch_dir));

        let path = dir.join(copy.name());
        match opened {
            // Another copy of the index describes the same state.
            Ok(engine)
                if self
                    .candidates
                    .iter()
                    .any(|candidate| candidate.engine.has_same_values(&engine)) => {}
            Ok(engine) => {
                let meta = ignore_damage(read_meta(&engine))?;
                let engine = Arc::new(engine);
                self.candidates.push(Candidate {
                    path,
                    durable_index,
                    engine,
                    meta,
                });
            }
            Err(error) => self.record_failure(&path, &error),
        }
        Ok(())
    }
}

fn read_meta(engine: &ReadOnlyLog) -> Result<MetaRecord> {
    match engine.get(&Key::Meta.to_bytes())? {
        Some(value) => Ok(MetaRecord::decode(&value)?),
        // The index has other entries but may lack some, so the meta record is presumed lost.
        // Otherwise its absence means that nothing has been applied to the store.
        None if !engine.is_complete && engine.size()?.used_bytes > 0 => {
            Err(unusable_error("no meta record"))
        }
        None => {
            let cluster_id = None;
            Ok(MetaRecord::empty(cluster_id))
        }
    }
}

fn generation_dirs(store_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for entry in fs::read_dir(store_dir)? {
        let entry = entry?;
        if entry
            .file_name()
            .as_encoded_bytes()
            .starts_with(b"generation-")
        {
            dirs.push(entry.path());
        }
    }

    dirs.sort();
    Ok(dirs)
}
