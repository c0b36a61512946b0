//! `migrate`: moves the data of a running etcd into a new cluster, and then its clients, without
//! stopping them.
//!
//! During the migration, the new cluster is a standby, which rejects the writes of clients. It gets
//! a backup of etcd first, and then every later write from a watch, each at its own revision.
//! `--cutover` makes etcd reject writes, copies the last ones, and only then promotes the standby.
//! The two clusters therefore never accept writes at the same time.
//!
//! Errors and endpoints are printed through `EscapeControls`, which escapes control characters.

mod source;

use std::fs::File;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use kv_backup::BackupError;
use kv_backup::etcd::{Database, Summary};
use kv_client::{Client, Code, Config, Error, WatchItem};
use kv_core::{
    AuthMetadata, Copied as StandbyBatch, MetadataEntry, Parts as RecordBatcher, Record, Revision,
    StandbyChange,
};
use kv_process::{errln, plain::EscapeControls};
use kv_proto::{cluster::Standby, etcdserverpb::CompactionRequest, internals::ErrorCode};

use self::source::{AuthStatus, SourceCluster, event_to_record};
use super::{
    Interrupts,
    commands::CommandResult,
    exit::{Exit, Failure, rejection_code},
    global::Global,
    output::print,
    snapshot,
};

/// Arguments of `migrate`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MigrateArgs {
    /// Client URLs of the etcd cluster to migrate from
    #[arg(long, required = true, value_delimiter = ',', value_name = "URL,...")]
    from: Vec<String>,
    /// User for etcd, if it is not the same as --user
    #[arg(long, value_name = "NAME:PASSWORD")]
    from_user: Option<String>,
    /// Cut over now: stop writes to etcd, copy the last ones, and let the new cluster accept writes
    #[arg(long)]
    cutover: bool,
    /// Abandon an interrupted cutover: let etcd accept writes again
    #[arg(long, conflicts_with = "cutover")]
    abandon: bool,
}

pub(super) const MIGRATE_HELP: &str = "\
--endpoints names the new cluster, which must be empty. Name its nodes: a balancer does not forward requests to a standby. \
The TLS flags apply to both clusters; --cacert can contain several CAs. A backup of etcd is kept in $TMPDIR while it is \
copied.

Without --cutover, copies etcd and follows it. Let it run, and run the command with --cutover in another terminal to switch \
over. Then stop etcd immediately: it rejects all writes, but still answers reads, from data that no longer changes.";

/// Pause before a change is sent again, or a comparison repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for copying the last writes, while no cluster accepts new ones.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for ending a failed cutover.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the progress is shown without a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the copy is compared with the source while it is followed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The most responses of a watch whose events are copied together.
const WATCH_RESPONSES_PER_COPY_MAX: usize = 1024;

/// Runs the command.
pub(super) async fn run(global: &Global, args: &MigrateArgs) -> CommandResult {
    let mut interrupts = Interrupts::listen()?;
    let copying = async {
        let mut migration = Migration::begin(global, args).await?;
        if args.abandon {
            return Ok(migration);
        }

        if args.cutover {
            // A cutover stops etcd's writes by raising alarms. Existing alarms are therefore an
            // error only if no earlier cutover was interrupted.
            migration
                .source
                .check_alarms(migration.standby.has_cutover)
                .await?;
            // Catch up while etcd still accepts writes, so that the pause in writes is short.
            let source_revision = migration.source.revision().await?;
            migration.follow(Some(source_revision)).await?;
            migration.copy_leases().await?;
            migration.copy_users().await?;
        } else {
            let target_revision = None;
            migration.follow(target_revision).await?;
        }
        Ok::<_, Failure>(migration)
    };

    // Signals interrupt only the copy. A cutover that has begun must run to its end.
    let mut migration = tokio::select! {
        result = copying => result?,
        () = interrupts.next() => {
            let hint = "the cutover has not happened; run the same command again to continue";
            return Err(Failure::new(Exit::Other, "interrupted", hint));
        }
    };

    // If the new cluster is no longer a standby, another run has promoted it meanwhile.
    if migration.standby.source.is_none() {
        errln!("The new cluster accepts writes now. Stop etcd, and do not disarm its alarms.");
        return Ok(Exit::Ok);
    }

    if args.abandon {
        // Only the latest cutover can promote the new cluster. Beginning one and abandoning it
        // therefore cancels any other that may still be running.
        let cutover_id = migration.begin_cutover().await?;
        migration.abandon(cutover_id).await?;
        print("Clients can write to etcd again.\n")?;
        return Ok(Exit::Ok);
    }

    migration.cutover().await
}

