//! Applies the stream of changes of a source, with the same revisions, and only if it continues
//! this cluster's history.
//!
//! A source whose disks were rolled back keeps its lineage ID, and its next compaction erases the
//! evidence. The standby therefore marks the lineage as *disputed* in its replicated configuration.
//! It then copies nothing until the source shows the standby's last revision with the same
//! timestamp, which means that the right disks are back. A full backup cannot prove that.
//! `source_log` finds the rollbacks that revisions do not show.
//!
//! This cluster is a standby, and its source is another cluster or that cluster's archive. An
//! *amendment* changes the replicated configuration, and `StandbyChange::redirect` sets the source.

use std::{path::Path, time::Duration};

use kv_core::{
    Changes, Epoch, Evidence, Lineage, LogCommand, Record, Role, SharedMetadata, Source,
    StandbyChange, State,
};
use tokio::time::{Instant, sleep};

use super::{
    copy::StandbyLeader,
    error::ReplicationError,
    failover::SourceStatus,
    rivals, seed,
    source_log::SourceHistory,
    upstream::{DownloadedBackup, ExpectedSource, FetchOutcome, StreamCursor, TransferProgress},
};
use crate::{
    node::change_stream::{POLL_INTERVAL, Upstream},
    runtime::blocking::block_in_place,
};

/// After a full backup could not be applied, such as for lack of space, it is tried again after
/// this pause.
const SEED_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Follows the source during one term as the leader.
pub(super) struct Replicator<'a> {
    leader: StandbyLeader<'a>,
    upstream: &'a Upstream,
    download_dir: &'a Path,
    transfer: &'a TransferProgress,
    cursor: StreamCursor,
    /// The source's lineage, as of the last applied changes.
    source_lineage: Option<Lineage>,
    /// A downloaded backup that is not completely applied yet. It is kept for the next attempt,
    /// because the source may be lost before it can send another.
    pending_backup: Option<DownloadedBackup>,
    /// The earliest time for the next attempt after a full backup has failed.
    next_seed_at: Instant,
    /// Whether the source's archive has been told that this cluster has taken over.
    has_marked_takeover: bool,
}

