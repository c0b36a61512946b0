//! The sole founder of a grown cluster restarts with an empty disk. Its flags list only itself, but
//! the other members keep calling it.

use crate::{
    host::Disks,
    net::Host,
    restores::{CheckResult, World},
};

const FOUNDER: Host = 0;

impl World {
    pub(in crate::restores) async fn run_empty_founder(&self) -> CheckResult {
        self.prepare_cluster().await?;
        self.take_down(FOUNDER).await?;
        self.inject(|| self.replace_disks(FOUNDER, Disks::empty()))?;

        // After a short absence the others may have no leader, and after a long one they may call
        // less often.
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
        self.check_majority().await?;

        let serving = self
            .wait_until_settled(true)
            .await?
            .ok_or("no member serves")?;
        self.repair(&serving).await
    }
}
