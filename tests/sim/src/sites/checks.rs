//! Checks of the guarantees that hold whatever the operator does.
//!
//! The `World` simulates several *sites*, each with one cluster. *Production* is the one that
//! clients should write to, and the *ledger* records the writes that it has acknowledged. An
//! *audit* is the leader's periodic check that its archive can be restored; a new backup repairs
//! what is missing.

use std::time::Duration;

use kv_archive::Point;
use kv_core::internals::Role;
use tokio::time::sleep;

use super::{
    CheckResult, World,
    ledger::Contents,
    operator::{poll_within, wait_for},
};

/// Two audits, and a request that hangs before each.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(90);

impl World {
    /// Returns only if a cluster that has said "Promoted" stops accepting writes without being
    /// asked to.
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
                && site.number == self.production.get()
                && !site.is_abandoned.get();
            if let Some(role) = role
                && must_be_writable
                && role != Role::Primary
            {
                return format!("site {} was promoted, but is {role:?} now", site.number);
            }
        }
    }

    /// Makes a write, and waits until production's status reports it as archived, and until a
    /// restore without options has it. Faults must be paused. Returns the write's revision.
    pub(super) async fn check_archive(&self) -> CheckResult<i64> {
        let archived_revision = self.wait_until_archived().await?;
        let check_restore = async || {
            let default_timeline = None;
            let restored = self
                .read_archive(default_timeline, Point::Newest)
                .await
                .map_err(|error| error.to_string())?;
            let contents = Contents::from_restore(&restored).map_err(|error| error.to_string())?;
            self.ledger
                .borrow()
                .check_keys(&contents, archived_revision)
        };

        // An object may have vanished a moment ago, so an audit gets time to repair the archive.
        let repaired = poll_within(AUDIT_TIMEOUT, async || {
            let is_restorable = check_restore().await.is_ok();
            sleep(Duration::from_secs(if is_restorable { 0 } else { 5 })).await;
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

    /// Checks that production and its archive have all acknowledged writes, that the standby can
    /// take over with them, and that the old primary then rejects writes.
    pub(super) async fn check_final_state(&self) -> CheckResult {
        let primary = wait_for("a leader", async || {
            self.primary().up_to_date_leader().await
        })
        .await?;
        self.ledger
            .borrow()
            .check_no_lost_writes(&Contents::from_node(&primary))?;
        self.check_archive().await?;

        self.wait_for_catch_up(self.standby()).await?;
        let is_forced = false;
        self.request_promotion(self.standby(), is_forced).await?;
        let old_primary = self.primary();
        if !self.finish_promotion().await? {
            return Err(format!(
                "a promotion fails without any fault: {:?}",
                self.standby().status().standby
            ));
        }

        match poll_within(Duration::from_secs(2), async || {
            self.write_key(old_primary).await
        })
        .await
        {
            Some(_) => Err("both clusters accept writes".to_owned()),
            None => Ok(()),
        }
    }
}
