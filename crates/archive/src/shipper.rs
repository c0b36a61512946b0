//! Uploads the changes of a cluster, one segment at a time.
//!
//! An incarnation is a random number that tells clusters with the same ID apart. Only a standby has
//! a `source`.

use kv_backup::LogTerms;
use kv_core::{Changes, Epoch, Evidence, Position, State};

use crate::{
    Archive, ArchiveError, Head, Header, Segment, Timeline,
    log::{log_object_name, without_redundant},
    segment::{WriterIdentity, encode_with_hash},
    spool::run_blocking,
};

/// What the archive needs from the leader of a cluster.
pub trait Cluster: Sync {
    /// The cluster ID.
    fn id(&self) -> u64;

    /// Whether its data came from another cluster, through a restore or as a standby. Only such a
    /// cluster may add a timeline to a non-empty archive. After a disaster, an empty cluster that
    /// is started with the old flags must not become the default for a restore.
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
    fn writer(&self) -> Option<WriterIdentity> {
        None
    }

    /// The Raft terms of the applied log, which includes all changes returned so far; `None` if
    /// they are unknown.
    fn terms(&self) -> Option<LogTerms> {
        None
    }

    /// Whether it may add plain objects to an encrypted archive.
    fn may_stop_encrypting(&self) -> bool {
        true
    }

    /// Whether the cluster is known to have written to this archive, which then cannot be empty.
    fn has_archived(&self) -> bool {
        false
    }
}

/// The outcome of one [`Shipper::step`].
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
    /// The cluster lacks changes that it has uploaded, so all its disks were reset to older copies.
    /// It needs a new lineage, which agrees with the old one at least up to this revision.
    RolledBack(i64),
}

/// Uploads for one leader. After an error, the next step tries again.
pub struct Shipper {
    archive: Archive,
    /// `None` if it has to be looked up.
    head: Option<Head>,
    /// The newest timeline with the ID of the cluster, even if it is that of an earlier cluster
    /// with the same flags.
    same_id_timeline: Option<u32>,
    /// The newest timeline that is known to exist.
    newest_timeline: u32,
}

/// Why a leader uploads nothing.
pub const MISSING_ENCRYPTION_KEY: &str = "this cluster encrypts its archive and backups, but its leader lacks --encrypt-to: give all members the flag, or --encrypt-to none to stop encrypting";

/// The number of a timeline's first segment.
const FIRST_SEQUENCE: u64 = 0;

/// A revision beyond that of any cluster. Requesting the changes after it returns no records, but
/// the current position and, because the index is 0, all metadata.
const END_POSITION: Position = Position {
    revision: i64::MAX,
    index: 0,
};

impl Shipper {
    /// Creates a shipper without sending any request.
    pub fn new(archive: Archive) -> Shipper {
        Shipper {
            archive,
            head: None,
            same_id_timeline: None,
            newest_timeline: 0,
        }
    }

