//! The leader's side of leases: renews them, and reports their remaining time.
//!
//! The *ledger* is the in-memory record of renewals. A `TermAck` is the asking member's statement
//! that it has voted in no later term, which counts towards the quorum that confirms the leader.

use std::sync::Arc;

use kv_core::{Caller, Command, LeaseRenew, Response, State};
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
        write::propose::Proposer,
    },
    format::{protocol::Feature, types::ProposeError},
    telemetry,
};

/// What the leader is asked about some leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LeaseOperation {
    /// Renew the leases in memory. The answer has their TTLs in seconds, or 0 for those that do not
    /// exist.
    Renew,
    /// Like `Renew`, through the log. Releases before 0.2.0 do not know this operation.
    RenewInLog,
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
    /// Whether the cluster was a primary at `applied_index`, as opposed to a standby. Releases
    /// before 0.2.0 do not send this field.
    #[serde(default)]
    is_primary: bool,
    /// Whether all renewals are [`Renewal::Final`]. Releases from 0.1.3 to 0.1.6 go by this field
    /// alone, and earlier ones do not send it.
    #[serde(default)]
    is_final: bool,
}

/// What a [`LeaseResponse`] says about the renewal of one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    /// The lease is renewed, and the asking node may say so however far behind it is.
    Final { ttl_s: i64 },
    /// The asking node must apply the log up to `index` before it responds, because the lease is
    /// gone or the cluster may be a standby.
    OnceApplied { ttl_s: i64, index: u64 },
    /// The renewal must go through the log.
    Deferred,
}

impl LeaseResponse {
    /// An answer that defers all leases to the log and the replicated state.
    pub(super) fn deferred_to_log(ids: &[i64]) -> LeaseResponse {
        LeaseResponse {
            values: vec![None; ids.len()],
            applied_index: 0,
            is_primary: false,
            is_final: false,
        }
    }

    /// The renewal of the lease at `position` in the request.
    pub(super) fn renewal(&self, position: usize) -> Renewal {
        match self.values[position].map(u64::cast_signed) {
            Some(ttl_s) if ttl_s > 0 && (self.is_primary || self.is_final) => {
                Renewal::Final { ttl_s }
            }
            Some(ttl_s) => Renewal::OnceApplied {
                ttl_s,
                index: self.applied_index,
            },
            None => Renewal::Deferred,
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
    proposer: Proposer,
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
        proposer: Proposer,
        releases: VersionTracker,
    ) -> LeaseKeeper {
        LeaseKeeper {
            store,
            clock,
            leadership,
            read_index,
            proposer,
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
        if operation == LeaseOperation::RenewInLog {
            return self.renew_in_log(ids, deadline).await;
        }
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

        // This also waits for the store, because a committed entry may have revoked a lease or
        // fenced the cluster. A leader whose store stalls transfers the leadership.
        self.read_index.barrier_with_ack(term_ack, deadline).await?;
        // A node that was deposed meanwhile passes the barrier as a follower.
        if self.leadership.leading_term() != Some(term) {
            return Err(ReadBarrierError::NoLeader);
        }

        self.execute(term, operation, ids)
    }

    /// Writes a renewal to the log, and waits until this node has applied it.
    ///
    /// # Errors
    /// [`ReadBarrierError::TimedOut`] stands for all errors after which the outcome is unknown.
    pub(super) async fn renew_in_log(
        &self,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<LeaseResponse, ReadBarrierError> {
        let command = Command::LeaseRenew(LeaseRenew {
            ids: ids.to_vec(),
            // The leader sets the time.
            now_ms: 0,
        });
        // The callers' permissions were checked when their requests arrived.
        let command = command.by(Caller::Node);
        // Boxed, because it is large and becomes part of the futures of all callers.
        let outcome = Box::pin(self.proposer.propose(&command, deadline)).await;
        let outcome = outcome.map_err(|error| match error {
            ProposeError::NoLeader => ReadBarrierError::NoLeader,
            ProposeError::TooManyRequests => ReadBarrierError::TooManyRequests,
            ProposeError::Stopped => ReadBarrierError::Stopped,
            _ => ReadBarrierError::TimedOut,
        })?;

        match outcome.result {
            Ok(Response::LeaseRenew { ttls_s }) if ttls_s.len() == ids.len() => {
                let values = ttls_s.iter().map(|ttl_s| Some(ttl_s.unsigned_abs()));
                Ok(self.response(LeaseOperation::RenewInLog, values.collect()))
            }
            result => {
                tracing::error!(?result, "unexpected response to a lease renewal");
                Ok(LeaseResponse::deferred_to_log(ids))
            }
        }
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
                LeaseOperation::Renew | LeaseOperation::RenewInLog => {
                    ledger.renew(state, id, now_ms)
                }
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

        Ok(self.response(operation, values))
    }

    fn response(&self, operation: LeaseOperation, values: Vec<Option<u64>>) -> LeaseResponse {
        let is_renewed = |ttl_s: &Option<u64>| ttl_s.is_some_and(|ttl_s| ttl_s > 0);
        let all_renewed = operation == LeaseOperation::Renew && values.iter().all(is_renewed);
        // A cluster without a replication source is a primary.
        let is_primary = self.store.with_state(|state| state.source().is_none());
        LeaseResponse {
            values,
            applied_index: self.read_index.applied_index(),
            is_primary,
            is_final: all_renewed && is_primary,
        }
    }

    /// Calls `work` with the ledger of `term`, the replicated state, and the cluster time in
    /// milliseconds.
    /// Returns `None` unless the last applied entry is from that term.
    pub(super) fn with_ledger<T>(
        &self,
        term: u64,
        work: impl FnOnce(&mut LeaseLedger, &State, u64) -> T,
    ) -> Option<T> {
        // The state is locked first. Waiting for it can take long, and only that wait lets the
        // other tasks of this thread continue.
        self.store.with_state(|state| {
            let mut ledger = self.ledger.lock();
            let now_ms = self.clock.issue_timestamp(term)?;
            // A new term starts with an empty ledger, and an outdated term gets `None`.
            Some(work(ledger.enter_term(term)?, state, now_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewals(json: &str) -> Vec<Renewal> {
        let response: LeaseResponse = serde_json::from_str(json).unwrap();
        let positions = 0..response.values.len();
        positions.map(|at| response.renewal(at)).collect()
    }

    #[test]
    fn a_renewal_is_final_only_if_the_leader_shows_that_the_cluster_is_a_primary() {
        let renewed = Renewal::Final { ttl_s: 60 };
        let once_applied = |ttl_s| Renewal::OnceApplied { ttl_s, index: 9 };

        assert_eq!(
            renewals(r#"{"values":[60,0,null],"applied_index":9,"is_primary":true}"#),
            [renewed, once_applied(0), Renewal::Deferred]
        );
        // The responses of release 0.1.6.
        assert_eq!(
            renewals(r#"{"values":[60,0,null],"applied_index":9,"is_final":false}"#),
            [once_applied(60), once_applied(0), Renewal::Deferred]
        );
        assert_eq!(
            renewals(r#"{"values":[60],"applied_index":9,"is_final":true}"#),
            [renewed]
        );
    }
}
