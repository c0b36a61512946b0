//! `snapshot save|status|restore`: saves and checks a backup, and creates a data directory from it. Backups are databases of
//! etcd, so `etcdutl` can read them, and etcd's own can be restored here.

mod member;

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, BufWriter, IsTerminal, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use indicatif::{ProgressBar, ProgressStyle};
use kv_backup::{Backup, BackupError, Changes, Founder, RESTORE_FILE, etcd, etcd_log, legacy};
use kv_process::{errln, private};
use serde_json::json;

use super::{
    commands::Outcome,
    exit::{Exit, Failure},
    fields::Fields,
    global::{GlobalArgs, WriteOut},
    output::{print, table},
    program::{node_command, shell_word},
};
use kv_client::Client;
use member::MemberFlags;

/// Commands about backups.
#[derive(Clone, Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save a complete backup from the first endpoint, and check it
    Save {
        /// File to save to; an existing file is replaced once the backup is complete
        file: PathBuf,
    },
    /// Check a backup and print what it contains
    Status {
        /// The backup
        file: PathBuf,
    },
    /// Create a data directory from which a new cluster starts
    #[command(after_help = RESTORE_HELP)]
    Restore(Restore),
}

/// Arguments of `snapshot restore`.
#[derive(Clone, Debug, clap::Args)]
pub struct Restore {
    /// The backup, from a node or from etcd, or the data directory of a stopped etcd
    file: PathBuf,
    /// Directory to create; if it exists, it must be empty [default: NAME.quorate, as for a node]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of revisions to skip, more than were written since the backup; clients that have seen those then read
    /// everything again
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, value_parser = clap::value_parser!(i64).range(0..=BUMP_MAX))]
    bump_revision: i64,
    /// Mark the skipped revisions as compacted, which --bump-revision always does
    #[arg(long, hide = true, requires = "bump_revision")]
    mark_compacted: bool,
    /// Accept a backup without a hash or with a wrong one, or a data directory whose log may contain more writes
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    member: MemberFlags,
    /// Accepted for etcdutl's sake: a node keeps its log in the data directory.
    #[arg(long, hide = true)]
    wal_dir: Option<String>,
    /// Likewise: nothing is mapped into memory.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// More revisions than any cluster has.
const BUMP_MAX: i64 = 1 << 60;
/// The database in a data directory of etcd.
const ETCD_DATABASE: &str = "member/snap/db";
/// Its log.
const ETCD_LOG: &str = "member/wal";

const RESTORE_HELP: &str = "\
Restore the same file for every member of the new cluster, and start them together. For the first of three:

  quorate snapshot restore backup.db --data-dir DIR --name n1 \\
    --initial-advertise-peer-urls http://HOST1:2380 \\
    --initial-cluster n1=http://HOST1:2380,n2=http://HOST2:2380,...
  quorate node --data-dir DIR \\
    --listen-client-urls http://0.0.0.0:2379 \\
    --advertise-client-urls http://HOST1:2379 \\
    --listen-peer-urls http://0.0.0.0:2380

Without --name and the --initial-… flags, those of the node describe the new cluster. It gets a new ID. Members that start \
without the backup, or with a different one, are rejected.";

/// The default port for clients of a node. The next port is for its peers.
const CLIENT_PORT: u16 = 2379;
/// Distance between the pairs of ports that are tried.
const PORT_STEP: usize = 100;

/// A backup that was checked, with the fields that `etcdutl snapshot status` shows.
#[derive(Debug)]
struct Checked {
    hash: String,
    revision: i64,
    keys: u64,
    bytes: u64,
    has_hash: bool,
    /// Whether it has the format of release 0.1.
    is_legacy: bool,
    auth_enabled: bool,
    /// Users whose passwords etcd cannot check.
    not_for_etcd: Vec<String>,
}

