//! Uploads the changes of a cluster, one segment at a time.

use kv_backup::internals::Terms;
use kv_core::{
    Changes, Position, State,
    internals::{Epoch, Evidence, revision_times},
};

use crate::{
    Archive, ArchiveError, Head, Header, Segment, Timeline,
    log::{cover, name_of},
    segment::{Writer, seal},
    spool::blocking,
};

/// What the archive needs from the leader of a cluster.
pub trait Cluster: Sync {
    /// The cluster ID.
    fn id(&self) -> u64;

    /// Whether it has got its data from another cluster, by a restore or as a standby. Only such a
    /// cluster may begin a timeline beside others: after a disaster, an empty one with the old
    /// flags must not become the default for a restore.
    fn is_descendant(&self) -> bool;

    /// Waits until this node has everything that any leader can have uploaded.
    fn catch_up(&self) -> impl Future<Output = Result<(), ArchiveError>> + Send;

    /// The changes after a position, as `kv_store::Store::changes` reads them, with their time;
    /// `None` if some are compacted.
    fn changes(
        &self,
        from: Position,
    ) -> impl Future<Output = Result<Option<Changes>, ArchiveError>> + Send;

    /// The cluster's identity, once it has one. The identity is at least as recent as all changes
    /// returned so far.
    #[doc(hidden)]
    fn writer(&self) -> Option<Writer> {
        None
    }

    /// The terms of the applied log, which includes all changes returned so far.
    #[doc(hidden)]
    fn terms(&self) -> Option<Terms> {
        None
    }

    /// Whether it may add plain objects to an encrypted archive.
    #[doc(hidden)]
    fn may_stop_encrypting(&self) -> bool {
        true
    }
}

/// What a step has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shipped {
    /// The archive has everything that was committed when the step began.
    All,
    /// There is more to upload.
    Some,
    /// The changes after this revision were compacted before they were uploaded. The archive
    /// continues at the current one, and needs a full backup.
    Gap(i64),
    /// The cluster is a standby without a timeline. It begins one when it is promoted.
    Nothing,
    /// The cluster lacks what it has uploaded itself, so all its disks are older copies. It needs a
    /// new history, which shares at least this revision with the old one.
    #[doc(hidden)]
    RolledBack(i64),
}

/// Uploads for one leader. After an error, the next step tries again.
pub struct Shipper {
    archive: Archive,
    /// `None` if it has to be looked up.
    head: Option<Head>,
    /// The newest timeline with the ID of the cluster, even if it is that of an earlier cluster
    /// with the same flags.
    namesake: Option<u32>,
    /// The newest timeline that is known to exist.
    newest_seen: u32,
}

/// Why a leader uploads nothing.
pub const NOT_ENCRYPTING: &str = "this cluster encrypts its archive and backups, but its leader lacks --encrypt-to: give all members the flag, or --encrypt-to none to stop encrypting";

/// A position beyond any cluster's. The changes after it have no records, and all metadata.
const END: Position = Position {
    revision: i64::MAX,
    index: 0,
};

impl Shipper {
    /// Creates a shipper without sending any request.
    pub fn new(archive: Archive) -> Shipper {
        Shipper {
            archive,
            head: None,
            namesake: None,
            newest_seen: 0,
        }
    }

    /// The newest segment, if it is known.
    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    /// The timeline in which a successor of this cluster would announce itself.
    pub fn timeline(&self) -> Option<u32> {
        self.head
            .as_ref()
            .map(|head| head.timeline)
            .or(self.namesake)
    }

    /// Makes the next step look for the newest segment again.
    #[doc(hidden)]
    pub fn forget_head(&mut self) {
        self.head = None;
    }

    /// Notes that a timeline exists. The next segment then shows that this cluster has outlived its
    /// beginning.
    #[doc(hidden)]
    pub fn see_timeline(&mut self, number: u32) {
        self.newest_seen = self.newest_seen.max(number);
    }

    /// Uploads the next segment, if there are changes.
    ///
    /// # Errors
    /// [`ArchiveError`]. The segment may still arrive later, which does no harm.
    pub async fn step(&mut self, cluster: &impl Cluster) -> Result<Shipped, ArchiveError> {
        match self.head.clone() {
            Some(head) => self.continue_after(&head, cluster).await,
            None => match self.attach(cluster).await? {
                Continuity::Continues => Ok(Shipped::Some),
                Continuity::RolledBack if now(cluster).await?.source.is_none() => {
                    let timeline = self.namesake.expect("it has been compared with one");
                    self.last_shared(cluster, timeline)
                        .await
                        .map(Shipped::RolledBack)
                }
                Continuity::RolledBack | Continuity::Other => self.begin(cluster).await,
            },
        }
    }

