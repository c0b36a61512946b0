//! The source of a standby: another cluster, or an archive. Both deliver the same stream of
//! changes.
//!
//! A *primary term* is the time during which one cluster is the primary.

use std::{
    fmt,
    fs::File,
    io::Write,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use kv_archive::{
    Archive, ArchiveError, Fence, LogReader, Successor, Timeline, scratch_file, upcoming_timeline,
};
use kv_backup::etcd::Database;
use kv_client::Client;
use kv_core::{Changes, Evidence, Lineage, Position, PrimaryTerm, Role, Source, StandbyChange};
use kv_proto::copies::Download;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{error::ReplicationError, source_log::SourceHistory};
use crate::{node::change_stream::Upstream, runtime::blocking::block_in_place};

/// How often a standby checks whether its source has begun a new timeline. The old timeline would
/// only appear idle.
const TIMELINE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Upstream::Cluster(_, endpoints) => {
                // Passwords in the URLs are masked.
                f.write_str(&kv_tls::internals::redact_secrets(&endpoints.join(",")))
            }
            Upstream::Archive(archive) => archive.fmt(f),
        }
    }
}

/// The cluster that a standby follows, and the lineage that the standby has copied from it.
#[derive(Clone, Copy)]
pub(super) struct ExpectedSource<'a> {
    pub cluster_id: u64,
    pub lineage: Option<&'a Lineage>,
}

/// The result of asking a source for changes.
pub(super) enum FetchOutcome {
    Changes(Box<Changes>),
    /// An archive has nothing new.
    UpToDate,
    /// The change stream does not reach back far enough, so a full backup is needed.
    NeedsBackup,
}

impl FetchOutcome {
    /// Prepends changes that an earlier step has deferred. They contain only metadata: changes of
    /// leases, users and roles.
    pub(super) fn prepend_deferred_changes(self, deferred: Option<Box<Changes>>) -> FetchOutcome {
        match (self, deferred) {
            (FetchOutcome::Changes(mut changes), Some(mut deferred)) => {
                deferred.metadata.append(&mut changes.metadata);
                changes.metadata = deferred.metadata;
                FetchOutcome::Changes(changes)
            }
            (FetchOutcome::UpToDate, Some(deferred)) => FetchOutcome::Changes(deferred),
            (outcome, _) => outcome,
        }
    }
}

/// A position in a source's change stream. It must be discarded after an error.
#[derive(Default)]
pub(super) struct StreamCursor {
    /// If the source is a cluster: the index in its log up to which the standby has the metadata.
    log_index: u64,
    /// If the source is a cluster: how it has described itself in its last answer.
    pub source: Option<SourceHistory>,
    /// If the source is an archive: the number of the timeline, and a reader of its segments.
    timeline_reader: Option<(u32, LogReader)>,
    /// When that timeline was last known to be the source's latest.
    refreshed_at: Option<Instant>,
    /// The last revision of the timeline at `refreshed_at`.
    pub end_revision: Option<i64>,
    /// The timeline of another cluster that had replaced the source by `refreshed_at`.
    pub replaced_by: Option<u32>,
    /// The source's lineage at this position.
    pub lineage: Option<Lineage>,
    /// Whether the source encrypts its archive and backups at this position.
    pub is_encrypted: bool,
    /// The source's role after the last changes; `None` if it had further changes.
    pub role: Option<Role>,
    /// Changes before this position that are not applied yet. They contain no records.
    pub deferred: Option<Box<Changes>>,
}

impl StreamCursor {
    /// Makes the next step check whether the source has begun a new timeline.
    pub(super) fn invalidate_timeline(&mut self) {
        self.refreshed_at = None;
    }
}

/// The progress of transfers from the source. Timeouts depend on progress, not on the size of a
/// transfer.
#[derive(Default)]
pub(super) struct TransferProgress {
    /// The bytes received from a cluster, plus one for each step of local work.
    progress: AtomicU64,
    /// Set while a full backup is being downloaded.
    backup: Mutex<Option<BackupDownload>>,
}

#[derive(Clone, Copy)]
struct BackupDownload {
    progress_at_start: u64,
    total_bytes: Option<u64>,
}

