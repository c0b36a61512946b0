//! `snapshot restore`: creates a data directory from a backup.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use kv_archive::{Archive, internals::ParentHistory};
use kv_backup::internals::{BeginRestoreError, PendingRestore};
use kv_backup::{Backup, Changes, Founder, RESTORE_FILE, etcd, etcd_log};
use kv_client::When;
use kv_process::{errln, private};

use super::member::MemberFlags;
use super::remote::{self, Place};
use super::source::Source;
use super::status::{Checked, check};
use super::{progress, unreadable, unwritable, warn_of};
use crate::{
    archive::{ReadFlags, StepProgress},
    commands::CommandResult,
    exit::{Exit, Failure},
    output::print,
    program::node_command,
    values::Grouped,
    when_text,
};

/// Arguments of `snapshot restore`.
#[derive(Clone, Debug, clap::Args)]
pub struct Restore {
    /// A Quorate or etcd backup (a file or URL, optionally gzip, zip or encrypted); the URL of an
    /// archive; or the data directory of a stopped etcd
    file: PathBuf,
    /// For an archive: the revision or time to go back to, such as 10m (ago) or
    /// 2026-03-01T14:30:00Z [default: the newest]
    #[arg(long, value_name = "REVISION|TIME", value_parser = when_text::parse)]
    to: Option<When>,
    #[command(flatten)]
    read: ReadFlags,
    /// Directory to create; if it exists, it must be empty [default: NAME.quorate, as for a node]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of revisions to skip; use more than were written since the backup, so that clients
    /// read everything again
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, value_parser = Grouped(clap::value_parser!(i64).range(0..=BUMP_MAX)))]
    bump_revision: i64,
    /// Mark the skipped revisions as compacted, which --bump-revision always does
    #[arg(long, hide = true, requires = "bump_revision")]
    mark_compacted: bool,
    /// Accept a backup without a hash or with a wrong one, or a data directory whose log may
    /// contain more writes
    #[arg(long)]
    skip_hash_check: bool,
    /// Keep nodes from starting on the directory if the backup does not exist, as after any other
    /// failed restore
    #[arg(long)]
    must_exist: bool,
    #[command(flatten)]
    member: MemberFlags,
    /// Accepted for etcdutl's sake: the node creates its log at its first start.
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
/// The write-ahead log in a data directory of etcd.
const ETCD_LOG: &str = "member/wal";

pub(super) const RESTORE_HELP: &str = "\
Restore the same file for every member of the new cluster, and start them together. For the first of three:

  quorate snapshot restore backup.db --data-dir DIR --name n1 \\
    --initial-advertise-peer-urls http://HOST1:2380 \\
    --initial-cluster n1=http://HOST1:2380,n2=http://HOST2:2380,...
  quorate node --data-dir DIR \\
    --listen-client-urls http://0.0.0.0:2379 \\
    --advertise-client-urls http://HOST1:2379 \\
    --listen-peer-urls http://0.0.0.0:2380

Without --name and the --initial-… flags, the node's own flags describe the new cluster. It gets a new ID. Members that start \
without the backup, or with a different one, are rejected.";

/// The default port for clients of a node. The next port is for its peers.
const CLIENT_PORT: u16 = 2379;
/// Distance between the pairs of ports that are tried.
const PORT_STEP: usize = 100;

impl Restore {
    fn target(&self) -> PathBuf {
        self.data_dir
            .clone()
            .unwrap_or_else(|| default_dir(self.member.name()))
    }

    /// Marks the directory of a restore that fails before it runs.
    pub(crate) fn mark_target(&self) {
        mark(&self.target());
    }
}

pub(super) fn default_dir(name: &str) -> PathBuf {
    format!("{name}.quorate").into()
}

