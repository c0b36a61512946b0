//! Uploads the changes of a cluster, one segment at a time.

use kv_core::{Changes, ERA_REVISIONS, Position};

use crate::{
    Archive, ArchiveError, Header, Segment,
    log::{cover, name_of},
    segment::seal,
    spool::blocking,
};

/// What the archive needs from the leader of a cluster.
pub trait Cluster: Sync {
    /// Its ID.
    fn id(&self) -> u64;

    /// Whether it has got its data from another cluster, by a restore or as a standby. Only such a cluster may begin a timeline beside
    /// others: after a disaster, an empty one with the old flags must not become the default for a restore.
    fn is_descendant(&self) -> bool;

    /// Waits until this node has everything that any leader can have uploaded.
    fn catch_up(&self) -> impl Future<Output = Result<(), ArchiveError>> + Send;

    /// The changes after a position, as `kv_store::Store::changes` reads them, with their time; `None` if some are compacted.
    fn changes(&self, from: Position) -> impl Future<Output = Result<Option<Changes>, ArchiveError>> + Send;
}

/// The newest segment of a timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Head {
    /// The timeline.
    pub timeline: u32,
    /// Its header.
    pub header: Header,
    pub(crate) hash: String,
}

/// What a step has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shipped {
    /// The archive has everything that was committed when the step began.
    All,
    /// There is more to upload.
    Some,
    /// The changes after this revision were compacted before they were uploaded. The archive continues at the current one, and needs a
    /// full backup.
    Gap(i64),
    /// The cluster is a standby without a timeline. It begins one when it is promoted.
    Nothing,
}

/// Uploads for one leader. After an error, the next step tries again.
pub struct Shipper {
    archive: Archive,
    /// `None` if it has to be looked up.
    head: Option<Head>,
    /// The newest timeline with the ID of the cluster, even if it is that of an earlier cluster with the same flags.
    namesake: Option<u32>,
}

/// A position beyond any cluster's. The changes after it have no records, and all metadata.
const END: Position = Position {
    revision: i64::MAX,
    index: 0,
};

impl Shipper {
    /// Sends nothing yet.
    pub fn new(archive: Archive) -> Shipper {
        Shipper {
            archive,
            head: None,
            namesake: None,
        }
    }

    /// The newest segment, if it is known.
    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    /// The timeline in which a successor of this cluster would announce itself.
    pub fn timeline(&self) -> Option<u32> {
        self.head.as_ref().map(|head| head.timeline).or(self.namesake)
    }

    /// Uploads the next segment, if there are changes.
    ///
    /// # Errors
    /// [`ArchiveError`]. The segment may still arrive later, which does no harm.
    pub async fn step(&mut self, cluster: &impl Cluster) -> Result<Shipped, ArchiveError> {
        let Some(head) = self.head.clone() else {
            return self.attach(cluster).await;
        };
        let Some(changes) = cluster.changes(head.header.to).await? else {
            return self.skip(&head, &now(cluster).await?).await;
        };
        let is_news = !changes.is_empty() || changes.source != head.header.source;
        let is_stored = !is_news || self.append(head.timeline, Some(&head), false, &changes).await?;
        Ok(if is_stored && changes.are_current() {
            Shipped::All
        } else {
            Shipped::Some
        })
    }

    /// Continues at the current position, because the changes after `head` are compacted.
    async fn skip(&mut self, head: &Head, now: &Changes) -> Result<Shipped, ArchiveError> {
        if now.to.revision / ERA_REVISIONS > head.header.to.revision / ERA_REVISIONS {
            // That is no gap: a promotion by force begins another history, and so another timeline.
            self.head = None;
            return Ok(Shipped::Some);
        }
        Ok(match self.append(head.timeline, Some(head), true, now).await? {
            true => Shipped::Gap(head.header.to.revision),
            false => Shipped::Some,
        })
    }