impl TransferProgress {
    pub(super) fn record_progress(&self, bytes: usize) {
        self.progress.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// A counter that increases with any progress.
    pub(super) fn total_progress(&self, upstream: &Upstream) -> u64 {
        let archive_bytes = match upstream {
            Upstream::Archive(archive) => archive.received_bytes(),
            Upstream::Cluster(..) => 0,
        };
        archive_bytes + self.progress.load(Ordering::Relaxed)
    }

    pub(super) fn download_status(&self, upstream: &Upstream) -> Option<Download> {
        let backup = (*self.backup.lock())?;
        let mut download = Download::default();
        download.bytes = self.total_progress(upstream) - backup.progress_at_start;
        download.total_bytes = backup.total_bytes;
        Some(download)
    }

    /// Registers a download, which lasts until the returned guard is dropped.
    fn begin_download(&self, upstream: &Upstream, total_bytes: Option<u64>) -> impl Drop {
        struct DownloadGuard<'a>(&'a TransferProgress);
        impl Drop for DownloadGuard<'_> {
            fn drop(&mut self) {
                *self.0.backup.lock() = None;
            }
        }

        *self.backup.lock() = Some(BackupDownload {
            progress_at_start: self.total_progress(upstream),
            total_bytes,
        });
        DownloadGuard(self)
    }
}

/// A full backup of the source, in an unnamed temporary file.
pub(super) struct DownloadedBackup {
    pub database: Database<File>,
    /// If the source is a cluster: how it has described itself after the download.
    pub source: Option<SourceHistory>,
    pub lineage: Option<Lineage>,
    /// Whether the source encrypts its archive and backups.
    pub is_encrypted: bool,
}

impl Upstream {
    /// Timeout for another cluster's answer to begin, and for each part of it.
    pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

    /// The pause after the standby has caught up. It is short for a cluster, which holds the
    /// request until there are changes.
    pub(super) fn poll_interval(&self) -> Duration {
        match self {
            Upstream::Cluster(..) => Duration::from_millis(20),
            Upstream::Archive(_) => Duration::from_millis(500),
        }
    }

    /// The ID of the cluster that is to be followed.
    pub(super) async fn cluster_id(&self) -> Result<u64, ReplicationError> {
        let linearizable = true;
        match self {
            Upstream::Cluster(client, _) => Ok(client
                .member_list(linearizable)
                .await?
                .header
                .map_or(0, |header| header.cluster_id)),
            Upstream::Archive(archive) => {
                let timelines = archive.timelines().await?;
                // Prefer an upcoming timeline, which replaces its predecessor as soon as it has a
                // full backup. A standby that followed the predecessor would be left behind.
                let timeline = upcoming_timeline(&timelines).or(timelines.last());
                let timeline = timeline.ok_or(ReplicationError::NoTimeline)?;
                // Only an operator can choose between competing timelines.
                match timeline.conflicts().first() {
                    Some(other_number) => Err(ReplicationError::ConflictingTimelines(
                        timeline.number.min(*other_number),
                        timeline.number.max(*other_number),
                    )),
                    None => timeline.cluster_id().ok_or(ReplicationError::NoTimeline),
                }
            }
        }
    }

    /// Fetches the changes after `revision`.
    pub(super) async fn fetch_changes(
        &self,
        cursor: &mut StreamCursor,
        expected_source: ExpectedSource<'_>,
        revision: i64,
        transfer: &TransferProgress,
    ) -> Result<FetchOutcome, ReplicationError> {
        let outcome = match self {
            Upstream::Archive(archive) => {
                fetch_from_archive(archive, cursor, expected_source, revision).await?
            }
            Upstream::Cluster(client, _) => {
                fetch_from_cluster(client, cursor, revision, transfer).await?
            }
        };

        if let FetchOutcome::Changes(changes) = &outcome {
            // `changes.source` is the source's own source: it has one if it is a standby or fenced.
            cursor.role = changes
                .are_current()
                .then(|| Role::from_source(changes.source, changes.to.revision));
        }
        Ok(outcome)
    }

