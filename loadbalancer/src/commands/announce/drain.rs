//! Waits until an instance that has been withdrawn has answered its requests.
//!
//! Requests do not pass through this process, and many servers drop theirs on SIGTERM. But a
//! balancer closes its connections to a withdrawn instance once they are idle, and Linux lists the
//! connections of a port.
//!
//! A fixed pause would be too short for slow requests, or delay every restart.
//!
//! An instance is withdrawn by deleting its announcement.

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// Time for the balancers to learn of the withdrawal. It usually takes them milliseconds.
const PROPAGATION_DELAY: Duration = Duration::from_secs(1);
/// Interval between polls of the connections.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The states of sockets, as in the kernel's `tcp_states.h`.
const ESTABLISHED: &str = "01";
const SYN_RECV: &str = "03";
const LISTEN: &str = "0A";

/// Waits until `port` has no connections, but no longer than `limit`. If the connections cannot be
/// counted, it waits for the whole `limit`.
pub(super) async fn wait(port: u16, limit: Duration) {
    tracing::info!("waiting up to {limit:?} for requests to finish; a second signal skips this");

    let mut open_connections = None;
    let drained = async {
        sleep(PROPAGATION_DELAY).await;
        loop {
            let previous = open_connections;
            open_connections = count_connections(&read_socket_table().await, port);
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

/// The TCP sockets of this network namespace, one per line. Empty on other systems than Linux.
async fn read_socket_table() -> String {
    let read = |path| async move { tokio::fs::read_to_string(path).await.unwrap_or_default() };
    read("/proc/net/tcp").await + &read("/proc/net/tcp6").await
}

/// How many clients are connected to `port`. `None` if no socket listens on it, for example
/// because it is forwarded to a container.
fn count_connections(sockets: &str, port: u16) -> Option<usize> {
    let port = format!(":{port:04X}");
    let states = sockets.lines().filter_map(|line| {
        let mut columns = line.split_whitespace();
        let _index = columns.next()?;
        let local = columns.next()?;
        let _remote = columns.next()?;
        let state = columns.next()?;
        local.ends_with(&port).then_some(state)
    });
    let states: Vec<&str> = states.collect();

    let open = states
        .iter()
        .filter(|state| [ESTABLISHED, SYN_RECV].contains(state));
    states.contains(&LISTEN).then(|| open.count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_open_connections_to_the_port_count() {
        let sockets = "  sl  local_address rem_address   st tx_queue rx_queue
   0: 00000000:1F40 00000000:0000 0A 00000000:00000000
   1: 0100007F:1F40 0100007F:C350 01 00000000:00000000
   2: 0100007F:C350 0100007F:1F40 01 00000000:00000000
   3: 0100007F:1F40 0100007F:C351 06 00000000:00000000
   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 00000000:00000000";

        // The ports are hexadecimal: 1F40 is 8000, 0050 is 80, and C350 is 50000.
        assert_eq!(count_connections(sockets, 8000), Some(1));
        assert_eq!(count_connections(sockets, 80), Some(0));
        assert_eq!(count_connections(sockets, 50_000), None);
        assert_eq!(count_connections("", 80), None);
    }
}
