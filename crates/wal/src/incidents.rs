//! Errors of real files, for the status of the node that owns them.
//!
//! Many operations may fail without consequences, such as the removal of a spare file, so their
//! errors reach no caller. But they are often the first sign of a failing disk. They happen in
//! destructors and on threads that know no node, so the list belongs to the process.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// Maximum number of incidents kept. Older ones are dropped. A program without a node never takes
/// any.
const KEPT_MAX: usize = 64;

static INCIDENTS: Mutex<VecDeque<(PathBuf, String)>> = Mutex::new(VecDeque::new());

/// Logs and records a file error that is not fatal to the caller.
pub fn warn(path: &Path, what: String) {
    tracing::warn!(path = %path.display(), "{what}");
    note(path, what);
}

/// Notes an error that the caller passes on. Whoever gets it may only try again.
pub fn note(path: &Path, what: String) {
    let mut incidents = INCIDENTS.lock();
    if incidents.len() == KEPT_MAX {
        incidents.pop_front();
    }
    incidents.push_back((path.to_owned(), what));
}

/// Records the error of an operation, unless it can also occur on a healthy disk. A full disk is
/// reported separately.
///
/// # Errors
/// Returns the error of `result` unchanged.
pub fn noted<T>(path: &Path, verb: &str, result: io::Result<T>) -> io::Result<T> {
    use ErrorKind::{AlreadyExists, NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
    result.inspect_err(|error| match error.kind() {
        NotFound | AlreadyExists | UnexpectedEof | StorageFull | QuotaExceeded => {}
        _ => note(path, format!("cannot {verb} it: {error}")),
    })
}

/// Like [`Path::exists`], which takes any error for "no".
pub fn exists(path: &Path) -> bool {
    noted(path, "examine", path.try_exists()).unwrap_or(false)
}

/// Takes the incidents below a directory, and describes the latest.
pub fn take(dir: &Path) -> Option<String> {
    let mut latest = None;
    INCIDENTS.lock().retain(|(path, what)| {
        let is_below = path.starts_with(dir);
        if is_below {
            latest = Some(format!("{}: {what}", path.display()));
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
    fn an_error_goes_once_to_the_owner_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = ["n1", "n10"].map(|name| dir.path().join(name));
        let disk = RealDisk::new(&other).unwrap();
        assert!(disk.open("missing").is_err());
        assert_eq!(take(&other), None);

        std::fs::create_dir(other.join("spare")).unwrap();
        disk.remove("spare").unwrap_err();
        assert_eq!(take(&own), None);
        assert!(
            take(&other)
                .unwrap()
                .contains("n10/spare: cannot remove it: ")
        );
        assert_eq!(take(&other), None);
    }
}
