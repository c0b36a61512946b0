//! Accepts connections, and drains them on shutdown.
//!
//! `kv_serve` limits connections, requests and idle times per client. `body` limits request bodies.

use axum::Router;
use futures::future::join_all;
use http::Request;
use hyper::body::Incoming;
use kv_serve::{Clients, FileBudget, Port, Security, Sender as ClientIdentity, Timing, bind_host};
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tower::Service;

/// Maximum number of connections, if the system allows enough open files. Idle ones are closed to
/// make room for new ones.
const CONNECTIONS_MAX: usize = 2048;
/// Open files reserved for connections to the store.
const RESERVED_FILES: usize = 64;
/// Maximum number of concurrent requests. Each open page has one, and a single client, such as the
/// balancer, can use at most half of them.
const REQUESTS_MAX: usize = 2 * CONNECTIONS_MAX;
/// The HTTP/2 flow-control window: how much of a request a client can send before the app reads it.
const WINDOW_BYTES: u32 = 64 << 10;
/// Time that requests in flight have to finish on shutdown: longer than registering a name in the
/// store can take.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The address could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process uses the port.
    #[error("cannot listen on {address}: the port is in use; choose another with --listen")]
    Taken {
        /// The requested address.
        address: String,
    },
    /// Anything else.
    #[error("cannot listen on {address}: {source}; choose another address with --listen")]
    Other {
        /// The requested address.
        address: String,
        /// The error returned by the system.
        source: io::Error,
    },
}

/// A bound port, ready to serve.
pub struct Server {
    /// One for each address of the host, and at least one.
    listeners: Vec<TcpListener>,
}

impl Server {
    /// Binds `address`, in the form `host:port`. With port 0, the system chooses a free one.
    ///
    /// # Errors
    /// [`BindError`]
    pub async fn bind(address: &str) -> Result<Server, BindError> {
        match bind_host(address).await {
            Ok(listeners) => Ok(Server { listeners }),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(BindError::Taken {
                address: address.to_owned(),
            }),
            Err(source) => Err(BindError::Other {
                address: address.to_owned(),
                source,
            }),
        }
    }

    /// The address that was bound.
    ///
    /// # Errors
    /// The error returned by the system.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listeners[0].local_addr()
    }

    /// Serves until `shutdown` resolves. Then stops accepting connections, lets requests in flight
    /// finish, and returns after `DRAIN_TIMEOUT` at the latest.
    pub async fn serve(self, router: Router, shutdown: impl Future<Output = ()> + Send) {
        // Each connection needs one open file, so the system's limit can lower the maximum.
        let budget = FileBudget {
            connections_max: CONNECTIONS_MAX,
            per_connection: 1,
            reserved: RESERVED_FILES,
        };
        let open_files_max = kv_serve::raise_open_files();
        let connections_max = budget.connection_limit(open_files_max);

        let stop = CancellationToken::new();
        let port = Port {
            security: Security::Plain,
            clients: Clients::new(connections_max, REQUESTS_MAX),
            timing: Timing::default(),
            window_bytes: WINDOW_BYTES,
            stop: stop.clone(),
            drain_timeout: DRAIN_TIMEOUT,
        };

        let make_service = move |_client: ClientIdentity| {
            let router = router.clone();
            move |request: Request<Incoming>| {
                let response = router.clone().call(request);
                async move {
                    // The router's error type is `Infallible`.
                    let Ok(response) = response.await;
                    response
                }
            }
        };

        let stop_on_shutdown = async {
            shutdown.await;
            stop.cancel();
        };
        let servers = self
            .listeners
            .into_iter()
            .map(|listener| port.clone().serve(listener, make_service.clone()));
        tokio::join!(join_all(servers), stop_on_shutdown);
    }
}
