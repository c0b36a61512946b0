//! The drill in which production continues from one earlier copy of its data after another. Each
//! time, its revisions must pass all that any cluster has acknowledged.

use kv_archive::{Point, Restored};
use kv_core::SkipTarget;
use kv_node::Node;

use super::{
    CheckResult, World,
    ledger::Contents,
    operator::{DEFAULT_TIMELINE, SKIP, wait_for},
};
use crate::host::START_MS;

/// A way to continue from an earlier copy.
enum Step {
    Restore(Box<Restored>),
    RollBackDisks,
    /// The standby has stopped following at the first of the other steps.
    PromoteByForce,
}

impl World {
    pub(super) async fn run_earlier_copies(&self) -> CheckResult {
        let _faults_paused = self.fault_lock.write().await;
        // The revisions are only promised to rise if no earlier skip had a wrong clock.
        let now_ms = START_MS + self.trace.now_ns() / 1_000_000;
        if SkipTarget::new(self.highest_revision(), None, 0, now_ms).is_clock_unusable {
            return Ok(());
        }

        // A restart ends the requests that still hang after earlier faults.
        self.restart(self.primary(), &self.archive_flags()).await;
        self.restart(self.standby(), &self.standby_flags(self.primary()))
            .await;
        self.wait_for_catch_up(self.standby()).await?;
        let mut steps = vec![
            Step::Restore(self.copy_archive().await?),
            Step::Restore(self.copy_archive().await?),
            Step::RollBackDisks,
            Step::PromoteByForce,
        ];

        while !steps.is_empty() {
            let step = steps.swap_remove(self.random_in(0..steps.len() as u64) as usize);
            let issued = self.take_step(step).await?;

            let revision = self.wait_until_archived().await?;
            if revision <= issued {
                return Err(format!(
                    "revision {revision} is issued after revision {issued}"
                ));
            }
        }

        self.standby().is_write_loss_expected.set(true);
        Ok(())
    }

    fn highest_revision(&self) -> i64 {
        self.ledger.borrow().highest_revision
    }

    async fn copy_archive(&self) -> CheckResult<Box<Restored>> {
        self.check_archive().await?;
        let restored = self.read_archive(DEFAULT_TIMELINE, Point::Newest).await;
        restored.map(Box::new).map_err(|error| error.to_string())
    }

    /// Returns the highest revision that was issued before production continued from the copy.
    async fn take_step(&self, step: Step) -> CheckResult<i64> {
        match step {
            Step::Restore(restored) => {
                self.primary().stop().await;
                self.replace_primary(&restored, SKIP)?;
                Ok(self.highest_revision())
            }
            Step::RollBackDisks => self.roll_back_archived_writes().await,
            Step::PromoteByForce => {
                self.primary().kill();
                let issued = self.highest_revision();
                let safe_revision = 0;
                self.expect_forced_promotion(self.standby(), safe_revision)
                    .await?;
                Ok(issued)
            }
        }
    }

    /// Returns once the primary has found the rollback in its archive.
    async fn roll_back_archived_writes(&self) -> CheckResult<i64> {
        let primary = self.primary();
        let lineage = primary.status().history;
        let images = primary.copy_disks();
        for _ in 0..10 {
            self.write_key(primary).await;
        }
        self.wait_until_archived().await?;

        primary.has_background_load.set(false);
        primary.roll_back_disks(images);
        let issued = self.highest_revision();
        primary.start();
        let serving = async || primary.leader().filter(Node::is_serving);
        let revision = wait_for("a leader that serves", serving)
            .await?
            .store()
            .revision();
        if revision <= issued {
            return Err(format!(
                "clients are served at revision {revision}, after revision {issued}"
            ));
        }

        let leader = wait_for("a new lineage", async || {
            let leader = primary.up_to_date_leader().await?;
            (primary.status().history != lineage).then_some(leader)
        })
        .await?;

        let contents = Contents::from_node(&leader);
        self.ledger.borrow_mut().forget_lost_writes(&contents);
        primary.has_background_load.set(true);
        Ok(issued)
    }
}
