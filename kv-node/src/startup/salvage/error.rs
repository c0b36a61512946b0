//! Errors of `quorate salvage`.

use std::{io, path::PathBuf};

use kv_store::salvage::SalvageError;

/// Why no backup was written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} exists already: specify another file with --to", .0.display())]
    OutputExists(PathBuf),
    #[error("{} is in a directory that must not change: specify a file elsewhere with --to", .0.display())]
    OutputInsideSource(PathBuf),
    #[error(
        "{} has neither a store nor a log: specify the --data-dir of a node (with --shared-data-dir, its node-N), or a store.damaged-N",
        .0.display()
    )]
    NoData(PathBuf),
    #[error(
        "{} contains an unfinished restore: run `quorate snapshot restore` or `quorate recover` again until it succeeds",
        .0.display()
    )]
    UnfinishedRestore(PathBuf),
    #[error(
        "its node has not loaded the backup {} yet: start the node, or use that file like any other backup",
        .0.display()
    )]
    BackupNotLoaded(PathBuf),
    #[error("{} is in use by another process: stop its node first", .0.display())]
    InUse(PathBuf),
    #[error("cannot read {}", .0.display())]
    Read(PathBuf, #[source] io::Error),
    #[error("cannot write {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    #[error("cannot read the log")]
    Log(#[source] kv_wal::OpenError),
    #[error(
        "{} has the log of member {owner:x}, but the data directory belongs to member {member:x}: move `wal` aside, which \
         may be a link, and put that member's log in its place. `salvage` also accepts the log with --wal-dir, or an empty \
         directory to do without a log",
        dir.display()
    )]
    ForeignLog {
        dir: PathBuf,
        owner: u64,
        member: u64,
    },
    #[error("cannot read the store, or write temporary files")]
    Store(#[from] SalvageError),
    #[error("no key can be salvaged: use another member's directory, or a backup\n{}", .0.join("\n"))]
    NoSalvageableKeys(Vec<String>),
    #[error(
        "authentication may have been enabled, but the root user is lost, so nobody could manage the restored cluster. \
         --without-auth writes a backup whose cluster lets everybody read and write all keys"
    )]
    RootUserLost,
}
