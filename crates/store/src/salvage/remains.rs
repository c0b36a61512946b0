//! Finds the states that the directories of stores describe: one for each generation and copy of
//! its index.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::error::{Result, SalvageError, tolerate, unusable};
use crate::{
    AppliedPoint, Engine, OpenError,
    codec::Key,
    current,
    engine::{IndexCopy, ReadOnlyLog},
    meta::Meta,
};

/// A state of a store, whose values have not been read yet.
pub struct Candidate {
    /// The index that describes it.
    pub path: PathBuf,
    /// The log index that its store had made durable; 0 if that is unknown.
    pub durable_index: u64,
    pub(super) engine: Arc<ReadOnlyLog>,
    /// `None` if it is damaged.
    pub(super) meta: Option<Meta>,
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

/// What has been found so far.
#[derive(Default)]
pub struct Remains {
    /// The distinct states that were found.
    pub candidates: Vec<Candidate>,
    /// Why other index copies yielded no candidate.
    pub failures: Vec<String>,
    tried: Vec<(PathBuf, IndexCopy)>,
}

impl Remains {
    /// Adds the candidates of a store, from up to `copies` copies of each index, and returns its
    /// durable index. Writes only to `scratch`.
    pub fn search(&mut self, store: &Path, copies: usize, scratch: &Path) -> Result<u64> {
        let text = fs::read(store.join("CURRENT")).unwrap_or_default();
        let durable_index = match current::parse_current(store, &text) {
            Err(newer @ OpenError::NewerVersion { .. }) => return Err(SalvageError::Newer(newer)),
            parsed => parsed.map_or(0, |(_, current)| current.durable_index),
        };
        for dir in self.listed(store, generations(store))? {
            for copy in self
                .listed(&dir, IndexCopy::list(&dir))?
                .into_iter()
                .take(copies)
            {
                self.open(&dir, &copy, durable_index, scratch)?;
            }
        }
        Ok(durable_index)
    }

    fn listed<T>(&mut self, dir: &Path, entries: io::Result<Vec<T>>) -> io::Result<Vec<T>> {
        entries.or_else(|error| {
            if error.kind() == io::ErrorKind::PermissionDenied {
                return Err(error);
            }
            self.fail(dir, &error);
            Ok(Vec::new())
        })
    }

    /// Notes why a path is of no use.
    fn fail(&mut self, path: &Path, reason: &dyn std::fmt::Display) {
        let failure = format!("{}: {reason}", path.display());
        if !self.failures.contains(&failure) {
            self.failures.push(failure);
        }
    }

    fn open(
        &mut self,
        dir: &Path,
        copy: &IndexCopy,
        durable_index: u64,
        scratch: &Path,
    ) -> Result<()> {
        let attempt = (dir.to_owned(), copy.clone());
        if self.tried.contains(&attempt) {
            return Ok(());
        }
        self.tried.push(attempt);
        let scratch = scratch.join(format!("index-{}", self.tried.len()));
        fs::create_dir(&scratch)?;
        let opened = ReadOnlyLog::open(dir, copy, &scratch)?;
        // This only frees space early: the caller removes all of its scratch directory.
        drop(fs::remove_dir_all(scratch));
        let path = dir.join(copy.name());
        match opened {
            Ok(engine)
                if self
                    .candidates
                    .iter()
                    .any(|known| known.engine.has_same_values(&engine)) => {}
            Ok(engine) => {
                let meta = tolerate(read_meta(&engine))?;
                let engine = Arc::new(engine);
                self.candidates.push(Candidate {
                    path,
                    durable_index,
                    engine,
                    meta,
                });
            }
            Err(error) => self.fail(&path, &error),
        }
        Ok(())
    }
}

fn read_meta(engine: &ReadOnlyLog) -> Result<Meta> {
    match engine.get(&Key::Meta.to_bytes())? {
        Some(value) => Ok(Meta::decode(&value)?),
        None if !engine.is_complete && engine.size()?.used_bytes > 0 => {
            Err(unusable("no meta record"))
        }
        None => Ok(Meta::empty(None)),
    }
}

fn generations(store: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(store)? {
        let entry = entry?;
        if entry
            .file_name()
            .as_encoded_bytes()
            .starts_with(b"generation-")
        {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}
