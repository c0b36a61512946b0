//! Keeps a data directory usable for its owner after a node has run on it as root, for example
//! under sudo.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use kv_process::private;
use kv_wal::incidents;

use super::log_dir;

const ROOT_UID: u32 = 0;

/// Prefixes of the names that a node creates in its data directory, or in a shared one. Other files
/// keep their owner.
const CREATED_PREFIXES: [&str; 8] = [
    "identity.",
    "revisions.",
    "last-error.",
    "tokens.",
    "wal",
    "store",
    // The directory of self-signed certificates.
    "fixtures",
    "node-",
];

/// Gives the files that a node has created as root to the user who usually runs it.
pub(crate) fn restore_ownership(data_dir: &Path, wal_dir: Option<&Path>) {
    if !rustix::process::geteuid().is_root() {
        return;
    }

    match try_restore_ownership(data_dir, wal_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            // Logs the error, and records it for the node's status.
            incidents::warn(
                data_dir,
                format!("cannot return the files to the owner of the data directory: {error}"),
            );
        }
        _ => {}
    }
}

fn try_restore_ownership(data_dir: &Path, wal_dir: Option<&Path>) -> io::Result<()> {
    // The lock file is never replaced, so it shows who ran the node first. Nothing is changed
    // unless that was the owner of the directory, and not root: a container may always run as root
    // on a user's directory.
    let usual_uid = fs::symlink_metadata(data_dir.join("LOCK"))?.uid();
    if usual_uid == ROOT_UID || usual_uid != fs::metadata(data_dir)?.uid() {
        return Ok(());
    }

    private::chown_entries_to_dir_owner(data_dir, |name| {
        CREATED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
    })?;
    if let Some(dir) = wal_dir {
        // Likewise give root's files in the log's directory to the owner of that directory.
        private::hand_over(&dir.join(log_dir::SUBDIRECTORY))?;
    }
    Ok(())
}
