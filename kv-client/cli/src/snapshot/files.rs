//! File operations that the snapshot commands share, and their errors.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use kv_backup::BackupError;
use kv_process::durable;

use crate::exit::{Exit, Failure};

/// Adds an extension and keeps any existing one: `backup.db` becomes `backup.db.part`.
pub(super) fn append_extension(file: &Path, extension: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}

/// Renames a complete file, so that a power failure leaves either the old file or the new one.
pub(super) fn rename_durably(temp_path: &Path, file: &Path) -> Result<(), Failure> {
    durable::rename(temp_path, file).map_err(|error| write_failure(file, &error))
}

pub(crate) fn read_failure(file: &Path, error: BackupError) -> Failure {
    let message = format!("{}: {error}", file.display());
    let hint = match error {
        BackupError::Io(_) => "check the path and its permissions",
        BackupError::Damaged(reason) if reason.contains("hash") => {
            "use another backup; if there is none, `snapshot restore --skip-hash-check` restores what can be read"
        }
        _ => "create a backup with `snapshot save`, and do not modify it",
    };
    Failure::new(Exit::Other, message, hint)
}

const UNWRITABLE_HINT: &str = "choose a path with enough free space that this user can write to";

pub(crate) fn write_failure(path: &Path, error: &io::Error) -> Failure {
    let message = format!("{} cannot be written: {error}", path.display());
    Failure::new(Exit::Other, message, UNWRITABLE_HINT)
}

/// Creates an unnamed file in `dir`, which is deleted when it is closed.
pub(crate) fn create_temp_file(dir: &Path) -> Result<File, Failure> {
    kv_archive::scratch_file(dir).map_err(|error| {
        // The error begins with the directory.
        let message = format!("cannot create a temporary file in {error}");
        Failure::new(Exit::Other, message, UNWRITABLE_HINT)
    })
}

/// For a failed write to the system's temporary directory: suggests setting `TMPDIR`, because the
/// user has passed no path that could be changed.
pub(crate) fn suggest_tmpdir(mut failure: Failure) -> Failure {
    if is_write_failure(&failure) {
        failure.hint =
            "set TMPDIR to a directory with enough free space that this user can write to".into();
    }
    failure
}

/// Whether a failure was made by [`write_failure`] or [`create_temp_file`].
fn is_write_failure(failure: &Failure) -> bool {
    failure.hint == UNWRITABLE_HINT
}
