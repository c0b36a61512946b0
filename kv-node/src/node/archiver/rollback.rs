//! What a primary does when its archive shows that its disks were rolled back.
//!
//! The primary normally begins a new lineage, so that the lost writes stay in the archive. But it
//! may also have forgotten that another cluster has taken over, and must then stop its writes
//! again.

use kv_archive::{ArchiveError, Header, Timeline};
use kv_core::{
    Source,
    internals::{Lineage, LogCommand},
};

use super::Archiver;
use crate::{format::types::AppliedClusterConfig, node::cluster_config::NotApplied};

impl Archiver<'_> {
    /// `shared` is the last revision that the cluster is known to have in common with its timeline.
    pub(super) async fn handle_rollback(&self, shared: i64) -> Result<(), ArchiveError> {
        let seen = self.node.cluster_config();
        let timelines = self.archive.timelines().await?;
        // The successor may have fenced this cluster in the meantime.
        if self.node.is_standby() {
            return Ok(());
        }

        let own_id = self.node.identity().cluster_id;
        let lineage = seen.history.as_ref();
        let applied = match lineage.and_then(|lineage| successor(&timelines, own_id, lineage)) {
            Some(successor) => self.fence_again(&seen, successor).await,
            None => self.begin_lineage(&seen, shared).await,
        };
        applied.map_err(|error| ArchiveError::Cluster(error.to_string()))
    }

    async fn fence_again(
        &self,
        seen: &AppliedClusterConfig,
        successor: u64,
    ) -> Result<(), NotApplied> {
        self.announce(format!(
            "This cluster's disks are copies from before cluster {successor:x} took over. It rejects writes from now on"
        ));
        self.node
            .fence_self(self.term, seen, Source::diverged(successor))
            .await
    }

    async fn begin_lineage(
        &self,
        seen: &AppliedClusterConfig,
        shared: i64,
    ) -> Result<(), NotApplied> {
        self.announce(format!(
            "This cluster is missing changes that it has archived, so its disks are older copies. It begins a new lineage after revision {shared}"
        ));
        let amendment = seen.amended(None, |cluster_config| {
            let history = Lineage::new(rand::random(), self.node.store().revision());
            cluster_config.history =
                Some(history.forked_from(seen.history.as_ref(), shared, false));
        });
        self.node
            .apply_in_term(self.term, &LogCommand::Amend(amendment))
            .await
    }
}

/// The cluster that has taken over a lineage from this one, unless it has handed it back.
fn successor(timelines: &[Timeline], own_id: u64, own: &Lineage) -> Option<u64> {
    let of_lineage = || {
        let is_same = |timeline: &&Timeline| {
            timeline
                .lineage()
                .is_some_and(|lineage| lineage.id == own.id)
        };
        timelines.iter().filter(is_same)
    };
    if let Some(forced) = of_lineage().find_map(|timeline| timeline.replaced_by) {
        return Some(forced);
    }

    let primaries = of_lineage().filter_map(|timeline| last_primary(timeline.head.as_ref()?));
    let (promotions, cluster_id) =
        primaries.max_by_key(|&(promotions, id)| (promotions, id != own_id))?;
    (promotions > own.promotions && cluster_id != own_id).then_some(cluster_id)
}

/// The last primary that a segment knows of: the number of promotions that led to it, and its
/// cluster ID.
fn last_primary(head: &Header) -> Option<(u64, u64)> {
    let promotions = head.lineage()?.promotions;
    let Some(source) = head.source else {
        return Some((promotions, head.cluster_id));
    };

    // A fenced cluster counts its successor's promotion only once it follows that cluster.
    let is_uncounted = source.awaits_successor() || source.has_diverged();
    Some((promotions + u64::from(is_uncounted), source.cluster_id))
}
