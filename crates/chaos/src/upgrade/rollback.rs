//! A complete upgrade and its rollback, as docs/operating/upgrading.md describes them.
//!
//! The formats are not held back, so the logs contain entries that the initial build cannot read.

use kv_process::outln;

use crate::cluster::{Build, Cluster};
use crate::fault_timer::FaultTimer;

/// Moves all nodes to this build, and back to the initial one. The standby is never older than its
/// primary.
pub(super) async fn upgrade_and_roll_back(
    primary: &mut Cluster,
    standby: &mut Cluster,
    step_timer: &FaultTimer,
) -> anyhow::Result<()> {
    for cluster in [&mut *standby, &mut *primary] {
        replace_followers_first(cluster, Build::Current, step_timer).await?;
    }
    outln!("           all upgraded");

    for cluster in [primary, standby] {
        replace_followers_first(cluster, Build::Initial, step_timer).await?;
    }
    outln!("           all rolled back, followers first");
    Ok(())
}

async fn replace_followers_first(
    cluster: &mut Cluster,
    build: Build,
    step_timer: &FaultTimer,
) -> anyhow::Result<()> {
    let leader = cluster.leader().await?;
    let mut order = cluster.node_names();
    order.sort_by_key(|name| *name == leader);

    for name in &order {
        cluster.replace_program(name, build).await?;
        step_timer.wait_for_duration_and_load().await;
        cluster.check_alive()?;
    }
    Ok(())
}
