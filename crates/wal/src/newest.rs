//! Records the number of the newest segment. Its loss would otherwise go unnoticed, because the
//! earlier segments form a valid log.
//!
//! The note is the name of an empty file. It names only segments whose names are durable, and may
//! lag behind, as it does after a crash or an earlier release. So it needs no sync, and an error is
//! no reason to stop the log.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::names::parse_name;

const PREFIX: &str = "newest-";

/// The note among these names, and the segment that it names.
pub(crate) fn noted(names: &[String]) -> Option<(u32, &String)> {
    let notes = names
        .iter()
        .filter_map(|name| Some((name.strip_prefix(PREFIX)?.parse().ok()?, name)));
    notes.max()
}

/// A disk that keeps the note up to date.
pub struct NotingNewest<D>(pub D);

impl<D: Disk> NotingNewest<D> {
    fn note(&self) -> io::Result<()> {
        let names = self.0.list()?;
        let newest = names.iter().filter_map(|name| parse_name(name)).max();
        // Without the first segment, there is no log at all.
        let Some(newest) = newest.filter(|newest| *newest > 1) else {
            return Ok(());
        };
        let name = format!("{PREFIX}{newest}");
        match noted(&names) {
            None => self.0.create(&name).map(drop),
            Some((number, old)) if number < newest => self.0.rename(old, &name),
            Some(_) => Ok(()),
        }
    }
}

#[doc(hidden)]
impl<D: Disk> Disk for NotingNewest<D> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.0.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()?;
        if let Err(error) = self.note() {
            tracing::warn!(%error, "cannot record which segment of the log is the newest");
        }
        Ok(())
    }
}