/// Runs one of the commands.
pub(super) async fn run(global: &GlobalArgs, command: &SnapshotCommand) -> Outcome {
    match command {
        SnapshotCommand::Save { file } => {
            let client = Client::new(global.config())?;
            let endpoint = global.endpoints.first().map_or("", String::as_str);
            let checked = save(&client, endpoint, file, progress()).await?;
            // Standard output is reserved for what scripts read.
            errln!("Snapshot saved at {}", file.display());
            if client
                .status(endpoint)
                .await
                .is_ok_and(|status| status.leader == 0)
            {
                errln!(
                    "warning: {endpoint} has no leader, so the latest writes may be missing in this backup"
                );
            }
            show(global, &checked)
        }
        SnapshotCommand::Status { file } => {
            let checked = check(file)?;
            if !checked.not_for_etcd.is_empty() {
                let users = checked.not_for_etcd.join(", ");
                errln!("In etcd, these users would need a new password: {users}");
            }
            if checked.auth_enabled && checked.not_for_etcd.iter().any(|user| user == "root") {
                errln!(
                    "etcd would lock out root. To return to etcd, run `quorate auth disable`, and save another backup."
                );
            }
            show(global, &checked)
        }
        SnapshotCommand::Restore(args) => restore(args),
    }
}

/// Saves and checks a backup while something else is on the screen. Returns its size in bytes.
pub(super) async fn save_silently(client: &Client, endpoint: &str, file: &Path) -> Result<u64, Failure> {
    let checked = save(client, endpoint, file, ProgressBar::hidden()).await?;
    Ok(checked.bytes)
}

async fn save(
    client: &Client,
    endpoint: &str,
    file: &Path,
    progress: ProgressBar,
) -> Result<Checked, Failure> {
    let file = &regular_file(file)?;
    let new = beside(file, "part");
    let out = private::create(&new).map_err(|error| unwritable(&new, &error))?;
    let _rest = Rest(&new);
    download(client, endpoint, &out, &new, progress).await?;
    // Checks the file on disk, not the bytes in memory.
    let part = new.clone();
    let checked = elsewhere(move || check(&part)).await?;
    put_in_place(&new, file)?;
    Ok(checked)
}

/// Removes what is left of a backup that has failed or was cancelled, because it could keep the disk full.
struct Rest<'a>(&'a Path);

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        // A complete backup has another name by now.
        let _ = fs::remove_file(self.0);
    }
}

/// Saves a backup of the member at one endpoint to an open file, without checking it. `path` is only for error messages.
pub(super) async fn download(
    client: &Client,
    endpoint: &str,
    out: &File,
    path: &Path,
    progress: ProgressBar,
) -> Result<(), Failure> {
    let mut parts = client.snapshot(endpoint).await?;
    let written = |error| unwritable(path, &error);
    let mut out = BufWriter::new(out);
    while let Some(part) = parts.part().await? {
        out.write_all(&part.blob).map_err(written)?;
        progress.inc(part.blob.len() as u64);
        progress.set_length(progress.position() + part.remaining_bytes);
    }
    progress.finish_and_clear();
    let out = out
        .into_inner()
        .map_err(|error| unwritable(path, error.error()))?
        .try_clone()
        .map_err(written)?;
    elsewhere(move || out.sync_all()).await.map_err(written)
}

/// Runs slow work with files on another thread, so that `top` can draw and read keys in the meantime.
async fn elsewhere<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Shows the progress of a download, if somebody can see it.
pub(super) fn progress() -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bytes} of about {total_bytes}  {binary_bytes_per_sec}");
    let bar = ProgressBar::new(0);
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

fn check(file: &Path) -> Result<Checked, Failure> {
    checked(file).map_err(|error| unreadable(file, error))
}

fn checked(file: &Path) -> Result<Checked, BackupError> {
    match Backup::open(file)? {
        Backup::Etcd(database) => {
            let summary = database.check()?;
            Ok(Checked {
                hash: format!("{:x}", summary.checksum),
                revision: summary.revision,
                keys: summary.entries,
                bytes: summary.bytes,
                has_hash: summary.has_hash,
                is_legacy: false,
                auth_enabled: summary.auth_enabled,
                not_for_etcd: summary.not_for_etcd,
            })
        }
        Backup::Legacy(_) => {
            let (manifest, hash, bytes) = legacy::check(BufReader::new(File::open(file)?))?;
            Ok(Checked {
                hash: hash.to_string(),
                revision: manifest.revision,
                keys: manifest.keys,
                bytes,
                has_hash: true,
                is_legacy: true,
                // etcd cannot read the backup at all.
                auth_enabled: false,
                not_for_etcd: Vec::new(),
            })
        }
    }
}

