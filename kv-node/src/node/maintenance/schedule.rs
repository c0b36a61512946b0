//! Scheduled backups: the leader regularly saves one to a directory.
//!
//! The files in the directory tell when the next one is due. So the schedule continues after a restart, and, if the
//! members share the directory, after a change of the leader. Otherwise a new leader may save one earlier.
//!
//! The directory can be on another machine. A hung one must not block the node, so no file in it is accessed on a worker
//! thread.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::StreamExt;
use kv_archive::{ArchiveError, internals::NOT_ENCRYPTING};
use kv_backup::{Backup, BackupError};
use kv_process::{child::Group, private};
use kv_store::StoreFault;
use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
use tokio::{
    process::Command,
    task::JoinError,
    time::{error::Elapsed, timeout},
};

use super::backup;
use crate::node::{archiver::policy::lacks_key, copies::CopyOptions};
use crate::{
    consensus::raft::{
        leader::Leader,
        snapshot_transfer::{pace::Pace, writes::Writes},
    },
    data_dir::quota,
    node::Node,
    runtime::blocking::spawn_blocking,
    telemetry::instruments::Kind,
};

/// The longest pause between two looks at the schedule.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// The variable that tells the command where the backup is.
const FILE_VARIABLE: &str = "QUORATE_BACKUP";
/// How much is written before it is synced. The log waits behind a larger sync.
const SYNC_BYTES: usize = 8 << 20;
/// A backup is given up if nothing could be written for this long. Until then, nothing that it contains can be compacted.
const STALLED_AFTER: Duration = Duration::from_secs(60);

const LAST: &str = "quorate_backup_last_success_timestamp_seconds";
const FAILURES: &str = "quorate_backup_failures_total";

/// When backups are saved, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// The directory.
    pub dir: PathBuf,
    /// Time between backups.
    pub interval: Duration,
    /// How many are kept.
    pub kept: usize,
    /// A shell command that runs after each backup, with its path in `QUORATE_BACKUP`.
    pub command: Option<String>,
}

