//! The drill in which all disks of the primary are rolled back, so that the standby has writes that
//! the primary lacks.
//!
//! A drill is a simulated incident with the operator's response. The `World` holds the state of the
//! run, and each `Site` is one cluster: the primary or the standby.

use kv_core::Command;

use super::{CheckResult, World, load::put, operator::wait_for, site::Site};

/// The number of keys that are written between the copy of the disks and the rollback.
const LOST_KEY_COUNT: usize = 10;

impl World {
    pub(super) async fn run_older_disks(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        let primary = self.primary();
        let standby = self.standby();
        self.may_compact.set(false);
        // A restart ends the requests that still hang after earlier faults.
        self.restart(standby, &self.standby_flags(primary)).await;
        let standby_revision = self.roll_back_primary().await?;

        // The standby must detect the rollback without help. A primary with an archive would detect
        // it first, and begin another lineage. Omitting `--archive` is not enough, because the
        // primary would then keep the compacted revisions.
        primary.set_flags("--archive none");
        primary.start();
        // In half of the runs, the standby gets time to see that the primary is behind it. In the
        // others, only the terms of the log reveal the rollback.
        if self.chance_percent(50) {
            wait_for("a leader", async || primary.up_to_date_leader().await).await?;
            self.sleep_random_ms(20_000..25_000).await;
        }

        standby.kill();
        self.overtake_and_compact(primary, standby_revision).await?;
        standby.start();
        self.sleep_random_ms(10_000..15_000).await;

        primary.kill();
        // The promoted standby must still have all keys up to `standby_revision`.
        self.expect_forced_promotion(standby, standby_revision)
            .await
    }

    /// Kills the primary, and resets its disks to an earlier copy. Returns a revision that the
    /// standby has and the primary has lost.
    async fn roll_back_primary(&self) -> CheckResult<i64> {
        let primary = self.primary();
        self.wait_for_catch_up(self.standby()).await?;
        let images = primary.copy_disks();

        for _ in 0..LOST_KEY_COUNT {
            self.write_key(primary).await;
        }
        let standby_revision = self.wait_for_catch_up(self.standby()).await?;

        primary.roll_back_disks(images);
        primary.is_write_loss_expected.set(true);
        primary.has_background_load.set(false);
        Ok(standby_revision)
    }

    /// Writes until the site is 20 revisions past `revision`, and compacts. Nothing in its store
    /// then contradicts the lost revisions.
    async fn overtake_and_compact(&self, site: &Site, revision: i64) -> CheckResult {
        // The background load changes these keys, so their old values would reveal the rollback.
        self.delete_prefix("hot/").await;

        let advance_revision = async || site.execute(Command::Put(put("heartbeat", "v"))).await;
        loop {
            let outcome = wait_for("a write", advance_revision).await?;
            if outcome.revision >= revision + 20 {
                break;
            }
        }
        self.compact(site).await;
        // Backups contain compacted revisions until the store has deleted their records.
        self.sleep_random_ms(5_000..6_000).await;
        site.has_background_load.set(true);
        Ok(())
    }
}
