//! Checks of the guarantees that hold whatever the operator does.
//!
//! The `World` simulates several *sites*, each with one cluster. Its *ledger* records the writes
//! that the primary has acknowledged.

use std::time::Duration;

use kv_archive::Point;
use kv_core::Role;
use tokio::time::sleep;

use super::{
    CheckResult, World,
    ledger::Contents,
    operator::{DEFAULT_TIMELINE, poll_within, wait_for},
};

/// The leader periodically checks that its archive can be restored, and takes a new backup if not.
/// This timeout covers two such checks, each delayed by a request that hangs.
const ARCHIVE_REPAIR_TIMEOUT: Duration = Duration::from_secs(90);

impl World {
    /// Returns a violation if the primary loses its role although no promotion was requested.
    /// Otherwise it runs forever.
    pub(super) async fn monitor_primary_role(&self) -> String {
        loop {
            sleep(Duration::from_secs(1)).await;
            let site = self.primary();
            // The operator can act while the role is read, so the requirement must hold both before
            // and afterwards.
            let had_to_be_writable = self.must_stay_writable.get();
            let role = site.role().await;
            let must_be_writable = had_to_be_writable
                && self.must_stay_writable.get()
                && site.number == self.primary_site_number.get()
                && !site.is_write_loss_expected.get();
            if let Some(role) = role
                && must_be_writable
                && role != Role::Primary
            {
                return format!("site {} was promoted, but is {role:?} now", site.number);
            }
        }
    }

    /// Makes a write, and waits until the primary's status reports it as archived, and until a
    /// restore without options contains it. Faults must be paused. Returns the write's revision.
    pub(super) async fn check_archive(&self) -> CheckResult<i64> {
        let archived_revision = self.wait_until_archived().await?;
        let check_restore = async || {
            let restored = self
                .read_archive(DEFAULT_TIMELINE, Point::Newest)
                .await
                .map_err(|error| error.to_string())?;
            let contents = Contents::from_restore(&restored).map_err(|error| error.to_string())?;
            self.ledger
                .borrow()
                .check_keys_up_to(&contents, archived_revision)
        };

        // An object may have vanished a moment ago, so the leader gets time to repair the archive.
        let repaired = poll_within(ARCHIVE_REPAIR_TIMEOUT, async || {
            let is_restorable = check_restore().await.is_ok();
            let retry_delay_s = if is_restorable { 0 } else { 5 };
            sleep(Duration::from_secs(retry_delay_s)).await;
            is_restorable.then_some(())
        })
        .await;
        // A last attempt provides the error message.
        if repaired.is_none() {
            check_restore().await.map_err(|error| {
                format!(
                    "the archive cannot be restored: {error}. Status: {:?}",
                    self.primary().status().archive
                )
            })?;
        }
        Ok(archived_revision)
    }

    /// Checks that the primary and its archive have all acknowledged writes, that the standby can
    /// take over with them, and that the old primary then rejects writes.
    pub(super) async fn check_final_state(&self) -> CheckResult {
        let leader = wait_for("a leader", async || {
            self.primary().up_to_date_leader().await
        })
        .await?;
        self.ledger
            .borrow()
            .check_no_lost_writes(&Contents::from_node(&leader))?;
        self.check_archive().await?;

        self.wait_for_catch_up(self.standby()).await?;
        let is_forced = false;
        self.request_promotion(self.standby(), is_forced).await?;
        let old_primary = self.primary();
        if !self.verify_promotion_and_switch().await? {
            return Err(format!(
                "a promotion fails without any fault: {:?}",
                self.standby().status().standby
            ));
        }

        let old_primary_write = poll_within(Duration::from_secs(2), async || {
            self.write_key(old_primary).await
        })
        .await;
        match old_primary_write {
            Some(_) => Err("both clusters accept writes".to_owned()),
            None => Ok(()),
        }
    }
}