pub(super) async fn run(args: &Restore) -> CommandResult {
    let data_dir = &args.target();
    let unfinished = begin(data_dir)?;

    let founder = args.member.founder().map_err(with_mark_hint)?;
    if args.member.lack_list() {
        errln!(
            "Without --initial-cluster, the flags that describe members have no effect here. Pass them to `quorate node`."
        );
    }
    let checked = match fill(args, data_dir, &unfinished).await {
        Ok(checked) => checked,
        Err(Stopped::NoBackup(mut failure)) if !args.must_exist => {
            if unfinished.abort() {
                failure.hint +=
                    "; a node would now start without data, which --must-exist prevents";
                return Err(failure);
            }
            return Err(with_mark_hint(failure));
        }
        Err(Stopped::NoBackup(failure) | Stopped::Failed(failure)) => {
            return Err(with_mark_hint(failure));
        }
    };

    if let Some(founder) = &founder {
        let saved = founder.save(data_dir);
        saved.map_err(|error| unwritable(&Founder::file(data_dir), &error))?;
    }
    let finished = private::hand_over(data_dir).and_then(|()| unfinished.finish());
    finished.map_err(|error| unwritable(data_dir, &error))?;
    warn_of(&checked.origin);
    if args.wal_dir.is_some() {
        errln!(
            "--wal-dir has no effect here, because a node creates its log: pass it to `quorate node`"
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

/// Marks the directory as unfinished, so that no node starts on it.
fn begin(data_dir: &Path) -> Result<PendingRestore, Failure> {
    let shown = data_dir.display();
    let unfinished = PendingRestore::begin(data_dir).map_err(|error| match error {
        BeginRestoreError::NotEmpty if data_dir.join(RESTORE_FILE).exists() => Failure::usage(
            format!("{shown} is not empty: it contains a finished restore"),
            "start the node on it, or choose a new or empty directory with --data-dir",
        ),
        BeginRestoreError::NotEmpty => Failure::usage(
            format!("{shown} is not empty"),
            "choose a new or empty directory with --data-dir",
        ),
        BeginRestoreError::InUse => Failure::usage(
            format!("{shown}: {error}"),
            "wait until that has ended, or choose another directory with --data-dir",
        ),
        BeginRestoreError::Io(error) => unwritable(data_dir, &error),
    })?;
    // The directory may belong to another user, as a mounted volume can. The files in it are
    // private in any case.
    let _ = private::shut(data_dir, |name| name.starts_with(RESTORE_FILE));
    // If this attempt fails under sudo, the owner of the directory must be able to repeat it.
    private::hand_over(data_dir).map_err(|error| unwritable(data_dir, &error))?;
    Ok(unfinished)
}

/// Marks a missing or empty directory for a restore that was rejected. The caller reports that
/// rejection, so other errors are ignored.
pub(super) fn mark(data_dir: &Path) {
    if begin(data_dir).is_ok() {
        let shown = kv_process::plain::Plain(data_dir.display());
        errln!("note: no node starts on {shown} until a restore into it succeeds");
    }
}

fn with_mark_hint(mut failure: Failure) -> Failure {
    failure.hint += "; no node starts on the data directory until a restore into it succeeds";
    failure
}

/// Why a directory was not filled.
enum Stopped {
    /// Nothing exists at the path or URL. By default, the directory is left as it was found, so
    /// that a script can restore a backup if there is one, and start a new cluster otherwise.
    NoBackup(Failure),
    /// The directory stays marked as unfinished, so that no node serves an empty store in place of
    /// the data.
    Failed(Failure),
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Stopped {
        Stopped::Failed(failure)
    }
}

/// Writes the backup and the changes to it, and checks the backup.
async fn fill(args: &Restore, data_dir: &Path, part: &PendingRestore) -> Result<Checked, Stopped> {
    let checked = match remote::open(&args.file, &args.read, data_dir).await? {
        Place::Archive(archive) => from_archive(args, &archive, data_dir, part).await?,
        Place::Copy(fetched) => from_backup(args, Some(fetched), part)?,
        Place::Local => match args.file.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Stopped::NoBackup(unreadable(&args.file, error.into())));
            }
            _ => from_backup(args, None, part)?,
        },
    };
    change(args, data_dir, &checked)?;
    Ok(checked)
}

