//! Skips the revisions that clients may have seen, for a restored or recovered cluster, a forced
//! promotion, and a cluster whose disks were rolled back. See [`RevisionSkip`].

use kv_core::{
    Alarm, AlarmChange, AlarmKind, Caller, Command, Lineage, LogCommand, RevisionSkip, SkipTarget,
    Source, StandbyChange,
};
use kv_store::StoreFault;
use tokio::time::Instant;

use super::error::ReplicationError;
use crate::{
    node::{
        Node,
        cluster_config::{APPLY_TIMEOUT, ConfigChangeError, standby_command},
    },
    runtime::blocking::block_in_place,
};

impl Node {
    /// The source of a cluster that has yet to complete a skip, as far as this node has applied its
    /// log. Until then, the cluster only looks like a standby.
    pub(super) fn pending_skip(&self) -> Option<Source> {
        let source = *self.inner.source.borrow();
        source.filter(|_| RevisionSkip::is_pending(source))
    }

    /// Resolves once no skip is pending.
    pub(crate) async fn wait_for_revision_skip(&self) {
        self.wait_for_source(|source| !RevisionSkip::is_pending(source))
            .await;
    }

    /// Runs `task` once no skip is pending.
    pub(crate) fn after_revision_skip<F: Future<Output = ()>>(
        &self,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let node = self.clone();
        let task = Box::pin(task);
        async move {
            node.wait_for_revision_skip().await;
            task.await;
        }
    }

    /// The revision to which the cluster skips now. `issued_revision` is the highest one that is
    /// known from outside the store, or 0.
    pub(in crate::node) fn choose_skip_target(
        &self,
        issued_revision: i64,
    ) -> Result<i64, StoreFault> {
        let revision = self.store().revision();
        let last_write = block_in_place(|| self.store().authors(revision..=revision, 1))?;
        let written_ms = last_write.first().map(|write| write.unix_ms);
        let target = SkipTarget::new(revision, written_ms, issued_revision, self.unix_ms());

        if target.is_clock_unusable {
            tracing::warn!(
                revision = target.revision,
                "the clock is wrong, or behind the data: another copy may have used the revisions from here on, so restart all clients"
            );
        }
        Ok(target.revision)
    }

    /// Skips and promotes, if this node leads in `term`. Safe to interrupt and to repeat.
    pub(super) async fn complete_pending_skip(
        &self,
        term: u64,
        source: Source,
    ) -> Result<(), ReplicationError> {
        let from = self.store().revision();
        let (skip, target) = match RevisionSkip::after_restore(Some(source)) {
            Some(skip) => {
                let parent = self.inner.restored_from.as_ref();
                let issued_revision = parent.map_or(0, |parent| parent.issued_revision);
                (skip, self.choose_skip_target(issued_revision)?)
            }
            None => {
                let lineage = self.cluster_config().history.clone();
                skip_after_rollback(&lineage.unwrap_or_default(), from)
            }
        };
        if target > from {
            let copy = standby_command(StandbyChange::Copy(skip.copy_to(target)));
            self.apply_skip(term, &LogCommand::Plain(copy)).await?;
        }

        // An earlier leader may have skipped further.
        let revision = self.store().revision();
        let id = source.cutover;
        let promotion = standby_command(StandbyChange::Promote { id, revision });
        self.propose_and_wait_in_term(term, &LogCommand::Plain(promotion))
            .await?;
        tracing::info!(
            from,
            revision,
            "skipped the revisions that clients may have seen"
        );
        Ok(())
    }

    /// Applies the entry with the empty copy that skips. It stores no keys, and a full cluster must
    /// take it too, because no client can free space before. The state machine rejects copies
    /// during the alarm NOSPACE, so that is lifted for this entry.
    pub(super) async fn apply_skip(
        &self,
        term: u64,
        entry: &LogCommand<'_>,
    ) -> Result<(), ConfigChangeError> {
        let mut alarms = self.alarms();
        alarms.retain(|alarm| alarm.kind == AlarmKind::NoSpace);

        self.change_alarms(term, &alarms, false).await?;
        let proposer = &self.inner.proposer;
        let outcome = proposer
            .propose_as_leader_even_if_full(entry, term, Instant::now() + APPLY_TIMEOUT)
            .await;
        self.change_alarms(term, &alarms, true).await?;
        Ok(outcome?.result.map(drop)?)
    }

    async fn change_alarms(
        &self,
        term: u64,
        alarms: &[Alarm],
        raise: bool,
    ) -> Result<(), ConfigChangeError> {
        for &alarm in alarms {
            let change = Command::Alarm(AlarmChange { alarm, raise }).by(Caller::Node);
            self.propose_and_wait_in_term(term, &LogCommand::Plain(change))
                .await?;
        }
        Ok(())
    }
}

/// The skip and its target, for a cluster at `revision` that has recorded `lineage` when it found
/// its disks rolled back. Clients may know other writes by its revisions after the fork.
fn skip_after_rollback(lineage: &Lineage, revision: i64) -> (RevisionSkip, i64) {
    let fork = lineage.ancestors.first();
    let skip = if fork.is_some_and(|fork| revision <= fork.revision) {
        RevisionSkip::KeepHistory
    } else {
        RevisionSkip::CompactHistory
    };
    (skip, lineage.since)
}