impl<'a> Replicator<'a> {
    pub(super) fn new(
        leader: StandbyLeader<'a>,
        upstream: &'a Upstream,
        download_dir: &'a Path,
        transfer: &'a TransferProgress,
    ) -> Replicator<'a> {
        Replicator {
            leader,
            upstream,
            download_dir,
            transfer,
            cursor: StreamCursor::default(),
            source_lineage: None,
            pending_backup: None,
            next_seed_at: Instant::now(),
            has_marked_takeover: false,
        }
    }

    fn local_id(&self) -> u64 {
        self.leader.node.identity().cluster_id
    }

    /// Whether no key, lease or user was ever written to this cluster.
    fn is_empty(&self) -> bool {
        self.leader.node.store().with_state(State::is_unused)
    }

    /// Copies the next changes. With `recheck_timeline`, first checks whether the source has begun
    /// a new timeline.
    pub(super) async fn replicate_next(
        &mut self,
        recheck_timeline: bool,
    ) -> Result<SourceStatus, ReplicationError> {
        // Only a successful step puts the cursor back. A cancelled one may have read changes
        // without applying them.
        let mut cursor = std::mem::take(&mut self.cursor);
        self.has_marked_takeover = false;

        let node = self.leader.node;
        let role = node.role();
        let revision = node.store().revision();
        let Some(cluster_id) = role.remote_cluster_id() else {
            self.identify_source().await?;
            return Ok(SourceStatus::default());
        };

        // The successor of a fenced cluster is about to begin a timeline.
        let expects_timeline = recheck_timeline || matches!(role, Role::Fenced { .. });
        test_only_bug!("promotion-misses-new-timeline" => let expects_timeline = false);
        if expects_timeline {
            cursor.invalidate_timeline();
        }

        // An empty standby can follow any lineage.
        let local_lineage = node
            .cluster_config()
            .history
            .clone()
            .filter(|_| !self.is_empty());
        let expected = ExpectedSource {
            cluster_id,
            lineage: local_lineage.as_ref(),
        };

        let fetched = self
            .fetch_next(&mut cursor, expected, role, revision)
            .await?;
        self.leader.check_source_log(cursor.source.as_ref()).await?;

        let mut status = SourceStatus {
            is_caught_up: true,
            ..SourceStatus::default()
        };
        // Changes that an earlier step deferred (see `may_be_outdated`) are applied with these.
        match fetched.prepend_deferred_changes(cursor.deferred.take()) {
            FetchOutcome::Changes(changes) => {
                // `newest` was the source's revision when the changes were read. An archive may
                // have advanced to `end_revision` since.
                status.revision = Some(changes.newest.max(cursor.end_revision.unwrap_or(0)));
                status.is_caught_up = changes.are_current();
                let remote_lineage = cursor.lineage.as_ref();
                let is_from_successor = has_taken_over(
                    &changes,
                    self.local_id(),
                    local_lineage.as_ref(),
                    remote_lineage,
                );
                if may_be_outdated(&changes, role, revision, is_from_successor) {
                    cursor.deferred = Some(changes);
                } else {
                    let evidence = self.compare_revision(&changes, revision)?;
                    if evidence == Evidence::Inconclusive
                        && self.needs_backup_comparison(&changes, expected, revision)
                    {
                        self.seed_from_backup(expected, &cursor).await?;
                        return Ok(SourceStatus::default());
                    }

                    self.record_dispute(evidence, remote_lineage).await?;
                    self.check_continuity(&changes, expected, remote_lineage, evidence)?;
                    self.adopt_lineage(role, remote_lineage).await?;
                    self.adopt_encryption(cursor.is_encrypted).await?;
                    self.apply_changes(*changes, cursor.source.as_ref()).await?;
                    self.source_lineage = cursor.lineage.clone();
                    status.role = cursor.role;
                }
            }
            FetchOutcome::UpToDate => {}
            FetchOutcome::NeedsBackup => {
                self.seed_from_backup(expected, &cursor).await?;
                return Ok(SourceStatus::default());
            }
        }

        if status.is_caught_up && !matches!(node.role(), Role::Fenced { .. }) {
            status.stale_reason = stale_reason(&cursor, self.local_id());
        }
        self.cursor = cursor;
        Ok(status)
    }

    /// Asks the source for what follows `revision`.
    async fn fetch_next(
        &self,
        cursor: &mut StreamCursor,
        expected: ExpectedSource<'_>,
        role: Role,
        revision: i64,
    ) -> Result<FetchOutcome, ReplicationError> {
        // Interrupted seeding must finish from a backup. The stream may reach back far enough, but
        // lacks the leases that are copied last.
        let fetched = match role {
            Role::Seeding { .. } => {
                self.check_source_while_seeding(expected, revision).await?;
                FetchOutcome::NeedsBackup
            }
            _ => {
                self.upstream
                    .fetch_changes(cursor, expected, revision, self.transfer)
                    .await?
            }
        };
        Ok(fetched)
    }

    /// Asks the source for its cluster ID, and records that this new standby follows it.
    async fn identify_source(&self) -> Result<(), ReplicationError> {
        let source_id = self.upstream.cluster_id().await?;
        if source_id == self.local_id() {
            return Err(ReplicationError::SameClusterId);
        }
        let source = Role::Following {
            source_id,
            backup_revision: 0,
        }
        .to_source()
        .expect("it is a standby");
        self.leader
            .apply_change(StandbyChange::redirect(source))
            .await
    }

    /// Checks whether the source made the same write at `revision` as this cluster, by comparing
    /// the timestamps that both have recorded for it.
    fn compare_revision(
        &self,
        changes: &Changes,
        revision: i64,
    ) -> Result<Evidence, ReplicationError> {
        if self.has_lost_revision(changes, revision) {
            return Ok(Evidence::Contradicts);
        }

        let limit = 1;
        let local_authors = self
            .leader
            .node
            .store()
            .authors(revision..=revision, limit)?;
        // `from_ms` is the time of `from.revision`, which is an earlier one if the source is
        // behind.
        let remote_ms = changes
            .from_ms
            .filter(|_| changes.from.revision == revision);
        Ok(Evidence::from_timestamps(
            local_authors.first().map(|author| author.unix_ms),
            remote_ms,
        ))
    }

    /// Whether the source is a primary that lacks `revision`. Its members answer after a read
    /// barrier, so lag cannot explain that. An archive, or a source that is a standby itself, may
    /// only be behind.
    fn has_lost_revision(&self, changes: &Changes, revision: i64) -> bool {
        test_only_bug!("source-rollback-forgotten" => return false);
        let is_source_primary = changes.source.is_none();
        matches!(self.upstream, Upstream::Cluster(..))
            && self.leader.node.role().remote_cluster_id() == Some(changes.cluster_id)
            && is_source_primary
            && changes.newest < revision
    }

    /// Records a rollback of the source during interrupted seeding. An older backup is no evidence,
    /// because its sender may be behind.
    async fn check_source_while_seeding(
        &self,
        expected: ExpectedSource<'_>,
        revision: i64,
    ) -> Result<(), ReplicationError> {
        // A backup that is already here must be finished even if the source is down.
        let (Upstream::Cluster(client, _), None) = (self.upstream, &self.pending_backup) else {
            return Ok(());
        };

        let (history, source_status) = client.standby_and_history().await?;
        let is_source_primary = source_status.source.is_none();
        let has_lost_revision = is_source_primary
            && source_status.revision < revision
            && self.upstream.cluster_id().await? == expected.cluster_id;
        let evidence = if has_lost_revision {
            Evidence::Contradicts
        } else {
            Evidence::Inconclusive
        };

        let remote = SourceHistory::parse(history.as_deref())?;
        self.leader.check_source_log(remote.as_ref()).await?;
        self.record_dispute(evidence, remote.as_ref().map(|remote| &remote.lineage))
            .await
    }

    /// Whether the source has compacted this cluster's last revision, so that only a full backup
    /// can show whether it had the same one.
    fn needs_backup_comparison(
        &self,
        changes: &Changes,
        expected: ExpectedSource<'_>,
        revision: i64,
    ) -> bool {
        matches!(self.upstream, Upstream::Cluster(..))
            && expected.lineage.is_some()
            && changes.compacted > revision
    }

    /// Whether a source with this lineage is known to have different writes than this cluster under
    /// the same lineage ID.
    fn is_disputed(&self, remote: Option<&Lineage>) -> bool {
        remote.is_some_and(|remote| self.leader.node.cluster_config().disputed == Some(remote.id))
    }

    /// Stores a dispute if the source contradicts this cluster under the same lineage ID, and
    /// clears it if the source confirms this cluster. Fails while the lineage is disputed.
    async fn record_dispute(
        &self,
        evidence: Evidence,
        remote: Option<&Lineage>,
    ) -> Result<(), ReplicationError> {
        let StandbyLeader { node, term, .. } = self.leader;
        let current_config = node.cluster_config();
        let shared_lineage_id = match (remote, &current_config.history) {
            (Some(remote), Some(local)) if remote.id == local.id => Some(local.id),
            _ => None,
        };
        let disputed_lineage_id = match evidence {
            Evidence::Contradicts => shared_lineage_id.or(current_config.disputed),
            Evidence::Confirms => None,
            Evidence::Inconclusive => current_config.disputed,
        };

        if disputed_lineage_id != current_config.disputed {
            let amendment = current_config
                .prepare_amendment(|cluster_config| cluster_config.disputed = disputed_lineage_id);
            node.propose_and_wait_in_term(term, &LogCommand::Amend(amendment))
                .await?;
        }

        if self.is_disputed(remote) {
            Err(ReplicationError::SourceHasOtherHistory)
        } else {
            Ok(())
        }
    }

    /// Fails unless the changes continue the history of this cluster.
    fn check_continuity(
        &self,
        changes: &Changes,
        expected: ExpectedSource<'_>,
        remote: Option<&Lineage>,
        evidence: Evidence,
    ) -> Result<(), ReplicationError> {
        // Without lineages or timestamps to compare, it is enough that the revisions are
        // contiguous.
        let is_unverifiable =
            evidence == Evidence::Inconclusive && expected.lineage.zip(remote).is_none();
        if changes.cluster_id != expected.cluster_id
            || !(is_unverifiable || is_same_history(expected.lineage, remote, evidence))
        {
            return Err(ReplicationError::SourceHasOtherHistory);
        }
        if changes.from.revision != self.leader.node.store().revision() {
            return Err(ReplicationError::SourceBehind(changes.newest));
        }
        if is_from_standby_of(changes, self.local_id()) && self.is_empty() {
            Err(ReplicationError::BothClustersEmpty)
        } else {
            Ok(())
        }
    }

    /// Adopts the lineage of a source that is known to continue this cluster's history. A fenced
    /// cluster also records that its successor has taken over.
    async fn adopt_lineage(
        &self,
        role: Role,
        remote: Option<&Lineage>,
    ) -> Result<(), ReplicationError> {
        let StandbyLeader { node, term, .. } = self.leader;
        let current_config = node.cluster_config();
        let newer_lineage = remote.filter(|remote| {
            current_config
                .history
                .as_ref()
                .is_none_or(|local| local.id != remote.id || local.promotions < remote.promotions)
        });
        let adopt = |cluster_config: &mut crate::format::types::ClusterConfig| {
            cluster_config.has_followed = true;
            cluster_config.history = newer_lineage.cloned().or(cluster_config.history.take());
        };

        // `has_followed` distinguishes a standby from the target of `migrate`, so it is stored even
        // if the lineage is unchanged.
        let must_set_has_followed =
            current_config.history.is_some() && !current_config.has_followed;
        // `can_amend_config` is false until all members support the replicated configuration.
        if let Role::Fenced { successor_id, .. } = role {
            node.apply_standby_change(
                term,
                StandbyChange::redirect(Source::succeeded(successor_id)),
                adopt,
            )
            .await?;
        } else if (newer_lineage.is_some() || must_set_has_followed) && node.can_amend_config() {
            node.propose_and_wait_in_term(
                term,
                &LogCommand::Amend(current_config.prepare_amendment(adopt)),
            )
            .await?;
        }
        Ok(())
    }

    /// Requires encryption before it copies the data of a source that does, unless an operator has
    /// disabled it here.
    async fn adopt_encryption(&self, is_source_encrypted: bool) -> Result<(), ReplicationError> {
        let StandbyLeader { node, term, .. } = self.leader;
        let current_config = node.cluster_config();
        let is_decided = current_config.is_encrypted || current_config.has_stopped_encrypting;
        if is_source_encrypted && !is_decided && node.can_amend_config() {
            let amendment = current_config.prepare_amendment(|config| config.is_encrypted = true);
            node.propose_and_wait_in_term(term, &LogCommand::Amend(amendment))
                .await?;
        }
        Ok(())
    }

    async fn apply_changes(
        &self,
        changes: Changes,
        source: Option<&SourceHistory>,
    ) -> Result<(), ReplicationError> {
        let store = self.leader.node.store();
        let has_new_compaction =
            (store.compacted() + 1..=changes.to.revision).contains(&changes.compacted);
        if changes.is_empty() && !has_new_compaction {
            return Ok(());
        }

        // Read the local leases and users only if the changes refer to them, because there can be
        // many.
        let needs_metadata = !changes.metadata.is_empty()
            || changes
                .records
                .iter()
                .any(|(_, record)| matches!(record, Record::Put(kv) if kv.lease != 0));
        let (local_metadata, token_secret) = store.with_state(|state| {
            (
                needs_metadata.then(|| SharedMetadata::of(state.metadata())),
                seed::token_secret_or_random(state),
            )
        });
        let (copied, authors) = changes
            .into_copy(local_metadata.unwrap_or_default(), token_secret)
            .map_err(|_| ReplicationError::UnreadableChanges)?;

        // Store the source's log position only if there is data to copy: it does not matter if the
        // source loses entries without data, such as those of an election. The exception is a
        // standby that was upgraded, which has data but no stored position yet.
        let has_data =
            !copied.records.is_empty() || copied.leases.is_some() || copied.auth.is_some();
        let lacks_stored_position =
            || self.leader.node.cluster_config().copied_position.is_none() && !self.is_empty();
        if has_data || lacks_stored_position() {
            self.leader.store_source_position(source).await?;
        }
        // The stream has every revision, so none of them counts as compacted.
        let compacted_revision = 0;
        self.leader
            .apply_copy(copied, &authors, compacted_revision)
            .await
    }

    /// Downloads a full backup, unless interrupted seeding has left one, and applies it.
    async fn seed_from_backup(
        &mut self,
        expected: ExpectedSource<'_>,
        cursor: &StreamCursor,
    ) -> Result<(), ReplicationError> {
        let node = self.leader.node;
        let is_other_lineage = matches!(self.upstream, Upstream::Cluster(..))
            && are_lineages_different(expected.lineage, cursor.lineage.as_ref());
        test_only_bug!("compacted-counts-as-same-history" => let is_other_lineage = false);
        if is_other_lineage || self.is_disputed(cursor.lineage.as_ref()) {
            return Err(ReplicationError::SourceHasOtherHistory);
        }

        // Back off after a failure, unless a promotion has been requested. `cutover` is the ID of
        // that promotion, or 0.
        let has_no_promotion_request = || {
            node.store()
                .with_state(|state| state.source().is_some_and(|source| source.cutover == 0))
        };
        while Instant::now() < self.next_seed_at && has_no_promotion_request() {
            sleep(POLL_INTERVAL).await;
        }

        if !node.is_seeding() {
            self.pending_backup = None;
        }
        if self.pending_backup.is_none() {
            self.pending_backup = Some(
                self.upstream
                    .fetch_backup(
                        expected,
                        node.store().revision(),
                        self.download_dir,
                        self.transfer,
                    )
                    .await?,
            );
        }

        let result = self.apply_pending_backup(expected).await;
        // Keep the download only if this cluster could not apply it.
        if !matches!(result, Err(ReplicationError::NotApplied(_))) {
            self.pending_backup = None;
        }
        if result.is_err() {
            self.next_seed_at = Instant::now() + SEED_RETRY_DELAY;
        }
        result
    }

    /// Checks that the downloaded backup continues the history of this cluster, and applies it.
    async fn apply_pending_backup(
        &self,
        expected: ExpectedSource<'_>,
    ) -> Result<(), ReplicationError> {
        let node = self.leader.node;
        let DownloadedBackup {
            database,
            source,
            lineage,
            is_encrypted,
        } = self.pending_backup.as_ref().expect("it has been fetched");
        self.leader.check_source_log(source.as_ref()).await?;
        let summary = block_in_place(|| database.check())?;
        // Count one byte, so that the finished check shows as progress.
        self.transfer.record_progress(1);

        let local_revision = node.store().revision();
        // The revision that this cluster has, or would have had once it finished seeding.
        let target_revision = match node.role() {
            Role::Seeding {
                backup_revision, ..
            } => backup_revision,
            _ => local_revision,
        };
        let evidence = block_in_place(|| seed::compare_with_backup(node, database, &summary))?;
        // A source in a later epoch has skipped revisions, and may lack writes that this cluster
        // has.
        let is_later_epoch =
            Epoch::from_revision(summary.revision) > Epoch::from_revision(target_revision);
        let has_same_history = !is_later_epoch
            && !are_lineages_different(expected.lineage, lineage.as_ref())
            && is_same_history(expected.lineage, lineage.as_ref(), evidence);
        test_only_bug!("compacted-counts-as-same-history" => let has_same_history = true);

        // Only a backup beyond `target_revision` can start a dispute. One that is older than a
        // partly copied backup may differ only in what is compacted.
        if evidence == Evidence::Contradicts && summary.revision > target_revision {
            self.record_dispute(evidence, lineage.as_ref()).await?;
        }
        if self.is_disputed(lineage.as_ref())
            || (local_revision > State::FIRST_REVISION && !has_same_history)
        {
            return Err(ReplicationError::SourceHasOtherHistory);
        }
        if summary.revision <= local_revision || !summary.has_hash {
            return Err(ReplicationError::UnusableBackup);
        }

        self.adopt_lineage(node.role(), lineage.as_ref()).await?;
        self.adopt_encryption(*is_encrypted).await?;
        self.leader.store_source_position(source.as_ref()).await?;
        seed::copy_backup(
            self.leader,
            expected.cluster_id,
            database,
            &summary,
            self.transfer,
        )
        .await
    }

    /// Asks the source to stop its writes. Returns whether the fence is conditional on the source's
    /// primary term, the period in which it is the primary, so that a delayed fence cannot stop a
    /// later one. `token` identifies this attempt at a promotion.
    pub(super) async fn fence(&self, token: u32) -> Result<bool, ReplicationError> {
        let primary_term = self.source_lineage.as_ref().map(Lineage::primary_term);
        self.upstream
            .fence(self.expected_source(), self.local_id(), token, primary_term)
            .await?;
        Ok(primary_term.is_some())
    }

    pub(super) async fn withdraw_fence(&self) -> Result<(), ReplicationError> {
        self.upstream.withdraw_fence(self.expected_source()).await
    }

    fn expected_source(&self) -> ExpectedSource<'_> {
        ExpectedSource {
            cluster_id: self.leader.node.role().remote_cluster_id().unwrap_or(0),
            lineage: self.source_lineage.as_ref(),
        }
    }

    /// On a primary, makes sure that the other cluster does not accept writes as well.
    pub(super) async fn prevent_split_brain(&mut self) -> Result<(), ReplicationError> {
        // Reset the replication state, which would be outdated if this primary is fenced later.
        self.cursor = StreamCursor::default();
        self.pending_backup = None;

        match self.upstream {
            Upstream::Cluster(client, _) => {
                rivals::resolve_split_brain(self.leader, self.upstream, client).await
            }
            Upstream::Archive(_) if self.has_marked_takeover => Ok(()),
            // Mark the timelines that a forced promotion of this cluster has replaced.
            Upstream::Archive(archive) => {
                let node = self.leader.node;
                let cluster_config = node.cluster_config();
                archive
                    .mark_ancestors_replaced(
                        self.local_id(),
                        cluster_config.history.as_ref(),
                        node.store().revision(),
                    )
                    .await?;
                self.has_marked_takeover = true;
                Ok(())
            }
        }
    }
}

