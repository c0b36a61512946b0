//! `quorate salvage`: makes a backup of whatever can be read in a data directory, and changes
//! nothing there.
//!
//! | file | contents |
//! | --- | --- |
//! | `site` | finds and locks the stores and the log |
//! | `attempt` | applies the log to one state of a store |
//! | `search` | chooses the attempt that loses least |
//! | `auth` | enables authentication in the backup if damage may have hidden that it was enabled |
//! | `report` | tells people and scripts what is lost |
//!
//! `kv_store::internals::salvage` reads the stores, and decides which keys can be trusted.

pub(super) mod attempt;
mod auth;
pub(super) mod error;
pub(super) mod progress;
mod report;
pub(super) mod scratch;
pub(super) mod search;
pub(super) mod site;

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use kv_backup::internals::BackupOrigin;
use kv_process::{errln, private};

use self::{error::Error, progress::Progress, report::Report, scratch::Scratch, site::Site};

/// The exit code if the backup was written, but lacks something.
const PARTIAL: u8 = 3;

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
    /// Output format
    #[arg(short = 'w', long, value_name = "FORMAT", default_value = "simple")]
    write_out: Format,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Format {
    Simple,
    Json,
}

/// Writes the backup, prints what is lost, and returns the exit code.
///
/// # Errors
/// If no backup was written.
pub fn run(args: &Args) -> Result<ExitCode, Error> {
    salvage(args).map_err(|error| match error {
        Error::NoData(_) | Error::Nothing(_) => {
            site::pending_restore(&args.data_dir).unwrap_or(error)
        }
        error => error,
    })
}

fn salvage(args: &Args) -> Result<ExitCode, Error> {
    private::keep_all();
    let unwritable = |error| Error::Write(args.to.clone(), error);
    if args.to.symlink_metadata().is_ok() {
        return Err(Error::Exists(args.to.clone()));
    }
    let site = Site::lock(&args.data_dir, args.wal_dir.as_deref())?;
    let folder = folder_of(&args.to).map_err(unwritable)?;
    if site.contains(&folder) {
        return Err(Error::Inside(args.to.clone()));
    }
    let scratch = Scratch::create(&folder).map_err(unwritable)?;
    let mut progress = Progress::shown();
    let log = site.read_log(&mut progress)?;
    let mut best = search::best(&site, log.as_ref(), scratch.path(), &mut progress)?;
    if let Some(problem) = best.origin().incomplete {
        best.losses.problems.push(problem);
        best.losses.has_unknown_keys = true;
    }
    if !best.losses.is_lossless() && best.losses.key_count == 0 {
        return Err(Error::Nothing(best.losses.problems));
    }
    let metadata = auth::metadata(&best.salvage, &mut best.losses, args.without_auth)?;
    let report = Report::of(&best, &args.to);
    let logged = site
        .identity
        .as_ref()
        .and_then(|identity| identity.terms.as_ref()?.lineage);
    let origin = BackupOrigin {
        lineage_id: best.origin().lineage_id.or(logged),
        incomplete: report.mark(),
        ..best.origin()
    };
    let ready = scratch.path().join("backup");
    let file = File::create_new(&ready).map_err(unwritable)?;
    best.write(metadata, &origin, (&file, ready.as_path()), &mut progress)?;
    publish(&ready, &args.to, &folder).map_err(unwritable)?;
    let printed = match args.write_out {
        Format::Simple => report.print(),
        Format::Json => report.print_json(),
    };
    // The exit code is about the backup, which exists now.
    if let Err(error) = printed {
        errln!("the backup was written, but its report cannot be printed: {error}");
    }
    Ok(if best.losses.is_lossless() {
        ExitCode::SUCCESS
    } else {
        PARTIAL.into()
    })
}

fn folder_of(file: &Path) -> io::Result<PathBuf> {
    let file = std::path::absolute(file)?;
    file.parent().unwrap_or(&file).canonicalize()
}

/// Moves the finished backup to `to`, unless that path has been created meanwhile.
fn publish(ready: &Path, to: &Path, folder: &Path) -> io::Result<()> {
    match fs::hard_link(ready, to) {
        // Some file systems have no links.
        Err(_) if to.symlink_metadata().is_err() => fs::rename(ready, to)?,
        linked => linked?,
    }
    File::open(folder)?.sync_all()
}
