//! What a node keeps on disk: its identity, its log and its store, and whether there is space for
//! more.
//!
//! May import `format`, `telemetry` and `runtime`. It knows nothing of the network, and does not
//! run Raft.
//!
//! The directory contains `LOCK`, `identity.json`, `identity.copy`, `wal/` and `store/`. It can
//! also contain `fixtures/` (with `--auto-tls`), `revisions.json` (with auto-compaction),
//! `revisions.unarchived` (up to 0.1.5), `tokens.used` (with simple tokens), `store.reserve`
//! (when little space is free), `last-error.json` (after a disk error) and `bootstrap-expect`
//! (until the node has a cluster).
//!
//! The `allowance` is memory that is exempt from the quota. The `reserve` is disk space that is set
//! aside, because freeing space takes some.

pub(crate) mod allowance;
pub(crate) mod bootstrap_file;
pub(crate) mod identity;
pub(crate) mod last_error;
pub(crate) mod last_start;
pub(crate) mod log_dir;
pub(crate) mod owner;
pub(crate) mod quota;
mod reserve;
pub(crate) mod shared;
pub(crate) mod storage;

/// Whether an error means that a disk or its quota is full.
pub(crate) fn is_out_of_space(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// What an operator has to check after this error from a node's directory.
fn directory_error_hint(error: &std::io::Error) -> &'static str {
    if is_out_of_space(error) {
        "its disk is full"
    } else if error.kind() == std::io::ErrorKind::PermissionDenied {
        "the directory and all its files must belong to this user. If root has used or created it, correct that with `chown -R`"
    } else {
        "it must be a directory on a writable disk and belong to this user"
    }
}
