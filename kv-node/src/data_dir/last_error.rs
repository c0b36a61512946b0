//! The last error of the store or the log, which `status` shows for a while after the node has
//! recovered from it.
//!
//! An error that stops the node is also written to a file. That is best effort, because the disk
//! has just failed.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kv_wal::internals::incidents;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const FILE: &str = "last-error.json";
/// How long an error counts as a problem.
const SHOWN_FOR: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Noted {
    unix_s: u64,
    error: String,
}

/// The last disk error. Clones share it. Times are Unix times.
#[derive(Clone)]
pub(crate) struct LastError {
    path: PathBuf,
    noted: Arc<Mutex<Option<Noted>>>,
}

impl LastError {
    pub(crate) fn load(data_dir: &Path) -> LastError {
        let path = data_dir.join(FILE);
        let noted = incidents::record_if_failed(&path, "read", fs::read(&path))
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok());
        LastError {
            path,
            noted: Arc::new(Mutex::new(noted)),
        }
    }

    pub(crate) fn note(&self, error: String, now: Duration) {
        let unix_s = now.as_secs();
        *self.noted.lock() = Some(Noted { unix_s, error });
    }

    /// Records an error, and persists it across restarts.
    pub(crate) fn save(&self, error: String, now: Duration) {
        self.note(error, now);
        let json = serde_json::to_vec(&*self.noted.lock()).expect("a number and a string");
        if let Err(error) = fs::write(&self.path, json) {
            tracing::warn!(%error, "cannot record the error for the next start");
        }
    }

    /// The latest error of a file in the data directory since the last call.
    pub(crate) fn take_incident(&self) -> Option<String> {
        incidents::take_latest(self.path.parent()?)
    }

    /// The Unix time of the last error in seconds; 0 if there was none.
    pub(crate) fn unix_s(&self) -> u64 {
        self.noted.lock().as_ref().map_or(0, |noted| noted.unix_s)
    }

    /// The error and its age, unless it is old.
    pub(crate) fn recent(&self, now: Duration) -> Option<String> {
        let Noted { unix_s, error } = self.noted.lock().clone()?;
        let age = now.abs_diff(Duration::from_secs(unix_s));
        (age < SHOWN_FOR).then(|| format!("{error} ({} min ago)", age.as_secs() / 60))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_shows_an_error_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let recent = |now| LastError::load(dir.path()).recent(now);
        LastError::load(dir.path()).save("broken".to_owned(), Duration::ZERO);
        assert_eq!(recent(SHOWN_FOR / 2).unwrap(), "broken (30 min ago)");
        assert_eq!(recent(SHOWN_FOR), None);
        fs::write(dir.path().join(FILE), "{\"unix").unwrap();
        assert_eq!(recent(Duration::ZERO), None);
    }
}
