//! Aborts responses that clients do not read.
//!
//! While a client reads nothing, hyper does not poll the body of the response, so the body cannot
//! abort it. This module therefore wraps the task that sends the response, and ends that task when
//! the memory reservation of the response (an [`Allocation`]) is evicted from its pool for being
//! stalled.

use std::{cell::RefCell, pin::pin, sync::Arc, task::Poll};

use kv_process::panics::contain_panics;

use crate::fair_pool::{Allocation, ReservationState};

tokio::task_local! {
    /// The reservation of the response that this task is sending.
    static CURRENT_RESERVATION: RefCell<Option<Arc<ReservationState>>>;
}

/// Makes the current response end together with this reservation: it is aborted if the reservation
/// is evicted. Call it from the body of the response when it is polled. HTTP/2 clients receive a
/// reset of the stream (CANCEL); for others the connection is closed.
pub fn abort_response_on_eviction(reservation: &Allocation) {
    // Outside a server there is nothing to abort.
    let _ = CURRENT_RESERVATION
        .try_with(|current| *current.borrow_mut() = Some(reservation.state.clone()));
}

/// Runs a future that sends responses. `None` if it was aborted.
pub(crate) async fn run_until_evicted<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let abortable = std::future::poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Some(output));
        }
        CURRENT_RESERVATION.with(|current| match &*current.borrow() {
            Some(reservation) => reservation.poll_evicted(context).map(|()| None),
            None => Poll::Pending,
        })
    });

    CURRENT_RESERVATION
        .scope(RefCell::default(), abortable)
        .await
}

/// Runs the streams of HTTP/2 connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamExecutor;

impl<F> hyper::rt::Executor<F> for StreamExecutor
where
    F: Future<Output: Send> + Send + 'static,
{
    fn execute(&self, stream: F) {
        // A panic ends only this stream, and not the process.
        tokio::spawn(contain_panics(run_until_evicted(stream)));
    }
}
