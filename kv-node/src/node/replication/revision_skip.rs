//! The first step of a restored or recovered cluster: its leader skips the revisions that clients
//! may have seen, and then lets the cluster accept writes. See [`RevisionSkip`].

use kv_core::{
    StandbyChange,
    internals::{LogCommand, RevisionSkip, SkipTarget},
};
use tokio::time::Instant;

use super::error::ReplicationError;
use crate::{
    node::{
        Node,
        cluster_config::{ConfigChangeError, standby_command},
    },
    runtime::blocking::block_in_place,
};

impl Node {
    /// The skip that the cluster has yet to complete, as far as this node has applied its log.
    pub(super) fn pending_revision_skip(&self) -> Option<RevisionSkip> {
        RevisionSkip::pending(*self.inner.source.borrow())
    }

    /// Resolves once no skip is pending. Until then, the cluster only looks like a standby.
    pub(crate) async fn wait_for_revision_skip(&self) {
        self.wait_for_source(|source| RevisionSkip::pending(source).is_none())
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

    /// Skips and promotes, if this node leads in `term`. Safe to interrupt and to repeat.
    pub(super) async fn skip_revisions(
        &self,
        term: u64,
        skip: RevisionSkip,
    ) -> Result<(), ReplicationError> {
        let restored = self.store().revision();
        let last_write = block_in_place(|| self.store().authors(restored..=restored, 1))?;
        let written_ms = last_write.first().map(|write| write.unix_ms);
        let target = SkipTarget::new(restored, written_ms, self.unix_ms());

        let copy = StandbyChange::Copy(skip.copy_to(target.revision));
        self.apply_skip_step(term, copy).await?;

        // An earlier leader may have skipped further.
        let revision = self.store().revision();
        let id = skip.source().cutover;
        self.apply_skip_step(term, StandbyChange::Promote { id, revision })
            .await?;

        tracing::info!(
            restored,
            revision,
            "skipped the revisions that clients may have seen"
        );
        if target.is_clock_unusable {
            tracing::warn!(
                revision,
                "the clock is wrong, or behind the restored data: an earlier restore may have used the revisions from here on, so restart all clients"
            );
        }
        Ok(())
    }

    /// The steps store no keys. A cluster that was restored beyond its quota must take them too,
    /// because no client can free space before.
    async fn apply_skip_step(
        &self,
        term: u64,
        change: StandbyChange,
    ) -> Result<(), ConfigChangeError> {
        let command = LogCommand::Plain(standby_command(change));
        let deadline = Instant::now() + self.limits().request_timeout;
        let proposer = &self.inner.proposer;
        let outcome = proposer
            .propose_as_leader_even_if_full(&command, term, deadline)
            .await?;
        Ok(outcome.result.map(drop)?)
    }
}