    /// Uploads all that the cluster has, if it has a timeline. That needs no leader, so it suits a
    /// node that stops.
    #[doc(hidden)]
    pub async fn finish(&mut self, cluster: &impl Cluster) -> Result<(), ArchiveError> {
        while self.head.is_some() || self.attach(cluster).await? == Continuity::Continues {
            let head = self.head.clone().expect("it is attached");
            if self.continue_after(&head, cluster).await? == Shipped::All {
                break;
            }
        }
        Ok(())
    }

    async fn continue_after(
        &mut self,
        head: &Head,
        cluster: &impl Cluster,
    ) -> Result<Shipped, ArchiveError> {
        let (changes, is_gap) = match cluster.changes(head.header.to).await? {
            Some(changes) => (changes, false),
            None => (now(cluster).await?, true),
        };
        let header = self.header(Some(head), is_gap, &changes, cluster);
        let history = |header: &Header| header.lineage().map(|lineage| lineage.id);
        let has_forked = history(&head.header).is_some_and(|id| Some(id) != history(&header));
        if has_forked
            || Epoch::from_revision(changes.to.revision)
                > Epoch::from_revision(head.header.to.revision)
        {
            // A promotion by force begins another history, and so another timeline.
            self.head = None;
            return Ok(Shipped::Some);
        }
        let facts = |header: &Header| {
            (
                header.source,
                header.writer.clone(),
                header.newest_seen,
                header.is_encrypted,
            )
        };
        let is_news = is_gap || !changes.is_empty() || facts(&header) != facts(&head.header);
        let is_stored = !is_news || self.append(head.timeline, header, &changes).await?;
        Ok(match is_stored {
            true if is_gap => Shipped::Gap(head.header.to.revision),
            true if changes.are_current() => Shipped::All,
            _ => Shipped::Some,
        })
    }

    /// Finds the timeline of the cluster, if it can continue one.
    async fn attach(&mut self, cluster: &impl Cluster) -> Result<Continuity, ArchiveError> {
        let numbers = self.archive.timeline_numbers().await?;
        self.see_timeline(numbers.last().copied().unwrap_or(0));
        self.namesake = None;
        for &timeline in numbers.iter().rev() {
            let objects = cover(self.archive.log_objects(timeline, 0).await?).0;
            let (header, hash) = match self.archive.newest(timeline, &objects).await {
                Ok(Some(Segment { header, hash, .. })) if header.cluster_id == cluster.id() => {
                    (header, hash)
                }
                Err(damage @ ArchiveError::Damaged { .. }) => {
                    tracing::warn!("the end of timeline {timeline} cannot be continued: {damage}");
                    continue;
                }
                other => {
                    other?;
                    continue;
                }
            };
            // Without a writer, nothing tells an earlier timeline from that of an earlier cluster.
            if *self.namesake.get_or_insert(timeline) != timeline && header.writer.is_none() {
                continue;
            }
            match continuity(cluster, &header).await? {
                Continuity::Other => {}
                Continuity::RolledBack => {
                    self.namesake = Some(timeline);
                    return Ok(Continuity::RolledBack);
                }
                Continuity::Continues => {
                    self.check_encryption(cluster, header.is_encrypted)?;
                    self.head = Some(Head {
                        timeline,
                        header,
                        hash,
                    });
                    return Ok(Continuity::Continues);
                }
            }
        }
        Ok(Continuity::Other)
    }

    /// The last revision that a cluster provably shares with the timeline that it has fallen
    /// behind. It may have written others since.
    async fn last_shared(
        &self,
        cluster: &impl Cluster,
        timeline: u32,
    ) -> Result<i64, ArchiveError> {
        let objects = cover(self.archive.log_objects(timeline, 0).await?).0;
        let mut shared = State::FIRST_REVISION;
        let mut left = &objects[..];
        while !left.is_empty() {
            let (earlier, rest) = left.split_at(left.len() / 2);
            let header = match self.archive.newest(timeline, &rest[..1]).await {
                Err(ArchiveError::Damaged { .. }) => None,
                segment => segment?.map(|segment| segment.header),
            };
            let Some(header) = header else { break };
            let evidence = compare(cluster, &header).await?;
            if evidence == Evidence::Confirms {
                shared = header.to.revision;
            }
            left = if evidence == Evidence::Contradicts {
                earlier
            } else {
                &rest[1..]
            };
        }
        Ok(shared)
    }

