//! The source of a standby: another cluster, or an archive. Both deliver the same stream of
//! changes.

use std::{
    fmt,
    fs::File,
    io::Write,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use kv_archive::{
    Archive, ArchiveError, LogReader, Successor, Timeline,
    internals::{Fence, upcoming_timeline},
    scratch_file,
};
use kv_backup::etcd::Database;
use kv_client::Client;
use kv_core::{
    Changes, Position, Source, StandbyChange,
    internals::{Evidence, Lineage, PrimaryTerm, Role},
};
use kv_proto::copies::Download;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{error::ReplicationError, source_log::SourceHistory};
use crate::{node::change_stream::Upstream, runtime::blocking::block_in_place};

/// How often a standby checks whether its source has begun a new timeline. The old timeline would
/// only appear idle.
const TIMELINE_INTERVAL: Duration = Duration::from_secs(10);

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Upstream::Cluster(_, endpoints) => {
                f.write_str(&kv_tls::secrets::hide(&endpoints.join(",")))
            }
            Upstream::Archive(archive) => archive.fmt(f),
        }
    }
}

/// The cluster that a standby follows, and the lineage that the standby has copied from it.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub cluster_id: u64,
    pub history: Option<&'a Lineage>,
}

/// The result of asking a source for changes.
pub(super) enum Next {
    Changes(Box<Changes>),
    /// An archive has nothing new.
    Nothing,
    /// The change stream does not reach back far enough, so a full backup is needed.
    Backup,
}

impl Next {
    /// Puts changes that were held back in front.
    pub(super) fn after(self, held: Option<Box<Changes>>) -> Next {
        match (self, held) {
            (Next::Changes(mut changes), Some(mut held)) => {
                held.metadata.append(&mut changes.metadata);
                changes.metadata = held.metadata;
                Next::Changes(changes)
            }
            (Next::Nothing, Some(held)) => Next::Changes(held),
            (next, _) => next,
        }
    }
}

/// A position in a source's change stream. It must be discarded after an error.
#[derive(Default)]
pub(super) struct Cursor {
    /// If the source is a cluster: the index in its log up to which the standby has the metadata.
    index: u64,
    /// If the source is a cluster: how it has described itself in its last answer.
    pub source: Option<SourceHistory>,
    /// If the source is an archive: the timeline's number and reader. `refreshed_at` is when it was
    /// last known to be the source's latest.
    log: Option<(u32, LogReader)>,
    refreshed_at: Option<Instant>,
    /// The last revision of the timeline at `refreshed_at`.
    pub end: Option<i64>,
    /// The timeline of another cluster that had replaced the source by `refreshed_at`.
    pub replaced_by: Option<u32>,
    /// The source's lineage at this position.
    pub history: Option<Lineage>,
    /// The source's role after the last changes; `None` if it had further changes.
    pub role: Option<Role>,
    /// Changes before this position that are not applied yet. They contain no records.
    pub held: Option<Box<Changes>>,
}

impl Cursor {
    /// Makes the next step check whether the source has begun a new timeline.
    pub(super) fn expect_timeline(&mut self) {
        self.refreshed_at = None;
    }
}

/// The progress of transfers from the source. Timeouts depend on progress, not on the size of a
/// transfer.
#[derive(Default)]
pub(super) struct Transfer {
    /// Bytes from a cluster, and one for each piece of local work.
    moved: AtomicU64,
    /// While a full backup arrives: the bytes that had moved before it, and its size if that is
    /// known.
    backup: Mutex<Option<(u64, Option<u64>)>>,
}

impl Transfer {
    pub(super) fn add(&self, bytes: usize) {
        self.moved.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// A counter that increases with any progress.
    pub(super) fn moved(&self, upstream: &Upstream) -> u64 {
        let of_archive = match upstream {
            Upstream::Archive(archive) => archive.received_bytes(),
            Upstream::Cluster(..) => 0,
        };
        of_archive + self.moved.load(Ordering::Relaxed)
    }

    pub(super) fn download(&self, upstream: &Upstream) -> Option<Download> {
        let (before, total) = (*self.backup.lock())?;
        let mut download = Download::default();
        download.bytes = self.moved(upstream) - before;
        download.total_bytes = total;
        Some(download)
    }

    /// Registers a download, which lasts until the returned guard is dropped.
    fn begin(&self, upstream: &Upstream, total: Option<u64>) -> impl Drop {
        struct Running<'a>(&'a Transfer);
        impl Drop for Running<'_> {
            fn drop(&mut self) {
                *self.0.backup.lock() = None;
            }
        }
        *self.backup.lock() = Some((self.moved(upstream), total));
        Running(self)
    }
}

