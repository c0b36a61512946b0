//! A rolling upgrade, and what must keep working at each of its stages.

mod features;
mod refreshes;
mod rollback;
mod standby;
mod versions;

use std::cell::Cell;

use crate::cluster::{Build, Cluster};
use crate::fault_timer::FaultTimer;
pub(crate) use features::FeatureChecks;
use refreshes::Refresher;

/// Tries an upgrade with a rollback, and then upgrades for good, all while keys with a TTL are
/// refreshed. Without `feature_checks`, the initial build is too old for all but the last part.
pub(crate) async fn run(
    cluster: &mut Cluster,
    order: &[String],
    step_timer: &FaultTimer,
    feature_checks: Option<&mut FeatureChecks>,
) -> anyhow::Result<()> {
    let Some(feature_checks) = feature_checks else {
        return upgrade_in_order(cluster, order, step_timer, None).await;
    };

    let refresher = Refresher::new(cluster)?;
    let is_done = Cell::new(false);
    let steps = async {
        let mut result = feature_checks.try_rollback(cluster, step_timer).await;
        if result.is_ok() {
            result = upgrade_in_order(cluster, order, step_timer, Some(&mut *feature_checks)).await;
        }
        is_done.set(true);
        result
    };

    let (result, refreshes) = tokio::join!(Box::pin(steps), Box::pin(refresher.run(&is_done)));
    feature_checks.record_refreshes(refreshes);
    result
}

/// Upgrades the nodes to this build, one after the other. While there are nodes of both builds,
/// each build leads for a while, and sends its data to an empty node of the other build.
/// `Build::Initial` is the old build, and `Build::Current` is this one.
async fn upgrade_in_order(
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