/// Writes a point of an archive to `part`, and checks it.
async fn from_archive(
    args: &Restore,
    archive: &Archive,
    data_dir: &Path,
    part: &PendingRestore,
) -> Result<Checked, Stopped> {
    let restored = args.read.restore(archive, args.to, data_dir).await;
    // Any URL without an object was taken for an archive.
    if restored.is_err() && archive.timelines().await.is_ok_and(|all| all.is_empty()) {
        return Err(Stopped::NoBackup(Failure::new(
            Exit::Other,
            format!("there is neither a backup nor an archive at {archive}"),
            "specify the URL of a saved backup, or the URL from the nodes' --archive flag",
        )));
    }
    let restored = restored?;
    let steps = StepProgress::new();
    let written = restored.write(io::BufWriter::new(part.file()), &|step, bytes, total| {
        steps.show(step, bytes, total)
    });
    written.map_err(Failure::from)?;
    drop(steps);
    restored
        .parent()
        .save(data_dir)
        .map_err(|error| unwritable(&ParentHistory::file_path(data_dir), &error))?;
    errln!("Read {} from the archive", restored.reached);
    if args.bump_revision > 0 {
        warn_of_used_revisions(archive, restored.reached.revision + args.bump_revision).await;
    }
    Ok(check_copy(part, &part.path())?)
}

/// A watcher reads everything again only if the bump passes all that it has seen, also on an
/// earlier restore. That is no error, because the other members of this restore may already run.
async fn warn_of_used_revisions(archive: &Archive, bumped: i64) {
    let timelines = match archive.timelines().await {
        Ok(timelines) => timelines,
        Err(error) => {
            return errln!(
                "warning: cannot check whether --bump-revision is large enough: {}",
                kv_process::plain::Plain(error)
            );
        }
    };
    let ends = timelines
        .iter()
        .filter_map(|timeline| Some((timeline.head.as_ref()?.to.revision, timeline.number)));
    if let Some((end, number)) = ends.max().filter(|(end, _)| *end >= bumped) {
        errln!(
            "warning: timeline {number} has reached revision {end}, so its watchers can miss changes after revision {bumped}; \
             restore all members with a larger --bump-revision"
        );
    }
}

/// Copies a single backup to `part`. `fetched` is its plain copy, if it was elsewhere or encrypted.
fn from_backup(
    args: &Restore,
    fetched: Option<File>,
    part: &PendingRestore,
) -> Result<Checked, Failure> {
    if args.to.is_some() || args.read.timeline.is_some() {
        return Err(Failure::usage(
            format!(
                "{} is a single backup, which has only one point to restore",
                args.file.display()
            ),
            "--to and --timeline need the URL of an archive, such as file:///PATH",
        ));
    }
    let database = args.file.join(ETCD_DATABASE);
    let is_directory = database.exists();
    let file = if is_directory { &database } else { &args.file };
    let source = fetched.map_or_else(
        || Source::open(file),
        |fetched| Source::of(Ok(fetched), file),
    )?;
    source.lock()?;
    if is_directory && !args.skip_hash_check {
        complete(&args.file)?;
    }
    let checked = copy(source, file, part, args.skip_hash_check)?;
    if !(checked.has_hash || is_directory || args.skip_hash_check) {
        return Err(Failure::usage(
            format!(
                "{} has no hash, so damage would not be noticed",
                file.display()
            ),
            "use a backup made by `snapshot save`, or --skip-hash-check",
        ));
    }
    Ok(checked)
}

/// Copies the backup from `file` to `part`, and checks the copy.
fn copy(
    source: Source<'_>,
    file: &Path,
    part: &PendingRestore,
    skip_hash: bool,
) -> Result<Checked, Failure> {
    let path = part.path();
    source.copy_to(part.file(), &path)?;
    if skip_hash && matches!(Backup::open(&path), Ok(Backup::Etcd(_))) {
        // What is left can then be read like a copy of etcd's database.
        etcd::remove_hash(part.file()).map_err(|error| unwritable(&path, &error))?;
    }
    check_copy(part, file)
}

/// Checks the backup in the data directory. An error names `source`.
fn check_copy(part: &PendingRestore, source: &Path) -> Result<Checked, Failure> {
    let copy = part.file().try_clone();
    let copy = copy.map_err(|error| unwritable(&part.path(), &error))?;
    check(copy, &progress("checking")).map_err(|error| unreadable(source, error))
}

