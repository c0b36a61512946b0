//! Applies the stream of changes of a source, with the same revisions, and only if it continues
//! this cluster's history.
//!
//! A source whose disks were rolled back keeps its lineage ID, and its next compaction erases the
//! evidence. The standby therefore stores the dispute in its replicated configuration. It then
//! copies nothing until the source shows the standby's last revision with the same timestamp, which
//! means that the right disks are back. A full backup cannot prove that. `source_log` finds the
//! rollbacks that revisions do not show.

use std::{path::Path, time::Duration};

use kv_core::{
    Changes, Record, SharedMetadata, Source, StandbyChange, State,
    internals::{Epoch, Evidence, Lineage, LogCommand, Role},
};
use tokio::time::{Instant, sleep};

use super::{
    copy::Leader,
    error::ReplicationError,
    failover::SourceStatus,
    rivals, seed,
    source_log::SourceHistory,
    upstream::{Cursor, Fetched, Next, Transfer, Wanted},
};
use crate::{
    node::change_stream::{POLL_INTERVAL, Upstream},
    runtime::blocking::block_in_place,
};

/// After a full backup could not be applied, such as for lack of space, it is tried again after
/// this pause.
const SEED_PAUSE: Duration = Duration::from_secs(10);

/// Follows the source during one term as the leader.
pub(super) struct Replicator<'a> {
    leader: Leader<'a>,
    upstream: &'a Upstream,
    /// The directory for a downloaded full backup.
    dir: &'a Path,
    transfer: &'a Transfer,
    cursor: Cursor,
    /// The source's lineage, as of the last applied changes.
    source_history: Option<Lineage>,
    /// A backup that is not applied completely. The source may be lost before it can send another.
    fetched: Option<Fetched>,
    /// The earliest time for the next attempt after a full backup has failed.
    seed_after: Instant,
    /// Whether the source's archive has been told that this cluster has taken over.
    has_replaced: bool,
}

