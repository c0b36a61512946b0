//! Applies the stream of changes of a source, with the same revisions.

use std::{path::Path, time::Duration};

use kv_core::{Changes, Record, SharedMetadata, Source, StandbyChange};
use tokio::time::{Instant, sleep_until};

use super::{
    CopyError, seed,
    upstream::{Cursor, Next, Upstream},
};
use crate::node::Node;

/// After a full backup could not be applied, such as for lack of space, the source gets this pause before it has to send another.
const SEED_PAUSE: Duration = Duration::from_secs(10);

/// Follows during one term as the leader.
pub(super) struct Follower<'a> {
    node: &'a Node,
    term: u64,
    pub(super) upstream: &'a Upstream,
    /// For a full backup, while it is copied.
    dir: &'a Path,
    pub(super) cursor: Cursor,
    seed_after: Instant,
}

/// What a step has learned about the source.
#[derive(Default)]
pub(super) struct Heard {
    /// Its revision.
    pub(super) revision: Option<i64>,
    /// Whether the standby has all that it had.
    pub(super) is_complete: bool,
    /// What it was a standby of, after the last changes.
    pub(super) source: Option<Source>,
}

impl<'a> Follower<'a> {
    pub(super) fn new(node: &'a Node, term: u64, upstream: &'a Upstream, dir: &'a Path) -> Follower<'a> {
        Follower {
            node,
            term,
            upstream,
            dir,
            cursor: Cursor::default(),
            seed_after: Instant::now(),
        }
    }

    /// Copies the next changes.
    pub(super) async fn step(&mut self) -> Result<Heard, CopyError> {
        // Only a step that succeeds keeps its place. One that is cancelled may have read changes without applying them.
        let mut cursor = std::mem::take(&mut self.cursor);
        let (source, revision) = self
            .node
            .store()
            .with_state(|state| (state.source().copied(), state.revision()));
        let source = source.ok_or(kv_core::Error::from(kv_core::StandbyError::NotStandby))?;
        if source.cluster_id == 0 {
            return self.identify(source).await.map(|()| Heard::default());
        }
        // The successor is about to begin a timeline, and an earlier cluster with its ID may have left one.
        if source.awaits_successor() {
            cursor.expect_timeline();
        }
        let own_id = self.node.identity().cluster_id;
        // The stream may reach back to a copy that was interrupted, but lacks the leases that come at its end.
        let next = match revision < source.backup_revision {
            true => Next::Backup,
            false => {
                self.upstream
                    .next(&mut cursor, source.cluster_id, revision)
                    .await?
            }
        };
        let heard = match next.after(cursor.held.take()) {
            Next::Changes(changes) if may_be_outdated(&changes, own_id, source, revision) => {
                let heard = Heard {
                    revision: Some(changes.newest),
                    is_complete: changes.are_current(),
                    source: None,
                };
                cursor.held = Some(changes);
                heard
            }
            Next::Changes(changes) => self.apply(*changes, source, revision).await?,
            Next::Nothing => Heard {
                is_complete: true,
                ..Heard::default()
            },
            Next::Backup => return self.seed(source, revision).await.map(|()| Heard::default()),
        };
        self.cursor = cursor;
        Ok(heard)
    }

    /// Notes which cluster a new standby follows.
    async fn identify(&self, source: Source) -> Result<(), CopyError> {
        let cluster_id = self.upstream.cluster_id().await?;
        if cluster_id == self.node.identity().cluster_id {
            let why = "the source has the same ID as this cluster: give the standby another --initial-cluster-token";
            return Err(CopyError::Other(why.to_owned()));
        }
        let to = StandbyChange::redirect(Source { cluster_id, ..source });
        self.node.change_standby(self.term, to, &[]).await
    }

    async fn seed(&mut self, source: Source, revision: i64) -> Result<(), CopyError> {
        sleep_until(self.seed_after).await;
        let backup = self
            .upstream
            .backup(source.cluster_id, revision, self.dir)
            .await?;
        let copied = seed::copy(self.node, self.term, source, &backup).await;
        copied.inspect_err(|_| self.seed_after = Instant::now() + SEED_PAUSE)
    }

    /// Fails unless the changes continue the history of this cluster.
    fn check(&self, changes: &Changes, source: Source, revision: i64) -> Result<(), CopyError> {
        let own_ms = self
            .node
            .store()
            .authors(revision..=revision, 1)
            .map_err(|fault| CopyError::Other(fault.to_string()))?;
        let is_other_write = own_ms
            .first()
            // A source that is behind gives the time of its own last revision.
            .zip(changes.from_ms.filter(|_| changes.from.revision == revision))
            .is_some_and(|(own, theirs)| own.unix_ms != theirs);
        if changes.cluster_id != source.cluster_id || is_other_write {
            return Err(CopyError::OtherHistory);
        }
        if changes.from.revision != revision {
            let why = format!(
                "the source is at revision {}, which is behind this cluster",
                changes.newest
            );
            return Err(CopyError::Other(why));
        }
        let own_id = self.node.identity().cluster_id;
        if follows(changes, own_id) && self.node.store().with_state(kv_core::State::is_unused) {
            let why = "both clusters are empty, and each is the standby of the other: start the primary with empty data directories and without --standby-of";
            return Err(CopyError::Other(why.to_owned()));
        }
        Ok(())
    }

    async fn apply(&self, changes: Changes, source: Source, revision: i64) -> Result<Heard, CopyError> {
        self.check(&changes, source, revision)?;
        if source.awaits_successor() {
            let to = StandbyChange::redirect(Source::succeeded(source.cluster_id));
            self.node.change_standby(self.term, to, &[]).await?;
        }
        let store = self.node.store();
        let heard = Heard {
            revision: Some(changes.newest),
            is_complete: changes.are_current(),
            source: changes.source,
        };
        let is_compacted = (store.compacted() + 1..=changes.to.revision).contains(&changes.compacted);
        if changes.is_empty() && !is_compacted {
            return Ok(heard);
        }
        // Most changes concern neither leases nor users, of which there can be many.
        let has_lease = |(_, record): &(_, Record)| matches!(record, Record::Put(kv) if kv.lease != 0);
        let needs_metadata = !changes.metadata.is_empty() || changes.records.iter().any(has_lease);
        let (own, secret) = store.with_state(|state| {
            (
                needs_metadata.then(|| SharedMetadata::of(state.metadata())),
                seed::secret_of(state),
            )
        });
        let copy = changes.into_copy(own.unwrap_or_default(), secret);
        let (copied, authors) = copy.map_err(|error| CopyError::Other(error.to_string()))?;
        self.node
            .change_standby(self.term, StandbyChange::Copy(copied), &authors)
            .await?;
        Ok(heard)
    }
}

/// Whether changes may lead to an older state than this cluster has, and must wait for later ones.
///
/// Leases, users and roles have no revision that would tell. An archive repeats all their changes since the last revision, and the successor
/// of a fenced primary lacks the last ones until it is promoted. It would then copy their loss from here.
fn may_be_outdated(changes: &Changes, own_id: u64, source: Source, revision: i64) -> bool {
    let is_nothing_new = changes.cluster_id == source.cluster_id && changes.to.revision <= revision;
    is_nothing_new && (!changes.are_current() || (source.awaits_successor() && follows(changes, own_id)))
}

/// Whether the changes come from a standby of this cluster.
fn follows(changes: &Changes, own_id: u64) -> bool {
    changes.source.is_some_and(|theirs| theirs.cluster_id == own_id)
}
