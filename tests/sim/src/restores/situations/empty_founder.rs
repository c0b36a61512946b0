//! The sole founder of a grown cluster restarts with an empty disk. Its flags list only itself, but
//! the other members keep sending it requests.
//!
//! A founder is one of the members that created the cluster. `World` holds the simulated machines
//! and their network.

use crate::{
    host::Disks,
    net::Host,
    restores::{CheckResult, World},
};

const FOUNDER: Host = 0;

impl World {
    pub(in crate::restores) async fn run_empty_founder(&self) -> CheckResult {
        self.prepare_cluster().await?;
        self.stop_or_crash(FOUNDER).await?;
        // `inject_destructive_faults` tells the checker that data lost in this step is not the
        // fault of a node.
        self.inject_destructive_faults(|| self.replace_disks(FOUNDER, Disks::empty()))?;

        // After a short absence the others may have no leader, and after a long one they may
        // contact the founder less often.
        let absence_ms_max = if self.chance_percent(25) {
            10_000
        } else {
            1_000
        };
        self.sleep_random_ms(0..absence_ms_max).await;

        // A machine that has booted resets the connections from before a power cut.
        self.net.reset_connections(FOUNDER);
        self.start(FOUNDER);
        self.check_none_serves(&[FOUNDER], "a founder serves without its data")
            .await?;
        // The other members must still serve, and report their status correctly.
        self.check_majority_health().await?;

        let has_intact_majority = true;
        let serving = self
            .wait_until_settled(has_intact_majority)
            .await?
            .ok_or("no member serves")?;
        self.replace_non_serving_members(&serving).await
    }
}
