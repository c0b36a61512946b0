//! Notices that a backend has stalled in the body of a response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::request::replay::ReplayBuffer;

/// Measures how long the balancer has waited for the next part of a body. The time in which the
/// client does not read does not count.
#[derive(Debug)]
pub(super) struct StallTimer {
    pub timeout: Duration,
    /// Created on the first wait, which most responses do not have.
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
}

impl StallTimer {
    pub(super) fn new(timeout: Duration) -> StallTimer {
        StallTimer {
            timeout,
            timer: None,
            is_waiting: false,
        }
    }

    pub(super) fn record_progress(&mut self) {
        self.is_waiting = false;
    }

    /// Call this while the backend has nothing to send. It is ready once neither the response nor
    /// the `request` has made progress within the timeout.
    pub(super) fn poll_expired(
        &mut self,
        cx: &mut Context<'_>,
        request: &ReplayBuffer,
    ) -> Poll<()> {
        let timeout = self.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        if !std::mem::replace(&mut self.is_waiting, true) {
            timer.as_mut().reset(Instant::now() + timeout);
        }

        loop {
            ready!(timer.as_mut().poll(cx));
            let upload_deadline = request.last_read_at().map(|at| at + timeout);
            match upload_deadline.filter(|deadline| *deadline > timer.deadline()) {
                Some(deadline) => timer.as_mut().reset(deadline),
                None => return Poll::Ready(()),
            }
        }
    }
}