    /// Downloads a full backup into `dir`. From an archive, it must be newer than `after_revision`.
    pub(super) async fn fetch_backup(
        &self,
        expected_source: ExpectedSource<'_>,
        after_revision: i64,
        dir: &Path,
        transfer: &TransferProgress,
    ) -> Result<DownloadedBackup, ReplicationError> {
        match self {
            Upstream::Archive(archive) => {
                let timeline = find_source_timeline(archive.timelines().await?, expected_source)?;
                let newest = newest_backup(&timeline, after_revision)
                    .ok_or(ReplicationError::NoBackupInArchive)?;
                let _guard = transfer.begin_download(self, Some(newest.bytes));
                // The archive counts the received bytes itself, so the progress callback is empty.
                let database = archive.get_backup(newest, dir, &|_| {}).await?;
                Ok(DownloadedBackup {
                    database,
                    source: None,
                    lineage: timeline.lineage().cloned(),
                    is_encrypted: newest.is_encrypted,
                })
            }
            Upstream::Cluster(client, endpoints) => {
                let history = fetch_history(client).await?;
                let mut last_error = ReplicationError::UnusableBackup;
                for endpoint in endpoints {
                    let _guard = transfer.begin_download(self, None);
                    match download_snapshot(
                        client,
                        endpoint,
                        expected_source.cluster_id,
                        dir,
                        transfer,
                    )
                    .await
                    {
                        Ok(file) => return verify_download(client, file, history).await,
                        Err(error) => last_error = error,
                    }
                }
                Err(last_error)
            }
        }
    }

    /// Asks the source to stop its writes for a successor, if it is still in this primary term.
    /// `token` identifies this attempt to take over.
    pub(super) async fn fence(
        &self,
        expected_source: ExpectedSource<'_>,
        successor_id: u64,
        token: u32,
        primary_term: Option<PrimaryTerm>,
    ) -> Result<(), ReplicationError> {
        match self {
            Upstream::Cluster(client, _) => {
                fence_cluster(client, Source::fenced(successor_id, token), primary_term).await
            }
            Upstream::Archive(archive) => {
                // A `Waiting` successor takes over only once it has the source's last write.
                let successor = Successor::Waiting {
                    cluster_id: successor_id,
                    token,
                };
                set_fence(
                    archive,
                    expected_source,
                    Some(Fence {
                        successor,
                        primary_term,
                    }),
                )
                .await
            }
        }
    }

    /// Withdraws [`Upstream::fence`], unless the source has already received it.
    pub(super) async fn withdraw_fence(
        &self,
        expected_source: ExpectedSource<'_>,
    ) -> Result<(), ReplicationError> {
        match self {
            Upstream::Cluster(..) => Ok(()),
            Upstream::Archive(archive) => set_fence(archive, expected_source, None).await,
        }
    }
}

async fn fetch_from_cluster(
    client: &Client,
    cursor: &mut StreamCursor,
    revision: i64,
    transfer: &TransferProgress,
) -> Result<FetchOutcome, ReplicationError> {
    let (header, encoded) = client
        .changes_and_history(revision, cursor.log_index, &|bytes| {
            transfer.record_progress(bytes)
        })
        .await?;
    let source = SourceHistory::parse(header.as_deref())?;

    // The source may have restarted with an older log while the client was retrying. This response
    // omits the terms before the cursor, so it cannot show how much is lost. The error makes the
    // next step start with a new cursor, and compare the logs again.
    let previous = cursor.source.as_ref().and_then(SourceHistory::position);
    if let Some((source, previous)) = source.as_ref().zip(previous)
        && source.compare_position(previous) == Evidence::Contradicts
    {
        return Err(ReplicationError::SourceLogChanged);
    }

    cursor.lineage = source.as_ref().map(|source| source.lineage.clone());
    cursor.is_encrypted = source.as_ref().is_some_and(|source| source.is_encrypted);
    cursor.source = source;
    // The source sends an empty body if it has compacted some of the requested changes.
    if encoded.is_empty() {
        return Ok(FetchOutcome::NeedsBackup);
    }

    let changes = block_in_place(|| Changes::from_bytes(&encoded))
        .ok_or(ReplicationError::UnreadableChanges)?;
    cursor.log_index = changes.to.index;
    Ok(FetchOutcome::Changes(changes.into()))
}