/// A full backup of the source, in a file without a name.
pub(super) struct Fetched {
    pub database: Database<File>,
    /// If the source is a cluster: how it has described itself after the download.
    pub source: Option<SourceHistory>,
    pub history: Option<Lineage>,
}

impl Upstream {
    /// Timeout for another cluster's answer to begin, and for each part of it.
    pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

    /// The pause after the standby has caught up. It is short for a cluster, which holds the
    /// request until there are changes.
    pub(super) fn pause(&self) -> Duration {
        match self {
            Upstream::Cluster(..) => Duration::from_millis(20),
            Upstream::Archive(_) => Duration::from_millis(500),
        }
    }

    /// The ID of the cluster that is to be followed.
    pub(super) async fn cluster_id(&self) -> Result<u64, ReplicationError> {
        match self {
            Upstream::Cluster(client, _) => Ok(client
                .member_list(true)
                .await?
                .header
                .map_or(0, |header| header.cluster_id)),
            Upstream::Archive(archive) => {
                let timelines = archive.timelines().await?;
                // Prefer an upcoming timeline: a standby that followed its predecessor would be
                // left behind.
                let default = upcoming_timeline(&timelines).or(timelines.last());
                let default = default.ok_or(ReplicationError::NoTimeline)?;
                match default.conflicts().first() {
                    Some(rival) => Err(ReplicationError::Rivals(
                        default.number.min(*rival),
                        default.number.max(*rival),
                    )),
                    None => default.cluster_id().ok_or(ReplicationError::NoTimeline),
                }
            }
        }
    }

    /// Fetches the changes after `revision`.
    pub(super) async fn next(
        &self,
        cursor: &mut Cursor,
        wanted: Wanted<'_>,
        revision: i64,
        transfer: &Transfer,
    ) -> Result<Next, ReplicationError> {
        let next = match self {
            Upstream::Archive(archive) => {
                next_in_archive(archive, cursor, wanted, revision).await?
            }
            Upstream::Cluster(client, _) => {
                next_in_cluster(client, cursor, revision, transfer).await?
            }
        };
        if let Next::Changes(changes) = &next {
            cursor.role = changes
                .are_current()
                .then(|| Role::from_source(changes.source, changes.to.revision));
        }
        Ok(next)
    }

    /// Downloads a full backup that is later than a revision, to a directory.
    pub(super) async fn backup(
        &self,
        wanted: Wanted<'_>,
        after: i64,
        dir: &Path,
        transfer: &Transfer,
    ) -> Result<Fetched, ReplicationError> {
        match self {
            Upstream::Archive(archive) => {
                let timeline = own_timeline(archive.timelines().await?, wanted)?;
                let newest =
                    newest_backup(&timeline, after).ok_or(ReplicationError::AwaitsBackup)?;
                let _running = transfer.begin(self, Some(newest.bytes));
                let database = archive.get_backup(newest, dir, &|_| {}).await?;
                Ok(Fetched {
                    database,
                    source: None,
                    history: timeline.lineage().cloned(),
                })
            }
            Upstream::Cluster(client, endpoints) => {
                let history = history_of(client).await?;
                let mut failed = ReplicationError::BadBackup;
                for endpoint in endpoints {
                    let _running = transfer.begin(self, None);
                    match download(client, endpoint, wanted.cluster_id, dir, transfer).await {
                        Ok(file) => return fetched_from(client, file, history).await,
                        Err(error) => failed = error,
                    }
                }
                Err(failed)
            }
        }
    }