    fn check_encryption(
        &self,
        cluster: &impl Cluster,
        is_encrypted: bool,
    ) -> Result<(), ArchiveError> {
        if is_encrypted && self.archive.recipients.is_empty() && !cluster.may_stop_encrypting() {
            Err(ArchiveError::Key(NOT_ENCRYPTING.to_owned()))
        } else {
            Ok(())
        }
    }

    /// Begins a timeline, unless the cluster is a standby, is a stranger to the archive, or first
    /// needs a new history.
    async fn begin(&mut self, cluster: &impl Cluster) -> Result<Shipped, ArchiveError> {
        if now(cluster).await?.source.is_some() {
            return Ok(Shipped::Nothing);
        }
        let timelines = self.archive.timelines().await?;
        cluster.catch_up().await?;
        let first = now(cluster).await?;
        let header = self.header(None, true, &first, cluster);
        let left = timelines
            .iter()
            .filter(|timeline| is_founded_again(&header, timeline));
        if let Some(timeline) = left.map(|timeline| timeline.number).min() {
            return self
                .last_shared(cluster, timeline)
                .await
                .map(Shipped::RolledBack);
        }
        if !timelines.is_empty()
            && !timelines
                .iter()
                .any(|timeline| may_join(cluster, &header, timeline))
        {
            return Err(ArchiveError::Foreign);
        }
        let latest = timelines
            .iter()
            .rev()
            .find_map(|timeline| timeline.head.as_ref());
        self.check_encryption(cluster, latest.is_some_and(|head| head.is_encrypted))?;
        if let Some(directory) = self.archive.local_path() {
            // `object_store` would create the directory world-readable.
            kv_process::private::create_dir(directory)?;
        }
        // If an operator has deleted the newest timeline, others may still remember its number.
        let seen = timelines
            .iter()
            .filter_map(|timeline| timeline.head.as_ref())
            .map(|head| head.newest_seen);
        let timeline = seen.fold(self.newest_seen, u32::max) + 1;
        self.append(
            timeline,
            Header {
                newest_seen: timeline,
                ..header
            },
            &first,
        )
        .await?;
        Ok(Shipped::Some)
    }

    /// The header for changes that follow a segment, or begin a timeline.
    fn header(
        &self,
        after: Option<&Head>,
        begins_span: bool,
        changes: &Changes,
        cluster: &impl Cluster,
    ) -> Header {
        let before = after.map(|head| &head.header);
        let sequence = before.map_or(0, |before| before.sequence + 1);
        let to_ms = changes.time_of(changes.to.revision);
        let mut clock = before
            .map(|before| before.clock.clone())
            .unwrap_or_default();
        revision_times(changes)
            .into_iter()
            .for_each(|stamp| clock.observe(stamp));
        let seen_now = if changes.source.is_none() && changes.are_current() {
            self.newest_seen
        } else {
            0
        };
        Header {
            cluster_id: changes.cluster_id,
            sequence,
            span: before
                .filter(|_| !begins_span)
                .map_or(sequence, |before| before.span),
            previous: after.map(|head| head.hash.clone()).unwrap_or_default(),
            from: changes.from,
            to: changes.to,
            to_ms,
            unix_ms: to_ms
                .filter(|_| !changes.are_current())
                .unwrap_or(changes.read_ms),
            source: changes.source,
            is_encrypted: !self.archive.recipients.is_empty(),
            writer: cluster.writer(),
            newest_seen: before.map_or(0, |before| before.newest_seen).max(seen_now),
            clock,
            log_end: cluster.terms().and_then(|terms| terms.end()),
        }
    }

