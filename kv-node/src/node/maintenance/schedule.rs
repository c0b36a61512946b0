//! Scheduled backups: the leader regularly saves one to a directory.
//!
//! The files in the directory tell when the next one is due. So the schedule continues after a
//! restart, and, if the members share the directory, after a change of the leader. Otherwise a new
//! leader may save one earlier.
//!
//! Only backups of the cluster's own history count, and are ever deleted. [`files`] keeps lineages
//! apart. A cluster whose disks were rolled back keeps its lineage, so every member also compares
//! the backups with its store. A backup has *diverged* if it contains writes that the store lacks,
//! and is then never deleted.
//!
//! The directory can be on another machine. A hung one must not block the node, so no file in it is
//! accessed on a worker thread.

mod files;

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, UNIX_EPOCH},
};

use futures::StreamExt;
use kv_archive::{ArchiveError, MISSING_ENCRYPTION_KEY};
use kv_backup::{Backup, BackupError, LogTerms};
use kv_core::{Evidence, Position};
use kv_process::child::Group;
use kv_store::StoreFault;
use metrics::{Counter, Gauge};
use tokio::{
    process::Command,
    task::JoinError,
    time::{error::Elapsed, timeout},
};

use self::files::{BackupDir, BackupPoint, IndexEntry, SavedBackup};
use super::backup;
use crate::node::{
    archiver::policy::lacks_encryption_key, change_stream::ArchiveAndStandbyOptions,
};
use crate::telemetry::catalog;
use crate::{
    consensus::raft::{
        leader::Leader,
        snapshot_transfer::{rate_limiter::RateLimiter, write_stats::WriteStats},
    },
    data_dir::quota,
    node::Node,
    runtime::blocking::{block_in_place, spawn_blocking},
    telemetry::instruments::{LatestBackup, ScheduledBackups, TimelineEventKind},
};

/// Maximum interval between checks of whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The environment variable that passes the path of the backup to `--backup-command`.
const BACKUP_PATH_ENV_VAR: &str = "QUORATE_BACKUP";
/// How much is written before it is synced. The log waits behind a larger sync.
const SYNC_BYTES: usize = 8 << 20;
/// A backup is given up if nothing could be written for this long. Until then, nothing that it
/// contains can be compacted.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// When backups are saved, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// The directory in which backups are saved.
    pub dir: PathBuf,
    /// Time between backups.
    pub interval: Duration,
    /// How many backups are kept.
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
    #[error("the cluster has no lineage ID yet")]
    NoLineage,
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
    #[error("--backup-command failed for {}, and will be retried: {status}: {stderr}", file.display())]
    CommandFailed {
        file: PathBuf,
        status: ExitStatus,
        stderr: String,
    },
}

/// Saves backups while this node leads. Backups are throttled when `write_stats` shows that writes
/// slow down.
pub(crate) async fn run(
    node: Node,
    schedule: Schedule,
    options: ArchiveAndStandbyOptions,
    write_stats: WriteStats,
) {
    let scheduler = BackupScheduler {
        last_success: catalog::BACKUP_LAST_SUCCESS_TIMESTAMP.handle(),
        failures: catalog::BACKUP_FAILURES.handle(),
        node,
        schedule,
        options,
        write_stats,
    };
    scheduler.run().await;
}

struct BackupScheduler {
    node: Node,
    schedule: Schedule,
    /// Only the encryption settings are used here.
    options: ArchiveAndStandbyOptions,
    write_stats: WriteStats,
    last_success: Gauge,
    failures: Counter,
}

impl BackupScheduler {
    async fn run(self) {
        self.publish_status(None);
        loop {
            let failure = self.tick().await.err().map(|error| error.to_string());
            if let Some(error) = &failure {
                self.failures.increment(1);
                tracing::error!(error, "a scheduled backup failed");
            }
            self.node.instruments().set_backup_failure(failure);
            tokio::time::sleep(CHECK_INTERVAL.min(self.schedule.interval / 4)).await;
        }
    }

    /// On the leader, saves a backup if one is due. On a follower, only preserves diverged backups.
    async fn tick(&self) -> Result<(), ScheduleError> {
        if self.node.is_becoming_standby() || self.node.is_standby() {
            return Ok(());
        }
        if self.node.inner.leadership.current() == Leader::Local {
            return self.back_up_if_due().await;
        }

        // Another leader may delete the backup that this node has saved last.
        self.publish_status(None);

        // A follower may have a directory of its own. It compares the backups now, because by the
        // time it leads, a compaction may have erased the revisions that show a divergence.
        if let Some(backup_dir) = self.backup_dir()
            && self.node.has_passed_startup_barrier()
            && let Err(error) = self.preserve_diverged(&backup_dir).await
        {
            tracing::debug!(%error, "cannot compare the scheduled backups with the store");
        }
        Ok(())
    }

