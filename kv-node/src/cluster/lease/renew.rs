//! Batches lease renewals: all that are waiting on a node go to the leader together.
//!
//! While one batch is in progress, new renewals are collected for the next. Those that the leader
//! cannot keep in memory are written to the log, in one command.

use std::collections::BTreeMap;

use kv_core::{Caller, Command, LeaseRenew, Outcome, Response};
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    keeper::LeaseOperation,
    route::{LeaseRouter, REQUEST_IDS_MAX},
};
use crate::{
    consensus::{read_index::ReadBarrierError, write::propose::Proposer},
    format::types::ProposeError,
    runtime::batch::recv_batch,
};

/// Maximum number of renewals waiting on one node. Further ones get
/// `etcdserver: too many requests`.
pub(crate) const PENDING_MAX: usize = 16384;

/// TTL in seconds; 0 if there is no such lease.
type RenewResult = Result<i64, ProposeError>;

struct RenewRequest {
    id: i64,
    result_tx: oneshot::Sender<RenewResult>,
}

/// Renews leases in batches. Clones share the batches.
#[derive(Clone)]
pub(crate) struct LeaseRenewer {
    queue: mpsc::Sender<RenewRequest>,
}

impl LeaseRenewer {
    /// Starts the task that sends the batches. Must be called inside a tokio runtime.
    pub(crate) fn start(router: LeaseRouter, proposer: Proposer) -> LeaseRenewer {
        let (queue, receiver) = mpsc::channel(PENDING_MAX);
        kv_process::spawn(run_batches(router, proposer, receiver));
        LeaseRenewer { queue }
    }

    /// Restarts the lease's TTL and returns it in seconds, or 0 if there is no such lease.
    ///
    /// # Errors
    /// See [`ProposeError`]. If the outcome is unknown, the lease may have been renewed.
    pub(crate) async fn renew(&self, id: i64) -> Result<i64, ProposeError> {
        let (result_tx, result_rx) = oneshot::channel();
        self.queue
            .try_send(RenewRequest { id, result_tx })
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::TooManyRequests,
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
            })?;
        result_rx.await.unwrap_or(Err(ProposeError::Stopped))
    }
}

async fn run_batches(
    router: LeaseRouter,
    proposer: Proposer,
    mut queue: mpsc::Receiver<RenewRequest>,
) {
    let mut batch = Vec::new();
    while recv_batch(&mut queue, &mut batch, REQUEST_IDS_MAX).await {
        // Renewals whose callers are gone are dropped.
        batch.retain(|request| !request.result_tx.is_closed());
        // Each lease is renewed only once, even if several callers wait for it.
        let mut ids: Vec<i64> = batch.iter().map(|request| request.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if ids.is_empty() {
            continue;
        }

        let result = renew_batch(&router, &proposer, &ids).await;
        for RenewRequest { id, result_tx } in batch.drain(..) {
            let ttl_s = match &result {
                Ok(ttls_s) => Ok(ttls_s.get(&id).copied().unwrap_or(0)),
                Err(error) => Err(*error),
            };
            // The caller may be gone.
            let _ = result_tx.send(ttl_s);
        }
    }
}

/// Returns the TTLs by ID.
async fn renew_batch(
    router: &LeaseRouter,
    proposer: &Proposer,
    ids: &[i64],
) -> Result<BTreeMap<i64, i64>, ProposeError> {
    let deadline = router.deadline();
    let leader_ttls_s = router
        .send_to_leader(LeaseOperation::Renew, ids, deadline)
        .await;
    let leader_ttls_s = leader_ttls_s.map_err(|error| match error {
        ReadBarrierError::NoLeader => ProposeError::NoLeader,
        ReadBarrierError::TooManyRequests => ProposeError::TooManyRequests,
        ReadBarrierError::TimedOut => ProposeError::TimedOut,
        ReadBarrierError::Stopped => ProposeError::Stopped,
    })?;

    let mut ttls_s = BTreeMap::new();
    let mut deferred_ids = Vec::new();
    for (&id, ttl_s) in ids.iter().zip(leader_ttls_s) {
        // `None` means that the leader has deferred the renewal to the log.
        match ttl_s {
            Some(ttl_s) => {
                ttls_s.insert(id, ttl_s.cast_signed());
            }
            None => deferred_ids.push(id),
        }
    }

    if !deferred_ids.is_empty() {
        let has_renewed_some = !ttls_s.is_empty();
        match renew_in_log(proposer, deferred_ids, deadline).await {
            Ok(logged_ttls_s) => ttls_s.extend(logged_ttls_s),
            // The leases that were not deferred have been renewed, so the batch must not be
            // reported as not executed. `LeaderLost` tells the callers that the outcome is unknown.
            Err(error) if !error.is_unknown() && has_renewed_some => {
                return Err(ProposeError::LeaderLost);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(ttls_s)
}

async fn renew_in_log(
    proposer: &Proposer,
    ids: Vec<i64>,
    deadline: Instant,
) -> Result<BTreeMap<i64, i64>, ProposeError> {
    // The callers' permissions were checked when their requests arrived.
    let command = Command::LeaseRenew(LeaseRenew {
        ids: ids.clone(),
        // The leader sets the time.
        now_ms: 0,
    });
    let Outcome { result, .. } = proposer
        .propose(&command.by(Caller::Node), deadline)
        .await?;

    match result {
        Ok(Response::LeaseRenew { ttls_s }) if ttls_s.len() == ids.len() => {
            Ok(ids.into_iter().zip(ttls_s).collect())
        }
        // Possible if the leader runs another version. `ConnectionLost` tells the callers that the
        // outcome is unknown.
        result => {
            tracing::error!(?result, "unexpected response to a lease renewal");
            Err(ProposeError::ConnectionLost)
        }
    }
}
