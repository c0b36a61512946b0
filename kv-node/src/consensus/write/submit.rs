//! Submits proposals to this node's own Raft, in batches.
//!
//! A batch costs openraft, the log's sync, each follower and the state machine about as much as a
//! single proposal. So while some proposals are in progress, new ones are collected for the next
//! batch. If none are in progress, a proposal is submitted immediately.

use std::{sync::Arc, time::Duration};

use futures::{Stream, StreamExt};
use openraft::{
    errors::{ClientWriteError, Fatal},
    impls::ProgressResponder,
    raft::{WriteOption, WriteResult},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::propose::PENDING_MAX;
use crate::{
    consensus::raft::{Raft, closing},
    format::types::{EntryOutcome, Proposal, TypeConfig},
    runtime::batch::{OverlapDetector, fill_batch},
};

/// Maximum number of proposals in one batch.
const BATCH_PROPOSALS_MAX: usize = 512;
/// Maximum number of batches in progress: one is being made durable while the next one is being
/// submitted.
const CONCURRENT_BATCHES_MAX: usize = 2;
/// Maximum time for which a batch blocks the next one. Without a quorum, no batch would ever
/// finish, and the proposals behind it must be refused instead of waiting.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(50);

/// Why Raft returned no result.
#[derive(Debug)]
pub(crate) enum SubmitError {
    /// This node does not lead, or has no quorum: nothing was appended.
    NotLeader,
    /// This node is stopping: nothing was appended.
    Stopped,
    /// The entry was appended, but its outcome is unknown.
    OutcomeUnknown,
}

struct SubmitRequest {
    proposal: Proposal,
    responder: oneshot::Sender<Result<EntryOutcome, SubmitError>>,
}

/// Submits proposals. Clones share the queue.
#[derive(Clone)]
pub(crate) struct Submitter {
    raft: Raft,
    queue: mpsc::Sender<SubmitRequest>,
}

impl Submitter {
    /// Starts the task that creates the batches. Must be called inside a tokio runtime.
    pub(crate) fn start(raft: Raft) -> Submitter {
        // Each proposal holds one of `PENDING_MAX` permits, so the queue has room for all of them.
        let (queue, receiver) = mpsc::channel(PENDING_MAX);
        kv_process::spawn(run_batcher(raft.clone(), receiver));
        Submitter { raft, queue }
    }

    /// Appends a proposal to the log and waits until it is applied. If the caller stops waiting,
    /// the outcome is unknown.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub(crate) async fn submit(&self, proposal: Proposal) -> Result<EntryOutcome, SubmitError> {
        let (responder, result) = oneshot::channel();
        self.queue
            .send(SubmitRequest {
                proposal,
                responder,
            })
            .await
            .map_err(|_| SubmitError::Stopped)?;
        result.await.unwrap_or(Err(SubmitError::OutcomeUnknown))
    }

    /// Like [`Submitter::submit`], but only if this node leads in the given term, and without
    /// batching.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub(crate) async fn submit_in_term(
        &self,
        proposal: Proposal,
        term: u64,
    ) -> Result<EntryOutcome, SubmitError> {
        let (responder, result) = ProgressResponder::complete_only();
        let write = self
            .raft
            .write(proposal)
            .with_leader(term)
            .responder(responder);
        let Some(Ok(())) = closing::run_until_shutdown(&self.raft, write.into_future()).await
        else {
            return Err(SubmitError::Stopped);
        };

        match result.await {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(error)) => Err(to_submit_error(&error)),
            Err(_) => Err(SubmitError::OutcomeUnknown),
        }
    }
}

async fn run_batcher(raft: Raft, mut queue: mpsc::Receiver<SubmitRequest>) {
    let permits = Arc::new(Semaphore::new(CONCURRENT_BATCHES_MAX));
    let mut batch = Vec::new();
    let mut overlap = OverlapDetector::default();

    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };
        if queue.recv_many(&mut batch, BATCH_PROPOSALS_MAX).await == 0 {
            return;
        }

        // If requests have been concurrent lately, yield so that more can join this batch. It holds
        // one permit, so any other that is taken belongs to a batch in progress.
        let is_busy = permits.available_permits() < CONCURRENT_BATCHES_MAX - 1;
        overlap.yield_if_overlapping(is_busy).await;
        fill_batch(&mut queue, &mut batch, BATCH_PROPOSALS_MAX);
        overlap.record_batch(batch.len());

        // Proposals whose callers have stopped waiting are not submitted.
        batch.retain(|request| !request.responder.is_closed());
        tokio::spawn(submit_batch(
            raft.clone(),
            std::mem::take(&mut batch),
            permit,
        ));
    }
}

async fn submit_batch(raft: Raft, batch: Vec<SubmitRequest>, permit: OwnedSemaphorePermit) {
    let (proposals, responders): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|request| (request.proposal, request.responder))
        .unzip();

    let Some(Ok(results)) = closing::run_until_shutdown(
        &raft,
        raft.client_write_many(proposals, WriteOption::default()),
    )
    .await
    else {
        for responder in responders {
            // The caller may have timed out.
            let _ = responder.send(Err(SubmitError::Stopped));
        }
        return;
    };

    let delivery = deliver_results(results, responders);
    tokio::pin!(delivery);
    if tokio::time::timeout(BATCH_WAIT_MAX, &mut delivery)
        .await
        .is_err()
    {
        // Let the next batch start, although this one has not finished.
        drop(permit);
        delivery.await;
    }
}

/// Returns the results to the callers. If Raft stops, the results end early, and the remaining
/// outcomes are unknown.
async fn deliver_results<S>(
    results: S,
    responders: Vec<oneshot::Sender<Result<EntryOutcome, SubmitError>>>,
) where
    S: Stream<Item = Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>>,
{
    let results = results.fuse();
    tokio::pin!(results);

    for responder in responders {
        let result = match results.next().await {
            Some(Ok(result)) => to_outcome(result),
            Some(Err(_)) | None => Err(SubmitError::OutcomeUnknown),
        };
        // The caller may have timed out.
        let _ = responder.send(result);
    }
}

fn to_outcome(result: WriteResult<TypeConfig>) -> Result<EntryOutcome, SubmitError> {
    match result {
        Ok(response) => Ok(response.response),
        Err(error) => Err(to_submit_error(&error)),
    }
}

fn to_submit_error(error: &ClientWriteError<TypeConfig>) -> SubmitError {
    match error {
        ClientWriteError::ForwardToLeader(_) => SubmitError::NotLeader,
        _ => SubmitError::OutcomeUnknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn remaining_outcomes_are_unknown_when_raft_stops() {
        let empty_results = futures::stream::unfold((), |()| std::future::ready(None));
        let (responders, results): (Vec<_>, Vec<_>) = (0..2).map(|_| oneshot::channel()).unzip();
        deliver_results(empty_results, responders).await;
        for result in results {
            assert!(matches!(result.await, Ok(Err(SubmitError::OutcomeUnknown))));
        }
    }
}