/// Whether both lineages are known, and differ. Matching keys in a full backup do not outweigh
/// that: a source that was restored from an older backup has them too, and the keys that it has
/// lost look like compacted deletions.
fn are_lineages_different(local: Option<&Lineage>, remote: Option<&Lineage>) -> bool {
    // `since` is the revision at which the lineage got its ID.
    local
        .zip(remote)
        .is_some_and(|(local, remote)| (local.id, local.since) != (remote.id, remote.since))
}

/// Whether a source has the history of this cluster. If either ran release 0.1.2, the comparison of
/// their data decides.
fn is_same_history(local: Option<&Lineage>, remote: Option<&Lineage>, evidence: Evidence) -> bool {
    match (local, remote, evidence) {
        (_, _, Evidence::Contradicts) => false,
        // A cluster whose disks were rolled back to before it had a configuration records the same
        // ID again, but at another revision (`since`).
        (Some(local), Some(remote), _) if local.id == remote.id => local.since == remote.since,
        // Different IDs mean different histories, unless the source got its ID when it already had
        // data from elsewhere.
        (Some(_), Some(remote), _) if !remote.may_have_another_id() => false,
        (None, None, _) => true,
        _ => evidence == Evidence::Confirms,
    }
}

/// Whether changes may lead to an older state than this cluster has, and must wait for later ones.
///
/// Changes of leases, users and roles create no revision, so their age is unknown. They can be old
/// in two cases. An archive replays all of them since its last revision. And the successor of a
/// fenced primary lacks the latest ones until it is promoted: if the fenced cluster adopted that
/// older state, the successor would copy it back, and the changes would be lost.
fn may_be_outdated(changes: &Changes, role: Role, revision: i64, has_taken_over: bool) -> bool {
    test_only_bug!("fenced-primary-copies-from-successor" => let has_taken_over = true);
    let awaits_takeover = matches!(role, Role::Fenced { .. }) && !has_taken_over;
    let has_no_new_revision =
        Some(changes.cluster_id) == role.remote_cluster_id() && changes.to.revision <= revision;
    has_no_new_revision && (!changes.are_current() || awaits_takeover)
}

