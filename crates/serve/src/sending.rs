//! Aborts responses that clients do not read.
//!
//! While a client reads nothing, hyper does not poll the body of the response, so the body cannot
//! abort it. The task that sends the response can. It runs here.

use std::{cell::RefCell, pin::pin, sync::Arc, task::Poll};

use kv_process::panics::contained;

use crate::fair_pool::{Place, Seat};

tokio::task_local! {
    /// The fair pool reservation of the response that this task is sending.
    static STANDS_AT: RefCell<Option<Arc<Seat>>>;
}

/// Aborts a response if this reservation is evicted. Call it from the body of the response when it
/// is polled. HTTP/2 clients receive a reset of the stream (CANCEL); for others the connection is
/// closed.
pub fn ends_with(place: &Place) {
    // Outside a server there is nothing to abort.
    let _ = STANDS_AT.try_with(|stands_at| *stands_at.borrow_mut() = Some(place.seat.clone()));
}

/// Runs a future that sends responses. `None` if it was aborted.
pub(crate) async fn send<F: Future>(sending: F) -> Option<F::Output> {
    let mut sending = pin!(sending);
    let watched = std::future::poll_fn(|context| {
        if let Poll::Ready(done) = sending.as_mut().poll(context) {
            return Poll::Ready(Some(done));
        }
        STANDS_AT.with(|stands_at| match &*stands_at.borrow() {
            Some(seat) => seat.poll_lost(context).map(|()| None),
            None => Poll::Pending,
        })
    });
    STANDS_AT.scope(RefCell::default(), watched).await
}

/// Runs the streams of HTTP/2 connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Streams;

impl<F> hyper::rt::Executor<F> for Streams
where
    F: Future<Output: Send> + Send + 'static,
{
    fn execute(&self, stream: F) {
        tokio::spawn(contained(send(stream)));
    }
}
