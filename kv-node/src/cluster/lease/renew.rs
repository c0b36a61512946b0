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
    keeper::Question,
    route::{IDS_MAX, Route},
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
type Renewed = Result<i64, ProposeError>;

struct RenewRequest {
    id: i64,
    answer: oneshot::Sender<Renewed>,
}

/// Renews leases in batches. Clones share the batches.
#[derive(Clone)]
pub(crate) struct Renewer {
    queue: mpsc::Sender<RenewRequest>,
}

impl Renewer {
    /// Starts the task that sends the batches. Must be called inside a tokio runtime.
    pub(crate) fn start(route: Route, proposer: Proposer) -> Renewer {
        let (queue, waiting) = mpsc::channel(PENDING_MAX);
        kv_process::spawn(run(route, proposer, waiting));
        Renewer { queue }
    }

    /// Restarts the lease's TTL and returns it in seconds, or 0 if there is no such lease.
    ///
    /// # Errors
    /// See [`ProposeError`]. If the outcome is unknown, the lease may have been renewed.
    pub(crate) async fn renew(&self, id: i64) -> Result<i64, ProposeError> {
        let (answer, renewed) = oneshot::channel();
        self.queue
            .try_send(RenewRequest { id, answer })
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => ProposeError::TooManyRequests,
                mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
            })?;
        renewed.await.unwrap_or(Err(ProposeError::Stopped))
    }
}

async fn run(route: Route, proposer: Proposer, mut queue: mpsc::Receiver<RenewRequest>) {
    let mut round = Vec::new();
    while recv_batch(&mut queue, &mut round, IDS_MAX).await {
        // Renewals whose callers are gone are dropped.
        round.retain(|waiting| !waiting.answer.is_closed());
        // Each lease is renewed only once, even if several callers wait for it.
        let mut ids: Vec<i64> = round.iter().map(|waiting| waiting.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if ids.is_empty() {
            continue;
        }
        let renewed = renew(&route, &proposer, &ids).await;
        for RenewRequest { id, answer } in round.drain(..) {
            let ttl_s = match &renewed {
                Ok(ttls_s) => Ok(ttls_s.get(&id).copied().unwrap_or(0)),
                Err(error) => Err(*error),
            };
            // The caller may be gone.
            let _ = answer.send(ttl_s);
        }
    }
}

/// Returns the TTLs by ID.
async fn renew(
    route: &Route,
    proposer: &Proposer,
    ids: &[i64],
) -> Result<BTreeMap<i64, i64>, ProposeError> {
    let deadline = route.deadline();
    let told = route.ask(Question::Renew, ids, deadline).await;
    let told = told.map_err(|error| match error {
        ReadBarrierError::NoLeader => ProposeError::NoLeader,
        ReadBarrierError::TooManyRequests => ProposeError::TooManyRequests,
        ReadBarrierError::TimedOut => ProposeError::TimedOut,
        ReadBarrierError::Stopped => ProposeError::Stopped,
    })?;
    let mut ttls_s = BTreeMap::new();
    let mut rest = Vec::new();
    for (&id, ttl_s) in ids.iter().zip(told) {
        match ttl_s {
            Some(ttl_s) => ttls_s.extend([(id, ttl_s.cast_signed())]),
            None => rest.push(id),
        }
    }
    if !rest.is_empty() {
        match renew_in_log(proposer, rest, deadline).await {
            Ok(logged) => ttls_s.extend(logged),
            // The others were renewed, so the batch must not be reported as not executed.
            Err(error) if !error.is_unknown() && !ttls_s.is_empty() => {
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
        now_ms: 0,
    });
    let Outcome { result, .. } = proposer
        .propose(&command.by(Caller::Node), deadline)
        .await?;
    match result {
        Ok(Response::LeaseRenew { ttls_s }) if ttls_s.len() == ids.len() => {
            Ok(ids.into_iter().zip(ttls_s).collect())
        }
        // Possible if the leader runs another version.
        result => {
            tracing::error!(?result, "unexpected response to a lease renewal");
            Err(ProposeError::ConnectionLost)
        }
    }
}