fn show(global: &GlobalArgs, checked: &Checked) -> Outcome {
    let Checked {
        hash,
        revision,
        keys,
        bytes,
        ..
    } = checked;
    // A number, where etcdutl prints one.
    let number = u32::from_str_radix(hash, 16).map_or(json!(hash), |hash| json!(hash));
    match global.write_out.unwrap_or(WriteOut::Table) {
        WriteOut::Json => {
            let line = json!({ "hash": number, "revision": revision, "totalKey": keys, "totalSize": bytes });
            print(format!("{line}\n"))?;
        }
        WriteOut::Fields => {
            let fields = Fields::default()
                .plain("Hash", number)
                .plain("Revision", revision)
                .plain("Keys", keys)
                .plain("Size", bytes);
            print(fields.into_string())?;
        }
        WriteOut::Simple | WriteOut::Protobuf => {
            print(format!("{hash}, {revision}, {keys}, {}\n", size(*bytes)))?;
        }
        WriteOut::Table => {
            let mut table = table(["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"]);
            table.add_row([hash.clone(), revision.to_string(), keys.to_string(), size(*bytes)]);
            print(format!("{table}\n"))?;
        }
    }
    Ok(Exit::Ok)
}

/// A size with two digits, as etcdutl prints it: `980 B`, `2.1 MB`, `20 kB`.
fn size(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let unit = bytes.ilog10() / 3;
    let value = (bytes as f64 / 1000_f64.powi(unit as i32) * 10.0 + 0.5).floor() / 10.0;
    let digits = usize::from(value < 10.0);
    format!("{value:.digits$} {}", units[unit as usize])
}

fn restore(args: &Restore) -> Outcome {
    let (file, founder) = (&args.file, args.member.founder()?);
    if args.member.lack_list() {
        errln!(
            "Without --initial-cluster, the flags that describe members have no effect here. Give them to `quorate node`."
        );
    }
    let default_dir = || format!("{}.quorate", args.member.name()).into();
    let data_dir = &args.data_dir.clone().unwrap_or_else(default_dir);
    let database = file.join(ETCD_DATABASE);
    let is_directory = database.exists();
    let file = if is_directory { &database } else { file };
    let mut backup = File::open(file).map_err(|error| unreadable(file, error.into()))?;
    if file.is_dir() {
        return Err(Failure::usage(
            format!(
                "{} is a directory, but not the data directory of an etcd",
                file.display()
            ),
            "give a backup made by `snapshot save`",
        ));
    }
    // etcd locks its database while it runs.
    if let Err(TryLockError::WouldBlock) = backup.try_lock_shared() {
        return Err(Failure::new(
            Exit::Other,
            format!("{} is in use", file.display()),
            "stop etcd first, or create a backup with `snapshot save`",
        ));
    }
    if is_directory && !args.skip_hash_check {
        complete(&args.file)?;
    }
    let in_dir = |error: io::Error| unwritable(data_dir, &error);
    private::create_dir(data_dir).map_err(in_dir)?;
    if fs::read_dir(data_dir).map_err(in_dir)?.next().is_some() {
        return Err(Failure::usage(
            format!("{} is not empty", data_dir.display()),
            "choose a new or empty directory with --data-dir",
        ));
    }
    // The directory may belong to another user, as a mounted volume can. The files in it are private in any case.
    let _ = private::shut(data_dir, |_| false);
    let place = data_dir.join(RESTORE_FILE);
    let new = beside(&place, "part");
    private::create(&new)
        .and_then(|mut copy| io::copy(&mut backup, &mut copy))
        .map_err(|error| unwritable(&new, &error))
        // The rest of it could keep the disk full, and the next attempt would fail because of it.
        .inspect_err(|_| drop(fs::remove_file(&new)))?;
    if args.skip_hash_check && matches!(Backup::open(&new), Ok(Backup::Etcd(_))) {
        // What is left can then be read like a copy of etcd's database.
        let removed = File::options()
            .write(true)
            .open(&new)
            .and_then(|copy| etcd::remove_hash(&copy));
        removed.map_err(|error| unwritable(&new, &error))?;
    }
    let checked = checked(&new)
        .map_err(|error| unreadable(file, error))
        .and_then(
            |checked| match checked.has_hash || is_directory || args.skip_hash_check {
                true => Ok(checked),
                false => Err(Failure::usage(
                    format!("{} has no hash, so damage would not be noticed", file.display()),
                    "use a backup made by `snapshot save`, or --skip-hash-check",
                )),
            },
        )
        .and_then(|checked| change(args, data_dir, &checked).map(|()| checked))
        .inspect_err(|_| drop(fs::remove_file(&new)))?;
    File::open(&new)
        .and_then(|copy| copy.sync_all())
        .map_err(|error| unwritable(&new, &error))?;
    if let Some(founder) = &founder {
        let saved = founder
            .save(data_dir)
            .inspect_err(|_| drop(fs::remove_file(&new)));
        saved.map_err(|error| unwritable(&Founder::file(data_dir), &error))?;
    }
    put_in_place(&new, &place)?;
    private::hand_over(data_dir).map_err(in_dir)?;
    if args.wal_dir.is_some() {
        errln!(
            "--wal-dir has no effect: a node keeps its log in {}",
            data_dir.join("wal").display()
        );
    }
    let revision = checked.revision + args.bump_revision;
    let next = how_to_start(data_dir, founder.as_ref());
    print(format!(
        "{} contains the data of revision {revision}.\n\n{next}\n",
        data_dir.display()
    ))?;
    Ok(Exit::Ok)
}