/// What to do with a restored data directory. The last paragraph is the command.
fn how_to_start(data_dir: &Path, founder: Option<&Founder>) -> String {
    let client_port = free_port();
    let (what, peer_urls) = match founder {
        Some(Founder { name, members, .. }) => {
            let names = members
                .keys()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ");
            let has_tls = members[name].iter().any(|url| url.starts_with("https:"));
            let tls = if has_tls {
                " add its TLS flags to this command"
            } else {
                ""
            };
            let what = format!(
                "It belongs to {name} in a new cluster of {names}, which serves once a majority has been restored from the \
                 same backup and started. Start this member with its usual flags, or{tls}:"
            );
            (what, members[name].join(","))
        }
        None => {
            let what = "For a cluster of several nodes, restore the same backup on each of them, and start all of them with \
                        --initial-cluster and --initial-cluster-state new. If users log in with certificates, add the cluster's TLS \
                        flags, and use an https:// client URL. For a single node:";
            (
                what.to_owned(),
                format!("http://127.0.0.1:{}", client_port + 1),
            )
        }
    };
    format!(
        "{what}\n\n  {} --data-dir {} \\\n    --listen-client-urls http://127.0.0.1:{client_port} \\\n    \
         --listen-peer-urls {}",
        node_command(),
        kv_process::shell::word(data_dir),
        kv_process::shell::word(&peer_urls),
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

/// The first free client port whose next port is free as well, because a restored node is often
/// tried beside others.
fn free_port() -> u16 {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    (CLIENT_PORT..u16::MAX)
        .step_by(PORT_STEP)
        .find(|port| is_free(*port) && is_free(port + 1))
        .unwrap_or(CLIENT_PORT)
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, fs};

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

    fn run(args: &Restore) -> CommandResult {
        futures::FutureExt::now_or_never(super::run(args)).expect("a local file is not waited for")
    }

    fn into(file: &Path, data_dir: &Path) -> Restore {
        Restore {
            file: file.to_owned(),
            to: None,
            read: ReadFlags::default(),
            data_dir: Some(data_dir.to_owned()),
            bump_revision: 0,
            mark_compacted: false,
            skip_hash_check: false,
            must_exist: false,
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
        assert_eq!(run(&into(&file, &data)), Ok(Exit::Ok));
        assert_eq!(
            fs::read(data.join(RESTORE_FILE)).unwrap(),
            fs::read(&file).unwrap()
        );
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
        let again = run(&into(&file, &data)).unwrap_err();
        assert!(
            again.exit == Exit::Usage && again.message.contains("is not empty"),
            "{again:?}"
        );

        let mut bytes = fs::read(&file).unwrap();
        bytes[6000] ^= 1;
        fs::write(&file, bytes).unwrap();
        let data = dir.path().join("n2");
        let damaged = run(&into(&file, &data)).unwrap_err();
        assert!(damaged.message.contains("it is damaged"), "{damaged:?}");
        assert!(PendingRestore::is_marked(&data).unwrap());
    }

    #[test]
    fn only_an_abandoned_attempt_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let data = dir.path().join("n1");
        let running = PendingRestore::begin(&data).unwrap();
        let refused = run(&into(&file, &data)).unwrap_err();
        assert!(refused.message.contains("another process"), "{refused:?}");
        drop(running);

        run(&into(&dir.path().join("missing"), &data)).unwrap_err();
        assert!(
            PendingRestore::is_marked(&data).unwrap(),
            "a rejected backup leaves an earlier mark"
        );

        // A node of an earlier release has ignored the mark.
        fs::create_dir(data.join("store")).unwrap();
        fs::write(data.join("identity.json"), "{}").unwrap();
        let refused = run(&into(&file, &data)).unwrap_err();
        assert!(refused.message.contains("is not empty"), "{refused:?}");
        assert!(data.join("identity.json").exists() && !PendingRestore::is_marked(&data).unwrap());
    }

    #[test]
    fn a_missing_backup_leaves_nothing_behind_unless_it_must_exist() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("new/n1");
        let mut restore = into(&dir.path().join("missing"), &data);
        assert!(run(&restore).unwrap_err().hint.contains("--must-exist"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        restore.must_exist = true;
        run(&restore).unwrap_err();
        assert!(PendingRestore::is_marked(&data).unwrap());
    }

    #[test]
    fn a_new_volume_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("volume");
        fs::create_dir_all(data.join("lost+found")).unwrap();
        assert_eq!(run(&into(&backup(dir.path()), &data)), Ok(Exit::Ok));
    }

    #[test]
    fn a_wrong_hash_can_be_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let mut bytes = fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&file, bytes).unwrap();
        let refused = into(&file, &dir.path().join("n1"));
        assert!(run(&refused).is_err());
        let forced = Restore {
            skip_hash_check: true,
            ..refused
        };
        assert_eq!(run(&forced), Ok(Exit::Ok));
    }
}
