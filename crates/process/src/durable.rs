//! Durable renames and directory syncs.
//!
//! Syncing a file does not sync its name. A creation, rename or removal survives a power failure
//! only once the directory has been synced too. Callers sync a file's contents before they rename
//! it.
//!
//! The Raft log and the store's engines sync their directories themselves, behind the interfaces
//! that the simulation replaces.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

/// Renames a file within its directory. After a power failure, `to` is either the old file or the
/// new one, and it is the new one once this returns.
///
/// # Errors
/// If the file system returns an error. The file may have been renamed nevertheless.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Makes all earlier creations, renames and removals in a directory durable.
///
/// # Errors
/// If the file system returns an error.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Like [`sync_dir`], but skips a directory that this user may not read. A user may be allowed to
/// create entries in a directory without being allowed to open it.
///
/// # Errors
/// If the file system returns any other error.
pub fn sync_dir_if_readable(dir: &Path) -> io::Result<()> {
    match File::open(dir) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    }
}

/// Syncs the directory that contains `path`.
///
/// # Errors
/// If the file system returns an error.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent_dir(path))
}

/// The directory that contains `path`, which is the working directory for a bare file name.
#[must_use]
pub fn parent_dir(path: &Path) -> &Path {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    dir.unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rename_replaces_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("file.new"), dir.path().join("file"));
        fs::write(&from, "new").unwrap();
        fs::write(&to, "old").unwrap();

        rename(&from, &to).unwrap();

        assert_eq!(fs::read(&to).unwrap(), b"new");
        assert!(!from.exists());
    }

    #[test]
    fn the_parent_of_a_bare_name_is_the_working_directory() {
        assert_eq!(parent_dir(Path::new("file")), Path::new("."));
        assert_eq!(parent_dir(Path::new("dir/file")), Path::new("dir"));
    }

    #[test]
    fn syncing_a_missing_directory_fails() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");

        assert!(sync_dir(&missing).is_err());
        assert!(sync_dir_if_readable(&missing).is_err());
    }
}
