//! Keeps the archive up to date while this node leads.
//!
//! It reads what is already committed, from the store, and has a thread of its own, so that no write waits for it.
//! Segments, full backups, tidying up and looking for a successor each have their own loop, so that a slow one does not
//! delay the others.

use std::time::Duration;

use futures::{StreamExt, stream};
use kv_archive::{Archive, ArchiveError, Cluster, Head, Shipped, Shipper};
use kv_core::{Changes, ERA_REVISIONS, Position, StandbyChange};
use kv_proto::copies;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::{CopyError, Trouble};
use crate::{
    consensus::raft::snapshot_transfer::{pace::Pace, writes::Writes},
    node::{Node, maintenance::backup},
    telemetry::{copies as metrics, instruments::Kind},
};

/// Time between two segments. Each is a request, which providers charge for.
const SHIP_INTERVAL: Duration = Duration::from_millis(800);
/// Time between two looks for a successor.
const SUCCESSOR_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two rounds of merging, and of checking whether a full backup is due, while there are changes …
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// … and between two rounds of retention.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

/// The archiver of a node.
pub(crate) struct Archiver {
    node: Node,
    archive: Archive,
    retention: Duration,
    is_restored: bool,
    writes: Writes,
}

/// The archiver during one term as the leader.
struct Term<'a> {
    archiver: &'a Archiver,
    number: u64,
    known: Mutex<Known>,
    shipping: Trouble,
    backing_up: Trouble,
    tidying: Trouble,
    obeying: Trouble,
}

#[derive(Clone)]
struct Known {
    head: Option<Head>,
    /// Where a successor would announce itself.
    timeline: Option<u32>,
    /// When the archive last had everything; the beginning of the term at first.
    complete_at: Instant,
    /// The span of the last full backup, and its time.
    backup: Option<((u32, u64), u64)>,
    gap: Option<(i64, i64)>,
    /// Whether the cluster is a standby, for which there is nothing to upload.
    is_idle: bool,
}

impl Cluster for Archiver {
    fn id(&self) -> u64 {
        self.node.identity().cluster_id
    }

    fn is_descendant(&self) -> bool {
        self.is_restored || self.node.inner.is_to_follow || self.node.store().revision() >= ERA_REVISIONS
    }

    async fn catch_up(&self) -> Result<(), ArchiveError> {
        let caught_up = self
            .node
            .read_barrier(Instant::now() + self.node.limits().request_timeout);
        caught_up
            .await
            .map_err(|error| ArchiveError::Cluster(error.to_string()))
    }

    async fn changes(&self, from: Position) -> Result<Option<Changes>, ArchiveError> {
        self.node.changes(from).await.map_err(ArchiveError::Cluster)
    }
}

impl Archiver {
    /// Full backups give way to `writes`.
    pub(crate) fn new(
        node: Node,
        archive: Archive,
        retention: Duration,
        is_restored: bool,
        writes: Writes,
    ) -> Archiver {
        Archiver {
            node,
            archive,
            retention,
            is_restored,
            writes,
        }
    }

    pub(crate) async fn run(self) {
        loop {
            let number = self.node.next_own_term().await;
            let known = Known {
                head: None,
                timeline: None,
                complete_at: Instant::now(),
                backup: None,
                gap: None,
                is_idle: false,
            };
            let term = Term {
                archiver: &self,
                number,
                known: Mutex::new(known),
                shipping: Trouble::default(),
                backing_up: Trouble::default(),
                tidying: Trouble::default(),
                obeying: Trouble::default(),
            };
            let work = || async {
                tokio::join!(term.ship(), term.back_up(), term.tidy(), term.obey());
            };
            tokio::select! {
                () = self.node.while_leading(term.number, || term.report()) => {}
                () = term.shipping.despite_panics("upload changes to the archive", work) => {}
            }
            self.node.inner.copies.lock().archive = None;
            metrics::archive(&copies::Archive::default());
        }
    }
}