    /// Finds the timeline of the cluster, or begins one.
    async fn attach(&mut self, cluster: &impl Cluster) -> Result<Shipped, ArchiveError> {
        let numbers = self.archive.timeline_numbers().await?;
        let (mut has_others, mut is_broken) = (false, false);
        self.namesake = None;
        for &timeline in numbers.iter().rev() {
            let objects = cover(self.archive.log_objects(timeline, 0).await?).0;
            match self.archive.newest(timeline, &objects).await {
                Ok(Some(Segment { header, hash, .. }))
                    if header.cluster_id == cluster.id() && self.namesake.is_none() =>
                {
                    self.namesake = Some(timeline);
                    if continues(cluster, &header).await? {
                        self.head = Some(Head {
                            timeline,
                            header,
                            hash,
                        });
                        return Ok(Shipped::Some);
                    }
                }
                Err(damage @ ArchiveError::Damaged { .. }) => {
                    tracing::warn!("the end of timeline {timeline} cannot be continued: {damage}");
                    is_broken |= self.archive.timeline(timeline).await?.cluster_id() == Some(cluster.id());
                }
                newest => drop(newest?),
            }
            has_others |= !objects.is_empty();
        }
        let first = now(cluster).await?;
        if first.source.is_some() {
            return Ok(Shipped::Nothing);
        }
        if has_others && !is_broken && !cluster.is_descendant() {
            return Err(ArchiveError::Foreign);
        }
        cluster.catch_up().await?;
        if let Some(directory) = self.archive.local_path() {
            // The library would let everybody read it.
            kv_process::private::create_dir(directory)?;
        }
        let timeline = numbers.last().map_or(1, |last| last + 1);
        self.append(timeline, None, true, &first).await?;
        Ok(Shipped::Some)
    }

    /// Uploads a segment. Returns false if another writer was first.
    async fn append(
        &mut self,
        timeline: u32,
        after: Option<&Head>,
        begins_span: bool,
        changes: &Changes,
    ) -> Result<bool, ArchiveError> {
        let sequence = after.map_or(0, |head| head.header.sequence + 1);
        let to_ms = changes.time_of(changes.to.revision);
        let header = Header {
            cluster_id: changes.cluster_id,
            sequence,
            span: after
                .filter(|_| !begins_span)
                .map_or(sequence, |head| head.header.span),
            previous: after.map(|head| head.hash.clone()).unwrap_or_default(),
            from: changes.from,
            to: changes.to,
            to_ms,
            unix_ms: to_ms
                .filter(|_| !changes.are_current())
                .unwrap_or(changes.read_ms),
            source: changes.source,
            is_encrypted: !self.archive.recipients.is_empty(),
        };
        let (bytes, hash) = blocking(|| self.archive.pack(changes).map(|payload| seal(&header, &payload)))?;
        let name = name_of(timeline, sequence, sequence);
        // Unless this attempt is known to have succeeded, only the archive knows what its newest segment is.
        self.head = None;
        if !self.archive.create(&name, bytes.clone()).await? {
            return Ok(false);
        }
        if after.is_none() && self.archive.create(&name, bytes).await? {
            self.archive.delete(vec![name]).await?;
            return Err(ArchiveError::Unconditional);
        }
        self.head = Some(Head {
            timeline,
            header,
            hash,
        });
        Ok(true)
    }
}

/// Changes that begin a span: nothing but the current position and all metadata.
async fn now(cluster: &impl Cluster) -> Result<Changes, ArchiveError> {
    let changes = cluster.changes(END).await?;
    changes.ok_or_else(|| ArchiveError::Cluster("a compaction came in between".to_owned()))
}

/// Whether the cluster has the history that ends with this segment. Clusters with the same flags have the same ID.
async fn continues(cluster: &impl Cluster, header: &Header) -> Result<bool, ArchiveError> {
    cluster.catch_up().await?;
    let end = now(cluster).await?.to;
    let is_later_era = end.revision / ERA_REVISIONS > header.to.revision / ERA_REVISIONS;
    if header.to.revision > end.revision || header.to.index > end.index || is_later_era {
        return Ok(false);
    }
    let own_ms = cluster
        .changes(header.to)
        .await?
        .and_then(|changes| changes.from_ms);
    Ok(own_ms
        .zip(header.to_ms)
        .is_none_or(|(own, archived)| own == archived))
}