    /// Passes the schedule and the latest backup to the cluster status, which must not read the
    /// directory itself.
    fn publish_status(&self, latest: Option<&SavedBackup>) {
        let latest = latest.map(|backup| {
            let unix_time = backup.saved_at.duration_since(UNIX_EPOCH);
            LatestBackup {
                file: backup.entry.name.clone(),
                unix_ms: unix_time.unwrap_or_default().as_millis() as u64,
            }
        });
        self.node
            .instruments()
            .set_scheduled_backups(ScheduledBackups {
                dir: self.schedule.dir.display().to_string(),
                interval_ms: self.schedule.interval.as_millis() as u64,
                kept: self.schedule.kept,
                latest,
            });
    }

    /// Returns `None` until the cluster has a lineage ID.
    fn backup_dir(&self) -> Option<BackupDir> {
        let ids = self.node.identity();
        Some(BackupDir {
            dir: self.schedule.dir.clone(),
            cluster_id: ids.cluster_id,
            lineage_id: self.node.lineage_id()?,
            member_id: ids.member_id,
            // `recipients` are the public keys with which backups are encrypted.
            is_encrypted: !self.options.recipients.is_empty(),
        })
    }

    fn deadline(&self) -> tokio::time::Instant {
        tokio::time::Instant::now() + self.node.limits().request_timeout
    }

    /// Saves a backup if one is due.
    async fn back_up_if_due(&self) -> Result<(), ScheduleError> {
        // A new leader may not have applied the cluster configuration yet.
        if self.node.startup_barrier(self.deadline()).await.is_err() {
            return Ok(());
        }
        if lacks_encryption_key(&self.options, &self.node.cluster_config()) {
            return Err(ArchiveError::Key(MISSING_ENCRYPTION_KEY.to_owned()).into());
        }

        let backup_dir = &self.backup_dir().ok_or(ScheduleError::NoLineage)?;
        let could_compare = self.preserve_diverged(backup_dir).await?;
        if !could_compare {
            return Ok(());
        }

        let mut latest = self.rotate(backup_dir).await?;
        // A backup whose time is in the future has no age, so it does not postpone the next one.
        let is_due = !latest.as_ref().is_some_and(|latest| {
            let age = latest.saved_at.elapsed();
            age.is_ok_and(|age| age < self.schedule.interval)
        });
        if is_due {
            // A leader that is cut off may have been replaced. Its backup would lack writes, and
            // take the place of a complete one.
            if self.node.read_barrier(self.deadline()).await.is_err() {
                return Ok(());
            }
            self.save_backup(backup_dir).await?;
            latest = self.rotate(backup_dir).await?;
        }

        let Some(SavedBackup { entry, saved_at }) = latest else {
            return Ok(());
        };
        let file = backup_dir.dir.join(&entry.name);
        let has_command_succeeded = entry.is_passed_on;
        let command = self
            .schedule
            .command
            .as_ref()
            .filter(|_| !has_command_succeeded);
        if let Some(command) = command {
            self.run_backup_command(command, &file).await?;
            self.run_blocking(backup_dir, move |backup_dir| {
                Ok(backup_dir.mark_command_succeeded(&entry)?)
            })
            .await?;
        }

        if is_due || command.is_some() {
            tracing::info!(file = %file.display(), "a scheduled backup is complete");
        }
        let unix_time = saved_at.duration_since(UNIX_EPOCH);
        self.last_success
            .set(unix_time.map_or(0.0, |unix_time| unix_time.as_secs_f64()));
        Ok(())
    }

    /// Exempts from deletion the backups that contain writes which the cluster no longer has.
    /// Returns `false` if this member cannot tell now, because it may be behind.
    async fn preserve_diverged(&self, backup_dir: &BackupDir) -> Result<bool, ScheduleError> {
        let entries = self.run_blocking(backup_dir, |backup_dir| {
            backup_dir
                .indexed_backups()
                .map_err(unreadable_dir_error(backup_dir))
        });
        let suspects = self.find_diverged(entries.await?)?;
        if suspects.is_empty() {
            return Ok(true);
        }

        // This member may only be behind, so catch up and compare these backups again.
        if self.node.read_barrier(self.deadline()).await.is_err() {
            return Ok(false);
        }
        let diverged = self.find_diverged(suspects)?;
        if diverged.is_empty() {
            return Ok(true);
        }

        let names: Vec<&str> = diverged.iter().map(|entry| entry.name.as_str()).collect();
        let text = format!(
            "These scheduled backups contain writes that the cluster no longer has, so they are never deleted: {}",
            names.join(", ")
        );
        self.run_blocking(backup_dir, move |backup_dir| {
            Ok(backup_dir.preserve(&diverged)?)
        })
        .await?;
        tracing::warn!(dir = %backup_dir.dir.display(), "{text}");
        // This timeline is the list of recent cluster events, not a part of the archive.
        self.node
            .instruments()
            .timeline()
            .record(TimelineEventKind::Backup, text);
        Ok(true)
    }