impl<'a> Replicator<'a> {
    pub(super) fn new(
        leader: Leader<'a>,
        upstream: &'a Upstream,
        dir: &'a Path,
        transfer: &'a Transfer,
    ) -> Replicator<'a> {
        Replicator {
            leader,
            upstream,
            dir,
            transfer,
            cursor: Cursor::default(),
            source_history: None,
            fetched: None,
            seed_after: Instant::now(),
            has_replaced: false,
        }
    }

    fn own_id(&self) -> u64 {
        self.leader.node.identity().cluster_id
    }

    fn is_unused(&self) -> bool {
        self.leader.node.store().with_state(State::is_unused)
    }

    /// Copies the next changes.
    pub(super) async fn step(
        &mut self,
        recheck_timeline: bool,
    ) -> Result<SourceStatus, ReplicationError> {
        // Only a successful step puts the cursor back. A cancelled one may have read changes
        // without applying them.
        let mut cursor = std::mem::take(&mut self.cursor);
        self.has_replaced = false;
        let node = self.leader.node;
        let role = node.role();
        let revision = node.store().revision();
        let Some(cluster_id) = role.remote_cluster_id() else {
            return self.identify().await.map(|()| SourceStatus::default());
        };
        // The successor of a fenced cluster is about to begin a timeline.
        let expects_timeline = recheck_timeline || matches!(role, Role::Fenced { .. });
        planted!("promotion-misses-new-timeline" => let expects_timeline = false);
        if expects_timeline {
            cursor.expect_timeline();
        }
        let own = node
            .cluster_config()
            .history
            .clone()
            .filter(|_| !self.is_unused());
        let wanted = Wanted {
            cluster_id,
            history: own.as_ref(),
        };
        // Interrupted seeding must finish from a backup. The stream may reach back far enough, but
        // lacks the leases that are copied last.
        let next = match role {
            Role::Seeding { .. } => {
                self.check_source_while_seeding(wanted, revision).await?;
                Next::Backup
            }
            _ => {
                self.upstream
                    .next(&mut cursor, wanted, revision, self.transfer)
                    .await?
            }
        };
        self.leader.check_source_log(cursor.source.as_ref()).await?;

        let mut heard = SourceStatus {
            is_complete: true,
            ..SourceStatus::default()
        };
        match next.after(cursor.held.take()) {
            Next::Changes(changes) => {
                heard.revision = Some(changes.newest.max(cursor.end.unwrap_or(0)));
                heard.is_complete = changes.are_current();
                let theirs = cursor.history.as_ref();
                if may_be_outdated(
                    &changes,
                    role,
                    revision,
                    has_taken_over(&changes, self.own_id(), own.as_ref(), theirs),
                ) {
                    cursor.held = Some(changes);
                } else {
                    let evidence = self.evidence(&changes, revision)?;
                    if evidence == Evidence::Inconclusive
                        && self.needs_comparison(&changes, wanted, revision)
                    {
                        return self
                            .seed(wanted, &cursor)
                            .await
                            .map(|()| SourceStatus::default());
                    }
                    self.record_dispute(evidence, theirs).await?;
                    self.check(&changes, wanted, theirs, evidence)?;
                    self.join(role, theirs).await?;
                    self.apply(*changes, cursor.source.as_ref()).await?;
                    self.source_history = cursor.history.clone();
                    heard.role = cursor.role;
                }
            }
            Next::Nothing => {}
            Next::Backup => {
                return self
                    .seed(wanted, &cursor)
                    .await
                    .map(|()| SourceStatus::default());
            }
        }
        if heard.is_complete && !matches!(node.role(), Role::Fenced { .. }) {
            heard.left_behind = left_behind(&cursor, self.own_id());
        }
        self.cursor = cursor;
        Ok(heard)
    }

    /// Notes which cluster a new standby follows.
    async fn identify(&self) -> Result<(), ReplicationError> {
        let of = self.upstream.cluster_id().await?;
        if of == self.own_id() {
            return Err(ReplicationError::SameId);
        }
        let source = Role::Following {
            of,
            backup_revision: 0,
        }
        .to_source()
        .expect("it is a standby");
        self.leader.change(StandbyChange::redirect(source)).await
    }

    /// Whether the source has had the same `revision` as this cluster.
    fn evidence(&self, changes: &Changes, revision: i64) -> Result<Evidence, ReplicationError> {
        if self.has_lost_revision(changes, revision) {
            return Ok(Evidence::Contradicts);
        }

        let own = self.leader.node.store().authors(revision..=revision, 1)?;
        // A source that is behind gives the time of its own last revision.
        let their_ms = changes
            .from_ms
            .filter(|_| changes.from.revision == revision);
        Ok(Evidence::from_timestamps(
            own.first().map(|own| own.unix_ms),
            their_ms,
        ))
    }

    /// Whether the source is a primary that lacks `revision`. Its members answer after a read
    /// barrier, so lag cannot explain that. An archive, or a source that is a standby itself, may
    /// only be behind.
    fn has_lost_revision(&self, changes: &Changes, revision: i64) -> bool {
        planted!("source-rollback-forgotten" => return false);
        matches!(self.upstream, Upstream::Cluster(..))
            && self.leader.node.role().remote_cluster_id() == Some(changes.cluster_id)
            && changes.source.is_none()
            && changes.newest < revision
    }

    /// Records a rollback of the source during interrupted seeding. An older backup is no evidence,
    /// because its sender may be behind.
    async fn check_source_while_seeding(
        &self,
        wanted: Wanted<'_>,
        revision: i64,
    ) -> Result<(), ReplicationError> {
        // A backup that is already here must be finished even if the source is down.
        let (Upstream::Cluster(client, _), None) = (self.upstream, &self.fetched) else {
            return Ok(());
        };

        let (history, source) = client.standby_and_history().await?;
        let has_lost_revision = source.source.is_none()
            && source.revision < revision
            && self.upstream.cluster_id().await? == wanted.cluster_id;
        let evidence = if has_lost_revision {
            Evidence::Contradicts
        } else {
            Evidence::Inconclusive
        };
        let theirs = SourceHistory::parse(history.as_deref())?;
        self.leader.check_source_log(theirs.as_ref()).await?;
        self.record_dispute(evidence, theirs.as_ref().map(|theirs| &theirs.lineage))
            .await
    }

    /// Whether the source has compacted this cluster's last revision, so that only a full backup
    /// can show whether it had the same one.
    fn needs_comparison(&self, changes: &Changes, wanted: Wanted<'_>, revision: i64) -> bool {
        matches!(self.upstream, Upstream::Cluster(..))
            && wanted.history.is_some()
            && changes.compacted > revision
    }

    /// Whether a source with this lineage is known to have different writes than this cluster under
    /// the same lineage ID.
    fn is_disputed(&self, theirs: Option<&Lineage>) -> bool {
        theirs.is_some_and(|theirs| self.leader.node.cluster_config().disputed == Some(theirs.id))
    }

    /// Remembers that a source contradicts this cluster under the same ID, and fails until the
    /// source proves the opposite.
    async fn record_dispute(
        &self,
        evidence: Evidence,
        theirs: Option<&Lineage>,
    ) -> Result<(), ReplicationError> {
        let Leader { node, term, .. } = self.leader;
        let seen = node.cluster_config();
        let shared = theirs
            .zip(seen.history.as_ref())
            .and_then(|(theirs, own)| (theirs.id == own.id).then_some(own.id));
        let disputed = match evidence {
            Evidence::Contradicts => shared.or(seen.disputed),
            Evidence::Confirms => None,
            Evidence::Inconclusive => seen.disputed,
        };
        if disputed != seen.disputed {
            let amendment = seen.amended(None, |cluster_config| cluster_config.disputed = disputed);
            node.apply_in_term(term, &LogCommand::Amend(amendment))
                .await?;
        }
        if self.is_disputed(theirs) {
            Err(ReplicationError::OtherHistory)
        } else {
            Ok(())
        }
    }

    /// Fails unless the changes continue the history of this cluster.
    fn check(
        &self,
        changes: &Changes,
        wanted: Wanted<'_>,
        theirs: Option<&Lineage>,
        evidence: Evidence,
    ) -> Result<(), ReplicationError> {
        // Without lineages or timestamps to compare, contiguous revisions are accepted as evidence.
        let is_unnamed = evidence == Evidence::Inconclusive && wanted.history.zip(theirs).is_none();
        if changes.cluster_id != wanted.cluster_id
            || !(is_unnamed || is_same_history(wanted.history, theirs, evidence))
        {
            return Err(ReplicationError::OtherHistory);
        }
        if changes.from.revision != self.leader.node.store().revision() {
            return Err(ReplicationError::SourceBehind(changes.newest));
        }
        if follows(changes, self.own_id()) && self.is_unused() {
            Err(ReplicationError::BothEmpty)
        } else {
            Ok(())
        }
    }

    /// Adopts the lineage of a source that is known to continue this cluster's history. A fenced
    /// cluster also records that its successor has taken over.
    async fn join(&self, role: Role, theirs: Option<&Lineage>) -> Result<(), ReplicationError> {
        let Leader { node, term, .. } = self.leader;
        let seen = node.cluster_config();
        let is_news = |theirs: &&Lineage| {
            seen.history
                .as_ref()
                .is_none_or(|own| own.id != theirs.id || own.promotions < theirs.promotions)
        };
        let news = theirs.filter(is_news);
        let adopt = |cluster_config: &mut crate::format::types::ClusterConfig| {
            cluster_config.has_followed = true;
            cluster_config.history = news.cloned().or(cluster_config.history.take());
        };
        if let Role::Fenced { by, .. } = role {
            node.change_role(term, StandbyChange::redirect(Source::succeeded(by)), adopt)
                .await?;
        } else if (news.is_some() || (seen.history.is_some() && !seen.has_followed))
            && node.may_amend()
        {
            node.apply_in_term(term, &LogCommand::Amend(seen.amended(None, adopt)))
                .await?;
        }
        Ok(())
    }

    async fn apply(
        &self,
        changes: Changes,
        source: Option<&SourceHistory>,
    ) -> Result<(), ReplicationError> {
        let store = self.leader.node.store();
        let is_compacted =
            (store.compacted() + 1..=changes.to.revision).contains(&changes.compacted);
        if changes.is_empty() && !is_compacted {
            return Ok(());
        }
        // Most changes concern neither leases nor users, of which there can be many.
        let has_lease =
            |(_, record): &(_, Record)| matches!(record, Record::Put(kv) if kv.lease != 0);
        let needs_metadata = !changes.metadata.is_empty() || changes.records.iter().any(has_lease);
        let (own, secret) = store.with_state(|state| {
            (
                needs_metadata.then(|| SharedMetadata::of(state.metadata())),
                seed::secret_of(state),
            )
        });
        let (copied, authors) = changes
            .into_copy(own.unwrap_or_default(), secret)
            .map_err(|_| ReplicationError::Unreadable)?;

        // Entries without data, such as those of an election, are no loss. A standby that was
        // upgraded has data but no position yet.
        let has_data =
            !copied.records.is_empty() || copied.leases.is_some() || copied.auth.is_some();
        if has_data
            || (self.leader.node.cluster_config().copied_position.is_none() && !self.is_unused())
        {
            self.leader.store_position(source).await?;
        }
        self.leader.copy(copied, &authors, 0).await
    }

    async fn seed(&mut self, wanted: Wanted<'_>, cursor: &Cursor) -> Result<(), ReplicationError> {
        let node = self.leader.node;
        let is_other = matches!(self.upstream, Upstream::Cluster(..))
            && are_different(wanted.history, cursor.history.as_ref());
        planted!("compacted-counts-as-same-history" => let is_other = false);
        if is_other || self.is_disputed(cursor.history.as_ref()) {
            return Err(ReplicationError::OtherHistory);
        }
        while Instant::now() < self.seed_after
            && node
                .store()
                .with_state(|state| state.source().is_some_and(|source| source.cutover == 0))
        {
            sleep(POLL_INTERVAL).await;
        }
        if !node.is_seeding() {
            self.fetched = None;
        }
        if self.fetched.is_none() {
            self.fetched = Some(
                self.upstream
                    .backup(wanted, node.store().revision(), self.dir, self.transfer)
                    .await?,
            );
        }
        let copied = self.copy_backup(wanted).await;
        self.fetched
            .take_if(|_| !matches!(copied, Err(ReplicationError::NotApplied(_))));
        copied.inspect_err(|_| self.seed_after = Instant::now() + SEED_PAUSE)
    }

    async fn copy_backup(&self, wanted: Wanted<'_>) -> Result<(), ReplicationError> {
        let node = self.leader.node;
        let Fetched {
            database,
            source,
            history,
        } = self.fetched.as_ref().expect("it has been fetched");
        self.leader.check_source_log(source.as_ref()).await?;
        let summary = block_in_place(|| database.check())?;
        self.transfer.add(1);
        let own = node.store().revision();
        let backup_revision = match node.role() {
            Role::Seeding {
                backup_revision, ..
            } => backup_revision,
            _ => own,
        };
        let evidence = block_in_place(|| seed::evidence(node, database, &summary))?;
        // A source in a later epoch was promoted by force, and may lack writes that this cluster
        // has.
        let is_same = Epoch::from_revision(summary.revision)
            <= Epoch::from_revision(backup_revision)
            && !are_different(wanted.history, history.as_ref())
            && is_same_history(wanted.history, history.as_ref(), evidence);
        planted!("compacted-counts-as-same-history" => let is_same = true);
        // An older backup than the one that was partly copied may differ only in what is compacted.
        if evidence == Evidence::Contradicts && summary.revision > backup_revision {
            self.record_dispute(evidence, history.as_ref()).await?;
        }
        if self.is_disputed(history.as_ref()) || (own > State::FIRST_REVISION && !is_same) {
            return Err(ReplicationError::OtherHistory);
        }
        if summary.revision <= own || !summary.has_hash {
            return Err(ReplicationError::BadBackup);
        }
        self.join(node.role(), history.as_ref()).await?;
        self.leader.store_position(source.as_ref()).await?;
        seed::copy(
            self.leader,
            wanted.cluster_id,
            database,
            &summary,
            self.transfer,
        )
        .await
    }

    /// Asks the source to stop its writes. Returns whether the fence is conditional on the source's
    /// primary term.
    pub(super) async fn fence(&self, token: u32) -> Result<bool, ReplicationError> {
        let primary_term = self.source_history.as_ref().map(Lineage::primary_term);
        self.upstream
            .fence(self.source(), (self.own_id(), token), primary_term)
            .await?;
        Ok(primary_term.is_some())
    }

    pub(super) async fn withdraw(&self) -> Result<(), ReplicationError> {
        self.upstream.withdraw(self.source()).await
    }

    fn source(&self) -> Wanted<'_> {
        Wanted {
            cluster_id: self.leader.node.role().remote_cluster_id().unwrap_or(0),
            history: self.source_history.as_ref(),
        }
    }

    /// On a primary, makes sure that the other cluster does not accept writes as well.
    pub(super) async fn guard(&mut self) -> Result<(), ReplicationError> {
        // A former primary can return at any time, and be fenced at any time.
        self.cursor = Cursor::default();
        self.fetched = None;

        match self.upstream {
            Upstream::Cluster(client, _) => {
                rivals::fence_loser(self.leader, self.upstream, client).await
            }
            Upstream::Archive(_) if self.has_replaced => Ok(()),
            Upstream::Archive(archive) => {
                let node = self.leader.node;
                let cluster_config = node.cluster_config();
                let epoch = Epoch::from_revision(node.store().revision());
                archive
                    .replace_ancestors(self.own_id(), cluster_config.history.as_ref(), epoch)
                    .await?;
                self.has_replaced = true;
                Ok(())
            }
        }
    }
}