/// Whether the changes come from a cluster that became the primary after this one.
fn has_taken_over(
    changes: &Changes,
    local_id: u64,
    local: Option<&Lineage>,
    remote: Option<&Lineage>,
) -> bool {
    // An archive may still end with what the other cluster wrote in an earlier primary term.
    let is_later_primary_term = local.zip(remote).is_none_or(|(local, remote)| {
        local.id != remote.id || remote.promotions > local.promotions
    });
    is_later_primary_term && !is_from_standby_of(changes, local_id)
}

/// Whether the changes come from a standby of this cluster.
fn is_from_standby_of(changes: &Changes, local_id: u64) -> bool {
    changes
        .source
        .is_some_and(|remote| remote.cluster_id == local_id)
}

/// Why a standby is outdated although it has caught up with its source.
fn stale_reason(cursor: &StreamCursor, local_id: u64) -> Option<String> {
    test_only_bug!("left-behind-unnoticed" => return None);
    let cause = match (cursor.role, cursor.replaced_by) {
        (Some(Role::Fenced { successor_id, .. }), _) if successor_id != local_id => {
            format!("its source has handed over to cluster {successor_id:x}")
        }
        (Some(Role::Diverged { successor_id }), _) => {
            format!("cluster {successor_id:x} has replaced its source by force")
        }
        // The source is a standby itself, and relays the changes of its successor.
        (Some(Role::Succeeded { .. } | Role::Following { .. }), _) => return None,
        (_, Some(timeline)) => {
            format!(
                "another cluster writes timeline {timeline} of the archive in place of its source"
            )
        }
        _ => return None,
    };
    Some(format!(
        "it was left behind: {cause}. To follow that one, stop all members, move their data directories aside, and start them again"
    ))
}
