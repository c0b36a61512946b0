//! The source of a standby: another cluster, or an archive. Both deliver the same stream of changes.

use std::{fmt, fs::File, io::Write, path::Path, time::Duration};

use kv_archive::{Archive, ArchiveError, LogReader, Successor, Timeline, scratch_file};
use kv_backup::etcd::Database;
use kv_client::Client;
use kv_core::{Changes, Position, Source, StandbyChange};
use tokio::time::Instant;

use super::CopyError;
use crate::runtime::blocking::block_in_place;

/// How often a standby looks whether its source has begun another timeline. The old one would just seem to have no more changes.
const TIMELINE_INTERVAL: Duration = Duration::from_secs(10);

/// `--standby-of`.
#[derive(Clone)]
pub enum Upstream {
    /// A cluster, and its endpoints.
    Cluster(Client, Vec<String>),
    /// The archive of a cluster.
    Archive(Archive),
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Upstream::Cluster(_, endpoints) => f.write_str(&kv_tls::secrets::hide(&endpoints.join(","))),
            Upstream::Archive(archive) => archive.fmt(f),
        }
    }
}

/// What a source has for a standby.
pub(super) enum Next {
    Changes(Box<Changes>),
    /// An archive has nothing new.
    Nothing,
    /// Its stream does not reach back far enough.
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

/// A place in the stream of a source. After an error, it has to be replaced.
#[derive(Default)]
pub(super) struct Cursor {
    /// For a cluster: the entry of its log up to which the standby has its metadata.
    index: u64,
    /// For an archive: the number of the timeline, and when that was last known to be the cluster's latest.
    log: Option<(u32, LogReader)>,
    looked_at: Option<Instant>,
    /// Changes before this place that are not applied yet. They have no records.
    pub(super) held: Option<Box<Changes>>,
}

impl Cursor {
    /// Makes the next step look whether the source has begun another timeline.
    pub(super) fn expect_timeline(&mut self) {
        self.looked_at = None;
    }
}

impl Upstream {
    /// Timeout of a request to another cluster, which can carry several megabytes.
    pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

    /// The pause after the standby has got everything. A cluster waits for changes itself.
    pub(super) fn pause(&self) -> Duration {
        match self {
            Upstream::Cluster(..) => Duration::from_millis(20),
            Upstream::Archive(_) => Duration::from_millis(500),
        }
    }

    /// The ID of the cluster that is to be followed.
    pub(super) async fn cluster_id(&self) -> Result<u64, CopyError> {
        Ok(match self {
            Upstream::Cluster(client, _) => client
                .member_list(true)
                .await?
                .header
                .map_or(0, |header| header.cluster_id),
            Upstream::Archive(archive) => timeline_of(archive, None).await?.cluster_id().unwrap_or(0),
        })
    }

    /// What comes after a revision of a cluster.
    pub(super) async fn next(
        &self,
        cursor: &mut Cursor,
        cluster_id: u64,
        revision: i64,
    ) -> Result<Next, CopyError> {
        let archive = match self {
            Upstream::Archive(archive) => archive,
            Upstream::Cluster(client, _) => {
                let encoded = client.changes(revision, cursor.index).await?;
                if encoded.is_empty() {
                    return Ok(Next::Backup);
                }
                let changes = block_in_place(|| Changes::from_bytes(&encoded));
                let changes = changes.ok_or_else(|| {
                    CopyError::Other("its changes cannot be read: run the same release".to_owned())
                })?;
                cursor.index = changes.to.index;
                return Ok(Next::Changes(changes.into()));
            }
        };
        if cursor
            .looked_at
            .is_none_or(|at| at.elapsed() >= TIMELINE_INTERVAL)
        {
            let number = timeline_of(archive, Some(cluster_id)).await?.number;
            if cursor.log.as_ref().is_none_or(|(own, _)| *own != number) {
                cursor.log = Some((number, archive.log_before(number, revision).await?));
            }
            cursor.looked_at = Some(Instant::now());
        }
        let (_, log) = cursor.log.as_mut().expect("it was opened at the first look");
        loop {
            let segment = match log.next().await {
                // A later full backup can bridge the damage.
                Err(damage @ ArchiveError::Damaged { .. }) => {
                    let newest = timeline_of(archive, Some(cluster_id)).await?.backups.pop();
                    let is_bridged = newest.is_some_and(|newest| newest.position.revision > revision);
                    return if is_bridged {
                        Ok(Next::Backup)
                    } else {
                        Err(damage.into())
                    };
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
                    return Ok(Next::Changes(changes.into()));
                }
            }
        }
    }