/// Whether both lineages are known, and differ. Matching keys in a full backup do not outweigh
/// that: a source that was restored from an older backup has them too, and the keys that it has
/// lost look like compacted deletions.
fn are_different(own: Option<&Lineage>, theirs: Option<&Lineage>) -> bool {
    own.zip(theirs)
        .is_some_and(|(own, theirs)| (own.id, own.since) != (theirs.id, theirs.since))
}

/// Whether a source has the history of this cluster. If either ran release 0.1.2, the comparison of
/// their data decides.
fn is_same_history(own: Option<&Lineage>, theirs: Option<&Lineage>, evidence: Evidence) -> bool {
    match (own, theirs, evidence) {
        (_, _, Evidence::Contradicts) => false,
        // A cluster whose disks were put back to before its configuration records the same ID
        // again, at another revision.
        (Some(own), Some(theirs), _) if own.id == theirs.id => own.since == theirs.since,
        (Some(_), Some(theirs), _) if !theirs.may_have_another_id() => false,
        (None, None, _) => true,
        _ => evidence == Evidence::Confirms,
    }
}

/// Whether changes may lead to an older state than this cluster has, and must wait for later ones.
///
/// Leases, users and roles have no revision that would tell. An archive repeats all their changes
/// since the last revision, and the successor of a fenced primary lacks the last ones until it is
/// promoted. It would then copy their loss from here.
fn may_be_outdated(changes: &Changes, role: Role, revision: i64, has_taken_over: bool) -> bool {
    planted!("fenced-primary-copies-from-successor" => let has_taken_over = true);
    let is_nothing_new =
        Some(changes.cluster_id) == role.remote_cluster_id() && changes.to.revision <= revision;
    is_nothing_new
        && (!changes.are_current() || (matches!(role, Role::Fenced { .. }) && !has_taken_over))
}

