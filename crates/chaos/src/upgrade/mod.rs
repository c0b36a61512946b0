//! A rolling upgrade, and what must keep working at each of its stages.

mod features;
mod standby;
mod versions;

use crate::cluster::{Build, Cluster};
use crate::fault_timer::FaultTimer;
pub(crate) use features::FeatureChecks;

/// Upgrades the nodes to this build, one after the other. While there are nodes of both builds,
/// each build leads for a while, and sends its data to an empty node of the other build.
/// `Build::Initial` is the old build, and `Build::Current` is this one.
pub(crate) async fn run(
    cluster: &mut Cluster,
    order: &[String],
    step_timer: &FaultTimer,
    mut feature_checks: Option<&mut FeatureChecks>,
) -> anyhow::Result<()> {
    for (index, node) in order.iter().enumerate() {
        // A standby cluster, which replicates this one, must be upgraded first.
        if let Some(feature_checks) = &mut feature_checks {
            feature_checks.upgrade_standby(node).await?;
        }
        cluster.upgrade(node).await?;
        // Waits for the planned duration, and then until enough client operations have started or a
        // time limit is reached.
        step_timer.wait_for_duration_and_load().await;

        // After the last node, the cluster no longer has both builds.
        let Some(old_node) = order.get(index + 1) else {
            break;
        };
        // First an old-build leader admits a new-build node, and then the other way round.
        for (leader, joining_build) in [(old_node, Build::Current), (node, Build::Initial)] {
            cluster.transfer_leadership(leader).await?;
            if let Some(feature_checks) = &mut feature_checks {
                let upgraded = &order[..=index];
                let standby_leaders = [old_node, node];
                feature_checks
                    .check(cluster, upgraded, &standby_leaders)
                    .await?;
            }
            step_timer.wait_for_duration_and_load().await;

            let added = cluster.add_node(joining_build).await?;
            cluster.wait_until_healthy().await?;
            step_timer.wait_for_duration_and_load().await;
            cluster.remove_node(&added).await?;
        }
    }

    if let Some(feature_checks) = feature_checks {
        // All nodes now run the same build, so the standby is checked with only one of its nodes as
        // the leader.
        let standby_leaders = [&order[0]];
        feature_checks
            .check(cluster, order, &standby_leaders)
            .await?;
    }
    Ok(())
}
