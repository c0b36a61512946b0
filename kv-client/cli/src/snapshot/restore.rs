//! `snapshot restore`: creates a data directory from a backup.
//!
//! A `Founder` describes an initial member of the restored cluster.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use kv_archive::{Archive, ParentHistory, highest_revision};
use kv_backup::{
    Backup, BeginRestoreError, Changes, Founder, PendingRestore, RESTORE_FILE, RevisionChange,
    etcd, etcd_log,
};
use kv_client::When;
use kv_core::RevisionSkip;
use kv_process::{
    errln,
    private::{self, deny_other_users},
};

use super::member::MemberFlags;
use super::remote::{self, BackupLocation};
use super::source::BackupSource;
use super::status::{CheckedBackup, check_backup};
use super::{byte_progress_bar, print_origin_warning, read_failure, write_failure};
use crate::{
    archive::{ReadFlags, StepProgress},
    commands::CommandResult,
    exit::{Exit, Failure},
    output::print,
    program::node_command,
    values::GroupedDigitsParser,
    when_text,
};

/// Arguments of `snapshot restore`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Restore {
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
    /// Continue at a revision that was never used, so that watchers notice lost writes and fencing
    /// tokens keep rising; with =false, continue at the backup's revision [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    skip_revisions: Option<bool>,
    /// Set under the names of etcd's tools, whose procedures compare the revisions.
    #[arg(skip)]
    pub(super) keeps_revision_by_default: bool,
    /// Skip exactly this many revisions instead, and compact the history, as etcdutl does
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, value_parser = GroupedDigitsParser(clap::value_parser!(i64).range(0..=BUMP_REVISION_MAX)))]
    bump_revision: i64,
    /// Also compact the history, so that all watchers read everything again
    #[arg(long)]
    mark_compacted: bool,
    /// Accept a backup without a hash or with a wrong one, or a data directory whose log may
    /// contain more writes
    #[arg(long)]
    skip_hash_check: bool,
    /// Keep nodes from starting on the directory if the backup does not exist, as after any other
    /// failed restore; with =false, a script can start a new cluster instead [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) must_exist: Option<bool>,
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
const BUMP_REVISION_MAX: i64 = 1 << 60;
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
    fn target_dir(&self) -> PathBuf {
        self.data_dir
            .clone()
            .unwrap_or_else(|| default_data_dir(self.member.name()))
    }

    fn skips_revisions(&self) -> bool {
        let default = self.bump_revision == 0 && !self.keeps_revision_by_default;
        self.skip_revisions.unwrap_or(default)
    }

    fn check_revision_flags(&self) -> Result<(), Failure> {
        match (self.skips_revisions(), self.bump_revision > 0) {
            (true, true) => Err(Failure::usage(
                "--skip-revisions and --bump-revision both choose the revision",
                "remove one of them",
            )),
            (false, false) if self.mark_compacted => Err(Failure::usage(
                "--mark-compacted needs revisions to be skipped",
                "use it with --skip-revisions or --bump-revision",
            )),
            _ => Ok(()),
        }
    }

    /// Marks the directory of a restore that fails before it runs.
    pub(crate) fn mark_target_unfinished(&self) {
        mark_restore_unfinished(&self.target_dir());
    }
}

pub(super) fn default_data_dir(name: &str) -> PathBuf {
    format!("{name}.quorate").into()
}