struct Migration {
    source: SourceCluster,
    /// The configuration of the client for the new cluster.
    config: Config,
    global: Global,
    client: Client,
    /// The last known status of the new cluster. Its `source` is `None` unless it is a standby.
    standby: Standby,
    /// The latest compaction of the source that has been applied to the new cluster.
    compacted_revision: i64,
    progress: CopyProgress,
}

/// What to do if the new cluster does not respond while etcd rejects writes.
const NEW_CLUSTER_DOWN_HINT: &str = "start its nodes again, and run this with --abandon. If that is impossible, make sure that none of \
    them ever starts again, and run `etcdctl alarm disarm`";

impl Migration {
    /// Connects to both clusters, and checks that the new one is empty or a standby of the source.
    /// An empty one gets a backup of the source.
    async fn begin(global: &Global, args: &MigrateArgs) -> Result<Migration, Failure> {
        let source = SourceCluster::connect(global, &args.from, args.from_user.as_deref()).await?;
        let mut config = global.config();
        // The new cluster will get etcd's users, so etcd's credentials apply to it.
        config.credentials = source.credentials();
        let client = global.connect(config.clone())?;

        let standby = client.standby().await.map_err(|error| {
            let failure = new_cluster_failure(error);
            if args.abandon {
                Failure::new(failure.exit, failure.message, NEW_CLUSTER_DOWN_HINT)
            } else {
                failure
            }
        })?;

        let mut migration = Migration {
            source,
            config,
            global: global.clone(),
            client,
            standby,
            compacted_revision: 0,
            progress: CopyProgress::new(),
        };

        let Standby {
            source: source_id,
            revision,
            backup_revision,
            ..
        } = &migration.standby;
        let reject = |message: &str, hint: &str| {
            Err(Failure::new(
                Exit::Other,
                format!("the new cluster {message}"),
                hint,
            ))
        };

        // Without a source, the new cluster is not a standby. An empty cluster is at revision 1.
        match source_id {
            None if *revision > 1 => reject(
                "already contains data",
                "if this command has promoted it, the migration is complete: stop etcd. Otherwise check --endpoints",
            ),
            None if args.abandon => reject(
                "is not a standby",
                "if etcd rejects writes, and no other cluster was promoted in its place, run `etcdctl alarm disarm`",
            ),
            None => migration.copy_backup().await.map(|()| migration),
            Some(source_id) if *source_id != format!("{:x}", migration.source.cluster_id()) => {
                reject(
                    "is a standby of another cluster",
                    "check --from and --endpoints",
                )
            }
            Some(_) => {
                if revision < backup_revision {
                    errln!("Continuing after an interrupted copy of a snapshot");
                }
                if migration.standby.has_cutover && !args.cutover && !args.abandon {
                    errln!(
                        "A cutover was interrupted, so etcd may reject writes. Run this with --cutover or --abandon."
                    );
                }
                Ok(migration)
            }
        }
    }

    async fn copy_backup(&mut self) -> Result<(), Failure> {
        let backup = SourceBackup::download(&self.source).await?;
        let Summary {
            revision,
            compacted,
            ..
        } = backup.summary;
        self.send_with_retry(StandbyChange::Begin(kv_core::Source {
            cluster_id: self.source.cluster_id(),
            backup_revision: revision,
            // No cutover is in progress.
            cutover: 0,
        }))
        .await?;

        // The users come first, so that the data are protected from the beginning.
        self.copy_users_from_backup(&backup).await?;

        errln!("Copying a snapshot of etcd, at revision {revision}");
        let mut batcher = RecordBatcher::default();
        for record in backup.database.records() {
            let (position, record) = record.map_err(backup_failure)?;
            if let Some(full_batch) = batcher.add(position, record) {
                self.copy_records(full_batch).await?;
                self.progress.show(self.standby.revision, revision);
            }
        }

        self.send_batch(StandbyBatch {
            records: batcher.finish(),
            revision,
            compacted,
            ..StandbyBatch::default()
        })
        .await
    }

