//! Batches lease renewals: all that are waiting on a node go into one command.
//!
//! A renewal is written to the log, so the next leader knows about it. While one command is in progress, new renewals
//! are collected for the next one. Thousands of leases therefore need only a few commands per second.

use std::collections::BTreeMap;

use kv_core::{Caller, Command, LeaseRenew, Outcome, Response};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Duration, Instant},
};

use crate::{consensus::write::propose::Proposer, format::types::ProposeError, runtime::batch::gather};

/// Maximum number of renewals waiting on one node. Further ones get `etcdserver: too many requests`.
pub(crate) const PENDING_MAX: usize = 16384;
/// Maximum number of leases in one command.
const IDS_MAX: usize = 4096;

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
    /// Starts the task that proposes the batches, each with this `timeout`. Must be called inside a tokio runtime.
    pub(crate) fn start(proposer: Proposer, timeout: Duration) -> Renewer {
        let (queue, waiting) = mpsc::channel(PENDING_MAX);
        kv_process::spawn(run(proposer, timeout, waiting));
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

async fn run(proposer: Proposer, timeout: Duration, mut queue: mpsc::Receiver<RenewRequest>) {
    let mut round = Vec::new();
    while gather(&mut queue, &mut round, IDS_MAX).await {
        // Renewals whose callers are gone are dropped.
        round.retain(|waiting| !waiting.answer.is_closed());
        // Each lease is renewed only once, even if several callers wait for it.
        let mut ids: Vec<i64> = round.iter().map(|waiting| waiting.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if ids.is_empty() {
            continue;
        }
        let renewed = renew(&proposer, ids, timeout).await;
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

async fn renew(
    proposer: &Proposer,
    ids: Vec<i64>,
    timeout: Duration,
) -> Result<BTreeMap<i64, i64>, ProposeError> {
    // The callers' permissions were checked when their requests arrived.
    let command = Command::LeaseRenew(LeaseRenew {
        ids: ids.clone(),
        now_ms: 0,
    });
    let Outcome { result, .. } = proposer
        .propose(&command.by(Caller::Node), Instant::now() + timeout)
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
