//! Keeps the remaining time of long leases in the replicated state, so that they end although the
//! leader changes more often than their TTL. [`super`] explains why that is safe.

use std::time::Duration;

use kv_core::{Command, LeaseExpire, LogCommand};
use tokio::time::Instant;

use super::{
    expire::{LeaseExpirer, PROPOSAL_TIMEOUT, TIME_NOT_SET},
    ledger::is_long,
};
use crate::format::protocol::Feature;

/// The time between two checkpoints, as in etcd. A restart of all members can prolong a lease by
/// this much, besides the time for which they were down.
const CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl LeaseExpirer {
    /// Writes checkpoints while this node leads and there are long leases, until it is dropped.
    pub(super) async fn run_checkpoints(&self) {
        // The term and the cluster time of the last checkpoint.
        let mut last = None;
        loop {
            self.keeper.leadership.timer().sleep(POLL_INTERVAL).await;
            let Some((term, now_ms)) = self.leading_term_and_time() else {
                continue;
            };

            let is_due = last.is_none_or(|(last_term, last_ms)| {
                last_term != term || now_ms >= last_ms + CHECKPOINT_INTERVAL_MS
            });
            if is_due && self.checkpoint(term).await.is_some() {
                last = Some((term, now_ms));
            }
        }
    }

    /// `None` unless this node leads, and the replicated deadlines of long leases are exact.
    fn leading_term_and_time(&self) -> Option<(u64, u64)> {
        let term = self.keeper.leadership.leading_term()?;
        if !self
            .keeper
            .releases
            .all_members_support(Feature::LeaseCheckpoints)
        {
            return None;
        }

        self.keeper.with_ledger(term, |ledger, state, now_ms| {
            let is_primary = state.source().is_none();
            (is_primary && ledger.has_restarted_leases).then_some((term, now_ms))
        })?
    }

    /// Returns `None` after a failure.
    async fn checkpoint(&self, term: u64) -> Option<()> {
        // Read before the check for a standby, so that the amendment fails if the role changes.
        let config = self.cluster_config.borrow().clone();
        let has_long_leases = self.keeper.store.with_state(|state| {
            let mut leases = state.leases().filter_map(|id| state.lease(id));
            state.source().is_none() && leases.any(is_long)
        });
        if !has_long_leases {
            return Some(());
        }

        let term_id = self.term_history.id_of_term(term);
        if config.lease_checkpoint_term_id != term_id {
            let amendment =
                config.prepare_amendment(|config| config.lease_checkpoint_term_id = term_id);
            let amendment = LogCommand::Amend(amendment);
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let outcome = self
                .proposer
                .propose_as_leader(&amendment, term, deadline)
                .await;
            outcome.ok()?.result.ok()?;
        }
        self.advance_replicated_clock(term).await
    }

    /// The deadlines are times of the cluster clock, so advancing that updates all leases at once.
    /// An expiry without IDs does nothing else.
    async fn advance_replicated_clock(&self, term: u64) -> Option<()> {
        let command = Command::LeaseExpire(LeaseExpire {
            ids: Vec::new(),
            now_ms: TIME_NOT_SET,
        });
        self.propose(term, command).await
    }
}