/// What to do with a restored data directory. The last paragraph is the command.
fn how_to_start(data_dir: &Path, founder: Option<&Founder>) -> String {
    let client_port = free_port();
    let (what, peer_urls) = match founder {
        Some(Founder { name, members, .. }) => {
            let names = members.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
            let what = format!(
                "It belongs to {name} in a new cluster of {names}, which serves once a majority has been restored from the \
                 same backup and started. Start this member with its usual flags, or:"
            );
            (what, members[name].join(","))
        }
        None => {
            let what = "For a cluster of several nodes, restore the same backup on each of them, and start all of them with \
                        --initial-cluster and --initial-cluster-state new. For a single node:";
            (what.to_owned(), format!("http://127.0.0.1:{}", client_port + 1))
        }
    };
    format!(
        "{what}\n\n  {} --data-dir {} \\\n    --listen-client-urls http://127.0.0.1:{client_port} \\\n    \
         --listen-peer-urls {}",
        node_command(),
        shell_word(data_dir),
        shell_word(Path::new(&peer_urls)),
    )
}

/// Checks that the database of a stopped etcd contains its whole log.
fn complete(etcd: &Path) -> Result<(), Failure> {
    let database = etcd.join(ETCD_DATABASE);
    let failed = |error| unreadable(&database, error);
    let log = etcd.join(ETCD_LOG);
    let last = etcd_log::last_index(&log).map_err(|error| {
        Failure::new(
            Exit::Other,
            format!("{}: {error}", log.display()),
            "without the log, it is unknown whether the last writes are missing: use a backup, or --skip-hash-check",
        )
    })?;
    let input = File::open(&database).map_err(|error| failed(error.into()))?;
    let applied = etcd::Database::open(input)
        .and_then(|database| database.check())
        .map_err(failed)?
        .applied;
    if last <= applied {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Other,
        format!(
            "{} is incomplete: its last writes are only in the log, because etcd was killed",
            etcd.display()
        ),
        "start etcd again and save a backup with `snapshot save`; --skip-hash-check accepts the loss",
    ))
}

/// Stores how the restored data are to differ from the backup.
fn change(args: &Restore, data_dir: &Path, checked: &Checked) -> Result<(), Failure> {
    if args.bump_revision == 0 {
        return Ok(());
    }
    if checked.is_legacy {
        return Err(Failure::usage(
            "--bump-revision cannot change a backup of release 0.1",
            "restore it without this flag",
        ));
    }
    let changes = Changes {
        revisions_skipped: args.bump_revision,
    };
    changes
        .save(data_dir)
        .map_err(|error| unwritable(&Changes::file(data_dir), &error))
}

/// The first free client port whose next port is free as well, because a restored node is often tried beside others.
fn free_port() -> u16 {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (CLIENT_PORT..u16::MAX)
        .step_by(PORT_STEP)
        .find(|port| is_free(*port) && is_free(port + 1))
        .unwrap_or(CLIENT_PORT)
}