    /// The newest segment, if it is known.
    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref()
    }

    /// The timeline in which a cluster that takes over from this one would write its fence.
    pub fn timeline(&self) -> Option<u32> {
        self.head
            .as_ref()
            .map(|head| head.timeline)
            .or(self.same_id_timeline)
    }

    /// Makes the next step look for the newest segment again.
    pub fn forget_head(&mut self) {
        self.head = None;
    }

    /// Notes that a timeline exists. The next segment records its number, which tells a restore
    /// that this cluster kept running after that timeline began.
    pub fn observe_timeline(&mut self, number: u32) {
        self.newest_timeline = self.newest_timeline.max(number);
    }

    /// Uploads the next segment, if there are changes.
    ///
    /// # Errors
    /// [`ArchiveError`]. The segment may still arrive later, which does no harm.
    pub async fn step(&mut self, cluster: &impl Cluster) -> Result<Shipped, ArchiveError> {
        // These checks notice a lost mount even while the cluster has nothing to upload.
        self.archive.require_directory().await?;
        if let Some(head) = &self.head
            && self.archive.require_timeline(head.timeline).await.is_err()
        {
            self.head = None;
        }

        match self.head.clone() {
            Some(head) => self.upload_next_segment(&head, cluster).await,
            None => match self.attach_to_timeline(cluster).await? {
                Continuity::Continues => Ok(Shipped::Some),
                // Only a primary needs a new history after a rollback. A standby uploads nothing
                // until it is promoted.
                Continuity::RolledBack if is_primary(cluster).await? => {
                    let timeline = self
                        .same_id_timeline
                        .expect("it has been compared with one");
                    self.find_last_shared_revision(cluster, timeline)
                        .await
                        .map(Shipped::RolledBack)
                }
                Continuity::RolledBack | Continuity::Unrelated => {
                    self.begin_timeline(cluster).await
                }
            },
        }
    }

    /// Whether the cluster lacks changes that it has uploaded. This writes nothing, so any member
    /// can ask.
    ///
    /// # Errors
    /// [`ArchiveError`]
    pub async fn is_rolled_back(&mut self, cluster: &impl Cluster) -> Result<bool, ArchiveError> {
        Ok(self.attach_to_timeline(cluster).await? == Continuity::RolledBack)
    }

    /// Uploads all remaining changes, if the cluster has a timeline. That needs no leader, so a
    /// node can call it while it shuts down.
    pub async fn finish(&mut self, cluster: &impl Cluster) -> Result<(), ArchiveError> {
        while self.head.is_some()
            || self.attach_to_timeline(cluster).await? == Continuity::Continues
        {
            let head = self.head.clone().expect("it is attached");
            if self.upload_next_segment(&head, cluster).await? == Shipped::All {
                break;
            }
        }
        Ok(())
    }

    async fn upload_next_segment(
        &mut self,
        head: &Head,
        cluster: &impl Cluster,
    ) -> Result<Shipped, ArchiveError> {
        let (changes, is_gap) = match cluster.changes(head.header.to).await? {
            Some(changes) => (changes, false),
            None => (read_current_state(cluster).await?, true),
        };
        let mut header = self.build_header(Some(head), is_gap, &changes, cluster);
        if !changes.are_current() {
            // Such changes have no `source`. Without one, expiry and restores would take a
            // standby's timeline for that of a primary.
            header.source = read_current_state(cluster).await?.source;
        }

        let lineage_id = |header: &Header| header.lineage().map(|lineage| lineage.id);
        let has_new_lineage =
            lineage_id(&head.header).is_some_and(|id| Some(id) != lineage_id(&header));
        let is_new_epoch = Epoch::from_revision(changes.to.revision)
            > Epoch::from_revision(head.header.to.revision);
        if has_new_lineage || is_new_epoch {
            // A forced promotion begins another lineage, and so another timeline.
            self.head = None;
            return Ok(Shipped::Some);
        }

        // A change of the cluster's role, identity, known timelines or encryption is recorded even
        // if no data has changed.
        let writer_state = |header: &Header| {
            (
                header.source,
                header.writer.clone(),
                header.newest_seen,
                header.is_encrypted,
            )
        };
        let needs_upload =
            is_gap || !changes.is_empty() || writer_state(&header) != writer_state(&head.header);
        if needs_upload && !self.append(head.timeline, header, &changes).await? {
            // Another writer was first.
            return Ok(Shipped::Some);
        }

        Ok(if is_gap {
            Shipped::Gap(head.header.to.revision)
        } else if changes.are_current() {
            Shipped::All
        } else {
            Shipped::Some
        })
    }

    /// Finds the timeline of the cluster, if it can continue one.
    async fn attach_to_timeline(
        &mut self,
        cluster: &impl Cluster,
    ) -> Result<Continuity, ArchiveError> {
        let numbers = self.archive.timeline_numbers().await?;
        self.observe_timeline(numbers.last().copied().unwrap_or(0));
        self.same_id_timeline = None;

        for &timeline in numbers.iter().rev() {
            // An object is redundant if its segments are also in a merged object.
            let objects = without_redundant(
                self.archive
                    .list_log_objects(timeline, FIRST_SEQUENCE)
                    .await?,
            );
            let (header, hash) = match self.archive.read_newest_segment(timeline, &objects).await {
                Ok(Some(Segment { header, hash, .. })) if header.cluster_id == cluster.id() => {
                    (header, hash)
                }
                Err(damage @ ArchiveError::Damaged { .. }) => {
                    tracing::warn!("the end of timeline {timeline} cannot be continued: {damage}");
                    continue;
                }
                Ok(_) => continue,
                Err(error) => return Err(error),
            };

            // A timeline that names no writer may be that of an earlier cluster with the same ID,
            // so it is considered only if it is the newest one with that ID.
            let newest_with_id = *self.same_id_timeline.get_or_insert(timeline);
            if timeline != newest_with_id && header.writer.is_none() {
                continue;
            }

            match check_continuity(cluster, &header).await? {
                Continuity::Unrelated => {}
                Continuity::RolledBack => {
                    self.same_id_timeline = Some(timeline);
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
        Ok(Continuity::Unrelated)
    }

    /// The last revision that a rolled-back cluster provably shares with its timeline. The cluster
    /// may have written different revisions after that one.
    async fn find_last_shared_revision(
        &self,
        cluster: &impl Cluster,
        timeline: u32,
    ) -> Result<i64, ArchiveError> {
        let objects = without_redundant(
            self.archive
                .list_log_objects(timeline, FIRST_SEQUENCE)
                .await?,
        );

        // Binary search for the point at which the histories diverge.
        let mut shared_revision = State::FIRST_REVISION;
        let mut candidates = &objects[..];
        while !candidates.is_empty() {
            let (earlier, rest) = candidates.split_at(candidates.len() / 2);
            let (middle, later) = rest.split_at(1);
            let header = match self.archive.read_newest_segment(timeline, middle).await {
                Err(ArchiveError::Damaged { .. }) => None,
                segment => segment?.map(|segment| segment.header),
            };
            // An unreadable segment ends the search with what has been proven so far.
            let Some(header) = header else { break };

            let evidence = compare_with_segment(cluster, &header).await?;
            if evidence == Evidence::Confirms {
                shared_revision = header.to.revision;
            }
            // If the evidence is inconclusive, as after a compaction, a later segment may still
            // confirm a shared revision.
            candidates = if evidence == Evidence::Contradicts {
                earlier
            } else {
                later
            };
        }
        Ok(shared_revision)
    }

    /// Fails if this leader would add unencrypted objects to an archive that `is_encrypted`, unless
    /// the operator has turned encryption off.
    fn check_encryption(
        &self,
        cluster: &impl Cluster,
        is_encrypted: bool,
    ) -> Result<(), ArchiveError> {
        if is_encrypted && self.archive.recipients.is_empty() && !cluster.may_stop_encrypting() {
            Err(ArchiveError::Key(MISSING_ENCRYPTION_KEY.to_owned()))
        } else {
            Ok(())
        }
    }

    /// Begins a timeline, unless the cluster is a standby, is unrelated to the archive, or first
    /// needs a new history.
    async fn begin_timeline(&mut self, cluster: &impl Cluster) -> Result<Shipped, ArchiveError> {
        if !is_primary(cluster).await? {
            return Ok(Shipped::Nothing);
        }

        let timelines = self.archive.timelines().await?;
        // A mount point exists even while nothing is mounted on it.
        if timelines.is_empty() && cluster.has_archived() {
            return Err(ArchiveError::Vanished);
        }
        cluster.catch_up().await?;
        let initial_changes = read_current_state(cluster).await?;
        let begins_span = true;
        let header = self.build_header(None, begins_span, &initial_changes, cluster);

        // A second bootstrap is a rollback as well, so the cluster needs a new lineage.
        let same_history = timelines
            .iter()
            .filter(|timeline| is_bootstrapped_again(&header, timeline));
        if let Some(timeline) = same_history.map(|timeline| timeline.number).min() {
            return self
                .find_last_shared_revision(cluster, timeline)
                .await
                .map(Shipped::RolledBack);
        }

        let is_related = timelines
            .iter()
            .any(|timeline| may_add_timeline_beside(cluster, &header, timeline));
        if !timelines.is_empty() && !is_related {
            return Err(ArchiveError::Foreign);
        }
        let latest_head = timelines
            .iter()
            .rev()
            .find_map(|timeline| timeline.head.as_ref());
        self.check_encryption(cluster, latest_head.is_some_and(|head| head.is_encrypted))?;

        // If an operator has deleted the newest timeline, others may still remember its number.
        let seen_numbers = timelines
            .iter()
            .filter_map(|timeline| timeline.head.as_ref())
            .map(|head| head.newest_seen);
        let timeline = seen_numbers.fold(self.newest_timeline, u32::max) + 1;
        let header = Header {
            newest_seen: timeline,
            ..header
        };
        self.archive.create_timeline_directory(timeline).await?;
        self.append(timeline, header, &initial_changes).await?;
        Ok(Shipped::Some)
    }

    /// The header for changes that follow a segment, or begin a timeline.
    fn build_header(
        &self,
        head: Option<&Head>,
        begins_span: bool,
        changes: &Changes,
        cluster: &impl Cluster,
    ) -> Header {
        let previous_header = head.map(|head| &head.header);
        let sequence = previous_header.map_or(FIRST_SEQUENCE, |header| header.sequence + 1);
        let span = match previous_header {
            Some(header) if !begins_span => header.span,
            _ => sequence,
        };

        let to_ms = changes.time_of(changes.to.revision);
        // If the cluster has later revisions, the archive is complete only up to the time of the
        // last one in this segment.
        let unix_ms = match to_ms {
            Some(to_ms) if !changes.are_current() => to_ms,
            _ => changes.read_ms,
        };
        // `clock` records the backward clock steps among the timeline's timestamps so far.
        let mut clock = previous_header
            .map(|previous_header| previous_header.clock.clone())
            .unwrap_or_default();
        for stamp in changes.revision_times() {
            clock.observe(stamp);
        }

        // `source` is set only in changes that reach the cluster's newest revision, so only those
        // can show that the cluster is a primary. 0 leaves `newest_seen` as it is.
        let newest_timeline_seen_as_primary = if changes.source.is_none() && changes.are_current() {
            self.newest_timeline
        } else {
            0
        };

        Header {
            cluster_id: changes.cluster_id,
            sequence,
            span,
            previous: head.map(|head| head.hash.clone()).unwrap_or_default(),
            from: changes.from,
            to: changes.to,
            to_ms,
            unix_ms,
            source: changes.source,
            is_encrypted: !self.archive.recipients.is_empty(),
            writer: cluster.writer(),
            newest_seen: previous_header
                .map_or(0, |previous_header| previous_header.newest_seen)
                .max(newest_timeline_seen_as_primary),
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
        let (bytes, hash) = run_blocking(|| {
            self.archive
                .encode_payload(changes)
                .map(|payload| encode_with_hash(&header, &payload))
        })?;
        let name = log_object_name(timeline, header.sequence, header.sequence);

        // Unless this attempt is known to have succeeded, only the archive knows what its newest
        // segment is.
        self.head = None;
        if !self.archive.create_if_absent(&name, bytes.clone()).await? {
            return Ok(false);
        }

        // Creating the first segment again must fail, or the store ignores conditional writes.
        if header.sequence == FIRST_SEQUENCE && self.archive.create_if_absent(&name, bytes).await? {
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

/// Whether a cluster with this first header is related to `other`, and so may add its timeline to
/// the same archive. See [`Cluster::is_descendant`] for the reason.
fn may_add_timeline_beside(cluster: &impl Cluster, header: &Header, other: &Timeline) -> bool {
    match (header.lineage(), other.lineage()) {
        (Some(lineage), Some(other_lineage)) => lineage.may_descend_from(other_lineage),
        (_, Some(_)) => cluster.is_descendant(),
        (_, None) => {
            // A timeline without a readable head may be this cluster's own, which it cannot
            // continue.
            cluster.is_descendant()
                || (other.head.is_none()
                    && other.cluster_id().is_none_or(|id| id == header.cluster_id))
        }
    }
}

/// Whether a primary with this first header has bootstrapped the history of a timeline for a second
/// time. That happens if all its disks are put back to before it had a cluster configuration: they
/// have the ID of the history, but lack what was written under it.
fn is_bootstrapped_again(header: &Header, other: &Timeline) -> bool {
    let (Some(writer), Some(lineage)) = (&header.writer, other.lineage()) else {
        return false;
    };

    let other_writer = other.head.as_ref().and_then(|head| head.writer.as_ref());
    // Only the cluster that bootstrapped a history is a primary before the first promotion. After
    // that, any former standby can be.
    let is_second_bootstrap = writer.lineage.promotions == 0
        && other_writer.is_some_and(|other| other.incarnation != writer.incarnation);
    let has_other_start_revision = writer.lineage.since != lineage.since;
    header.source.is_none()
        && writer.lineage.id == lineage.id
        && (is_second_bootstrap || has_other_start_revision)
}

/// Reads the cluster's current position and all metadata, without records. A span begins with this.
async fn read_current_state(cluster: &impl Cluster) -> Result<Changes, ArchiveError> {
    let changes = cluster.changes(END_POSITION).await?;
    changes.ok_or_else(|| ArchiveError::Cluster("a compaction came in between".to_owned()))
}

async fn is_primary(cluster: &impl Cluster) -> Result<bool, ArchiveError> {
    Ok(read_current_state(cluster).await?.source.is_none())
}

/// How a cluster relates to a timeline with its ID. Clusters with the same flags have the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Continuity {
    /// The cluster has the history with which the timeline ends.
    Continues,
    /// The cluster wrote the timeline, but has since lost some of those writes.
    RolledBack,
    /// The cluster did not write the timeline, has another history by now, or has bootstrapped the
    /// same history again.
    Unrelated,
}

/// Whether the cluster's history contains the position at which a segment ends.
async fn compare_with_segment(
    cluster: &impl Cluster,
    header: &Header,
) -> Result<Evidence, ArchiveError> {
    let end = read_current_state(cluster).await?.to;
    if header.to.revision > end.revision || header.to.index > end.index {
        return Ok(Evidence::Contradicts);
    }

    let local_ms = cluster
        .changes(header.to)
        .await?
        .and_then(|changes| changes.from_ms);
    // A revision that was written again after a rollback has a different timestamp.
    let by_time = Evidence::from_timestamps(local_ms, header.to_ms);

    // The log decides if it contradicts the segment, or if the times prove nothing.
    Ok(match compare_logs(cluster, header) {
        Some(Evidence::Contradicts) => Evidence::Contradicts,
        Some(by_log) if by_time == Evidence::Inconclusive => by_log,
        _ => by_time,
    })
}

/// Whether a cluster's log has the entry that a segment records; `None` if they cannot be compared.
fn compare_logs(cluster: &impl Cluster, header: &Header) -> Option<Evidence> {
    let local = cluster.writer()?;
    let writer = header.writer.as_ref()?;
    // Log indexes mean nothing in another cluster. The comparison is also skipped if this cluster
    // was promoted after the segment: its log may have been rolled back while it was a standby, but
    // it has then copied all data again before its promotion.
    if local.incarnation != writer.incarnation
        || local.lineage.promotions > writer.lineage.promotions
    {
        return None;
    }
    Some(cluster.terms()?.check_contains(header.log_end?))
}

/// Decides how a cluster relates to the timeline whose newest segment has this header.
async fn check_continuity(
    cluster: &impl Cluster,
    header: &Header,
) -> Result<Continuity, ArchiveError> {
    cluster.catch_up().await?;
    let evidence = compare_with_segment(cluster, header).await?;
    let end = read_current_state(cluster).await?.to;
    // Only a later epoch matters here. A cluster in an earlier one lacks the segment's revisions,
    // which `evidence` already shows.
    let has_no_later_epoch =
        Epoch::from_revision(end.revision) <= Epoch::from_revision(header.to.revision);
    let identity =
        |writer: &WriterIdentity| (writer.incarnation, writer.lineage.id, writer.lineage.since);
    test_only_bug!("compacted-counts-as-same-history" if evidence == Evidence::Inconclusive && has_no_later_epoch => return Ok(Continuity::Continues));

    let continues = match (cluster.writer(), &header.writer) {
        (Some(local), Some(writer))
            if identity(&local) == identity(writer) && evidence == Evidence::Contradicts =>
        {
            return Ok(Continuity::RolledBack);
        }
        (local, Some(writer)) => local.is_some_and(|local| identity(&local) == identity(writer)),
        // `since` is the revision at which the lineage got its ID, and all later revisions are
        // archived with a writer. So a segment without one can belong to this history only if it
        // ends by that revision.
        (Some(local), None) if evidence == Evidence::Inconclusive => {
            header.to.revision <= local.lineage.since
        }
        (_, None) => evidence != Evidence::Contradicts,
    };

    Ok(if continues && has_no_later_epoch {
        Continuity::Continues
    } else {
        Continuity::Unrelated
    })
}
