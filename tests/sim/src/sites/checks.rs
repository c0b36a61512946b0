//! Checks of the guarantees that hold whatever the operator does.

use std::time::Duration;

use kv_archive::Point;
use kv_core::internals::Role;
use tokio::time::sleep;

use super::{
    Checked, World,
    ledger::Contents,
    operator::{until, within},
};

/// Two audits, and a request that hangs before each.
const AUDITED_WITHIN: Duration = Duration::from_secs(90);

impl World {
    /// Returns only if a cluster that has said "Promoted" stops accepting writes without being
    /// asked to.
    pub(super) async fn keep_checking(&self) -> String {
        loop {
            sleep(Duration::from_secs(1)).await;
            let site = self.primary();
            let was_promised = self.must_stay_writable.get();
            let role = site.role().await;
            let is_promised = was_promised
                && self.must_stay_writable.get()
                && site.number == self.production.get()
                && !site.is_outcast.get();
            if let Some(role) = role.filter(|role| is_promised && *role != Role::Primary) {
                return format!("site {} was promoted, but is {role:?} now", site.number);
            }
        }
    }

    /// Waits until production's status calls a new write safe, and until the default restore has
    /// it. Faults must be paused. Returns its revision.
    pub(super) async fn check_archive(&self) -> Checked<i64> {
        let safe = self.archived().await?;
        let read = async || {
            let restored = self
                .read_archive(None, Point::Newest)
                .await
                .map_err(|error| error.to_string())?;
            let contents = Contents::of_restore(&restored).map_err(|error| error.to_string())?;
            self.ledger.borrow().check_keys(&contents, safe)
        };
        // An object may have vanished a moment ago.
        let is_healed = async || {
            let is_whole = read().await.is_ok();
            sleep(Duration::from_secs(if is_whole { 0 } else { 5 })).await;
            is_whole.then_some(())
        };
        if within(AUDITED_WITHIN, is_healed).await.is_none() {
            read().await.map_err(|error| {
                format!(
                    "the archive cannot be restored: {error}. Status: {:?}",
                    self.primary().status().archive
                )
            })?;
        }
        Ok(safe)
    }

    /// Production has everything, and so have its archive and its standby, which can take over.
    pub(super) async fn check_end(&self) -> Checked {
        let primary = until("a leader", async || self.primary().current().await).await?;
        self.ledger
            .borrow()
            .check_whole(&Contents::of_node(&primary))?;
        self.check_archive().await?;
        self.catch_up(self.standby()).await?;
        self.ask_promotion(self.standby(), false).await?;
        let old = self.primary();
        if !self.finish_promotion().await? {
            return Err(format!(
                "a promotion fails without any fault: {:?}",
                self.standby().status().standby
            ));
        }
        match within(Duration::from_secs(2), async || self.write_key(old).await).await {
            Some(_) => Err("both clusters accept writes".to_owned()),
            None => Ok(()),
        }
    }
}
