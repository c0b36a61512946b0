//! A rolling upgrade, and what must keep working at each of its stages.

mod features;
mod standby;
mod versions;

use std::time::Duration;

use crate::cluster::{Build, Cluster};
pub(crate) use features::Features;

/// Replaces the nodes by this build, one after the other. While there are nodes of both builds,
/// each build leads for a while, and sends its data to an empty node of the other build.
pub(crate) async fn run(
    cluster: &mut Cluster,
    order: &[String],
    hold: Duration,
    mut features: Option<&mut Features>,
) -> anyhow::Result<()> {
    for (index, node) in order.iter().enumerate() {
        // A standby is never behind its primary in an upgrade.
        if let Some(features) = &mut features {
            features.upgrade_standby(node).await?;
        }
        cluster.upgrade(node).await?;
        tokio::time::sleep(hold).await;
        let Some(old) = order.get(index + 1) else {
            break;
        };
        for (leader, newcomer) in [(old, Build::This), (node, Build::First)] {
            cluster.hand_over_to(leader).await?;
            if let Some(features) = &mut features {
                features
                    .check(cluster, &order[..=index], &[old, node])
                    .await?;
            }
            tokio::time::sleep(hold).await;
            let added = cluster.add_node(newcomer).await?;
            cluster.is_whole().await?;
            tokio::time::sleep(hold).await;
            cluster.remove_node(&added).await?;
        }
    }
    if let Some(features) = features {
        features.check(cluster, order, &[&order[0]]).await?;
    }
    Ok(())
}