/// Whether changes come from a cluster that has been the primary since this one was.
fn has_taken_over(
    changes: &Changes,
    own_id: u64,
    own: Option<&Lineage>,
    theirs: Option<&Lineage>,
) -> bool {
    // An archive may still end with what the other cluster wrote in an earlier primary term.
    let is_later = own
        .zip(theirs)
        .is_none_or(|(own, theirs)| own.id != theirs.id || theirs.promotions > own.promotions);
    is_later && !follows(changes, own_id)
}

/// Whether the changes come from a standby of this cluster.
fn follows(changes: &Changes, own_id: u64) -> bool {
    changes
        .source
        .is_some_and(|theirs| theirs.cluster_id == own_id)
}

/// Why a standby is outdated although it has caught up with its source.
fn left_behind(cursor: &Cursor, own_id: u64) -> Option<String> {
    planted!("left-behind-unnoticed" => return None);
    let what = match (cursor.role, cursor.replaced_by) {
        (Some(Role::Fenced { by, .. }), _) if by != own_id => {
            format!("its source has handed over to cluster {by:x}")
        }
        (Some(Role::Diverged { by }), _) => {
            format!("cluster {by:x} has replaced its source by force")
        }
        // The source is a standby itself, and relays the changes of its successor.
        (Some(Role::Succeeded { .. } | Role::Following { .. }), _) => return None,
        (_, Some(number)) => {
            format!(
                "another cluster writes timeline {number} of the archive in place of its source"
            )
        }
        _ => return None,
    };
    Some(format!(
        "it was left behind: {what}. To follow that one, stop all members, move their data directories aside, and start them again"
    ))
}