    /// Downloads a full backup of a cluster that is later than a revision, to a file without a name in a directory.
    pub(super) async fn backup(
        &self,
        cluster_id: u64,
        after: i64,
        dir: &Path,
    ) -> Result<Database<File>, CopyError> {
        match self {
            Upstream::Archive(archive) => {
                let newest = timeline_of(archive, Some(cluster_id)).await?.backups.pop();
                let newest = newest.filter(|newest| newest.position.revision > after);
                let newest = newest.ok_or_else(|| {
                    CopyError::Other("it waits for a full backup to arrive in the archive".to_owned())
                })?;
                Ok(archive.get_backup(&newest, dir, &|_| {}).await?)
            }
            Upstream::Cluster(client, endpoints) => {
                let mut failed = CopyError::Other("it has no endpoint".to_owned());
                for endpoint in endpoints {
                    match download(client, endpoint, cluster_id, dir).await {
                        Ok(file) => return Ok(Database::open(file)?),
                        Err(error) => failed = error,
                    }
                }
                Err(failed)
            }
        }
    }

    /// Asks the cluster with this ID to stop its writes, see [`Source::fenced`]. With `None`, withdraws that as far as possible.
    pub(super) async fn ask_to_stop(
        &self,
        cluster_id: u64,
        successor: Option<(u64, u32)>,
    ) -> Result<(), CopyError> {
        match (self, successor) {
            (Upstream::Cluster(client, _), Some((successor, token))) => {
                fence(client, Source::fenced(successor, token)).await
            }
            (Upstream::Cluster(..), None) => Ok(()),
            (Upstream::Archive(archive), _) => {
                let timeline = timeline_of(archive, Some(cluster_id)).await?;
                if timeline.replaced_by.is_some() {
                    return Err(CopyError::Other(
                        "another cluster has replaced the primary by force".to_owned(),
                    ));
                }
                let waiting = successor.map(|(cluster_id, token)| Successor::Waiting { cluster_id, token });
                Ok(archive.set_successor(timeline.number, waiting).await?)
            }
        }
    }
}

/// Gives another cluster a fenced source.
pub(super) async fn fence(client: &Client, source: Source) -> Result<(), CopyError> {
    let change = StandbyChange::redirect(source).to_bytes().expect("it is small");
    Ok(client.change_standby(change.into()).await.map(drop)?)
}

/// The latest timeline of a cluster, or else the one that a restore would take.
async fn timeline_of(archive: &Archive, cluster_id: Option<u64>) -> Result<Timeline, CopyError> {
    let mut timelines = archive.timelines().await?;
    if cluster_id.is_some() {
        timelines.retain(|timeline| timeline.cluster_id() == cluster_id);
        timelines.sort_by_key(|timeline| timeline.number);
    }
    let why = "the primary has not written to this archive yet";
    timelines.pop().ok_or_else(|| CopyError::Other(why.to_owned()))
}

async fn download(client: &Client, endpoint: &str, cluster_id: u64, dir: &Path) -> Result<File, CopyError> {
    let header = client.status(endpoint).await?.header;
    if header.is_none_or(|header| header.cluster_id != cluster_id) {
        return Err(CopyError::OtherHistory);
    }
    let (mut parts, mut file) = (client.snapshot(endpoint).await?, scratch_file(dir)?);
    while let Some(part) = parts.part().await? {
        block_in_place(|| file.write_all(&part.blob))?;
    }
    Ok(file)
}
