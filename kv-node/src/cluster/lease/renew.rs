//! Renews leases for the clients of this node, so that no renewal waits for another lease.
//!
//! A renewal takes up to three steps, and most end after the first:
//!
//! 1. The leader renews the lease in its memory.
//! 2. If it cannot, it writes the renewal to the log, which needs the disks of a quorum.
//! 3. If the lease is gone or the cluster is a standby, this node applies as much as the leader
//!    had, which needs its own disk. A client that learns here that its lease is gone must not
//!    find its keys here.
//!
//! The first two steps are done in batches, each with its own queue. A batch lasts for one step,
//! so a renewal shares it only with others that wait for the same thing.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc, oneshot},
    time::timeout,
};

use super::{
    keeper::{LeaseOperation, Renewal},
    route::{LeaseRouter, REQUEST_IDS_MAX},
};
use crate::{
    consensus::read_index::ReadBarrierError, format::types::ProposeError,
    runtime::batch::recv_batch,
};

/// Maximum number of renewals that wait for the first step on one node, and of those that wait for
/// a later one. Further ones get `etcdserver: too many requests`.
const PENDING_MAX: usize = 16384;
/// Maximum time for which a batch blocks the next one. A leader postpones the expiry of a lease
/// when its renewal arrives, so renewals must reach it even while it is slow to answer.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(100);

/// Renews leases. Clones share the batches.
#[derive(Clone)]
pub(crate) struct LeaseRenewer {
    router: LeaseRouter,
    in_memory: Batcher,
    in_log: Batcher,
    first_step_permits: Arc<Semaphore>,
    /// Separate, so that renewals that wait for a stalled disk cannot crowd out the others.
    later_step_permits: Arc<Semaphore>,
}

impl LeaseRenewer {
    /// Starts the tasks that send the batches. Must be called inside a tokio runtime.
    pub(crate) fn start(router: LeaseRouter) -> LeaseRenewer {
        LeaseRenewer {
            in_memory: Batcher::start(router.clone(), LeaseOperation::Renew),
            in_log: Batcher::start(router.clone(), LeaseOperation::RenewInLog),
            first_step_permits: Arc::new(Semaphore::new(PENDING_MAX)),
            later_step_permits: Arc::new(Semaphore::new(PENDING_MAX)),
            router,
        }
    }

    /// Restarts the lease's TTL and returns it in seconds, or 0 if there is no such lease.
    ///
    /// # Errors
    /// See [`ProposeError`]. If the outcome is unknown, the lease may have been renewed.
    pub(crate) async fn renew(&self, id: i64) -> Result<i64, ProposeError> {
        let deadline = self.router.deadline();
        let permit = try_acquire(&self.first_step_permits)?;
        let mut renewal = self.in_memory.renew(id).await?;
        drop(permit);
        if let Renewal::Final { ttl_s } = renewal {
            return Ok(ttl_s);
        }

        let _permit = try_acquire(&self.later_step_permits)?;
        if renewal == Renewal::Deferred {
            renewal = self.in_log.renew(id).await?;
        }

        match renewal {
            Renewal::Final { ttl_s } => Ok(ttl_s),
            Renewal::OnceApplied { ttl_s, index } => {
                let applied = self.router.wait_until_applied(index, deadline).await;
                applied.map_err(to_propose_error)?;
                Ok(ttl_s)
            }
            // The log has no result for the lease. This error says that the outcome is unknown.
            Renewal::Deferred => Err(ProposeError::ConnectionLost),
        }
    }
}

fn try_acquire(permits: &Semaphore) -> Result<SemaphorePermit<'_>, ProposeError> {
    permits
        .try_acquire()
        .map_err(|_| ProposeError::TooManyRequests)
}

struct RenewRequest {
    id: i64,
    result_tx: oneshot::Sender<Result<Renewal, ProposeError>>,
}

/// Sends all renewals that wait for one operation to the leader together.
#[derive(Clone)]
struct Batcher {
    queue: mpsc::Sender<RenewRequest>,
}

impl Batcher {
    fn start(router: LeaseRouter, operation: LeaseOperation) -> Batcher {
        let (queue, receiver) = mpsc::channel(PENDING_MAX);
        kv_process::spawn(run_batches(router, operation, receiver));
        Batcher { queue }
    }

    async fn renew(&self, id: i64) -> Result<Renewal, ProposeError> {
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
    operation: LeaseOperation,
    mut queue: mpsc::Receiver<RenewRequest>,
) {
    let mut batch = Vec::new();
    while recv_batch(&mut queue, &mut batch, REQUEST_IDS_MAX).await {
        // Renewals whose callers are gone are dropped.
        batch.retain(|request| !request.result_tx.is_closed());
        if batch.is_empty() {
            continue;
        }

        let requests = std::mem::take(&mut batch);
        let mut sending = Box::pin(send_batch(router.clone(), operation, requests));
        test_only_bug!("renewal-waits-for-other-leases" => { sending.await; continue });
        if timeout(BATCH_WAIT_MAX, &mut sending).await.is_err() {
            kv_process::spawn(sending);
        }
    }
}

async fn send_batch(router: LeaseRouter, operation: LeaseOperation, batch: Vec<RenewRequest>) {
    // Each lease is renewed only once, even if several callers wait for it.
    let mut ids: Vec<i64> = batch.iter().map(|request| request.id).collect();
    ids.sort_unstable();
    ids.dedup();

    let deadline = router.deadline();
    let response = router.send_to_leader(operation, &ids, deadline).await;
    test_only_bug!("renewal-waits-for-other-leases" => apply_deferred_here(&router, &ids, &response).await);

    for RenewRequest { id, result_tx } in batch {
        let result = match &response {
            Ok(response) => Ok(response.renewal(ids.partition_point(|other| *other < id))),
            Err(error) => Err(to_propose_error(*error)),
        };
        // The caller may be gone.
        let _ = result_tx.send(result);
    }
}

/// A deliberate bug: the whole batch waits for this node's disk if one lease needs the log.
#[cfg(feature = "planted")]
async fn apply_deferred_here(
    router: &LeaseRouter,
    ids: &[i64],
    response: &Result<super::keeper::LeaseResponse, ReadBarrierError>,
) {
    if let Ok(response) = response
        && response.values.contains(&None)
    {
        let (index, deadline) = (response.applied_index, router.deadline());
        let _ = router.wait_until_applied(index, deadline).await;
        let _ = router.keeper().renew_in_log(ids, deadline).await;
    }
}

fn to_propose_error(error: ReadBarrierError) -> ProposeError {
    match error {
        ReadBarrierError::NoLeader => ProposeError::NoLeader,
        ReadBarrierError::TooManyRequests => ProposeError::TooManyRequests,
        ReadBarrierError::TimedOut => ProposeError::TimedOut,
        ReadBarrierError::Stopped => ProposeError::Stopped,
    }
}
