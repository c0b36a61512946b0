//! Decides which cluster stops when a primary finds another primary at its `--standby-of` URLs.
//!
//! A cluster may be stopped only by its successor, because `--standby-of` stays set after a
//! failover, and its URLs may belong to an unrelated cluster by now.
//!
//! A fence with `Source::diverged` also names the successor, and marks the fenced cluster as unable
//! to follow it.
//!
//! A lineage lists the points at which it forked from its ancestors, and counts the planned
//! promotions, each of which begins a primary term.

use kv_client::Client;
use kv_core::{Epoch, Evidence, Lineage, Source, State};
use tokio::time::Instant;

use super::{copy::StandbyLeader, error::ReplicationError, source_log::SourceHistory, upstream};
use crate::{format::types::CopiedPosition, node::change_stream::Upstream};

/// A cluster that accepts writes.
struct Primary {
    cluster_id: u64,
    revision: i64,
    lineage: Option<Lineage>,
    /// Whether it has lost an entry that this node's cluster copied from it.
    is_rolled_back: bool,
}

/// Fences this cluster or the other one, if both accept writes and one has replaced the other.
pub(super) async fn resolve_split_brain(
    leader: StandbyLeader<'_>,
    upstream: &Upstream,
    client: &Client,
) -> Result<(), ReplicationError> {
    let StandbyLeader { node, term, .. } = leader;
    let cluster_config = node.cluster_config();
    let local = Primary {
        cluster_id: node.identity().cluster_id,
        revision: node.store().revision(),
        lineage: cluster_config.history.clone(),
        is_rolled_back: false,
    };
    let Some(remote) =
        fetch_remote_primary(upstream, client, cluster_config.copied_position).await?
    else {
        return Ok(());
    };

    // The other cluster may have just taken over, with a fence that this node has yet to apply.
    let deadline = Instant::now() + node.limits().request_timeout;
    if node.read_barrier(deadline).await.is_err() || node.is_standby() {
        return Ok(());
    }

    // A restored cluster can look like a successor from release 0.1.2, because it can also begin in
    // a later epoch without a known parent. But it has replaced no other cluster.
    let is_successor = local.is_successor_of(&remote)
        || local.has_replaced_by_force(&remote, cluster_config.replaced_cluster)
        || (node.inner.restored_from.is_none() && local.may_be_legacy_successor_of(&remote));
    if is_successor {
        let primary_term = remote.lineage.as_ref().map(Lineage::primary_term);
        upstream::fence_cluster(client, Source::diverged(local.cluster_id), primary_term).await
    } else if remote.is_successor_of(&local) {
        let fence = Source::diverged(remote.cluster_id);
        Ok(node.fence_self(term, &cluster_config, fence).await?)
    } else {
        Err(ReplicationError::TwoPrimaries)
    }
}

/// Describes the cluster at `--standby-of`; `None` if it is a standby, is empty, or cannot be
/// reached. `copied_position` is the last log entry that this cluster copied from it.
async fn fetch_remote_primary(
    upstream: &Upstream,
    client: &Client,
    copied_position: Option<CopiedPosition>,
) -> Result<Option<Primary>, ReplicationError> {
    match client.standby_and_history().await {
        // Only a primary (it has no source) with data counts. An empty cluster may be about to
        // become the standby.
        Ok((history, status))
            if status.source.is_none() && status.revision > State::FIRST_REVISION =>
        {
            let history = SourceHistory::parse(history.as_deref())?;
            let evidence = history
                .as_ref()
                .zip(copied_position)
                .map(|(history, copied_position)| history.compare_position(copied_position));
            Ok(Some(Primary {
                cluster_id: upstream.cluster_id().await?,
                revision: status.revision,
                lineage: history.map(|history| history.lineage),
                is_rolled_back: evidence == Some(Evidence::Contradicts),
            }))
        }
        // A refusal, such as for wrong credentials, is permanent, unlike an outage.
        Err(error) if error.is_refusal() => Err(error.into()),
        // An unreachable cluster is no error, because it may be gone permanently.
        _ => Ok(None),
    }
}

impl Primary {
    /// Whether the lineages show that this cluster has taken over from the other one.
    fn is_successor_of(&self, other: &Primary) -> bool {
        let (Some(lineage), Some(other_lineage)) = (&self.lineage, &other.lineage) else {
            return false;
        };

        let took_over_by_force = lineage.replaces(other_lineage);
        // This cluster has seen more planned promotions of the same lineage (`since` is the
        // revision at which it got its ID). The other one forgets its handover if its disks are
        // rolled back.
        let took_over_by_handover = (lineage.id, lineage.since)
            == (other_lineage.id, other_lineage.since)
            && lineage.promotions > other_lineage.promotions;
        // A rolled-back former primary begins a new lineage if its archive shows the rollback, but
        // not the takeover. It may have been promoted by force since.
        let has_other_taken_over =
            other_lineage.began_by_force() && other_lineage.since > lineage.since;
        let is_other_rolled_back_former_primary =
            other.is_rolled_back && !has_other_taken_over && lineage.id != other_lineage.id;
        took_over_by_force || took_over_by_handover || is_other_rolled_back_former_primary
    }

    /// Whether it may have taken over by force under release 0.1.2, which left no evidence but the
    /// epoch. Such a cluster has no lineage, or got one only when it already had copied data.
    fn may_be_legacy_successor_of(&self, other: &Primary) -> bool {
        let epoch = Epoch::from_revision(self.revision);
        epoch > Epoch::from_revision(other.revision)
            && !epoch.follows_skip()
            && self
                .lineage
                .as_ref()
                .is_none_or(Lineage::may_have_another_id)
    }

    /// Whether the other cluster is the former primary although its lineage does not show that, as
    /// after a start with empty disks. `replaced_cluster` is the ID that this cluster recorded at
    /// its forced promotion; `None` if release 0.1.4 or earlier made it.
    fn has_replaced_by_force(&self, other: &Primary, replaced_cluster: Option<u64>) -> bool {
        let is_later_takeover = (self.lineage.as_ref())
            .is_some_and(|lineage| lineage.began_by_force() && lineage.since > other.revision);
        let has_other_never_forked = other
            .lineage
            .as_ref()
            .is_none_or(|other_lineage| other_lineage.ancestors.is_empty());

        is_later_takeover
            && has_other_never_forked
            && replaced_cluster.is_none_or(|id| id == other.cluster_id)
    }
}