pub(super) async fn run(args: &Restore) -> CommandResult {
    let data_dir = &args.target_dir();
    let pending_restore = begin_restore(data_dir)?;

    args.check_revision_flags().map_err(with_unfinished_hint)?;
    let bootstrap_member = args
        .member
        .bootstrap_member()
        .map_err(with_unfinished_hint)?;
    if args.member.is_missing_initial_cluster() {
        errln!(
            "Without --initial-cluster, the flags that describe members have no effect here. Pass them to `quorate node`."
        );
    }

    let checked = match populate_data_dir(args, data_dir, &pending_restore).await {
        Ok(checked) => checked,
        Err(RestoreError::NoBackup(mut failure)) if args.must_exist == Some(false) => {
            // `abort` removes the mark that keeps a node from starting on the directory, unless an
            // earlier attempt has left it.
            let is_mark_removed = pending_restore.abort();
            if is_mark_removed {
                failure.hint += "; a node would now start without data";
                return Err(failure);
            }
            return Err(with_unfinished_hint(failure));
        }
        Err(RestoreError::NoBackup(failure) | RestoreError::Failed(failure)) => {
            return Err(with_unfinished_hint(failure));
        }
    };

    if let Some(bootstrap_member) = &bootstrap_member {
        let saved = bootstrap_member.save(data_dir);
        saved.map_err(|error| write_failure(&Founder::file(data_dir), &error))?;
    }
    // Under sudo, `hand_over` gives the new files to the owner of the directory.
    let finished = private::hand_over(data_dir).and_then(|()| pending_restore.finish());
    finished.map_err(|error| write_failure(data_dir, &error))?;

    // Warn if the backup is incomplete, or may be behind the cluster that it came from.
    print_origin_warning(&checked.origin);
    if args.skip_revisions.is_none() && !args.skips_revisions() && args.bump_revision == 0 {
        errln!(
            "warning: without --skip-revisions, the cluster may reuse revisions that clients have seen, so watchers can miss \
             changes and fencing tokens can fall; restore all members with that flag, or restart all clients"
        );
    }
    if args.wal_dir.is_some() {
        errln!(
            "--wal-dir has no effect here, because a node creates its log: pass it to `quorate node`"
        );
    }

    let revision = checked.revision + args.bump_revision;
    let instructions = start_instructions(data_dir, bootstrap_member.as_ref());
    let skip = if args.skips_revisions() {
        " New writes get much higher revisions, which no client has seen."
    } else {
        ""
    };
    print(format!(
        "{} contains the data of revision {revision}.{skip}\n\n{instructions}\n",
        data_dir.display()
    ))?;
    Ok(Exit::Ok)
}

/// Marks the directory as unfinished, so that no node starts on it. The result holds that mark and
/// the file into which the backup is copied.
fn begin_restore(data_dir: &Path) -> Result<PendingRestore, Failure> {
    let display_path = data_dir.display();
    let pending_restore = PendingRestore::begin(data_dir).map_err(|error| match error {
        BeginRestoreError::NotEmpty if data_dir.join(RESTORE_FILE).exists() => Failure::usage(
            format!("{display_path} is not empty: it contains a finished restore"),
            "start the node on it, or choose a new or empty directory with --data-dir",
        ),
        BeginRestoreError::NotEmpty => Failure::usage(
            format!("{display_path} is not empty"),
            "choose a new or empty directory with --data-dir",
        ),
        BeginRestoreError::InUse => Failure::usage(
            format!("{display_path}: {error}"),
            "wait until that has ended, or choose another directory with --data-dir",
        ),
        BeginRestoreError::Io(error) => write_failure(data_dir, &error),
    })?;

    // This can fail if another user owns the directory, as with a mounted volume. The files in it
    // are private in any case.
    let _ = deny_other_users(data_dir, |name| name.starts_with(RESTORE_FILE));
    // If this attempt fails under sudo, the owner of the directory must be able to repeat it.
    private::hand_over(data_dir).map_err(|error| write_failure(data_dir, &error))?;
    Ok(pending_restore)
}

/// Marks a missing or empty directory for a restore that was rejected. The caller reports that
/// rejection, so other errors are ignored.
pub(super) fn mark_restore_unfinished(data_dir: &Path) {
    if begin_restore(data_dir).is_ok() {
        let display_path = kv_process::plain::EscapeControls(data_dir.display());
        errln!("note: no node starts on {display_path} until a restore into it succeeds");
    }
}

fn with_unfinished_hint(mut failure: Failure) -> Failure {
    failure.hint += "; no node starts on the data directory until a restore into it succeeds";
    failure
}

/// Why a directory was not filled.
enum RestoreError {
    /// Nothing exists at the path or URL. With `--must-exist=false`, the directory is left as it
    /// was found, so that a script can restore a backup if there is one, and start a new cluster
    /// otherwise.
    NoBackup(Failure),
    /// The directory stays marked as unfinished, so that no node serves an empty store in place of
    /// the data.
    Failed(Failure),
}

impl From<Failure> for RestoreError {
    fn from(failure: Failure) -> RestoreError {
        RestoreError::Failed(failure)
    }
}

/// Copies the backup into the data directory, checks it, and records how its revision changes.
async fn populate_data_dir(
    args: &Restore,
    data_dir: &Path,
    pending_restore: &PendingRestore,
) -> Result<CheckedBackup, RestoreError> {
    let checked = match remote::fetch(&args.file, &args.read, data_dir).await? {
        BackupLocation::Archive(archive) => {
            restore_from_archive(args, &archive, data_dir, pending_restore).await?
        }
        BackupLocation::TempCopy(temp_copy) => {
            restore_from_backup(args, Some(temp_copy), pending_restore)?
        }
        BackupLocation::Local => match args.file.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(RestoreError::NoBackup(read_failure(
                    &args.file,
                    error.into(),
                )));
            }
            _ => {
                let temp_copy = None;
                restore_from_backup(args, temp_copy, pending_restore)?
            }
        },
    };

    save_revision_change(args, data_dir, &checked)?;
    Ok(checked)
}

