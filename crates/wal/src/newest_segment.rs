//! Records the number of the newest segment. Its loss would otherwise go unnoticed, because the
//! earlier segments form a valid log.
//!
//! The number is stored in the name of an empty marker file, such as `newest-7`. The marker is
//! updated after the directory is synced, so it never refers to a segment that a crash could
//! remove. It may lag behind, as it does after a crash or after an earlier release has written the
//! log. So it needs no sync, and a failure to update it does not stop the log.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::names::parse_segment_number;

const MARKER_PREFIX: &str = "newest-";

/// Finds the marker among these file names. Returns its segment number and its name.
pub(crate) fn find_newest_marker(names: &[String]) -> Option<(u32, &String)> {
    let markers = names
        .iter()
        .filter_map(|name| Some((name.strip_prefix(MARKER_PREFIX)?.parse().ok()?, name)));
    markers.max()
}

/// A disk that keeps the marker up to date.
pub struct NewestSegmentTracker<D>(pub D);

impl<D: Disk> NewestSegmentTracker<D> {
    fn update_marker(&self) -> io::Result<()> {
        let names = self.0.list()?;
        let newest = names
            .iter()
            .filter_map(|name| parse_segment_number(name))
            .max();
        // Segment 1 needs no marker: if the only segment is lost, the whole log is missing.
        let Some(newest) = newest.filter(|newest| *newest > 1) else {
            return Ok(());
        };

        let name = format!("{MARKER_PREFIX}{newest}");
        match find_newest_marker(&names) {
            None => self.0.create(&name).map(drop),
            Some((number, old)) if number < newest => self.0.rename(old, &name),
            Some(_) => Ok(()),
        }
    }
}

impl<D: Disk> Disk for NewestSegmentTracker<D> {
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
        if let Err(error) = self.update_marker() {
            tracing::warn!(%error, "cannot record which segment of the log is the newest");
        }
        Ok(())
    }
}
