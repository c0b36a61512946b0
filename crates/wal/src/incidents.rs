//! A list of recent file errors, called incidents, which a node reports in its status.
//!
//! Many operations may fail without consequences, such as the removal of a spare file, so their
//! errors reach no caller. But they are often the first sign of a failing disk. They happen in
//! destructors and on threads that have no reference to a node, so the list is global.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// Maximum number of incidents kept. Older ones are dropped, because a program that runs no node
/// never calls `take_latest` to empty the list.
const INCIDENTS_MAX: usize = 64;

/// The path and the message of each incident, oldest first.
static INCIDENTS: Mutex<VecDeque<(PathBuf, String)>> = Mutex::new(VecDeque::new());

/// Logs and records a file error that is not fatal to the caller.
pub fn warn(path: &Path, message: String) {
    tracing::warn!(path = %path.display(), "{message}");
    record(path, message);
}

/// Records an error without logging it. Use this for an error that is also returned, since the code
/// that receives it might just retry and never report it.
pub fn record(path: &Path, message: String) {
    let mut incidents = INCIDENTS.lock();
    if incidents.len() == INCIDENTS_MAX {
        incidents.pop_front();
    }
    incidents.push_back((path.to_owned(), message));
}

/// Records the error of an operation, unless it can also occur on a healthy disk. A full disk is
/// reported separately.
///
/// # Errors
/// Returns the error of `result` unchanged.
pub fn record_if_failed<T>(path: &Path, verb: &str, result: io::Result<T>) -> io::Result<T> {
    use ErrorKind::{AlreadyExists, NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
    result.inspect_err(|error| match error.kind() {
        NotFound | AlreadyExists | UnexpectedEof | StorageFull | QuotaExceeded => {}
        _ => record(path, format!("cannot {verb} it: {error}")),
    })
}

/// Like [`Path::exists`], which returns `false` on any error, but also records the error.
pub fn exists(path: &Path) -> bool {
    record_if_failed(path, "examine", path.try_exists()).unwrap_or(false)
}

/// Removes the incidents below a directory from the list, and describes the latest, if any.
pub fn take_latest(dir: &Path) -> Option<String> {
    let mut latest = None;
    INCIDENTS.lock().retain(|(path, message)| {
        let is_below = path.starts_with(dir);
        if is_below {
            latest = Some(format!("{}: {message}", path.display()));
        }
        !is_below
    });
    latest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Disk, RealDisk};

    #[test]
    fn incident_is_reported_once_for_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let [healthy_dir, failing_dir] = ["n1", "n10"].map(|name| dir.path().join(name));
        let disk = RealDisk::new(&failing_dir).unwrap();
        assert!(disk.open("missing").is_err());
        assert_eq!(take_latest(&failing_dir), None);

        std::fs::create_dir(failing_dir.join("spare")).unwrap();
        disk.remove("spare").unwrap_err();
        assert_eq!(take_latest(&healthy_dir), None);
        assert!(
            take_latest(&failing_dir)
                .unwrap()
                .contains("n10/spare: cannot remove it: ")
        );
        assert_eq!(take_latest(&failing_dir), None);
    }
}