    /// The backups whose revision the store has not reached, or has reached with other writes.
    fn find_diverged(&self, entries: Vec<IndexEntry>) -> Result<Vec<IndexEntry>, StoreFault> {
        let terms = self.log_terms();
        let mut diverged = Vec::new();
        for entry in entries {
            let BackupPoint {
                revision,
                unix_ms,
                log_end,
            } = entry.point;
            // `log_end` identifies the last log entry that the backup contains.
            let is_log_different = terms
                .as_ref()
                .zip(log_end)
                .is_some_and(|(terms, end)| terms.check_contains(end) == Evidence::Contradicts);

            // The last check compares when the store and the backup say the revision was written.
            if self.node.store().revision() < revision
                || is_log_different
                || Evidence::from_timestamps(self.revision_unix_ms(revision)?, unix_ms)
                    == Evidence::Contradicts
            {
                diverged.push(entry);
            }
        }
        Ok(diverged)
    }

    /// Describes a backup taken at `position`, so that `find_diverged` can check it later.
    fn backup_point(&self, position: Position) -> Result<BackupPoint, StoreFault> {
        Ok(BackupPoint {
            revision: position.revision,
            unix_ms: self.revision_unix_ms(position.revision)?,
            log_end: self
                .log_terms()
                .and_then(|terms| terms.truncate_to(position.index)?.end()),
        })
    }

    fn log_terms(&self) -> Option<LogTerms> {
        backup::log_terms(self.node.inner.peer_logs.history())
    }

    /// When a revision was written, unless it has been compacted.
    fn revision_unix_ms(&self, revision: i64) -> Result<Option<u64>, StoreFault> {
        let limit = 1;
        // An author record holds the client and the time of a write.
        let authors = block_in_place(|| self.node.store().authors(revision..=revision, limit))?;
        Ok(authors.first().map(|author| author.unix_ms))
    }

    /// Deletes the backups beyond the retained number, and publishes and returns the latest one.
    async fn rotate(&self, backup_dir: &BackupDir) -> Result<Option<SavedBackup>, ScheduleError> {
        let retained_count = self.schedule.kept;
        let latest = self
            .run_blocking(backup_dir, move |backup_dir| {
                backup_dir
                    .rotate(retained_count)
                    .map_err(unreadable_dir_error(backup_dir))
            })
            .await?;

        self.publish_status(latest.as_ref());
        Ok(latest)
    }

