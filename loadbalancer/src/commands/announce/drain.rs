//! Waits until an instance that has been withdrawn has answered its requests.
//!
//! Requests do not pass through this process, and many servers drop theirs on SIGTERM. But a
//! balancer closes its connections to a withdrawn instance once they are idle, and Linux lists the
//! connections of a port.
//!
//! A fixed pause would be too short for slow requests, or delay every restart.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::sockets::SocketTable;

/// Time for the balancers to learn of the withdrawal. It usually takes them milliseconds.
const PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// Interval between polls of the connections.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until `port` has no connections, but no longer than `limit`. If the connections cannot be
/// counted, it waits for the whole `limit`.
pub(super) async fn wait(port: u16, limit: Duration) {
    tracing::info!("waiting up to {limit:?} for requests to finish; a second signal skips this");

    let mut open_connections = None;
    let drained = async {
        sleep(PROPAGATION_DELAY).await;
        loop {
            let previous = open_connections;
            open_connections = SocketTable::read().await.count_connections(port);
            // Require two consecutive counts of zero, because the kernel's list can omit a socket
            // while others are opened or closed.
            if (previous, open_connections) == (Some(0), Some(0)) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    if timeout(limit, drained).await.is_err()
        && let Some(open @ 1..) = open_connections
    {
        tracing::info!(
            open,
            "some connections are still open after --drain-timeout"
        );
    }
}