/// The file to replace, with links resolved. Devices and pipes are rejected, because they would be lost.
fn regular_file(file: &Path) -> Result<PathBuf, Failure> {
    match fs::canonicalize(file) {
        Ok(there) if there.is_file() => Ok(there),
        Ok(there) => Err(Failure::usage(
            format!("{} is not a regular file", there.display()),
            "choose a new file name",
        )),
        Err(_) => Ok(file.to_owned()),
    }
}

/// The name of a file that is not complete yet.
fn beside(file: &Path, ending: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".");
    name.push(ending);
    name.into()
}

/// Renames a complete file, so that a power failure leaves either the old file or the new one.
fn put_in_place(new: &Path, file: &Path) -> Result<(), Failure> {
    let renamed = fs::rename(new, file).and_then(|()| {
        let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    });
    renamed.map_err(|error| unwritable(file, &error))
}

pub(super) fn unreadable(file: &Path, error: BackupError) -> Failure {
    let what = format!("{}: {error}", file.display());
    let hint = match error {
        BackupError::Io(_) => "check the path and its permissions",
        BackupError::Damaged(what) if what.contains("hash") => {
            "use another backup; if there is none, `snapshot restore --skip-hash-check` restores what can be read"
        }
        _ => "create a backup with `snapshot save`, and do not modify it",
    };
    Failure::new(Exit::Other, what, hint)
}

pub(super) fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let what = format!("{} cannot be written: {error}", path.display());
    Failure::new(
        Exit::Other,
        what,
        "choose a path with enough free space that this user can write to",
    )
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn backup(dir: &Path) -> PathBuf {
        let mut bytes = Vec::new();
        let records = std::iter::empty::<Result<_, Infallible>>;
        etcd::write(&etcd::State::default(), records, &mut |piece, _| {
            bytes.extend(piece);
            true
        })
        .unwrap();
        let file = dir.join("backup");
        fs::write(&file, bytes).unwrap();
        file
    }

    fn into(file: &Path, data_dir: &Path) -> Restore {
        Restore {
            file: file.to_owned(),
            data_dir: Some(data_dir.to_owned()),
            bump_revision: 0,
            mark_compacted: false,
            skip_hash_check: false,
            member: MemberFlags::default(),
            wal_dir: None,
            initial_memory_map_size: None,
        }
    }

    #[test]
    fn a_whole_backup_goes_into_an_empty_directory_alone() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let data = dir.path().join("n1");
        assert_eq!(restore(&into(&file, &data)), Ok(Exit::Ok));
        assert_eq!(
            fs::read(data.join(RESTORE_FILE)).unwrap(),
            fs::read(&file).unwrap()
        );
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
        let again = restore(&into(&file, &data)).unwrap_err();
        assert!(
            again.exit == Exit::Usage && again.what.contains("is not empty"),
            "{again:?}"
        );

        let mut bytes = fs::read(&file).unwrap();
        bytes[6000] ^= 1;
        fs::write(&file, bytes).unwrap();
        let data = dir.path().join("n2");
        let damaged = restore(&into(&file, &data)).unwrap_err();
        assert!(damaged.what.contains("it is damaged"), "{damaged:?}");
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0, "nothing is left behind");
        assert!(check(&dir.path().join("missing")).is_err());
    }

    #[test]
    fn a_wrong_hash_can_be_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let mut bytes = fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&file, bytes).unwrap();
        let refused = into(&file, &dir.path().join("n1"));
        assert!(restore(&refused).is_err());
        let forced = Restore {
            skip_hash_check: true,
            ..refused
        };
        assert_eq!(restore(&forced), Ok(Exit::Ok));
    }

    #[test]
    fn sizes_are_those_of_etcdutl() {
        let cases = [
            (9, "9 B"),
            (980, "980 B"),
            (20_480, "20 kB"),
            (2_097_152, "2.1 MB"),
            (999_960, "1000 kB"),
        ];
        for (bytes, expected) in cases {
            assert_eq!(size(bytes), expected);
        }
    }

    #[test]
    fn only_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("backup"), dir.path().join("link"));
        assert_eq!(regular_file(&file).ok(), Some(file.clone()));
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(regular_file(&link).unwrap().file_name(), file.file_name());
        let device = regular_file(Path::new("/dev/null")).unwrap_err();
        assert!(device.what.contains("not a regular file"), "{}", device.what);
    }
}