/// Writes the archive's state at `--to` to `pending_restore` as a backup, and checks it.
async fn restore_from_archive(
    args: &Restore,
    archive: &Archive,
    data_dir: &Path,
    pending_restore: &PendingRestore,
) -> Result<CheckedBackup, RestoreError> {
    let restored = args.read.restore(archive, args.to, data_dir).await;
    // `remote::fetch` assumes that a URL is an archive if no backup is stored at it. If the archive
    // has no timelines either, there is nothing at that URL.
    if restored.is_err()
        && archive
            .timelines()
            .await
            .is_ok_and(|timelines| timelines.is_empty())
    {
        return Err(RestoreError::NoBackup(Failure::new(
            Exit::Other,
            format!("there is neither a backup nor an archive at {archive}"),
            "specify the URL of a saved backup, or the URL from the nodes' --archive flag",
        )));
    }
    let restored = restored?;

    let progress_display = StepProgress::new();
    let written = restored.write(
        io::BufWriter::new(pending_restore.file()),
        &|step, bytes, total| progress_display.show(step, bytes, total),
    );
    written.map_err(Failure::from)?;
    drop(progress_display);

    // Record which history the restored cluster continues.
    let timelines = archive.timelines().await.map_err(Failure::from)?;
    let issued_revision = highest_revision(&timelines);
    let parent_history = restored.parent(issued_revision);
    parent_history
        .save(data_dir)
        .map_err(|error| write_failure(&ParentHistory::file_path(data_dir), &error))?;

    let restored_point = &restored.reached;
    errln!("Read {restored_point} from the archive");
    // Only a warning, because other members that were restored with the same bump may be running.
    let bumped_revision = restored_point.revision + args.bump_revision;
    if args.bump_revision > 0 && issued_revision >= bumped_revision {
        errln!(
            "warning: the archive has reached revision {issued_revision}, so watchers can miss changes after revision {bumped_revision}; \
             restore all members with --skip-revisions instead, or a larger --bump-revision"
        );
    }
    Ok(check_copy(pending_restore, &pending_restore.path())?)
}

