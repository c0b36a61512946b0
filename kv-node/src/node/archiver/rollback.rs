//! What a primary does when its archive shows that its disks were rolled back.
//!
//! The primary normally begins a new lineage, so that the lost writes stay in the archive, and
//! skips their revisions. But it may also have forgotten that another cluster has taken over, and
//! must then stop its writes again.
//!
//! A rollback restarts every member. So each one compares the cluster with the archive before it
//! serves, and no client sees a revision for the second time while the leader is still checking.

use std::time::Duration;

use kv_archive::{ArchiveError, Header, Shipper, Timeline, highest_revision};
use kv_core::{Lineage, LogCommand, RevisionSkip, Source, StandbyChange};
use tokio::time::{sleep, timeout};

use super::{Archiver, source::ChangeSource};
use crate::{
    format::types::AppliedClusterConfig,
    node::{
        Node,
        change_stream::{ArchiveAndStandbyOptions, POLL_INTERVAL},
        cluster_config::{ConfigChangeError, forget_last_promotion, standby_command},
    },
};

/// How long a starting node waits for its archive. An outage of the object store must not become
/// one of the cluster.
const STARTUP_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// If the archive shows a rollback, returns once the leader has stopped the cluster's writes.
pub(crate) async fn wait_until_handled(node: &Node, options: &ArchiveAndStandbyOptions) {
    test_only_bug!("rolled-back-cluster-serves-unchecked" => return);
    let lineage_at_start = node.recorded_lineage_id();
    let is_handled = || node.is_standby() || node.recorded_lineage_id() != lineage_at_start;
    if is_handled() || !is_rolled_back(node, options).await {
        return;
    }

    tracing::info!(
        "the archive has changes that this cluster lacks: waiting until a leader with --archive has skipped their revisions"
    );
    while !is_handled() {
        sleep(POLL_INTERVAL).await;
    }
}

/// False if the archive cannot be read in time. The leader then reports that, and keeps trying.
async fn is_rolled_back(node: &Node, options: &ArchiveAndStandbyOptions) -> bool {
    let Some(archive) = options.archive.clone() else {
        return false;
    };
    let source = ChangeSource::for_running_node(node, options);
    let mut shipper = Shipper::new(archive);
    let check = Box::pin(shipper.is_rolled_back(&source));
    matches!(timeout(STARTUP_CHECK_TIMEOUT, check).await, Ok(Ok(true)))
}

impl Archiver<'_> {
    /// Fences the cluster again if another one has taken over, and otherwise begins a new lineage.
    /// `common_revision` is the last revision that the cluster is known to have in common with its
    /// timeline.
    pub(super) async fn handle_rollback(&self, common_revision: i64) -> Result<(), ArchiveError> {
        let current_config = self.node.cluster_config();
        let timelines = self.archive.timelines().await?;
        // The successor may have fenced this cluster in the meantime.
        if self.node.is_standby() {
            return Ok(());
        }

        let local_id = self.node.identity().cluster_id;
        let lineage = current_config.history.as_ref();
        let result = match lineage.and_then(|lineage| find_successor(&timelines, local_id, lineage))
        {
            Some(successor) => self.fence_again(&current_config, successor).await,
            None => {
                let target = self.node.choose_skip_target(highest_revision(&timelines));
                let target = target.map_err(|fault| ArchiveError::Cluster(fault.to_string()))?;
                self.begin_lineage(&current_config, common_revision, target)
                    .await
            }
        };
        result.map_err(|error| ArchiveError::Cluster(error.to_string()))
    }

    async fn fence_again(
        &self,
        current_config: &AppliedClusterConfig,
        successor: u64,
    ) -> Result<(), ConfigChangeError> {
        self.report_loss(format!(
            "This cluster's disks are copies from before cluster {successor:x} took over. It rejects writes from now on"
        ));
        self.node
            .fence_self(self.term, current_config, Source::diverged(successor))
            .await
    }

    /// Stops the writes, and records a lineage that begins at `target`. The leader then skips
    /// there, as that of a restored cluster does.
    async fn begin_lineage(
        &self,
        current_config: &AppliedClusterConfig,
        common_revision: i64,
        target: i64,
    ) -> Result<(), ConfigChangeError> {
        self.report_loss(format!(
            "This cluster is missing changes that it has archived, so its disks are older copies. It begins a new lineage after revision {common_revision}"
        ));

        // The new lineage is not the result of a forced promotion.
        let is_forced = false;
        test_only_bug!("rollback-reuses-revisions" => let target = self.node.store().revision());
        let stop = standby_command(StandbyChange::redirect(RevisionSkip::AFTER_ROLLBACK));
        // An amendment is a log entry that changes the cluster configuration. It fails if another
        // one is applied first.
        let amendment =
            current_config.prepare_amendment_with_command(Some(stop), |cluster_config| {
                forget_last_promotion(cluster_config);
                let lineage = Lineage::new(rand::random(), target);
                cluster_config.history = Some(lineage.forked_from(
                    current_config.history.as_ref(),
                    common_revision,
                    is_forced,
                ));
            });
        self.node
            .propose_and_wait_in_term(self.term, &LogCommand::Amend(amendment))
            .await
    }
}

/// The cluster that has taken over a lineage from this one, unless it has handed it back.
fn find_successor(timelines: &[Timeline], local_id: u64, local_lineage: &Lineage) -> Option<u64> {
    let lineage_timelines = || {
        timelines.iter().filter(|timeline| {
            timeline
                .lineage()
                .is_some_and(|lineage| lineage.id == local_lineage.id)
        })
    };
    // `replaced_by` is set if another cluster has taken over by force.
    if let Some(successor_id) = lineage_timelines().find_map(|timeline| timeline.replaced_by) {
        return Some(successor_id);
    }

    // The latest primary is the one with the most promotions. In a tie, another cluster wins over
    // this one. It is a successor only if this cluster has not seen that promotion.
    let latest = lineage_timelines()
        .filter_map(|timeline| last_primary(timeline.head.as_ref()?))
        .max_by_key(|primary| (primary.promotions, primary.cluster_id != local_id))?;
    let is_successor =
        latest.promotions > local_lineage.promotions && latest.cluster_id != local_id;
    is_successor.then_some(latest.cluster_id)
}

/// A cluster that is or was the primary of a lineage.
struct Primary {
    cluster_id: u64,
    /// The number of promotions in the lineage, up to and including that of this cluster.
    promotions: u64,
}

/// The latest primary according to the header of a segment.
fn last_primary(head: &Header) -> Option<Primary> {
    let mut promotions = head.lineage()?.promotions;
    // `source` is the cluster that the writer follows or is fenced for. A primary has none.
    let Some(source) = head.source else {
        return Some(Primary {
            cluster_id: head.cluster_id,
            promotions,
        });
    };

    // A fenced cluster counts its successor's promotion only once it follows that cluster.
    if source.awaits_successor() || source.has_diverged() {
        promotions += 1;
    }
    Some(Primary {
        cluster_id: source.cluster_id,
        promotions,
    })
}
