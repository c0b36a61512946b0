//! Sets and checks the permissions that other users have on files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::Mode;
use rustix::process::umask;

const GROUP_AND_OTHER_PERMISSIONS: u32 = 0o077;

/// Sets the umask to 0, so that new files are accessible to everyone unless the process restricts
/// them.
pub fn clear_umask() {
    umask(Mode::empty());
}

/// Makes a path and everything below it accessible to everyone.
pub fn open_to_all(path: &Path) {
    let mode = if path.is_dir() { 0o777 } else { 0o666 };
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            open_to_all(&entry.unwrap().path());
        }
    }
}

/// All files and directories, from `path` down, that are accessible to users other than the owner.
///
/// Stop the nodes that use `path` first, because a running node can delete a file after it has been
/// listed.
pub fn list_accessible_to_others(path: &Path) -> Vec<PathBuf> {
    let metadata = fs::symlink_metadata(path).unwrap();
    let mut accessible = Vec::new();
    if metadata.permissions().mode() & GROUP_AND_OTHER_PERMISSIONS != 0 {
        accessible.push(path.to_owned());
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            accessible.extend(list_accessible_to_others(&entry.unwrap().path()));
        }
    }
    accessible
}