    /// Asks the source to stop its writes for a successor, if it is still in this primary term.
    pub(super) async fn fence(
        &self,
        wanted: Wanted<'_>,
        (by, token): (u64, u32),
        primary_term: Option<PrimaryTerm>,
    ) -> Result<(), ReplicationError> {
        match self {
            Upstream::Cluster(client, _) => {
                fence(client, Source::fenced(by, token), primary_term).await
            }
            Upstream::Archive(archive) => {
                let successor = Successor::Waiting {
                    cluster_id: by,
                    token,
                };
                set_fence(
                    archive,
                    wanted,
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
    pub(super) async fn withdraw(&self, wanted: Wanted<'_>) -> Result<(), ReplicationError> {
        match self {
            Upstream::Cluster(..) => Ok(()),
            Upstream::Archive(archive) => set_fence(archive, wanted, None).await,
        }
    }
}

async fn next_in_cluster(
    client: &Client,
    cursor: &mut Cursor,
    revision: i64,
    transfer: &Transfer,
) -> Result<Next, ReplicationError> {
    let (header, encoded) = client
        .changes_and_history(revision, cursor.index, &|bytes| transfer.add(bytes))
        .await?;
    let source = SourceHistory::parse(header.as_deref())?;

    // The client's retries can hide a restart. The answer omits the terms before the cursor, so
    // only a new cursor shows what is lost.
    let previous = cursor.source.as_ref().and_then(SourceHistory::position);
    if let Some((source, previous)) = source.as_ref().zip(previous)
        && source.evidence_of(previous) == Evidence::Contradicts
    {
        return Err(ReplicationError::LogChanged);
    }

    cursor.history = source.as_ref().map(|source| source.lineage.clone());
    cursor.source = source;
    if encoded.is_empty() {
        return Ok(Next::Backup);
    }
    let changes =
        block_in_place(|| Changes::from_bytes(&encoded)).ok_or(ReplicationError::Unreadable)?;
    cursor.index = changes.to.index;
    Ok(Next::Changes(changes.into()))
}

async fn next_in_archive(
    archive: &Archive,
    cursor: &mut Cursor,
    wanted: Wanted<'_>,
    revision: i64,
) -> Result<Next, ReplicationError> {
    if cursor
        .refreshed_at
        .is_none_or(|at| at.elapsed() >= TIMELINE_INTERVAL)
    {
        refresh_timeline(archive, cursor, wanted, revision).await?;
    }
    let (_, log) = cursor
        .log
        .as_mut()
        .expect("it was opened by the first refresh");
    loop {
        let segment = match log.next().await {
            // A later full backup can bridge the damage.
            Err(damage @ ArchiveError::Damaged { .. }) => {
                let timeline = own_timeline(archive.timelines().await?, wanted)?;
                return newest_backup(&timeline, revision)
                    .map(|_| Next::Backup)
                    .ok_or(damage.into());
            }
            segment => segment?,
        };
        match segment {
            None => return Ok(Next::Nothing),
            Some(segment) if segment.header.to.revision < revision => {}
            Some(segment) if segment.header.from.revision > revision => return Ok(Next::Backup),
            Some(segment) => {
                let mut changes = block_in_place(|| archive.unpack(&segment))?;
                changes.skip_through(Position { revision, index: 0 });
                // Only the end of the archive tells whether there is more.
                changes.newest = changes
                    .newest
                    .max(changes.to.revision + i64::from(log.has_more()));
                cursor.history = segment.header.lineage().cloned();
                return Ok(Next::Changes(changes.into()));
            }
        }
    }
}

/// Moves the cursor to the latest timeline of the source, and notes whether another cluster has
/// taken its place.
async fn refresh_timeline(
    archive: &Archive,
    cursor: &mut Cursor,
    wanted: Wanted<'_>,
    revision: i64,
) -> Result<(), ReplicationError> {
    let timelines = archive.timelines().await?;
    let default = timelines.last().map(|default| {
        (
            default.number,
            default.cluster_id(),
            default.lineage().map(Lineage::primary_term),
        )
    });
    let own = own_timeline(timelines, wanted)?;
    // Neither a former primary that continues its timeline as a standby nor a practice restore is a
    // successor.
    let is_other =
        |(number, cluster_id, primary_term): &(u32, Option<u64>, Option<PrimaryTerm>)| {
            let is_successor = match primary_term.zip(own.lineage().map(Lineage::primary_term)) {
                Some((theirs, own)) => {
                    theirs.history != own.history || theirs.promotions > own.promotions
                }
                None => *number > own.number && *cluster_id != own.cluster_id(),
            };
            is_successor && !own.conflicts().contains(number)
        };
    cursor.replaced_by = default.filter(is_other).map(|(number, ..)| number);
    cursor.end = own.head.as_ref().map(|head| head.to.revision);
    if cursor
        .log
        .as_ref()
        .is_none_or(|(number, _)| *number != own.number)
        || cursor.end < Some(revision)
    {
        cursor.log = Some((own.number, open_log(archive, &own, revision).await?));
    }
    cursor.refreshed_at = Some(Instant::now());
    Ok(())
}

async fn open_log(
    archive: &Archive,
    timeline: &Timeline,
    revision: i64,
) -> Result<LogReader, ArchiveError> {
    // A backup contains all earlier changes, so damage before it does not matter.
    let passed = timeline
        .backups
        .iter()
        .rfind(|backup| backup.position.revision <= revision && !timeline.problems.is_empty());
    match passed {
        Some(backup) => Ok(archive.log(timeline.number, backup.after)),
        None => archive.log_before(timeline.number, revision).await,
    }
}

/// The latest timeline of the wanted cluster, preferring those with the standby's lineage.
fn own_timeline(
    timelines: Vec<Timeline>,
    wanted: Wanted<'_>,
) -> Result<Timeline, ReplicationError> {
    let is_wanted = |timeline: &Timeline| {
        timeline
            .lineage()
            .zip(wanted.history)
            .is_some_and(|(theirs, own)| theirs.id == own.id)
    };
    let of_cluster = timelines
        .into_iter()
        .filter(|timeline| timeline.cluster_id() == Some(wanted.cluster_id));
    of_cluster
        .max_by_key(|timeline| (is_wanted(timeline), timeline.number))
        .ok_or(ReplicationError::NoTimeline)
}

fn newest_backup(timeline: &Timeline, after: i64) -> Option<&kv_archive::BackupInfo> {
    timeline
        .backups
        .iter()
        .rfind(|backup| backup.is_present() && backup.position.revision > after)
}

async fn set_fence(
    archive: &Archive,
    wanted: Wanted<'_>,
    fence: Option<Fence>,
) -> Result<(), ReplicationError> {
    let timeline = own_timeline(archive.timelines().await?, wanted)?;
    if timeline.replaced_by.is_some() {
        return Err(ReplicationError::Replaced);
    }
    Ok(archive.set_fence(timeline.number, fence).await?)
}

/// Fences another cluster, if it is still in this primary term.
pub(super) async fn fence(
    client: &Client,
    source: Source,
    primary_term: Option<PrimaryTerm>,
) -> Result<(), ReplicationError> {
    let change = StandbyChange::redirect(source)
        .to_bytes()
        .expect("it is small");
    let primary_term =
        primary_term.map(|primary_term| (primary_term.history, primary_term.promotions));
    Ok(client
        .change_standby_in_epoch(change.into(), primary_term)
        .await
        .map(drop)?)
}

async fn history_of(client: &Client) -> Result<Option<SourceHistory>, ReplicationError> {
    SourceHistory::parse(client.standby_and_history().await?.0.as_deref())
}

/// A backup does not name its history, so the source must have had the same one before and after
/// it.
async fn fetched_from(
    client: &Client,
    file: File,
    before: Option<SourceHistory>,
) -> Result<Fetched, ReplicationError> {
    let after = history_of(client).await?;
    let id = |history: &SourceHistory| history.lineage.id;
    if after.as_ref().map(id) == before.as_ref().map(id) {
        Ok(Fetched {
            database: Database::open(file)?,
            history: before.map(|before| before.lineage),
            source: after,
        })
    } else {
        Err(ReplicationError::BadBackup)
    }
}

async fn download(
    client: &Client,
    endpoint: &str,
    cluster_id: u64,
    dir: &Path,
    transfer: &Transfer,
) -> Result<File, ReplicationError> {
    let header = client.status(endpoint).await?.header;
    if header.is_none_or(|header| header.cluster_id != cluster_id) {
        return Err(ReplicationError::OtherHistory);
    }
    let mut parts = client.snapshot(endpoint).await?;
    let mut file = scratch_file(dir)?;
    while let Some(part) = parts.part().await? {
        block_in_place(|| file.write_all(&part.blob))?;
        transfer.add(part.blob.len());
    }
    Ok(file)
}
