//! The leader's side of leases: renews them in memory, and reports their remaining time.
//!
//! The *ledger* is the in-memory record of renewals. A `TermAck` is the asking member's statement
//! that it has voted in no later term, which counts towards the quorum that confirms the leader.

use std::sync::Arc;

use kv_core::State;
use kv_store::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::ledger::LeaseLedger;
use crate::{
    cluster::releases::VersionTracker,
    consensus::{
        clock::ClusterClock,
        raft::{leader::Leadership, term_ack::TermAck},
        read_index::{ReadBarrierError, ReadIndex},
    },
    format::protocol::Feature,
    telemetry,
};

/// What the leader is asked about some leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LeaseOperation {
    /// Renew the leases. The answer has their TTLs in seconds, or 0 for those that do not exist.
    Renew,
    /// The answer has the remaining time of each lease, in milliseconds.
    TimeLeft,
}

/// The leader's answer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LeaseResponse {
    /// One value for each lease. With `None`, a renewal must go through the log, and the remaining
    /// time is that in the replicated state.
    pub(super) values: Vec<Option<u64>>,
    /// The leader's applied index.
    pub(super) applied_index: u64,
    /// Whether the asking node may respond without first applying up to `applied_index`, so that a
    /// stalled disk does not delay it. True if all leases were renewed and the cluster is not a
    /// standby. Releases before 0.1.3 do not send this field.
    #[serde(default)]
    pub(super) is_final: bool,
}

impl LeaseResponse {
    /// An answer that defers all leases to the log and the replicated state.
    pub(super) fn deferred_to_log(ids: &[i64]) -> LeaseResponse {
        LeaseResponse {
            values: vec![None; ids.len()],
            applied_index: 0,
            is_final: false,
        }
    }
}

/// Keeps the ledger while this node leads. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaseKeeper {
    pub(super) store: Store,
    pub(super) clock: ClusterClock,
    pub(super) leadership: Leadership,
    pub(super) read_index: ReadIndex,
    /// Tracks which features the releases of all members support.
    pub(super) releases: VersionTracker,
    ledger: Arc<Mutex<LeaseLedger>>,
}

impl LeaseKeeper {
    /// Creates the keeper of a running node.
    pub(crate) fn new(
        store: Store,
        clock: ClusterClock,
        leadership: Leadership,
        read_index: ReadIndex,
        releases: VersionTracker,
    ) -> LeaseKeeper {
        LeaseKeeper {
            store,
            clock,
            leadership,
            read_index,
            releases,
            ledger: Arc::default(),
        }
    }

    /// Answers once a quorum has confirmed that this node leads. After an error, no renewal can be
    /// relied on.
    pub(super) async fn handle_request(
        &self,
        operation: LeaseOperation,
        ids: &[i64],
        term_ack: Option<TermAck>,
        deadline: Instant,
    ) -> Result<LeaseResponse, ReadBarrierError> {
        let term = self
            .leadership
            .leading_term()
            .ok_or(ReadBarrierError::NoLeader)?;
        // Members that run an earlier release rely on the replicated deadline, so renewals go
        // through the log until all are upgraded.
        if operation == LeaseOperation::Renew
            && !self.releases.all_members_support(Feature::RenewalsInMemory)
        {
            return Ok(LeaseResponse::deferred_to_log(ids));
        }

        test_only_bug!("lease-renewed-without-quorum" if operation == LeaseOperation::Renew => return self.execute(term, operation, ids));
        if operation == LeaseOperation::Renew {
            self.postpone_expiry(term, ids);
        }

        self.read_index.barrier_with_ack(term_ack, deadline).await?;
        // A node that was deposed meanwhile passes the barrier as a follower.
        if self.leadership.leading_term() != Some(term) {
            return Err(ReadBarrierError::NoLeader);
        }

        self.execute(term, operation, ids)
    }

    /// Keeps leases from expiring while their renewal waits for the quorum, which over long links
    /// can take longer than they have left.
    fn postpone_expiry(&self, term: u64, ids: &[i64]) {
        self.with_ledger(term, |ledger, state, now_ms| {
            for &id in ids {
                ledger.renew(state, id, now_ms);
            }
        });
    }

    /// Applies the operation to the ledger of `term`, and builds the answer.
    fn execute(
        &self,
        term: u64,
        operation: LeaseOperation,
        ids: &[i64],
    ) -> Result<LeaseResponse, ReadBarrierError> {
        let values: Option<Vec<_>> = self.with_ledger(term, |ledger, state, now_ms| {
            let results = ids.iter().map(|&id| match operation {
                LeaseOperation::Renew => ledger.renew(state, id, now_ms),
                LeaseOperation::TimeLeft => ledger.remaining_ms(state, id, now_ms),
            });
            results.collect()
        });
        let values = values.ok_or(ReadBarrierError::NoLeader)?;

        if operation == LeaseOperation::Renew {
            telemetry::leases::record_renewals(
                values.iter().flatten().filter(|ttl_s| **ttl_s > 0).count(),
            );
        }

        let is_renewed = |ttl_s: &Option<u64>| ttl_s.is_some_and(|ttl_s| ttl_s > 0);
        let all_renewed = operation == LeaseOperation::Renew && values.iter().all(is_renewed);
        Ok(LeaseResponse {
            // A cluster without a replication source is a primary, as opposed to a standby.
            is_final: all_renewed && self.store.with_state(|state| state.source().is_none()),
            values,
            applied_index: self.read_index.applied_index(),
        })
    }

    /// Calls `work` with the ledger of `term`, the replicated state, and the cluster time in
    /// milliseconds.
    /// Returns `None` unless the last applied entry is from that term.
    pub(super) fn with_ledger<T>(
        &self,
        term: u64,
        work: impl FnOnce(&mut LeaseLedger, &State, u64) -> T,
    ) -> Option<T> {
        let mut ledger = self.ledger.lock();
        let now_ms = self.clock.issue_timestamp(term)?;
        // A new term starts with an empty ledger, and an outdated term gets `None`.
        let ledger = ledger.enter_term(term)?;
        Some(self.store.with_state(|state| work(ledger, state, now_ms)))
    }
}