/// Why a scheduled backup has failed.
#[derive(Debug, thiserror::Error)]
enum ScheduleError {
    #[error("cannot read --backup-dir {}: {}", .0.display(), .1)]
    Unreadable(PathBuf, io::Error),
    #[error(
        "{} has only {} MiB left, but a backup needs {} MiB: free some, or keep fewer backups",
        dir.display(),
        free_bytes >> 20,
        needed_bytes >> 20
    )]
    NoSpace {
        dir: PathBuf,
        free_bytes: u64,
        needed_bytes: u64,
    },
    #[error("the disk does not respond")]
    Stalled(#[from] Elapsed),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreFault),
    #[error(transparent)]
    Encryption(#[from] ArchiveError),
    #[error("it was interrupted")]
    Interrupted,
    #[error(transparent)]
    Thread(#[from] JoinError),
    #[error("{} cannot be restored: {}", .0.display(), .1)]
    Unusable(PathBuf, BackupError),
    #[error("--backup-command: {0}")]
    Command(io::Error),
    #[error("--backup-command did not finish before the next backup was due")]
    CommandOverdue,
    #[error("--backup-command failed for {}, and will be retried: {status}: {said}", file.display())]
    CommandFailed {
        file: PathBuf,
        status: ExitStatus,
        said: String,
    },
}

/// Saves backups while this node leads. They give way to `writes`.
pub(crate) async fn run(node: Node, schedule: Schedule, options: CopyOptions, writes: Writes) {
    describe_gauge!(
        LAST,
        "When the last scheduled backup succeeded, in seconds since 1970."
    );
    describe_counter!(FAILURES, "Scheduled backups that failed.");
    let ids = node.identity();
    let scheduled = Scheduled {
        files: Files {
            dir: schedule.dir.clone(),
            prefix: format!("quorate-{:x}-", ids.cluster_id),
            member: format!("{:x}", ids.member_id),
            is_encrypted: !options.recipients.is_empty(),
        },
        last: gauge!(LAST),
        failures: counter!(FAILURES),
        node,
        schedule,
        options,
        writes,
    };
    scheduled.run().await;
}

struct Scheduled {
    node: Node,
    schedule: Schedule,
    options: CopyOptions,
    writes: Writes,
    files: Files,
    last: Gauge,
    failures: Counter,
}

impl Scheduled {
    async fn run(self) {
        loop {
            let is_ready = self.node.inner.leadership.current() == Leader::Here && !self.node.is_standby();
            let failure = match is_ready {
                true => self.back_up_if_due().await.err().map(|error| error.to_string()),
                false => None,
            };
            if let Some(error) = &failure {
                self.failures.increment(1);
                tracing::error!(error, "a scheduled backup failed");
            }
            self.node.instruments().set_backup_failure(failure);
            tokio::time::sleep(LOOK_INTERVAL.min(self.schedule.interval / 4)).await;
        }
    }

    /// Saves a backup if one is due.
    async fn back_up_if_due(&self) -> Result<(), ScheduleError> {
        // A new leader may not have applied the charter yet.
        let deadline = tokio::time::Instant::now() + self.node.limits().request_timeout;
        if self.node.since_start(deadline).await.is_err() {
            return Ok(());
        }
        if lacks_key(&self.options, &self.node.charter()) {
            return Err(ArchiveError::Key(NOT_ENCRYPTING.to_owned()).into());
        }
        let mut last = self.saved().await?;
        let is_young = |last: &Saved| {
            let age = last.at.elapsed();
            age.is_ok_and(|age| age < self.schedule.interval)
        };
        let is_due = !last.as_ref().is_some_and(is_young);
        if is_due {
            self.save().await?;
            last = self.saved().await?;
        }
        let Some(last) = last else { return Ok(()) };
        if !last.is_passed_on {
            self.pass_on(&last.file).await?;
        }
        if is_due || !last.is_passed_on {
            tracing::info!(file = %last.file.display(), "a scheduled backup is complete");
        }
        let since = last.at.duration_since(UNIX_EPOCH);
        self.last.set(since.map_or(0.0, |since| since.as_secs_f64()));
        Ok(())
    }

    /// The last backup. Deletes those that are not to be kept.
    async fn saved(&self) -> Result<Option<Saved>, ScheduleError> {
        let (kept, has_command) = (self.schedule.kept, self.schedule.command.is_some());
        self.in_dir(move |files| {
            let last = files.last(kept, has_command);
            last.map_err(|error| ScheduleError::Unreadable(files.dir.clone(), error))
        })
        .await
    }

    /// Runs `work` in the directory. If another machine has it and does not respond, this does not end, but is reported.
    async fn in_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Files) -> Result<T, ScheduleError> + Send + 'static,
    ) -> Result<T, ScheduleError> {
        let files = self.files.clone();
        let mut done = std::pin::pin!(spawn_blocking(move || work(&files)));
        loop {
            if let Ok(done) = timeout(STALLED_AFTER, &mut done).await {
                return done?;
            }
            let why = format!("--backup-dir {} does not respond", self.schedule.dir.display());
            tracing::error!("{why}");
            self.failures.increment(1);
            self.node.instruments().set_backup_failure(Some(why));
        }
    }

    async fn save(&self) -> Result<(), ScheduleError> {
        self.node.inner.space.make_room().await;
        let status = self.node.status();
        // The store is compressed, but a backup is not.
        let bytes = status.db_used_bytes.max(self.node.store().live_bytes());
        let out = self.in_dir(move |files| files.begin(bytes)).await?;
        let files = self.files.clone();
        if let Err(error) = self.write(out).await {
            // Otherwise it would take space until the next attempt. If the disk does not respond, this does not end
            // either, and must not keep the error from being reported.
            let removed = spawn_blocking(move || fs::remove_file(files.part()));
            let _ = timeout(STALLED_AFTER, removed).await;
            return Err(error);
        }
        spawn_blocking(move || files.finish(status.revision)).await??;
        let text = format!("A scheduled backup of revision {} was saved", status.revision);
        self.node.instruments().timeline().note(Kind::Backup, text);
        Ok(())
    }

    async fn write(&self, mut out: File) -> Result<(), ScheduleError> {
        let (mut pace, mut unsynced, mut is_first) = (Pace::new(self.writes.clone()), 0, true);
        let mut pieces = std::pin::pin!(backup::stream(self.node.store().clone()).await);
        let mut encryptor = self.options.recipients.encryptor()?;
        loop {
            let piece = pieces.next().await.ok_or(ScheduleError::Interrupted)??;
            if std::mem::take(&mut is_first) {
                // Only now is the size known. With small values, it is several times theirs.
                let (files, bytes) = (self.files.clone(), piece.remaining_bytes);
                let checked = spawn_blocking(move || files.check_space(bytes));
                timeout(STALLED_AFTER, checked).await???;
            }
            pace.pass(piece.bytes.len()).await;
            unsynced += piece.bytes.len();
            let (is_full, bytes) = (unsynced >= SYNC_BYTES, encryptor.push(piece.bytes)?);
            let written = spawn_blocking(move || write_piece(out, &bytes, is_full));
            out = timeout(STALLED_AFTER, written).await???;
            if is_full {
                unsynced = 0;
            }
            if piece.remaining_bytes == 0 {
                break;
            }
        }
        let end = encryptor.finish()?;
        timeout(
            STALLED_AFTER,
            spawn_blocking(move || write_piece(out, &end, true)),
        )
        .await???;
        Ok(())
    }

    /// Runs the command for a backup.
    async fn pass_on(&self, file: &Path) -> Result<(), ScheduleError> {
        let Some(command) = &self.schedule.command else {
            return Ok(());
        };
        let running = Command::new("/bin/sh")
            .args(["-c", command])
            .env(FILE_VARIABLE, file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(ScheduleError::Command)?;
        // Kills what the command leaves behind.
        let _group = Group::of(&running);
        let output = timeout(self.schedule.interval, running.wait_with_output())
            .await
            .map_err(|_| ScheduleError::CommandOverdue)?
            .map_err(ScheduleError::Command)?;
        let (files, file) = (self.files.clone(), file.to_owned());
        if !output.status.success() {
            return Err(ScheduleError::CommandFailed {
                file,
                status: output.status,
                said: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            });
        }
        Ok(spawn_blocking(move || files.mark_passed_on(&file)).await??)
    }
}

fn write_piece(mut out: File, bytes: &[u8], is_full: bool) -> io::Result<File> {
    out.write_all(bytes)?;
    if is_full {
        out.sync_data()?;
    }
    Ok(out)
}

/// The last backup.
struct Saved {
    file: PathBuf,
    at: SystemTime,
    /// Whether the command has succeeded, if there is one.
    is_passed_on: bool,
}

/// The files of one cluster in the directory.
#[derive(Clone)]
struct Files {
    dir: PathBuf,
    prefix: String,
    /// The ID of this member, for the file that it is writing.
    member: String,
    is_encrypted: bool,
}

impl Files {
    fn part(&self) -> PathBuf {
        self.dir.join(format!("{}{}.part", self.prefix, self.member))
    }

    /// Contains the name of the last backup for which the command has succeeded.
    fn passed_on(&self) -> PathBuf {
        self.dir.join(format!("{}passed-on", self.prefix))
    }

    /// Never creates the directory: if it is missing, its file system is probably not mounted.
    fn last(&self, kept: usize, has_command: bool) -> io::Result<Option<Saved>> {
        let is_backup =
            |name: &str| name.starts_with(&self.prefix) && name.trim_end_matches(".age").ends_with(".db");
        let (now, mut saved) = (SystemTime::now(), Vec::new());
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if name.to_str().is_some_and(is_backup) {
                let at = entry.metadata()?.modified()?;
                // If the clock was set back, files from the future count as the oldest.
                saved.push(((at <= now).then_some(at), name));
            }
        }
        saved.sort();
        for (_, old) in &saved[..saved.len().saturating_sub(kept)] {
            // The node may have stopped before the name of the newest one was durable.
            File::open(&self.dir)?.sync_all()?;
            fs::remove_file(self.dir.join(old))?;
        }
        let Some((Some(at), last)) = saved.pop() else {
            return Ok(None);
        };
        let file = self.dir.join(&last);
        let is_passed_on =
            !has_command || fs::read(self.passed_on()).is_ok_and(|name| name == last.as_encoded_bytes());
        Ok(Some(Saved {
            at,
            file,
            is_passed_on,
        }))
    }

    /// Creates the file for the next backup, if there is enough space.
    fn begin(&self, backup_bytes: u64) -> Result<File, ScheduleError> {
        // Left behind if the node was stopped while it saved a backup.
        let _ = fs::remove_file(self.part());
        self.check_space(backup_bytes)?;
        Ok(private::create(&self.part())?)
    }

    fn check_space(&self, backup_bytes: u64) -> Result<(), ScheduleError> {
        // The disk may also hold the node's data, and a full one raises an alarm.
        let needed_bytes = backup_bytes + quota::FREE_BYTES_MIN;
        let free_bytes = quota::free_bytes(&self.dir)?;
        if free_bytes < needed_bytes {
            return Err(ScheduleError::NoSpace {
                dir: self.dir.clone(),
                free_bytes,
                needed_bytes,
            });
        }
        Ok(())
    }

    /// Gives a complete backup its name.
    fn finish(&self, revision: i64) -> Result<(), ScheduleError> {
        // Reads it again, if this node can: a backup that cannot be restored is worse than none.
        if !self.is_encrypted {
            Backup::hash_of(&self.part()).map_err(|error| ScheduleError::Unusable(self.part(), error))?;
        }
        // The clock of a file server can differ from ours.
        File::options()
            .write(true)
            .open(self.part())?
            .set_modified(SystemTime::now())?;
        let name = format!(
            "{}{revision:012}.db{}",
            self.prefix,
            if self.is_encrypted { ".age" } else { "" }
        );
        fs::rename(self.part(), self.dir.join(name))?;
        // It has the name of an earlier one if nothing was written since.
        let _ = fs::remove_file(self.passed_on());
        Ok(File::open(&self.dir)?.sync_all()?)
    }

    fn mark_passed_on(&self, file: &Path) -> io::Result<()> {
        let name = file.file_name().unwrap_or_default();
        fs::write(self.passed_on(), name.as_encoded_bytes())
    }
}