async fn fetch_from_archive(
    archive: &Archive,
    cursor: &mut StreamCursor,
    expected_source: ExpectedSource<'_>,
    revision: i64,
) -> Result<FetchOutcome, ReplicationError> {
    if cursor
        .refreshed_at
        .is_none_or(|at| at.elapsed() >= TIMELINE_REFRESH_INTERVAL)
    {
        refresh_timeline(archive, cursor, expected_source, revision).await?;
    }

    let (_, reader) = cursor
        .timeline_reader
        .as_mut()
        .expect("it was opened by the first refresh");

    loop {
        let segment = match reader.next().await {
            // A later full backup can bridge the damage.
            Err(damage @ ArchiveError::Damaged { .. }) => {
                let timeline = find_source_timeline(archive.timelines().await?, expected_source)?;
                return match newest_backup(&timeline, revision) {
                    Some(_) => Ok(FetchOutcome::NeedsBackup),
                    None => Err(damage.into()),
                };
            }
            segment => segment?,
        };

        match segment {
            None => return Ok(FetchOutcome::UpToDate),
            // The standby already has all of this segment.
            Some(segment) if segment.header.to.revision < revision => {}
            Some(segment) if segment.header.from.revision > revision => {
                return Ok(FetchOutcome::NeedsBackup);
            }
            Some(segment) => {
                let mut changes = block_in_place(|| archive.unpack(&segment))?;
                // Drop what the standby has. Index 0 keeps the metadata changes at `revision`
                // itself.
                changes.skip_through(Position { revision, index: 0 });
                // `newest` was the source's revision when it uploaded the segment. If more segments
                // follow, raise it, so that the standby does not count as caught up.
                let newest_min = if reader.has_more() {
                    changes.to.revision + 1
                } else {
                    changes.to.revision
                };
                changes.newest = changes.newest.max(newest_min);
                cursor.lineage = segment.header.lineage().cloned();
                cursor.is_encrypted = segment.header.is_encrypted;
                return Ok(FetchOutcome::Changes(changes.into()));
            }
        }
    }
}

/// Moves the cursor to the latest timeline of the source, and notes whether another cluster has
/// taken its place.
async fn refresh_timeline(
    archive: &Archive,
    cursor: &mut StreamCursor,
    expected_source: ExpectedSource<'_>,
    revision: i64,
) -> Result<(), ReplicationError> {
    let timelines = archive.timelines().await?;
    let latest = timelines.last().map(|latest| {
        (
            latest.number,
            latest.cluster_id(),
            latest.lineage().map(Lineage::primary_term),
        )
    });
    let followed = find_source_timeline(timelines, expected_source)?;

    // The latest timeline is that of a successor if it has another lineage (`history` is its ID) or
    // more promotions. This excludes a former primary that continues its timeline as a standby. A
    // conflicting timeline, such as that of a test restore, does not count either.
    cursor.replaced_by = None;
    if let Some((number, cluster_id, primary_term)) = latest {
        let is_successor = match (primary_term, followed.lineage().map(Lineage::primary_term)) {
            (Some(latest_term), Some(followed_term)) => {
                latest_term.history != followed_term.history
                    || latest_term.promotions > followed_term.promotions
            }
            // Without lineages, any later timeline of another cluster counts.
            _ => number > followed.number && cluster_id != followed.cluster_id(),
        };
        if is_successor && !followed.conflicts().contains(&number) {
            cursor.replaced_by = Some(number);
        }
    }

    cursor.end_revision = followed.head.as_ref().map(|head| head.to.revision);
    let is_new_timeline = cursor
        .timeline_reader
        .as_ref()
        .is_none_or(|(number, _)| *number != followed.number);
    let is_timeline_behind_standby = cursor.end_revision < Some(revision);
    if is_new_timeline || is_timeline_behind_standby {
        cursor.timeline_reader = Some((
            followed.number,
            open_timeline_reader(archive, &followed, revision).await?,
        ));
    }
    cursor.refreshed_at = Some(Instant::now());
    Ok(())
}

/// Opens a reader of the timeline that starts at or before `revision`.
async fn open_timeline_reader(
    archive: &Archive,
    timeline: &Timeline,
    revision: i64,
) -> Result<LogReader, ArchiveError> {
    // In a damaged timeline, start at the last backup that the standby has reached. It contains all
    // earlier changes, so damage before it does not matter.
    let is_damaged = !timeline.problems.is_empty();
    let reached_backup = timeline
        .backups
        .iter()
        .rfind(|backup| backup.position.revision <= revision && is_damaged);
    match reached_backup {
        // Read the segments that follow `after`, which the backup contains completely.
        Some(backup) => Ok(archive.log(timeline.number, backup.after)),
        None => archive.log_before(timeline.number, revision).await,
    }
}