    /// Uploads a segment. Returns false if another writer was first.
    async fn append(
        &mut self,
        timeline: u32,
        header: Header,
        changes: &Changes,
    ) -> Result<bool, ArchiveError> {
        let (bytes, hash) = blocking(|| {
            self.archive
                .pack(changes)
                .map(|payload| seal(&header, &payload))
        })?;
        let name = name_of(timeline, header.sequence, header.sequence);
        // Unless this attempt is known to have succeeded, only the archive knows what its newest
        // segment is.
        self.head = None;
        if !self.archive.create(&name, bytes.clone()).await? {
            return Ok(false);
        }
        if header.sequence == 0 && self.archive.create(&name, bytes).await? {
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

/// Whether a cluster with this first header may begin a timeline beside another. An empty one with
/// the old flags may not: after a disaster, it must not become the default for a restore.
fn may_join(cluster: &impl Cluster, own: &Header, other: &Timeline) -> bool {
    match (own.lineage(), other.lineage()) {
        (Some(own), Some(other)) => own.may_descend_from(other),
        (_, Some(_)) => cluster.is_descendant(),
        (_, None) => {
            cluster.is_descendant()
                || (other.head.is_none()
                    && other.cluster_id().is_none_or(|id| id == own.cluster_id))
        }
    }
}

/// Whether a primary with this first header has founded the history of a timeline for a second
/// time. That happens if all its disks are put back to before it had a cluster configuration: they
/// have the ID of the history, but lack what was written under it.
fn is_founded_again(own: &Header, other: &Timeline) -> bool {
    let (Some(writer), Some(history)) = (&own.writer, other.lineage()) else {
        return false;
    };
    let other_writer = other.head.as_ref().and_then(|head| head.writer.as_ref());
    // Only the founder is a primary before the first promotion. After that, any former standby can
    // be.
    let is_second_founder = writer.lineage.promotions == 0
        && other_writer.is_some_and(|other| other.incarnation != writer.incarnation);
    own.source.is_none()
        && writer.lineage.id == history.id
        && (is_second_founder || writer.lineage.since != history.since)
}

/// Changes that begin a span: nothing but the current position and all metadata.
async fn now(cluster: &impl Cluster) -> Result<Changes, ArchiveError> {
    let changes = cluster.changes(END).await?;
    changes.ok_or_else(|| ArchiveError::Cluster("a compaction came in between".to_owned()))
}

/// What a cluster is to a timeline with its ID. Clusters with the same flags have the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Continuity {
    /// The cluster has the history with which the timeline ends.
    Continues,
    /// The cluster wrote the timeline, but has since lost some of those writes.
    RolledBack,
    /// The cluster did not write the timeline, has another history by now, or has founded the same
    /// history again.
    Other,
}

/// Whether a cluster has had the point at which a segment ends.
async fn compare(cluster: &impl Cluster, header: &Header) -> Result<Evidence, ArchiveError> {
    let end = now(cluster).await?.to;
    if header.to.revision > end.revision || header.to.index > end.index {
        return Ok(Evidence::Contradicts);
    }
    let own_ms = cluster
        .changes(header.to)
        .await?
        .and_then(|changes| changes.from_ms);
    Ok(
        match (
            Evidence::from_timestamps(own_ms, header.to_ms),
            compare_logs(cluster, header),
        ) {
            (Evidence::Inconclusive, Some(by_log)) | (_, Some(by_log @ Evidence::Contradicts)) => {
                by_log
            }
            (by_time, _) => by_time,
        },
    )
}

/// Whether a cluster's log has the entry that a segment records; `None` if they cannot be compared.
fn compare_logs(cluster: &impl Cluster, header: &Header) -> Option<Evidence> {
    let (own, writer) = (cluster.writer()?, header.writer.as_ref()?);
    // A cluster that was rolled back as a standby has copied everything again before its promotion.
    if own.incarnation != writer.incarnation || own.lineage.promotions > writer.lineage.promotions {
        return None;
    }
    Some(cluster.terms()?.evidence_of(header.log_end?))
}

async fn continuity(cluster: &impl Cluster, header: &Header) -> Result<Continuity, ArchiveError> {
    cluster.catch_up().await?;
    let evidence = compare(cluster, header).await?;
    let end = now(cluster).await?.to;
    let is_same_epoch =
        Epoch::from_revision(end.revision) <= Epoch::from_revision(header.to.revision);
    let identity = |writer: &Writer| (writer.incarnation, writer.lineage.id, writer.lineage.since);
    planted!("compacted-counts-as-same-history" if evidence == Evidence::Inconclusive && is_same_epoch => return Ok(Continuity::Continues));
    let continues = match (cluster.writer(), &header.writer) {
        (Some(own), Some(writer))
            if identity(&own) == identity(writer) && evidence == Evidence::Contradicts =>
        {
            return Ok(Continuity::RolledBack);
        }
        (own, Some(writer)) => own.is_some_and(|own| identity(&own) == identity(writer)),
        // If this cluster had written the segment, the header would name it as the writer.
        (Some(own), None) if evidence == Evidence::Inconclusive => {
            header.to.revision <= own.lineage.since
        }
        (_, None) => evidence != Evidence::Contradicts,
    };
    Ok(if continues && is_same_epoch {
        Continuity::Continues
    } else {
        Continuity::Other
    })
}