    /// Copies every write of the source as it happens, up to `target_revision`. If that is `None`,
    /// continues until another run has promoted the new cluster.
    async fn follow(&mut self, target_revision: Option<i64>) -> Result<(), Failure> {
        if target_revision.is_some_and(|target_revision| self.standby.revision >= target_revision) {
            return Ok(());
        }
        if target_revision.is_none() {
            errln!(
                "Following etcd. To switch over, run this command with --cutover in another terminal."
            );
        }

        let watch = self.source.watch(self.standby.revision + 1).await?;
        // Events that arrive while one batch is being sent are copied together in the next.
        let mut responses = std::pin::pin!(
            watch
                .into_stream()
                .ready_chunks(WATCH_RESPONSES_PER_COPY_MAX)
        );
        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);

        loop {
            tokio::select! {
                chunk = responses.next() => {
                    let chunk = chunk.ok_or_else(|| {
                        Failure::new(Exit::Other, "etcd ended the watch", "run the command again to continue")
                    })?;
                    let copy_result = self.copy_responses(chunk).await;
                    // A cluster that another run has promoted rejects further data.
                    if copy_result.is_err() && self.check_promoted().await.unwrap_or(false) {
                        return Ok(());
                    }
                    copy_result?;
                }
                _ = poll_timer.tick(), if target_revision.is_none() => match self.poll_clusters().await {
                    Ok(is_promoted) if is_promoted => return Ok(()),
                    Ok(_) => {}
                    // Only report the failure, because the next poll may succeed.
                    Err(failure) => errln!("{}", failure.message),
                },
            }

            if target_revision
                .is_some_and(|target_revision| self.standby.revision >= target_revision)
            {
                return Ok(());
            }
        }
    }

    /// Copies changed users and compactions, and shows the progress. Returns whether the new
    /// cluster has been promoted.
    async fn poll_clusters(&mut self) -> Result<bool, Failure> {
        if self.check_promoted().await? {
            return Ok(true);
        }

        if self.has_same_users().await? == Some(false) {
            self.copy_users().await?;
        }
        self.copy_compaction().await?;

        let revision = self.source.revision().await?;
        self.progress.show(self.standby.revision, revision);
        Ok(false)
    }

    /// Compacts what the source has compacted. Otherwise, the copy would grow until it reaches its
    /// quota.
    async fn copy_compaction(&mut self) -> Result<(), Failure> {
        let Some(revision) = self
            .source
            .newer_compacted_revision(self.compacted_revision)
            .await?
        else {
            return Ok(());
        };
        // The new cluster has not reached that revision yet. A later poll compacts it.
        if revision > self.standby.revision {
            return Ok(());
        }

        let request = CompactionRequest {
            revision,
            physical: false,
        };
        match self.client.compact(request).await {
            // The error "compacted" is harmless: an earlier run of the migration may already have
            // compacted the new cluster at this revision.
            Err(error) if !is_compacted(&error) => return Err(new_cluster_failure(error)),
            _ => self.compacted_revision = revision,
        }
        Ok(())
    }

    /// Refreshes `self.standby`, and returns whether the new cluster is no longer a standby.
    async fn check_promoted(&mut self) -> Result<bool, Failure> {
        self.standby = self.client.standby().await.map_err(new_cluster_failure)?;
        Ok(self.standby.source.is_none())
    }

    async fn copy_responses(
        &mut self,
        responses: Vec<Result<WatchItem, Error>>,
    ) -> Result<(), Failure> {
        let mut batcher = RecordBatcher::default();
        // The position of the last record: `main` is its revision, and `sub` its index in that.
        let mut last_position = None;
        for response in responses {
            match response.map_err(watch_failure)? {
                WatchItem::Events { events, .. } => {
                    for event in events {
                        let Some((position, record)) = event_to_record(event, last_position) else {
                            continue;
                        };

                        // Every revision has an event, so a gap means that one was lost. If history
                        // is compacted at the revision from which a watch starts, etcd can leave
                        // out a deletion without an error.
                        let copied_revision = last_position
                            .map_or(0, |last| last.main)
                            .max(self.standby.revision);
                        if position.main > copied_revision + 1 {
                            return Err(watch_failure(Error::Compacted {
                                revision: position.main,
                            }));
                        }

                        last_position = Some(position);
                        if let Some(full_batch) = batcher.add(position, record) {
                            self.copy_records(full_batch).await?;
                        }
                    }
                }
                WatchItem::Interrupted { reason } => {
                    errln!("Connection to etcd lost: {}", EscapeControls(reason))
                }
                WatchItem::Resumed { endpoint, .. } => {
                    errln!("Following etcd again at {}", EscapeControls(endpoint))
                }
                _ => {}
            }
        }

        let records = batcher.finish();
        if records.is_empty() {
            return Ok(());
        }
        self.copy_records(records).await
    }

    /// Copies the TTLs of leases, which a watch does not report.
    async fn copy_leases(&mut self) -> Result<(), Failure> {
        let leases = Some(self.source.lease_ttls().await?);
        self.send_batch(StandbyBatch {
            leases,
            ..StandbyBatch::default()
        })
        .await
    }

    /// Copies settings, users and roles, if they have changed since the backup.
    async fn copy_users(&mut self) -> Result<(), Failure> {
        loop {
            let is_same = self.has_same_users().await?;
            if is_same == Some(true) {
                return Ok(());
            }

            let backup = SourceBackup::download(&self.source).await?;
            self.copy_users_from_backup(&backup).await?;
            // etcd before 3.5 offers no way to verify the copy, so it is made only once.
            if is_same.is_none() {
                return Ok(());
            }

            // Compare again, because the member that sent the backup may lag.
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn copy_users_from_backup(&mut self, backup: &SourceBackup) -> Result<(), Failure> {
        self.send_batch(StandbyBatch {
            auth: Some(backup.auth_metadata()?),
            ..StandbyBatch::default()
        })
        .await?;

        // From now on, the new cluster has the passwords of etcd.
        self.config.credentials = self.source.credentials();
        self.client = self.global.connect(self.config.clone())?;
        Ok(())
    }

    /// Whether users, roles and settings are the same in both clusters. `None` for etcd before 3.5,
    /// which does not report its authentication status.
    async fn has_same_users(&self) -> Result<Option<bool>, Failure> {
        let standby_status = AuthStatus {
            is_enabled: self.standby.auth_enabled,
            revision: self.standby.auth_revision,
        };
        let source_status = self.source.auth_status().await?;
        Ok(source_status.map(|status| status == standby_status))
    }

    /// Stops writes to etcd, copies the last ones, and promotes the new cluster. After a failure,
    /// it lets etcd accept writes again.
    async fn cutover(&mut self) -> CommandResult {
        errln!(
            "Moving. If this is interrupted, etcd rejects writes until you run the same command again."
        );

        let id = self.begin_cutover().await?;
        let started = Instant::now();
        let copy_result = tokio::time::timeout(LAST_WRITES_TIMEOUT, self.copy_last_writes()).await;
        let result = match copy_result.unwrap_or_else(|_| Err(cutover_timeout_failure())) {
            Ok(last_revision) => self
                .promote(id, last_revision)
                .await
                .map(|()| last_revision),
            Err(failure) => Err(failure),
        };

        match result {
            Ok(last_revision) => {
                let pause = started.elapsed().as_secs_f64();
                print(format!(
                    "Moved at revision {last_revision}, with a pause of {pause:.2} s. The new cluster accepts writes. \
                     Stop etcd now, and do not disarm its alarms.\n"
                ))?;
                Ok(Exit::Ok)
            }
            Err(failure) => {
                self.abandon(id).await?;
                errln!("The cutover has failed. Clients can write to etcd again.");
                Err(failure)
            }
        }
    }

    /// Begins a cutover in place of any earlier one, and returns its ID. The ID 0 means no cutover.
    async fn begin_cutover(&mut self) -> Result<u64, Failure> {
        let id = rand::random::<u64>().max(1);
        self.send_with_retry(StandbyChange::Cutover { id }).await?;
        Ok(id)
    }

    /// Stops writes to etcd, and copies the last ones. Returns the revision of the last one.
    async fn copy_last_writes(&mut self) -> Result<i64, Failure> {
        let last_revision = self.source.stop_writes().await?;
        self.follow(Some(last_revision)).await?;
        self.copy_leases().await?;

        if self.has_same_users().await? == Some(false) {
            let message = "users, roles or authentication were changed during the migration";
            return Err(Failure::new(Exit::Other, message, "try again"));
        }
        Ok(last_revision)
    }

    /// Lets the new cluster accept writes, provided that etcd is still stopped at `revision`. `id`
    /// is that of the cutover.
    async fn promote(&mut self, id: u64, revision: i64) -> Result<(), Failure> {
        loop {
            // An operator may have stopped waiting, and disarmed the alarms.
            if !self.source.is_read_only_at_revision(revision).await? {
                let message = "etcd accepts writes again, because its alarms were disarmed during the migration";
                return Err(Failure::new(Exit::Other, message, "try again"));
            }

            let Err(error) = self.send(&StandbyChange::Promote { id, revision }).await else {
                return Ok(());
            };

            // The promotion may have succeeded with its response lost, so check the status.
            match self.client.standby().await {
                Ok(standby) if standby.source.is_none() => return Ok(()),
                Ok(_) if !is_retryable(&error) => return Err(new_cluster_failure(error)),
                _ => {}
            }

            errln!(
                "Waiting for the new cluster: {}. Do not disarm etcd's alarms, unless you have stopped all nodes of the \
                 new cluster and will never start them again.",
                EscapeControls(error)
            );
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Cancels the cutover with this ID, so that it can no longer promote the standby, and only
    /// then lets etcd accept writes.
    async fn abandon(&mut self, id: u64) -> Result<(), Failure> {
        let abandoned = tokio::time::timeout(
            ABANDON_TIMEOUT,
            self.send_with_retry(StandbyChange::Abandon { id }),
        );
        if let Ok(Ok(())) = abandoned.await {
            return self.source.resume_writes().await;
        }

        let (message, hint) = match self.client.standby().await {
            Ok(standby) if standby.source.is_none() => (
                "another cutover has succeeded: the new cluster accepts writes",
                "stop etcd, and do not disarm its alarms",
            ),
            Ok(_) => (
                "etcd may still reject writes: another cutover has begun, or the new cluster was too slow",
                "if no other `migrate` is running, run this with --abandon",
            ),
            Err(_) => (
                "the cutover has failed, and etcd still rejects writes, because the new cluster does not respond",
                NEW_CLUSTER_DOWN_HINT,
            ),
        };
        Err(Failure::new(Exit::Other, message, hint))
    }

    async fn copy_records(&mut self, records: Vec<(Revision, Record)>) -> Result<(), Failure> {
        self.send_batch(StandbyBatch {
            records,
            ..StandbyBatch::default()
        })
        .await
    }

    async fn send_batch(&mut self, batch: StandbyBatch) -> Result<(), Failure> {
        self.send_with_retry(StandbyChange::Copy(batch)).await
    }

    /// Sends a change until the standby confirms it. All changes except the promotion are
    /// idempotent.
    async fn send_with_retry(&mut self, change: StandbyChange) -> Result<(), Failure> {
        loop {
            match self.send(&change).await {
                Ok(()) => return Ok(()),
                Err(error) if rejection_code(&error) == Some(ErrorCode::NoSpace) => {
                    return Err(Failure::new(
                        Exit::Other,
                        "the quota or the disk of the new cluster is full",
                        "restart its nodes one after another with a larger --quota-backend-bytes or disk, and run this again",
                    ));
                }
                Err(error) if is_retryable(&error) => {
                    errln!("Waiting for the new cluster: {}", EscapeControls(error))
                }
                Err(error) => return Err(new_cluster_failure(error)),
            }

            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn send(&mut self, change: &StandbyChange) -> Result<(), Error> {
        let encoded = change.to_bytes().ok_or_else(|| Error::Rejected {
            code: Code::InvalidArgument,
            message: format!(
                "a transaction after revision {} is larger than {} MiB: start again with a backup (docs/operating/migrate.md)",
                self.standby.revision,
                StandbyChange::BYTES_MAX >> 20
            ),
        })?;

        self.standby = self.client.change_standby(Bytes::from(encoded)).await?;
        Ok(())
    }
}

fn is_retryable(error: &Error) -> bool {
    matches!(
        error,
        Error::NoQuorum { .. } | Error::Timeout { .. } | Error::OutcomeUnknown { .. }
    )
}

fn is_compacted(error: &Error) -> bool {
    rejection_code(error) == Some(ErrorCode::Compacted)
}

fn new_cluster_failure(error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure {
        message: format!("the new cluster: {}", failure.message),
        ..failure
    }
}

fn cutover_timeout_failure() -> Failure {
    Failure::new(
        Exit::Timeout,
        format!(
            "the last writes were not copied within {} s",
            LAST_WRITES_TIMEOUT.as_secs()
        ),
        "check the new cluster with the status command, and try again",
    )
}

/// Why etcd cannot be followed.
fn watch_failure(error: Error) -> Failure {
    match error {
        Error::Compacted { revision } => Failure::new(
            Exit::Other,
            format!(
                "etcd has compacted the history before revision {revision}, which was not copied in time"
            ),
            "stop the new cluster, move its data directories aside, start it again, and repeat this command",
        ),
        error => error.into(),
    }
}

/// A backup of the source in an unlinked temporary file, which disappears when it is closed.
struct SourceBackup {
    database: Database<File>,
    summary: Summary,
}

impl SourceBackup {
    async fn download(source: &SourceCluster) -> Result<SourceBackup, Failure> {
        let temp_dir = std::env::temp_dir();
        let file = snapshot::create_temp_file(&temp_dir).map_err(snapshot::suggest_tmpdir)?;
        source
            .save_backup(&file, &temp_dir)
            .await
            .map_err(snapshot::suggest_tmpdir)?;

        let opened = Database::open(file).and_then(|database| {
            let summary = database.check()?;
            Ok(SourceBackup { database, summary })
        });
        opened.map_err(backup_failure)
    }

    /// The settings, users and roles.
    fn auth_metadata(&self) -> Result<Vec<AuthMetadata>, Failure> {
        let metadata = self.database.metadata().map_err(backup_failure)?;
        let auth = metadata.into_iter().filter_map(|entry| match entry {
            MetadataEntry::Auth(entry) => Some(entry),
            _ => None,
        });
        Ok(auth.collect())
    }
}

fn backup_failure(error: BackupError) -> Failure {
    let message = format!("the backup from etcd: {error}");
    Failure::new(
        Exit::Other,
        message,
        "try again, or list another member first in --from",
    )
}

/// Shows how far the copy is.
struct CopyProgress {
    bar: ProgressBar,
    last_printed_at: Instant,
}

impl CopyProgress {
    fn new() -> CopyProgress {
        let bar = match ProgressStyle::with_template("{spinner} {msg}") {
            Ok(style) if std::io::stderr().is_terminal() => {
                ProgressBar::new_spinner().with_style(style)
            }
            _ => ProgressBar::hidden(),
        };
        CopyProgress {
            bar,
            last_printed_at: Instant::now(),
        }
    }

    fn show(&mut self, copied_revision: i64, source_revision: i64) {
        let source_revision = source_revision.max(copied_revision);
        let text = format!("revision {copied_revision} of {source_revision}");
        if self.bar.is_hidden() && self.last_printed_at.elapsed() > PROGRESS_LINE_INTERVAL {
            self.last_printed_at = Instant::now();
            errln!("{text}");
        }

        self.bar.set_message(text);
        self.bar.tick();
    }
}