/// The latest timeline of the expected cluster, preferring those with the standby's lineage.
fn find_source_timeline(
    timelines: Vec<Timeline>,
    expected_source: ExpectedSource<'_>,
) -> Result<Timeline, ReplicationError> {
    timelines
        .into_iter()
        .filter(|timeline| timeline.cluster_id() == Some(expected_source.cluster_id))
        .max_by_key(|timeline| {
            let has_same_lineage = timeline
                .lineage()
                .zip(expected_source.lineage)
                .is_some_and(|(remote, local)| remote.id == local.id);
            (has_same_lineage, timeline.number)
        })
        .ok_or(ReplicationError::NoTimeline)
}

fn newest_backup(timeline: &Timeline, after_revision: i64) -> Option<&kv_archive::BackupInfo> {
    timeline
        .backups
        .iter()
        // A backup is present if the archive has its object, with the right size.
        .rfind(|backup| backup.is_present() && backup.position.revision > after_revision)
}

/// Stores a fence in the source's timeline, or withdraws it if `fence` is `None`.
async fn set_fence(
    archive: &Archive,
    expected_source: ExpectedSource<'_>,
    fence: Option<Fence>,
) -> Result<(), ReplicationError> {
    let timeline = find_source_timeline(archive.timelines().await?, expected_source)?;
    if timeline.replaced_by.is_some() {
        return Err(ReplicationError::PrimaryReplacedByForce);
    }
    Ok(archive.set_fence(timeline.number, fence).await?)
}

/// Fences another cluster, if it is still in this primary term. Without a `primary_term`, the fence
/// is unconditional.
pub(super) async fn fence_cluster(
    client: &Client,
    source: Source,
    primary_term: Option<PrimaryTerm>,
) -> Result<(), ReplicationError> {
    // `redirect` sets the cluster's source. A fenced source makes even a primary stop its writes.
    let change = StandbyChange::redirect(source)
        .to_bytes()
        .expect("it is small");
    // The client calls a primary term an epoch, and takes it as the lineage ID and the number of
    // promotions.
    let primary_term =
        primary_term.map(|primary_term| (primary_term.history, primary_term.promotions));
    Ok(client
        .change_standby_in_epoch(change.into(), primary_term)
        .await
        .map(drop)?)
}

async fn fetch_history(client: &Client) -> Result<Option<SourceHistory>, ReplicationError> {
    let (history_header, _status) = client.standby_and_history().await?;
    SourceHistory::parse(history_header.as_deref())
}

/// Checks that the source has the same lineage as `before` the download, so that the backup is
/// known to belong to that lineage.
async fn verify_download(
    client: &Client,
    file: File,
    before: Option<SourceHistory>,
) -> Result<DownloadedBackup, ReplicationError> {
    let after = fetch_history(client).await?;
    let lineage_id = |history: &SourceHistory| history.lineage.id;
    if after.as_ref().map(lineage_id) == before.as_ref().map(lineage_id) {
        Ok(DownloadedBackup {
            database: Database::open(file)?,
            lineage: before.map(|before| before.lineage),
            is_encrypted: after.as_ref().is_some_and(|after| after.is_encrypted),
            source: after,
        })
    } else {
        Err(ReplicationError::UnusableBackup)
    }
}

async fn download_snapshot(
    client: &Client,
    endpoint: &str,
    cluster_id: u64,
    dir: &Path,
    transfer: &TransferProgress,
) -> Result<File, ReplicationError> {
    let header = client.status(endpoint).await?.header;
    if header.is_none_or(|header| header.cluster_id != cluster_id) {
        return Err(ReplicationError::SourceHasOtherHistory);
    }

    let mut snapshot = client.snapshot(endpoint).await?;
    let mut file = scratch_file(dir)?;
    while let Some(part) = snapshot.part().await? {
        block_in_place(|| file.write_all(&part.blob))?;
        transfer.record_progress(part.blob.len());
    }
    Ok(file)
}
