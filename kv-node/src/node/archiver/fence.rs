//! Fencing through the archive. Stops this cluster's writes when the archive names a successor, and
//! marks the timelines that this cluster has replaced.
//!
//! Here, a fence is an object in the archive with which another cluster, the successor, takes over.
//! A *primary term* is the time during which one cluster is the primary.

use std::time::Duration;

use kv_archive::{ArchiveError, Fence, Head, Successor};
use kv_core::{Epoch, Lineage};
use tokio::time::sleep;

use super::{Archiver, record_result};
use crate::node::change_stream::POLL_INTERVAL;

const FENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a read of the fence may take before a second one is started beside it.
const HEDGED_READ_DELAY: Duration = Duration::from_secs(5);

/// Whether a fence is addressed to this cluster in its current epoch and primary term. `head` is
/// the end of the timeline that the cluster writes.
fn is_fence_applicable(
    fence: Fence,
    lineage: Option<&Lineage>,
    head: Option<&Head>,
    revision: i64,
) -> bool {
    test_only_bug!("stale-fence-obeyed" => return true);
    let is_same_epoch = head.is_some_and(|head| {
        Epoch::from_revision(head.header.to.revision) == Epoch::from_revision(revision)
    });
    match fence.successor {
        // The successor waits for this cluster's last write. The cluster acknowledges the fence
        // through its timeline, so it must have one in this epoch. A fence that release 0.1.2 wrote
        // has no primary term.
        Successor::Waiting { .. } => {
            is_same_epoch
                && fence.primary_term.is_none_or(|primary_term| {
                    lineage.map(Lineage::primary_term) == Some(primary_term)
                })
        }
        // A forced takeover needs no check here: `Successor::fence` ignores it unless this cluster
        // is a primary whose lineage began before the takeover.
        _ => true,
    }
}

impl Archiver<'_> {
    pub(super) async fn watch_for_fence(&self) {
        let mut last_marked = None;
        loop {
            let timeline = self.state.lock().timeline;
            let Some(timeline) = timeline else {
                sleep(POLL_INTERVAL).await;
                continue;
            };

            let result = self.check_fence(timeline, &mut last_marked).await;
            record_result(
                &self.fence_failure,
                "check the archive for a cluster that has taken over",
                result,
            );
            sleep(FENCE_POLL_INTERVAL).await;
        }
    }

    /// Reads the fence with a hedged request, because a request can hang for longer than a
    /// successor waits. The first request is not cancelled, because the object store may only be
    /// slow.
    async fn read_fence(&self, timeline: u32) -> Result<Option<Fence>, ArchiveError> {
        let hedged_read = async {
            sleep(HEDGED_READ_DELAY).await;
            self.archive.read_fence(timeline).await
        };
        tokio::select! {
            biased;
            read = self.archive.read_fence(timeline) => read,
            read = hedged_read => read,
        }
    }

    /// Obeys a fence in the archive. Without one, a primary marks its ancestors as replaced.
    /// `last_marked` records the timeline and lineage for which they were last marked.
    async fn check_fence(
        &self,
        timeline: u32,
        last_marked: &mut Option<(u32, Option<u64>)>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let node = self.node;
        let fence = self.read_fence(timeline).await?;

        let cluster_config = node.cluster_config();
        let lineage = cluster_config.history.as_ref();
        // `source` is the cluster that this one follows or is fenced for. A primary has none.
        let (revision, source) = node
            .store()
            .with_state(|state| (state.revision(), state.source().copied()));
        let head = self.head().filter(|head| head.timeline == timeline);
        let fence =
            fence.filter(|fence| is_fence_applicable(*fence, lineage, head.as_ref(), revision));

        let mark = (timeline, lineage.map(|lineage| lineage.id));
        // Without a lineage, a restore with a large --bump-revision looks like a forced promotion.
        // It may only be a test, so it must not mark the original cluster as replaced.
        let may_be_test_restore = lineage.is_none() && node.inner.restored_from.is_some();
        // A cluster is fenced by making the successor its source. `None` if no change is needed.
        let began_at = lineage.map_or(revision, |lineage| lineage.since);
        let new_source = fence.and_then(|fence| fence.successor.fence(began_at, source));
        if let Some(new_source) = new_source {
            node.fence_self(self.term, &cluster_config, new_source)
                .await?;
            tracing::warn!(
                successor = format!("{:x}", new_source.cluster_id),
                "another cluster is taking over: this one rejects writes from now on"
            );
        } else if source.is_none() && !may_be_test_restore && *last_marked != Some(mark) {
            self.archive
                .mark_ancestors_replaced(node.identity().cluster_id, lineage, revision)
                .await?;
            *last_marked = Some(mark);
        }
        Ok(())
    }
}
