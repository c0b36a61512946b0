//! Stops the writes of the cluster when the archive says that another one takes over, and says so to those that it has replaced.

use std::time::Duration;

use kv_archive::{ArchiveError, Head, Successor, internals::Fence};
use kv_core::internals::{Epoch, Lineage};
use tokio::time::sleep;

use super::{Archiver, note};
use crate::node::copies::POLL_INTERVAL;

/// Time between two looks for a successor.
const FENCE_INTERVAL: Duration = Duration::from_secs(1);
const SECOND_READ_AFTER: Duration = Duration::from_secs(5);

/// Whether a fence is meant for the cluster as it is now. `head` is the end of the timeline that it writes.
fn applies(fence: Fence, history: Option<&Lineage>, head: Option<&Head>, revision: i64) -> bool {
    planted!("stale-fence-obeyed" => return true);
    let is_same_epoch = head.is_some_and(|head| Epoch::of(head.header.to.revision) == Epoch::of(revision));
    match fence.successor {
        // Without a timeline, the successor would never get its answer.
        Successor::Waiting { .. } => {
            is_same_epoch
                && fence
                    .tenure
                    .is_none_or(|tenure| history.map(Lineage::tenure) == Some(tenure))
        }
        _ => true,
    }
}

impl Archiver<'_> {
    pub(super) async fn watch_for_fence(&self) {
        let mut replaced = None;
        loop {
            let timeline = self.state.lock().timeline;
            let Some(timeline) = timeline else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let looked = self.look(timeline, &mut replaced).await;
            note(
                &self.fencing,
                "check the archive for a cluster that has taken over",
                looked,
            );
            sleep(FENCE_INTERVAL).await;
        }
    }

    /// A request can hang for longer than a successor waits. The first one goes on beside the second, because the store may only be slow.
    async fn read_fence(&self, timeline: u32) -> Result<Option<Fence>, ArchiveError> {
        let second = async {
            sleep(SECOND_READ_AFTER).await;
            self.archive.fence(timeline).await
        };
        tokio::select! {
            biased;
            read = self.archive.fence(timeline) => read,
            read = second => read,
        }
    }

    /// `replaced` is the timeline and the epoch in which it has last told earlier timelines that they are replaced.
    async fn look(
        &self,
        timeline: u32,
        replaced: &mut Option<(u32, Epoch)>,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let node = self.node;
        let fence = self.read_fence(timeline).await?;
        let charter = node.charter();
        let (revision, source) = node
            .store()
            .with_state(|state| (state.revision(), state.source().copied()));
        let head = self.head().filter(|head| head.timeline == timeline);
        let fence = fence.filter(|fence| applies(*fence, charter.history.as_ref(), head.as_ref(), revision));
        let epoch = Epoch::of(revision);
        if let Some(fence) = fence.and_then(|fence| fence.successor.fence(revision, source)) {
            node.fence_self(self.term, &charter, fence).await?;
            tracing::warn!(
                successor = format!("{:x}", fence.cluster_id),
                "another cluster is taking over: this one rejects writes from now on"
            );
        } else if source.is_none() && *replaced != Some((timeline, epoch)) {
            self.archive
                .replace_ancestors(node.identity().cluster_id, charter.history.as_ref(), epoch)
                .await?;
            *replaced = Some((timeline, epoch));
        }
        Ok(())
    }
}
