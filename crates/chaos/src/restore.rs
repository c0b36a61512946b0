//! The fault `restore-disks`: all nodes restart with earlier copies of their disks, except for one
//! intact follower.
//!
//! The cluster must lose nothing if a member with every acknowledged write is reachable when the
//! others start. To make the intact follower such a member, as many other followers as the cluster
//! can spare are killed first. It is then part of every quorum until the others are killed.

use std::fmt;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::fault_timer::FaultTimer;

/// A smaller cluster has no majority without the intact follower.
pub(crate) const NODES_MIN: u16 = 3;

/// The roles of the nodes in one fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestorePlan {
    /// The follower that keeps its disk.
    intact: String,
    /// Whether the intact follower is restarted before the others start, even if that is not
    /// necessary.
    restarts: bool,
    /// The followers that are killed first.
    killed_first: Vec<String>,
    /// All nodes but the intact one, in the order of their starts.
    order: Vec<String>,
    /// A follower from `killed_first` that loses its disk and is replaced; `None` if all nodes get
    /// their earlier copies.
    emptied: Option<String>,
}

impl RestorePlan {
    /// Chooses the roles among at least [`NODES_MIN`] nodes.
    pub(crate) fn choose(nodes: &[String], leader: &str, rng: &mut StdRng) -> RestorePlan {
        let mut followers: Vec<String> = nodes
            .iter()
            .filter(|node| *node != leader)
            .cloned()
            .collect();
        followers.shuffle(rng);
        let intact = followers.pop().unwrap_or_default();
        let tolerated_failures = (nodes.len() - 1) / 2;
        followers.truncate(tolerated_failures);

        let mut order: Vec<String> = nodes
            .iter()
            .filter(|node| **node != intact)
            .cloned()
            .collect();
        order.shuffle(rng);

        RestorePlan {
            intact,
            restarts: rng.random(),
            // In one of three plans, a follower loses its disk.
            emptied: followers
                .first()
                .filter(|_| rng.random_ratio(1, 3))
                .cloned(),
            killed_first: followers,
            order,
        }
    }

    /// Injects the fault. `step_timer` sets the time between its steps.
    pub(crate) async fn run(
        &self,
        cluster: &mut Cluster,
        step_timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        let initial_term = cluster.term_unless_leader(&self.intact).await?;
        for node in &self.order {
            cluster.copy_data_dir(node).await?;
        }
        tokio::time::sleep(step_timer.duration()).await;
        self.kill_all_but_intact(cluster, step_timer).await?;

        // A running member remembers the entries and votes that the other members have confirmed to
        // it while it was the leader, or in an election. If the intact node remembered any, the
        // others would learn from it that their disks were rolled back, exit, and leave no quorum.
        // It is therefore restarted if it was the leader (`initial_term` is `None`), or if its term
        // has changed.
        let may_detect_rollback = initial_term.is_none()
            || cluster.term_unless_leader(&self.intact).await? != initial_term;
        if self.restarts || may_detect_rollback {
            cluster.terminate(&self.intact).await?;
            cluster.start_node(&self.intact)?;
            cluster.wait_until_node_responds(&self.intact).await?;
        }

        for node in &self.order {
            cluster.restore_data_dir(node)?;
        }
        for node in &self.order {
            if self.emptied.as_ref() == Some(node) {
                cluster.check_start_fails_without_data(node).await?;
            } else {
                cluster.start_node(node)?;
            }
            tokio::time::sleep(step_timer.duration() / 2).await;
        }

        match &self.emptied {
            Some(node) => cluster.replace_stopped_node(node).await,
            None => Ok(()),
        }
    }

    async fn kill_all_but_intact(
        &self,
        cluster: &mut Cluster,
        step_timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        for node in &self.killed_first {
            cluster.kill(node).await?;
        }

        // Let the intact follower catch up: it may lack writes that were acknowledged while it was
        // not needed for a quorum.
        cluster.wait_until_node_serves(&self.intact).await?;
        // Waits longer than planned if the clients have started too few operations.
        step_timer.wait_for_duration_and_load().await;

        for node in self
            .order
            .iter()
            .filter(|node| !self.killed_first.contains(node))
        {
            cluster.kill(node).await?;
        }
        Ok(())
    }
}

impl fmt::Display for RestorePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut disks = Vec::new();
        for node in &self.order {
            if self.emptied.as_ref() == Some(node) {
                disks.push(format!("{node} with an empty disk"));
            } else {
                disks.push(format!("{node} with an earlier copy of its disk"));
            }
        }

        write!(
            f,
            "all nodes but {} killed, then started: {}",
            self.intact,
            disks.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn the_intact_follower_is_needed_for_the_last_quorum() {
        for size in usize::from(NODES_MIN)..=7 {
            let nodes: Vec<String> = (1..=size).map(|number| format!("n{number}")).collect();
            for seed in 0..20 {
                // The leader is n2, which is `nodes[1]`. Exactly a quorum survives the first kills.
                let restore = RestorePlan::choose(&nodes, "n2", &mut StdRng::seed_from_u64(seed));
                assert_eq!(size - restore.killed_first.len(), size / 2 + 1);
                assert_eq!(restore.order.len(), size - 1);
                assert!(
                    restore.order.contains(&nodes[1]) && !restore.killed_first.contains(&nodes[1])
                );
                assert!(!restore.order.contains(&restore.intact));
                assert!(!restore.killed_first.contains(&restore.intact));
            }
        }
    }
}
