//! The last error of the store or the log, which `status` shows for a while after the node has
//! recovered from it.
//!
//! An error that stops the node is also written to a file. That is best effort, because the disk
//! has just failed.
//!
//! An *incident* is a failed file operation, which the log and the store record in `incidents`.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use kv_wal::incidents;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const FILE: &str = "last-error.json";
/// How long an error counts as a problem.
const REPORT_DURATION: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct ErrorRecord {
    unix_s: u64,
    error: String,
}

/// The last disk error. Clones share it. Times are Unix times.
#[derive(Clone)]
pub(crate) struct LastError {
    path: PathBuf,
    latest: Arc<Mutex<Option<ErrorRecord>>>,
}

impl LastError {
    pub(crate) fn load(data_dir: &Path) -> LastError {
        let path = data_dir.join(FILE);
        let record = incidents::record_if_failed(&path, "read", fs::read(&path))
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok());
        LastError {
            path,
            latest: Arc::new(Mutex::new(record)),
        }
    }

    /// Records an error in memory only.
    pub(crate) fn record(&self, error: String, now: Duration) {
        let unix_s = now.as_secs();
        *self.latest.lock() = Some(ErrorRecord { unix_s, error });
    }

    /// Records an error, and persists it across restarts.
    pub(crate) fn save(&self, error: String, now: Duration) {
        self.record(error, now);
        let json = serde_json::to_vec(&*self.latest.lock()).expect("a number and a string");
        if let Err(error) = fs::write(&self.path, json) {
            tracing::warn!(%error, "cannot record the error for the next start");
        }
    }

    /// The latest incident in the data directory since the last call.
    pub(crate) fn take_file_error(&self) -> Option<String> {
        incidents::take_latest(self.path.parent()?)
    }

    /// The Unix time of the last error in seconds; 0 if there was none.
    pub(crate) fn unix_s(&self) -> u64 {
        self.latest
            .lock()
            .as_ref()
            .map_or(0, |record| record.unix_s)
    }

    /// The error and its age, unless it is old.
    pub(crate) fn describe_recent(&self, now: Duration) -> Option<String> {
        let ErrorRecord { unix_s, error } = self.latest.lock().clone()?;
        // The error can lie in the future if the clock was set back.
        let age = now.abs_diff(Duration::from_secs(unix_s));
        (age < REPORT_DURATION).then(|| format!("{error} ({} min ago)", age.as_secs() / 60))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_error_is_reported_after_a_restart_until_it_is_old() {
        let dir = tempfile::tempdir().unwrap();
        let recent = |now| LastError::load(dir.path()).describe_recent(now);

        LastError::load(dir.path()).save("broken".to_owned(), Duration::ZERO);
        assert_eq!(recent(REPORT_DURATION / 2).unwrap(), "broken (30 min ago)");
        assert_eq!(recent(REPORT_DURATION), None);

        fs::write(dir.path().join(FILE), "{\"unix").unwrap();
        assert_eq!(recent(Duration::ZERO), None);
    }
}