    /// Runs `work` on a blocking thread. If the directory's file server hangs, this keeps waiting
    /// and reports the stall periodically.
    async fn run_blocking<T: Send + 'static>(
        &self,
        backup_dir: &BackupDir,
        work: impl FnOnce(&BackupDir) -> Result<T, ScheduleError> + Send + 'static,
    ) -> Result<T, ScheduleError> {
        let backup_dir = backup_dir.clone();
        let mut task = std::pin::pin!(spawn_blocking(move || work(&backup_dir)));
        loop {
            if let Ok(result) = timeout(STALL_TIMEOUT, &mut task).await {
                return result?;
            }

            let message = format!(
                "--backup-dir {} does not respond",
                self.schedule.dir.display()
            );
            tracing::error!("{message}");
            self.failures.increment(1);
            self.node.instruments().set_backup_failure(Some(message));
        }
    }

    async fn save_backup(&self, backup_dir: &BackupDir) -> Result<(), ScheduleError> {
        // On a full disk, release the reserved space and wait until the store can write again.
        self.node.inner.space.release_reserve_if_disk_full().await;

        // Estimate the size of the backup. The store is compressed, but a backup is not.
        let bytes = self
            .node
            .status()
            .db_used_bytes
            .max(self.node.store().live_bytes());
        let file = self
            .run_blocking(backup_dir, move |backup_dir| {
                begin_backup(backup_dir, bytes)
            })
            .await?;

        let backup_dir = backup_dir.clone();
        let point = match self.write_backup(file).await {
            Ok(point) => point,
            Err(error) => {
                // Remove the partial file, which would take space until the next attempt. The
                // timeout keeps a hung disk from suppressing the error report.
                let _ = timeout(
                    STALL_TIMEOUT,
                    spawn_blocking(move || backup_dir.remove_partial_backup()),
                )
                .await;
                return Err(error);
            }
        };

        spawn_blocking(move || finish_backup(&backup_dir, point)).await??;
        let text = format!(
            "A scheduled backup of revision {} was saved",
            point.revision
        );
        self.node
            .instruments()
            .timeline()
            .record(TimelineEventKind::Backup, text);
        Ok(())
    }

    async fn write_backup(&self, mut file: File) -> Result<BackupPoint, ScheduleError> {
        let mut rate_limiter = RateLimiter::new(self.write_stats.clone());
        let mut unsynced_bytes = 0;
        let mut is_first_chunk = true;
        let (position, chunks) = backup::stream_from_node(&self.node).await;
        let point = position
            .map(|position| self.backup_point(position))
            .transpose()?;
        let mut chunks = std::pin::pin!(chunks);
        let mut encryptor = self.options.recipients.encryptor()?;

        loop {
            let chunk = chunks.next().await.ok_or(ScheduleError::Interrupted)??;
            if is_first_chunk {
                is_first_chunk = false;
                // The first chunk reveals the size of the backup. With small values, it is several
                // times the size of the data.
                let dir = self.schedule.dir.clone();
                let bytes = chunk.remaining_bytes;
                run_with_stall_timeout(move || check_space(&dir, bytes)).await??;
            }

            rate_limiter.acquire(chunk.bytes.len()).await;
            unsynced_bytes += chunk.bytes.len();
            let should_sync = unsynced_bytes >= SYNC_BYTES;
            let bytes = encryptor.push(chunk.bytes)?;
            file = run_with_stall_timeout(move || write_chunk(file, &bytes, should_sync)).await??;
            if should_sync {
                unsynced_bytes = 0;
            }

            if chunk.remaining_bytes == 0 {
                break;
            }
        }

        let should_sync = true;
        let trailer = encryptor.finish()?;
        run_with_stall_timeout(move || write_chunk(file, &trailer, should_sync)).await??;
        point.ok_or(ScheduleError::Interrupted)
    }

    /// Runs `--backup-command` for the backup in `file`, and waits until it exits.
    async fn run_backup_command(&self, command: &str, file: &Path) -> Result<(), ScheduleError> {
        let child = Command::new("/bin/sh")
            .args(["-c", command])
            .env(BACKUP_PATH_ENV_VAR, file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(ScheduleError::Command)?;
        // When dropped, kills any processes that the command leaves running.
        let _process_group_guard = Group::of(&child);

        let output = timeout(self.schedule.interval, child.wait_with_output())
            .await
            .map_err(|_| ScheduleError::CommandOverdue)?
            .map_err(ScheduleError::Command)?;

        if !output.status.success() {
            return Err(ScheduleError::CommandFailed {
                file: file.to_owned(),
                status: output.status,
                stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            });
        }
        Ok(())
    }
}

/// Runs `work` on a blocking thread, and stops waiting for it after `STALL_TIMEOUT`.
async fn run_with_stall_timeout<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ScheduleError> {
    Ok(timeout(STALL_TIMEOUT, spawn_blocking(work)).await??)
}

fn write_chunk(mut file: File, bytes: &[u8], should_sync: bool) -> io::Result<File> {
    file.write_all(bytes)?;
    if should_sync {
        file.sync_data()?;
    }
    Ok(file)
}

fn unreadable_dir_error(backup_dir: &BackupDir) -> impl FnOnce(io::Error) -> ScheduleError {
    move |error| ScheduleError::Unreadable(backup_dir.dir.clone(), error)
}

/// Creates the file for the next backup, if there is enough space.
fn begin_backup(backup_dir: &BackupDir, backup_bytes: u64) -> Result<File, ScheduleError> {
    backup_dir.remove_partial_backup();
    check_space(&backup_dir.dir, backup_bytes)?;
    Ok(backup_dir.create_partial_backup()?)
}

fn check_space(dir: &Path, backup_bytes: u64) -> Result<(), ScheduleError> {
    // The disk may also hold the node's data, and a full one raises an alarm.
    let needed_bytes = backup_bytes + quota::FREE_BYTES_MIN;
    let free_bytes = quota::free_bytes(dir)?;
    if free_bytes < needed_bytes {
        return Err(ScheduleError::NoSpace {
            dir: dir.to_owned(),
            free_bytes,
            needed_bytes,
        });
    }
    Ok(())
}

/// Verifies a complete backup, and renames it to its final name.
fn finish_backup(backup_dir: &BackupDir, point: BackupPoint) -> Result<(), ScheduleError> {
    // Verify the backup unless it is encrypted: a backup that cannot be restored is worse than
    // none.
    if !backup_dir.is_encrypted {
        Backup::hash_of(&backup_dir.partial_path())
            .map_err(|error| ScheduleError::Unusable(backup_dir.partial_path(), error))?;
    }
    Ok(backup_dir.commit_partial_backup(point)?)
}
