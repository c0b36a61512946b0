//! `snapshot prune`: deletes old backups that later ones supersede.
//!
//! A backup supersedes an older one if it continues the same history; a restore in between can
//! break that. The write times of revisions show whether it does. Compaction gradually removes
//! them, so each backup is compared with the next one rather than the newest. A backup that is not
//! superseded is the last copy of its history. A marker file records that, so that later runs need
//! not compare it again.

use std::fs::{self, File};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use kv_backup::{BackupError, etcd::Database, supersedes};
use kv_process::{durable, errln, plain::EscapeControls};

use super::files::{append_extension, read_failure, write_failure};
use crate::{
    commands::CommandResult,
    exit::{Exit, Failure},
};

pub(super) const HELP: &str = "\
A backup is deleted only if a later one is intact and continues its history. Otherwise it gets the marker FILE.keep. \
Files with a marker are neither counted nor deleted. Nor are damaged, compressed or encrypted files.";

/// The extension of the marker file that protects a backup from pruning.
const MARKER_EXTENSION: &str = "keep";

/// Arguments of `snapshot prune`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// The backups of one cluster, oldest first
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Number of latest intact backups to keep
    #[arg(long, value_name = "N")]
    keep: NonZeroUsize,
}

/// A backup that has been read and found intact.
struct VerifiedBackup<'a> {
    path: &'a Path,
    database: Database<File>,
    revision: i64,
}

pub(super) fn run(args: &PruneArgs) -> CommandResult {
    let files = prunable_files(&args.files)?;
    let mut intact = files
        .iter()
        .filter_map(|path| ok_or_warn(path, verify(path)));
    // This takes the newest `keep` backups out of `intact`, and leaves only the older ones.
    let Some(oldest_kept) = intact.nth_back(args.keep.get() - 1) else {
        return Ok(Exit::Ok);
    };

    let mut expired = intact.peekable();
    while let Some(older) = expired.next() {
        delete_or_mark_to_keep(&older, expired.peek().unwrap_or(&oldest_kept))?;
    }
    Ok(Exit::Ok)
}

/// The regular files without a marker. Duplicates are removed, because a file that is listed twice
/// would supersede itself.
fn prunable_files(files: &[PathBuf]) -> Result<Vec<&Path>, Failure> {
    let mut seen = std::collections::BTreeSet::new();
    let mut backups = Vec::new();
    for path in files {
        let io_failure = |error| read_failure(path, BackupError::Io(error));
        let is_file = path.symlink_metadata().map_err(io_failure)?.is_file();
        let is_marked = append_extension(path, MARKER_EXTENSION)
            .try_exists()
            .map_err(io_failure)?;
        if is_file && !is_marked && seen.insert(path.canonicalize().map_err(io_failure)?) {
            backups.push(path.as_path());
        }
    }
    Ok(backups)
}

fn verify(path: &Path) -> Result<VerifiedBackup<'_>, BackupError> {
    let database = Database::open(File::open(path)?)?;
    let summary = database.check()?;
    if !summary.has_hash {
        return Err(BackupError::Damaged("it has no hash"));
    }

    Ok(VerifiedBackup {
        path,
        database,
        revision: summary.revision,
    })
}

fn ok_or_warn<T>(path: &Path, result: Result<T, BackupError>) -> Option<T> {
    if let Err(error) = &result {
        errln!(
            "warning: skipping {}: {error}",
            EscapeControls(path.display())
        );
    }
    result.ok()
}

fn delete_or_mark_to_keep(
    older: &VerifiedBackup<'_>,
    newer: &VerifiedBackup<'_>,
) -> Result<(), Failure> {
    let display_path = EscapeControls(older.path.display());
    let is_superseded = supersedes(
        &newer.database,
        newer.revision,
        &older.database,
        older.revision,
    );
    if is_superseded.map_err(|error| read_failure(older.path, error))? {
        fs::remove_file(older.path).map_err(|error| write_failure(older.path, &error))?;
        errln!("Deleted {display_path}");
        return Ok(());
    }

    let marker = append_extension(older.path, MARKER_EXTENSION);
    let marked = File::create_new(&marker).and_then(|_| durable::sync_parent(&marker));
    marked.map_err(|error| write_failure(&marker, &error))?;
    errln!(
        "warning: keeping {display_path} until you delete it: it may contain writes that later backups lack"
    );
    Ok(())
}
