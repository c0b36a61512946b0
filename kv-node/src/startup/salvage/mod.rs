//! `quorate salvage`: makes a backup of whatever can be read in a data directory, and changes
//! nothing there.
//!
//! | file | contents |
//! | --- | --- |
//! | `source` | finds and locks the stores and the log |
//! | `attempt` | applies the log to one state of a store |
//! | `search` | chooses the attempt that loses least |
//! | `auth` | enables authentication in the backup if damage may have hidden that it was enabled |
//! | `changed_keys` | writes a file for `import` instead of a backup |
//! | `report` | tells people and scripts what is lost |
//!
//! `kv_store::salvage` reads the stores, and decides which keys can be trusted.

pub(super) mod attempt;
mod auth;
mod changed_keys;
pub(super) mod error;
pub(super) mod progress;
mod report;
pub(super) mod scratch;
pub(super) mod search;
pub(super) mod source;

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use kv_backup::BackupOrigin;
use kv_process::{durable, errln, private::make_new_files_private};

use self::{
    attempt::SalvageAttempt, error::Error, progress::Progress, report::SalvageReport,
    scratch::ScratchDir, source::SalvageSource,
};

/// The exit code if the backup was written, but lacks something.
const EXIT_CODE_PARTIAL: u8 = 3;

/// Arguments of `salvage`.
#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Exit codes: 0 the backup is complete, 3 it is partial, 1 none was written, 2 invalid arguments."
)]
pub struct Args {
    /// Data directory of a stopped node, or a store.damaged-N; nothing in it is changed
    #[arg(value_name = "DATA-DIR")]
    data_dir: PathBuf,
    /// File for the backup, which must not exist; temporary files are created beside it
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Where the node's --wal-dir is now, if the link in the data directory no longer leads there
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Disable authentication in the backup, such as when the root user is lost
    #[arg(long)]
    without_auth: bool,
    /// Instead of a backup, write a file for `import` with the keys that were last changed at this
    /// revision or later, and list those that were deleted
    #[arg(long, value_name = "REV", conflicts_with = "without_auth", value_parser = clap::value_parser!(i64).range(1..))]
    keys_since: Option<i64>,
    /// Output format
    #[arg(short = 'w', long, value_name = "FORMAT", default_value = "simple")]
    write_out: OutputFormat,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum OutputFormat {
    Simple,
    Json,
}

/// Writes the backup, prints what is lost, and returns the exit code.
///
/// # Errors
/// If no backup was written.
pub fn run(args: &Args) -> Result<ExitCode, Error> {
    // A directory also seems to have no data while a restore into it is pending. That cause gets a
    // more helpful error.
    salvage(args).map_err(|error| match error {
        Error::NoData(_) | Error::NoSalvageableKeys(_) => {
            source::pending_restore_error(&args.data_dir).unwrap_or(error)
        }
        error => error,
    })
}

fn salvage(args: &Args) -> Result<ExitCode, Error> {
    // Sets the umask, so that new files are accessible only to this user.
    make_new_files_private();
    let write_error = |error| Error::Write(args.to.clone(), error);
    if args.to.symlink_metadata().is_ok() {
        return Err(Error::OutputExists(args.to.clone()));
    }

    let source = SalvageSource::lock(&args.data_dir, args.wal_dir.as_deref())?;
    let output_dir = canonical_parent(&args.to).map_err(write_error)?;
    if source.contains(&output_dir) {
        return Err(Error::OutputInsideSource(args.to.clone()));
    }

    let scratch = ScratchDir::create(&output_dir).map_err(write_error)?;
    let mut progress = Progress::visible();
    let log = source.read_log(&mut progress)?;
    let mut best = search::find_best_attempt(&source, log.as_ref(), scratch.path(), &mut progress)?;
    // The origin is what a backup records about its cluster, such as that the cluster lacked data
    // even before the damage.
    if let Some(problem) = best.origin().incomplete {
        best.losses.problems.push(problem);
        best.losses.has_unknown_keys = true;
    }
    // An empty backup is written only if the member really had no keys.
    if !best.losses.is_lossless() && best.losses.key_count == 0 {
        return Err(Error::NoSalvageableKeys(best.losses.problems));
    }

    let temp_path = scratch.path().join("backup");
    let file = File::create_new(&temp_path).map_err(write_error)?;
    let changed_keys = match args.keys_since {
        Some(since) => {
            progress.print_line("Writing the keys");
            let compacted = best.losses.compacted;
            Some(changed_keys::write(
                &best.salvage,
                compacted,
                since,
                &file,
                &temp_path,
            )?)
        }
        None => {
            write_backup(args, &source, &mut best, &file, &temp_path, &mut progress)?;
            None
        }
    };
    move_into_place(&temp_path, &args.to, &output_dir).map_err(write_error)?;

    let report = SalvageReport::new(&best, &args.to).with_changed_keys(changed_keys.as_ref());
    let print_result = match args.write_out {
        OutputFormat::Simple => report.print(),
        OutputFormat::Json => report.print_json(),
    };
    // The exit code is about the backup, which exists now.
    if let Err(error) = print_result {
        errln!("the backup was written, but its report cannot be printed: {error}");
    }

    Ok(if best.losses.is_lossless() {
        ExitCode::SUCCESS
    } else {
        EXIT_CODE_PARTIAL.into()
    })
}

/// Writes the backup to `file`, whose path is for error messages. Adds any doubts about
/// authentication to the losses of `best`.
fn write_backup(
    args: &Args,
    source: &SalvageSource,
    best: &mut SalvageAttempt,
    file: &File,
    path: &Path,
    progress: &mut Progress,
) -> Result<(), Error> {
    let metadata = auth::backup_metadata(&best.salvage, &mut best.losses, args.without_auth)?;
    // If the attempt does not know the ID of the lineage, the identity file of the node may.
    let identity_lineage = source
        .identity
        .as_ref()
        .and_then(|identity| identity.terms.as_ref()?.lineage);
    let origin = BackupOrigin {
        lineage_id: best.origin().lineage_id.or(identity_lineage),
        incomplete: SalvageReport::new(best, &args.to).incomplete_reason(),
        ..best.origin()
    };

    best.write_backup(metadata, &origin, file, path, progress)
}

fn canonical_parent(file: &Path) -> io::Result<PathBuf> {
    let file = std::path::absolute(file)?;
    file.parent().unwrap_or(&file).canonicalize()
}

/// Moves the finished backup to `target`, unless that path has been created meanwhile.
fn move_into_place(temp_path: &Path, target: &Path, output_dir: &Path) -> io::Result<()> {
    // Unlike a rename, a link never replaces an existing file.
    match fs::hard_link(temp_path, target) {
        // Some file systems have no links.
        Err(_) if target.symlink_metadata().is_err() => fs::rename(temp_path, target)?,
        result => result?,
    }
    durable::sync_dir(output_dir)
}
