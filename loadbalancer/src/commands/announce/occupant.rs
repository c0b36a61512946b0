//! Notices that another server has the port of the command.
//!
//! That server would pass the health check, and receive the requests for this service. It may also
//! be a previous instance that is about to stop, so the command is started anyway.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::sleep;

use super::sockets::SocketTable;
use crate::upstream::seed::Seed;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A server that passed the health check before the command was started.
pub(super) struct Occupant<'a> {
    endpoint: &'a Seed,
    /// The sockets that listened on the port at that time.
    listeners: BTreeSet<String>,
}

impl Occupant<'_> {
    pub(super) async fn at(endpoint: &Seed) -> Occupant<'_> {
        let address = endpoint.url();
        tracing::warn!(
            "not announced yet, because another server already answers at {address}: choose a free \
             port, or leave out the command to announce that server"
        );

        let listeners = SocketTable::read().await.listeners(endpoint.port);
        Occupant {
            endpoint,
            listeners,
        }
    }

    /// Waits until the server has closed the port, or a new socket listens on it. Servers with
    /// `SO_REUSEPORT` share a port with their previous instance.
    pub(super) async fn wait_until_replaced(self) {
        let Seed { host, port, .. } = self.endpoint;
        loop {
            let listeners = SocketTable::read().await.listeners(*port);
            let has_new_listener = !listeners.is_subset(&self.listeners);
            if has_new_listener || TcpStream::connect((host.as_str(), *port)).await.is_err() {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
