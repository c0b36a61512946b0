//! `snapshot save|status|restore|prune`: saves, checks, restores and deletes backups. Backups are
//! databases of etcd, so `etcdutl` can read them, and etcd's own can be restored here.

mod endpoint;
mod files;
mod member;
mod prune;
pub(crate) mod rejected;
mod remote;
mod restore;
mod save;
mod source;
mod status;

use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_backup::{Backup, BackupOrigin};
use kv_process::{errln, plain::EscapeControls};

use super::{archive::ReadFlags, commands::CommandResult, exit::Failure, global::Global};
use files::{append_extension, rename_durably};
pub(super) use files::{create_temp_file, read_failure, suggest_tmpdir, write_failure};
use restore::{RESTORE_HELP, Restore};
pub(super) use save::{download, save_silently};

/// Commands about backups.
#[derive(Clone, Debug, Subcommand)]
#[expect(clippy::large_enum_variant, reason = "there is only one")]
pub(crate) enum SnapshotCommand {
    /// Save a complete backup from an endpoint that is up to date, and check it
    Save {
        /// File to save to, or a URL such as s3://BUCKET/backup.db; an existing file is replaced
        /// once the backup is complete. At a URL, it is encrypted if the cluster has --encrypt-to
        file: PathBuf,
        /// Save what the most advanced endpoint has, even if it lacks a quorum or belongs to a
        /// standby; the latest writes may be missing
        #[arg(long)]
        allow_stale: bool,
    },
    /// Check a backup and print what it contains; fails if it is damaged or partial
    Status {
        /// The backup, as a file or a URL; it may be compressed with gzip or zip, or encrypted
        file: PathBuf,
        /// File with the private key, if the backup is encrypted
        #[arg(long, env = "QUORATE_IDENTITY", value_name = "FILE")]
        identity: Option<PathBuf>,
    },
    /// Create a data directory from which a new cluster starts
    #[command(after_help = RESTORE_HELP)]
    Restore(Restore),
    /// Delete old backups, but never the last one with writes that the cluster has lost
    #[command(after_help = prune::HELP)]
    Prune(prune::PruneArgs),
}

impl SnapshotCommand {
    /// Selects the behavior of etcdctl, on which etcd's disaster procedures rely: a member without
    /// a quorum can be backed up, a restore continues at the backup's revision, and the restore of
    /// a missing file leaves nothing behind.
    pub(crate) fn use_etcdctl_defaults(&mut self) {
        match self {
            SnapshotCommand::Save { allow_stale, .. } => *allow_stale = true,
            SnapshotCommand::Restore(restore) => {
                restore.must_exist.get_or_insert(false);
                restore.keeps_revision_by_default = true;
            }
            _ => {}
        }
    }
}

/// Runs one of the commands.
pub(super) async fn run(global: &Global, command: &SnapshotCommand) -> CommandResult {
    match command {
        SnapshotCommand::Save { file, allow_stale } => save::run(global, file, *allow_stale).await,
        SnapshotCommand::Status { file, identity } => {
            status::run(global, file, identity.as_deref()).await
        }
        SnapshotCommand::Restore(args) => restore::run(args).await,
        SnapshotCommand::Prune(args) => prune::run(args),
    }
}

/// The backup in a file or at a URL, decrypted and unpacked, but not checked yet. `None` for a URL
/// without an object, such as that of an archive. Prints a warning if the backup is marked as
/// incomplete.
pub(super) async fn open_decoded_backup(
    file: &Path,
    read_flags: &ReadFlags,
) -> Result<Option<File>, Failure> {
    let source = match remote::fetch(file, read_flags, &std::env::temp_dir()).await? {
        remote::BackupLocation::Local => source::BackupSource::open(file)?,
        remote::BackupLocation::TempCopy(copy) => source::BackupSource::from_file(Ok(copy), file)?,
        remote::BackupLocation::Archive(_) => return Ok(None),
    };
    // If a temporary file cannot be written, the error suggests setting `TMPDIR`.
    let decoded = source.into_plain_file().map_err(suggest_tmpdir)?;

    // Errors are ignored here, because the caller checks the whole file and explains any damage.
    if let Ok(Backup::Etcd(database)) = decoded
        .try_clone()
        .map_err(Into::into)
        .and_then(Backup::of_file)
    {
        print_origin_warning(&BackupOrigin::from_database(&database).unwrap_or_default());
    }
    Ok(Some(decoded))
}

/// Tells the user if a backup is incomplete, or may be behind its cluster.
fn print_origin_warning(origin: &BackupOrigin) {
    if let Some(warning) = origin.warning() {
        errln!("warning: {}", EscapeControls(warning));
    }
}

/// Shows how many bytes a step has processed. It is hidden unless standard error is a terminal.
pub(super) fn byte_progress_bar(step: &'static str) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }

    let style = ProgressStyle::with_template(
        "{msg} {bytes} of about {total_bytes}  {binary_bytes_per_sec}",
    );
    let bar = ProgressBar::new(0)
        .with_message(step)
        .with_finish(ProgressFinish::AndClear);
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