impl Term<'_> {
    fn report(&self) {
        let (known, node) = (self.known.lock().clone(), &self.archiver.node);
        let mut report = copies::Archive::default();
        report.url = self.archiver.archive.to_string();
        report.error = [&self.shipping, &self.backing_up, &self.tidying, &self.obeying]
            .into_iter()
            .find_map(Trouble::get);
        (report.timeline, report.gap) = (known.head.as_ref().map(|head| head.timeline), known.gap);
        report.revision = known.head.as_ref().map(|head| head.header.to.revision);
        let of_head =
            |(span, _): &((u32, u64), u64)| known.head.as_ref().is_some_and(|head| span_of(head) == *span);
        report.backup_unix_ms = known.backup.filter(of_head).map(|(_, unix_ms)| unix_ms);
        // Between two segments, the archive is as complete as it is meant to be.
        let lag = known.complete_at.elapsed().saturating_sub(SHIP_INTERVAL);
        report.lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
        metrics::archive(&report);
        node.inner.copies.lock().archive = Some(report).filter(|_| !known.is_idle);
    }

    fn head(&self) -> Option<Head> {
        self.known.lock().head.clone()
    }

    async fn ship(&self) {
        let Archiver { node, archive, .. } = self.archiver;
        let mut shipper = Shipper::new(archive.clone());
        loop {
            let began = Instant::now();
            // A standby that has had no timeline gets none, so it need not ask again.
            let is_idle = self.known.lock().is_idle && node.is_standby();
            let shipped = match is_idle || node.awaits_source() || node.is_seeding() {
                true => Some(Shipped::Nothing),
                false => note(
                    &self.shipping,
                    "upload changes to the archive",
                    shipper.step(self.archiver).await,
                ),
            };
            self.learn(&shipper, shipped, began);
            if !matches!(shipped, Some(Shipped::Some | Shipped::Gap(_))) {
                sleep_until(began + SHIP_INTERVAL).await;
            }
        }
    }

    fn learn(&self, shipper: &Shipper, shipped: Option<Shipped>, began: Instant) {
        let mut known = self.known.lock();
        known.head = shipper.head().cloned().or(known.head.take());
        known.timeline = shipper.timeline().or(known.timeline);
        known.is_idle = shipped == Some(Shipped::Nothing) && known.head.is_none();
        match (shipped, shipper.head()) {
            (Some(Shipped::All | Shipped::Nothing), _) => known.complete_at = began,
            (Some(Shipped::Gap(after)), Some(head)) => {
                let (first, last) = *known.gap.insert((after + 1, head.header.to.revision));
                let text = format!(
                    "The archive lacks revisions {first} to {last}, which were compacted before they were uploaded"
                );
                tracing::warn!("{text}");
                self.archiver
                    .node
                    .instruments()
                    .timeline()
                    .note(Kind::Backup, text);
                metrics::archive_gaps().increment(1);
            }
            _ => {}
        }
    }

    async fn back_up(&self) {
        let mut looked: Option<(Head, Instant)> = None;
        loop {
            sleep(super::LOOK_INTERVAL).await;
            let Some(head) = self.head() else { continue };
            let is_urgent = |(last, _): &(Head, Instant)| span_of(last) != span_of(&head);
            let is_due = |(last, at): &(Head, Instant)| {
                (*last != head || self.backing_up.get().is_some()) && at.elapsed() >= self.upkeep_interval()
            };
            if looked
                .as_ref()
                .is_none_or(|looked| is_urgent(looked) || is_due(looked))
            {
                note(
                    &self.backing_up,
                    "upload a full backup to the archive",
                    self.back_up_if_due(&head).await,
                );
                looked = Some((head, Instant::now()));
            }
        }
    }

    fn upkeep_interval(&self) -> Duration {
        UPKEEP_INTERVAL.min(self.archiver.retention / 8)
    }

    async fn back_up_if_due(&self, head: &Head) -> Result<(), ArchiveError> {
        let Archiver {
            node,
            archive,
            retention,
            ..
        } = self.archiver;
        let (last, is_due) = archive.last_backup(head, node.unix_ms(), *retention).await?;
        self.known.lock().backup = last.map(|last| (span_of(head), last.unix_ms));
        if !is_due {
            return Ok(());
        }
        let was_seeding = node.is_seeding();
        let (position, pieces) = backup::stream_at(node.store().clone()).await;
        let unix_ms = node.unix_ms();
        let is_of_timeline =
            |at: &Position| at.revision / ERA_REVISIONS == head.header.to.revision / ERA_REVISIONS;
        let position = position.filter(|at| is_of_timeline(at) && !was_seeding && !node.is_seeding());
        let position = position
            .ok_or_else(|| ArchiveError::Cluster("the store has no complete state now".to_owned()))?;
        let start = Some((Box::pin(pieces), Pace::new(self.archiver.writes.clone())));
        let pieces = stream::try_unfold(start, |left| async move {
            let Some((mut pieces, mut pace)) = left else {
                return Ok(None);
            };
            // The thread that reads the store gives up if the upload stalls.
            let piece = pieces
                .next()
                .await
                .ok_or_else(|| ArchiveError::Cluster("the upload has stalled".to_owned()))?;
            let piece = piece.map_err(|fault| ArchiveError::Cluster(fault.to_string()))?;
            pace.pass(piece.bytes.len()).await;
            Ok(Some((
                piece.bytes,
                (piece.remaining_bytes > 0).then_some((pieces, pace)),
            )))
        });
        let info = archive.put_backup(head, (position, unix_ms), pieces).await?;
        tracing::info!(
            revision = position.revision,
            bytes = info.bytes,
            "a full backup is in the archive"
        );
        self.known.lock().backup = Some((span_of(head), unix_ms));
        Ok(())
    }

    async fn tidy(&self) {
        let Archiver {
            node,
            archive,
            retention,
            ..
        } = self.archiver;
        let (mut merged, mut expired_at) = (None, None);
        loop {
            sleep(self.upkeep_interval()).await;
            let Some(head) = self.head() else { continue };
            let tidied = async {
                if merged.as_ref() != Some(&head) {
                    archive.merge(head.timeline).await?;
                    merged = Some(head.clone());
                }
                if expired_at.is_none_or(|at: Instant| at.elapsed() >= EXPIRY_INTERVAL.min(*retention / 8)) {
                    archive.expire(&head, node.unix_ms(), *retention).await?;
                    expired_at = Some(Instant::now());
                }
                Ok::<(), ArchiveError>(())
            };
            note(&self.tidying, "tidy up the archive", tidied.await);
        }
    }

    /// Stops the writes of the cluster when the archive says that another one takes over, and says so to earlier ones.
    async fn obey(&self) {
        let Archiver { node, archive, .. } = self.archiver;
        let mut has_replaced = None;
        loop {
            let timeline = self.known.lock().timeline;
            let Some(timeline) = timeline else {
                sleep(super::LOOK_INTERVAL).await;
                continue;
            };
            let obeyed = async {
                let successor = archive.successor(timeline).await?;
                let (revision, source) = node
                    .store()
                    .with_state(|state| (state.revision(), state.source().copied()));
                let reign = Some((timeline, revision / ERA_REVISIONS));
                if let Some(fence) = successor.and_then(|successor| successor.fence(revision, source)) {
                    node.change_standby(self.number, StandbyChange::redirect(fence), &[])
                        .await?;
                    tracing::warn!(
                        successor = format!("{:x}", fence.cluster_id),
                        "another cluster takes over: this one rejects writes from now on"
                    );
                } else if source.is_none() && has_replaced != reign {
                    archive
                        .replace_earlier(node.identity().cluster_id, revision)
                        .await?;
                    has_replaced = reign;
                }
                Ok::<(), CopyError>(())
            };
            note(&self.obeying, "look for a successor in the archive", obeyed.await);
            sleep(SUCCESSOR_INTERVAL).await;
        }
    }
}

fn note<T>(trouble: &Trouble, what: &str, result: Result<T, impl ToString>) -> Option<T> {
    metrics::archive_failures().increment(u64::from(result.is_err()));
    trouble.note(what, result)
}

fn span_of(head: &Head) -> (u32, u64) {
    (head.timeline, head.header.span)
}