/// Copies a single backup to `pending_restore`. `temp_copy` is the downloaded or
/// decrypted backup, if it was remote or encrypted.
fn restore_from_backup(
    args: &Restore,
    temp_copy: Option<File>,
    pending_restore: &PendingRestore,
) -> Result<CheckedBackup, Failure> {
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
    let is_etcd_data_dir = database.exists();
    let file = if is_etcd_data_dir {
        &database
    } else {
        &args.file
    };
    let source = match temp_copy {
        Some(temp_copy) => BackupSource::from_file(Ok(temp_copy), file)?,
        None => BackupSource::open(file)?,
    };
    // This fails if a running etcd has the file locked.
    source.lock()?;
    if is_etcd_data_dir && !args.skip_hash_check {
        check_log_is_applied(&args.file)?;
    }

    let checked = copy_and_check(source, file, pending_restore, args.skip_hash_check)?;
    // The database in a data directory of etcd never has a hash.
    if !(checked.has_hash || is_etcd_data_dir || args.skip_hash_check) {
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

/// Copies the backup from `file` to `pending_restore`, and checks the copy.
fn copy_and_check(
    source: BackupSource<'_>,
    file: &Path,
    pending_restore: &PendingRestore,
    skip_hash: bool,
) -> Result<CheckedBackup, Failure> {
    let path = pending_restore.path();
    source.copy_to(pending_restore.file(), &path)?;
    if skip_hash && matches!(Backup::open(&path), Ok(Backup::Etcd(_))) {
        // Without its trailing hash, the file is accepted like a raw copy of etcd's database.
        etcd::remove_hash(pending_restore.file()).map_err(|error| write_failure(&path, &error))?;
    }
    check_copy(pending_restore, file)
}

/// Checks the backup in the data directory. An error names `source`.
fn check_copy(pending_restore: &PendingRestore, source: &Path) -> Result<CheckedBackup, Failure> {
    let copy = pending_restore.file().try_clone();
    let copy = copy.map_err(|error| write_failure(&pending_restore.path(), &error))?;
    check_backup(copy, &byte_progress_bar("checking")).map_err(|error| read_failure(source, error))
}

/// What to do with a restored data directory. The last paragraph is the command.
fn start_instructions(data_dir: &Path, bootstrap_member: Option<&Founder>) -> String {
    let client_port = find_free_port();
    let (explanation, peer_urls) = match bootstrap_member {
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
            let explanation = format!(
                "It belongs to {name} in a new cluster of {names}, which serves once a majority has been restored from the \
                 same backup and started. Start this member with its usual flags, or{tls}:"
            );
            (explanation, members[name].join(","))
        }
        None => {
            let explanation = "For a cluster of several nodes, restore the same backup on each of them, and start all of them with \
                        --initial-cluster and --initial-cluster-state new. If users log in with certificates, add the cluster's TLS \
                        flags, and use an https:// client URL. For a single node:";
            (
                explanation.to_owned(),
                format!("http://127.0.0.1:{}", client_port + 1),
            )
        }
    };

    format!(
        "{explanation}\n\n  {} --data-dir {} \\\n    --listen-client-urls http://127.0.0.1:{client_port} \\\n    \
         --listen-peer-urls {}",
        node_command(),
        kv_process::shell::shell_quote(data_dir),
        kv_process::shell::shell_quote(&peer_urls),
    )
}

/// Checks that the database of a stopped etcd contains its whole log.
fn check_log_is_applied(etcd_dir: &Path) -> Result<(), Failure> {
    let database = etcd_dir.join(ETCD_DATABASE);
    let database_failure = |error| read_failure(&database, error);

    let log = etcd_dir.join(ETCD_LOG);
    let last_index = etcd_log::last_index(&log).map_err(|error| {
        Failure::new(
            Exit::Other,
            format!("{}: {error}", log.display()),
            "without the log, it is unknown whether the last writes are missing: use a backup, or --skip-hash-check",
        )
    })?;

    let input = File::open(&database).map_err(|error| database_failure(error.into()))?;
    let applied_index = etcd::Database::open(input)
        .and_then(|database| database.check())
        .map_err(database_failure)?
        .applied;
    if last_index <= applied_index {
        return Ok(());
    }

    Err(Failure::new(
        Exit::Other,
        format!(
            "{} is incomplete: its last writes are only in the log, because etcd was killed",
            etcd_dir.display()
        ),
        "start etcd again and save a backup with `snapshot save`; --skip-hash-check accepts the loss",
    ))
}

/// Records `--skip-revisions` or `--bump-revision` in the data directory, for the node to apply.
fn save_revision_change(
    args: &Restore,
    data_dir: &Path,
    checked: &CheckedBackup,
) -> Result<(), Failure> {
    let change = if args.skips_revisions() {
        // The history of a partial backup lacks writes that watchers have seen.
        let skip = if args.mark_compacted || checked.origin.incomplete.is_some() {
            RevisionSkip::CompactHistory
        } else {
            RevisionSkip::KeepHistory
        };
        RevisionChange::Skip { skip }
    } else if args.bump_revision == 0 {
        return Ok(());
    } else if checked.is_legacy {
        return Err(Failure::usage(
            "--bump-revision cannot change a backup of release 0.1",
            "restore it without this flag",
        ));
    } else {
        RevisionChange::Bump(Changes {
            revisions_skipped: args.bump_revision,
        })
    };

    change
        .save(data_dir)
        .map_err(|error| write_failure(&Changes::file(data_dir), &error))
}

/// The first free client port whose next port is free as well, because a restored node is often
/// tested on a machine that already runs other nodes.
fn find_free_port() -> u16 {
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

    fn write_empty_backup(dir: &Path) -> PathBuf {
        let mut bytes = Vec::new();
        let records = std::iter::empty::<Result<_, Infallible>>;
        etcd::write(&etcd::State::default(), records, &mut |piece, _| {
            bytes.extend(piece);
            true // Continue writing.
        })
        .unwrap();

        let file = dir.join("backup");
        fs::write(&file, bytes).unwrap();
        file
    }

    /// Runs a restore from a local file, which needs no runtime.
    fn run_sync(args: &Restore) -> CommandResult {
        futures::FutureExt::now_or_never(super::run(args)).expect("a local file is not waited for")
    }

    fn restore_args(file: &Path, data_dir: &Path) -> Restore {
        Restore {
            file: file.to_owned(),
            to: None,
            read: ReadFlags::default(),
            data_dir: Some(data_dir.to_owned()),
            skip_revisions: None,
            keeps_revision_by_default: false,
            bump_revision: 0,
            mark_compacted: false,
            skip_hash_check: false,
            must_exist: None,
            member: MemberFlags::default(),
            wal_dir: None,
            initial_memory_map_size: None,
        }
    }

    #[test]
    fn restore_requires_an_intact_backup_and_an_empty_dir() {
        let dir = tempfile::tempdir().unwrap();
        let file = write_empty_backup(dir.path());
        let data = dir.path().join("n1");

        assert_eq!(run_sync(&restore_args(&file, &data)), Ok(Exit::Ok));
        assert_eq!(
            fs::read(data.join(RESTORE_FILE)).unwrap(),
            fs::read(&file).unwrap()
        );
        assert_eq!(fs::read_dir(&data).unwrap().count(), 2);
        let skip = RevisionSkip::KeepHistory;
        assert_eq!(
            RevisionChange::load(&data).unwrap(),
            RevisionChange::Skip { skip }
        );

        let error = run_sync(&restore_args(&file, &data)).unwrap_err();
        assert!(
            error.exit == Exit::Usage && error.message.contains("is not empty"),
            "{error:?}"
        );

        let mut bytes = fs::read(&file).unwrap();
        // Flip a bit inside the database, so that it no longer matches its hash.
        bytes[6000] ^= 1;
        fs::write(&file, bytes).unwrap();
        let data = dir.path().join("n2");
        let damaged = run_sync(&restore_args(&file, &data)).unwrap_err();
        assert!(damaged.message.contains("it is damaged"), "{damaged:?}");
        assert!(PendingRestore::is_unfinished(&data).unwrap());
    }

    #[test]
    fn only_an_abandoned_attempt_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = write_empty_backup(dir.path());
        let data = dir.path().join("n1");
        let running = PendingRestore::begin(&data).unwrap();
        let error = run_sync(&restore_args(&file, &data)).unwrap_err();
        assert!(error.message.contains("another process"), "{error:?}");
        drop(running);

        run_sync(&restore_args(&dir.path().join("missing"), &data)).unwrap_err();
        assert!(
            PendingRestore::is_unfinished(&data).unwrap(),
            "a rejected backup leaves an earlier mark"
        );

        // A node of an earlier release has ignored the mark.
        fs::create_dir(data.join("store")).unwrap();
        fs::write(data.join("identity.json"), "{}").unwrap();
        let error = run_sync(&restore_args(&file, &data)).unwrap_err();
        assert!(error.message.contains("is not empty"), "{error:?}");
        assert!(
            data.join("identity.json").exists() && !PendingRestore::is_unfinished(&data).unwrap()
        );
    }

    #[test]
    fn a_missing_backup_marks_the_directory_unless_it_need_not_exist() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("new/n1");
        let mut restore = restore_args(&dir.path().join("missing"), &data);
        restore.must_exist = Some(false);
        run_sync(&restore).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        restore.must_exist = None;
        run_sync(&restore).unwrap_err();
        assert!(PendingRestore::is_unfinished(&data).unwrap());
    }

    #[test]
    fn a_restore_skips_unless_a_flag_or_the_name_of_the_program_says_otherwise() {
        // `--skip-revisions`, `--bump-revision`, whether it runs as etcdutl, and whether it skips.
        for (skip_revisions, bump_revision, keeps_revision_by_default, expected) in [
            (None, 0, false, Some(true)),
            (Some(false), 0, false, Some(false)),
            (None, 9, false, Some(false)),
            (Some(false), 9, false, Some(false)),
            (Some(true), 9, false, None),
            (None, 0, true, Some(false)),
            (Some(true), 0, true, Some(true)),
        ] {
            let args = Restore {
                skip_revisions,
                bump_revision,
                keeps_revision_by_default,
                ..restore_args(Path::new("backup"), Path::new("n1"))
            };
            let skips = args.check_revision_flags().map(|()| args.skips_revisions());
            assert_eq!(skips.ok(), expected, "{args:?}");
        }
    }

    #[test]
    fn a_new_volume_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("volume");
        fs::create_dir_all(data.join("lost+found")).unwrap();
        assert_eq!(
            run_sync(&restore_args(&write_empty_backup(dir.path()), &data)),
            Ok(Exit::Ok)
        );
    }

    #[test]
    fn a_wrong_hash_can_be_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = write_empty_backup(dir.path());
        let mut bytes = fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&file, bytes).unwrap();

        let restore = restore_args(&file, &dir.path().join("n1"));
        assert!(run_sync(&restore).is_err());

        let forced = Restore {
            skip_hash_check: true,
            ..restore
        };
        assert_eq!(run_sync(&forced), Ok(Exit::Ok));
    }
}
