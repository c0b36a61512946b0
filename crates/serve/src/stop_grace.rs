//! Lets requests that are already on their way arrive after a port has stopped.
//!
//! A client whose connection closes under a request cannot know whether the request was read, so
//! it cannot repeat a write. HTTP/2 avoids that with GOAWAY. New connections and those of HTTP/1.1
//! have no such signal, so they stay open for a short grace period. A response in that period has
//! `Connection: close`, which tells the client to send its next request elsewhere.

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::clients::Connection;

/// The time for each step before a connection's first request, such as the TLS handshake.
const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);
/// The time for a further request. It is short, because every idle connection delays the stop by
/// that much.
const NEXT_REQUEST_GRACE: Duration = Duration::from_millis(250);
/// The same if another process serves the port already.
const NEXT_REQUEST_GRACE_WITH_SUCCESSOR: Duration = Duration::from_secs(15);

/// The grace periods of a port.
#[derive(Clone, Copy)]
pub(crate) struct StopGrace<'a> {
    pub stop: &'a CancellationToken,
    pub drain_timeout: Duration,
}

impl StopGrace<'_> {
    /// Runs a step that precedes a connection's first request. `None` if the port has stopped and
    /// the grace period is over.
    pub(crate) async fn run_before_first_request<F: Future>(self, step: F) -> Option<F::Output> {
        let expiry = async {
            self.stop.cancelled().await;
            sleep(self.limit(FIRST_REQUEST_GRACE)).await;
        };
        tokio::select! {
            biased;
            output = step => Some(output),
            () = expiry => None,
        }
    }

    /// Resolves once the port has stopped, and an HTTP/1.1 connection has had time to send one more
    /// request after its last response.
    pub(crate) async fn wait_for_last_request(self, connection: &Connection) {
        self.stop.cancelled().await;
        connection.mark_closing();
        let grace = if connection.has_successor() {
            NEXT_REQUEST_GRACE_WITH_SUCCESSOR
        } else {
            NEXT_REQUEST_GRACE
        };

        loop {
            let was_idle = !connection.has_requests();
            sleep(self.limit(grace)).await;
            if was_idle {
                return;
            }
        }
    }

    /// Shortens a grace period, so that idle connections never use up the drain timeout.
    fn limit(self, grace: Duration) -> Duration {
        grace.min(self.drain_timeout / 4)
    }
}
