//! File operations that the snapshot commands share, and their errors.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kv_backup::BackupError;

use crate::exit::{Exit, Failure};

/// The name of a file with a further ending.
pub(super) fn beside(file: &Path, ending: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".");
    name.push(ending);
    name.into()
}

/// Renames a complete file, so that a power failure leaves either the old file or the new one.
pub(super) fn put_in_place(new: &Path, file: &Path) -> Result<(), Failure> {
    let renamed = fs::rename(new, file).and_then(|()| sync_parent(file));
    renamed.map_err(|error| unwritable(file, &error))
}

/// Makes the name of a file durable.
pub(super) fn sync_parent(file: &Path) -> io::Result<()> {
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

pub(crate) fn unreadable(file: &Path, error: BackupError) -> Failure {
    let what = format!("{}: {error}", file.display());
    let hint = match error {
        BackupError::Io(_) => "check the path and its permissions",
        BackupError::Damaged(what) if what.contains("hash") => {
            "use another backup; if there is none, `snapshot restore --skip-hash-check` restores what can be read"
        }
        _ => "create a backup with `snapshot save`, and do not modify it",
    };
    Failure::new(Exit::Other, what, hint)
}

const UNWRITABLE_HINT: &str = "choose a path with enough free space that this user can write to";

pub(crate) fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let what = format!("{} cannot be written: {error}", path.display());
    Failure::new(Exit::Other, what, UNWRITABLE_HINT)
}

/// A new file in this directory, of which nothing is left afterwards.
pub(crate) fn temporary_file(dir: &Path) -> Result<File, Failure> {
    kv_archive::scratch_file(dir).map_err(|error| {
        // The error begins with the directory.
        let what = format!("cannot create a temporary file in {error}");
        Failure::new(Exit::Other, what, UNWRITABLE_HINT)
    })
}

/// Replaces the hint of a failed write to the system's temporary directory, which no argument
/// selects.
pub(crate) fn suggest_tmpdir(mut failure: Failure) -> Failure {
    if is_unwritable(&failure) {
        failure.hint =
            "set TMPDIR to a directory with enough free space that this user can write to".into();
    }
    failure
}

/// Whether a failure was made by [`unwritable`] or [`temporary_file`].
fn is_unwritable(failure: &Failure) -> bool {
    failure.hint == UNWRITABLE_HINT
}
