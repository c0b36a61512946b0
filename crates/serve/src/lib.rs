//! Serves HTTP/1.1 and HTTP/2 on a port, to clients that may be careless or hostile.
//!
//! No client can block the others. Every shared resource is limited, and there is a rule for who is
//! evicted or rejected:
//!
//! | resource | who is evicted or rejected |
//! | --- | --- |
//! | connections | the client with the most connections: first one without a request so far, then the one that has been idle for longest; never one with requests in progress; if there is none, see `overflow`. The last sixteenth is reserved for clients with few connections |
//! | concurrent requests | a client that already uses as many request slots as are still free gets an error |
//! | bytes that the service reserves in a fair pool ([`FairPool`]) | the client that holds most, beginning with its longest-stalled reservation |
//!
//! Connections without requests are closed after a while ([`Timing`]). A stalled request never
//! delays other requests on the same connection: the flow-control window of a connection is as
//! large as HTTP/2 allows, so only the windows of requests matter. A client is identified by its
//! address ([`client_of`]).

mod authority;
mod bind;
mod clients;
mod descriptors;
mod fair_pool;
mod frames;
mod http_server;
mod last_packet;
mod linger;
mod listener;
mod metric_table;
mod observer;
mod overflow;
mod percent;
mod response;
mod response_abort;
mod shutdown;
mod sniff;
mod startup_gate;
mod stop_grace;
mod upgrade;
mod write_batching;

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kv_process::panics::contain_panics;
use kv_tls::{AnyStream, PeerCertificate, ServerTls, begins_tls};
use tokio::{net::TcpStream, sync::OwnedSemaphorePermit, task::JoinSet};
use tokio_util::sync::CancellationToken;

#[cfg(any(test, feature = "fuzzing"))]
pub use authority::fuzz;
pub use bind::{bind, bind_host, bind_ipv6_only};
pub use clients::{Clients, client_of};
pub use descriptors::{FileBudget, raise_open_files};
pub use fair_pool::{Allocation, FairPool};
// `notice_disappearance` enables TCP keepalive on a socket.
pub use listener::{Listener, LocalListener, notice_disappearance};
pub use metric_table::{Handle, Metric, MetricInfo, MetricKind};
pub use observer::RejectionCallback;
pub use percent::percent_decode;
pub use response_abort::abort_response_on_eviction;
pub use shutdown::shutdown_deadline;
// A `StartupGate` holds back HTTP/2 clients until the server is ready.
use clients::Connection;
use http_server::{BoxService, HttpServer};
use last_packet::PlainStream;
use response::{BoxBody, BoxError};
pub use startup_gate::{GateAction, GatePolicy, StartupGate};
use stop_grace::StopGrace;
pub use upgrade::Upgrade;
pub use write_batching::{BatchingStream, YieldState};

/// Pause after a failed accept, for example without free file descriptors, to avoid a busy loop.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The protocol of a port.
#[derive(Clone, Debug)]
pub enum Security {
    /// HTTP without TLS.
    Plain,
    /// HTTP over TLS.
    Tls(ServerTls),
    /// HTTP with or without TLS, detected from the first byte of a connection.
    Either(ServerTls),
}

/// Timeouts for idle clients.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The timeout for the first request of a connection.
    pub first: Duration,
    /// The timeout for each further request over HTTP/1.1. An HTTP/2 connection is closed if
    /// nothing arrives for this long, not even the reply to a ping that is sent after half of the
    /// time.
    pub next: Duration,
}

impl Default for Timing {
    /// Keeps connections open for clients that poll every 10 s or every minute.
    fn default() -> Timing {
        Timing {
            first: Duration::from_secs(10),
            next: Duration::from_secs(10 * 60),
        }
    }
}

/// The settings of a port. Several ports can share the same [`Clients`].
#[derive(Clone, Debug)]
pub struct Port {
    /// The protocol.
    pub security: Security,
    /// Limits for clients.
    pub clients: Clients,
    /// Timeouts for idle clients.
    pub timing: Timing,
    /// Flow-control window of an HTTP/2 request: how many bytes the client can send before the
    /// service reads them.
    pub window_bytes: u32,
    /// Stops the port: no new connections are accepted.
    pub stop: CancellationToken,
    /// How long requests in progress may take after the port is stopped.
    pub drain_timeout: Duration,
}

/// The client at the other end of a connection.
#[derive(Clone, Debug)]
pub struct Sender {
    /// The client's address. For a Unix socket, it is the loopback address with port 0.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_secure: bool,
    /// The certificate that the client presented.
    pub certificate: Option<PeerCertificate>,
}

// hyper is generic over the service and the connection. With a single type for each, and boxed
// futures, it is compiled once here and not again for every server of the workspace.
type ServiceFactory = Arc<dyn Fn(Sender) -> BoxService + Send + Sync>;

fn box_response_body<B>(response: Response<B>) -> Response<BoxBody>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    response.map(|body| body.map_err(Into::into).boxed_unsync())
}

impl Port {
    /// Serves connections until the port is stopped, and returns when the last one has ended: true
    /// if none had to be cut off. `make_service` creates the service of each connection.
    pub async fn serve<C, S, F, B>(self, listener: impl Into<Listener>, make_service: C) -> bool
    where
        C: Fn(Sender) -> S + Send + Sync + 'static,
        S: Fn(Request<Incoming>) -> F + Send + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let make_service = move |sender| -> BoxService {
            let service = make_service(sender);
            Box::new(move |request| {
                // Allocating first lets the compiler build the future in place, instead of copying
                // kilobytes from the stack.
                let memory = Box::new_uninit();
                // An async block would contain the future twice (rust-lang/rust#62958).
                let response = Box::write(memory, service(request).map(box_response_body));
                Box::into_pin(response)
            })
        };
        self.serve_boxed(listener.into(), Arc::new(make_service))
            .await
    }

    fn serve_boxed(
        self,
        listener: Listener,
        make_service: ServiceFactory,
    ) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, address) = tokio::select! {
                    biased;
                    () = self.stop.cancelled() => break,
                    // Frees the memory of finished connections.
                    Some(_) = connections.join_next() => continue,
                    accepted = listener.accept() => match accepted {
                        Ok(accepted) => accepted,
                        Err(error) => {
                            tracing::warn!(%error, "cannot accept a connection");
                            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                            continue;
                        }
                    },
                };

                // A panic in the task of a connection does not end the process.
                let port = self.clone();
                if let Some(connection) = self.clients.connect(address.ip()) {
                    connections.spawn(contain_panics(port.serve_connection(
                        stream,
                        address,
                        connection,
                        make_service.clone(),
                    )));
                } else if let Some(permit) = self.acquire_overflow_permit(address).await {
                    connections.spawn(contain_panics(port.serve_overflow(
                        stream,
                        address,
                        permit,
                        make_service.clone(),
                    )));
                }
            }

            for (stream, address) in listener.close() {
                if let Some(connection) = self.clients.connect(address.ip()) {
                    connections.spawn(contain_panics(self.clone().serve_connection(
                        stream,
                        address,
                        connection,
                        make_service.clone(),
                    )));
                }
            }
            self.drain(connections).await
        })
    }

    /// Waits up to the drain timeout for the connections to end, and aborts the rest. Returns
    /// whether all of them ended in time.
    async fn drain(&self, mut connections: JoinSet<()>) -> bool {
        let all_ended = async { while connections.join_next().await.is_some() {} };
        let has_finished = tokio::time::timeout(self.drain_timeout, all_ended)
            .await
            .is_ok();
        // A port with a drain timeout of zero is meant to cut off its connections.
        if !has_finished && !self.drain_timeout.is_zero() {
            tracing::warn!(
                open = connections.len(),
                "some requests did not finish in time; closing their connections"
            );
        }

        connections.shutdown().await;
        has_finished
    }

    async fn serve_connection(
        self,
        stream: TcpStream,
        address: SocketAddr,
        connection: Arc<Connection>,
        make_service: ServiceFactory,
    ) {
        let serve = async {
            match self.handshake(stream, address, Some(&connection)).await? {
                Some((stream, sender)) => {
                    self.http_server()
                        .serve(stream, connection.clone(), make_service(sender))
                        .await
                }
                None => Ok(()),
            }
        };
        self.supervise(address, &connection, Box::pin(serve)).await;
    }

    /// Waits until a connection above the limit can be handled; `None` if the port stops. Later
    /// connections stay in the kernel's queue meanwhile.
    async fn acquire_overflow_permit(&self, address: SocketAddr) -> Option<OwnedSemaphorePermit> {
        // Only some rejections are logged, because clients retry quickly.
        let rejected = self.clients.connections_refused();
        if rejected == 1 || rejected.is_multiple_of(1000) {
            tracing::warn!(client = %address, rejected, "rejected a client: too many connections");
        }

        self.stop
            .run_until_cancelled(self.clients.overflow_permit())
            .await
    }

    /// Refuses a connection above the limit, or serves it once another one has ended.
    async fn serve_overflow(
        self,
        stream: TcpStream,
        address: SocketAddr,
        permit: OwnedSemaphorePermit,
        make_service: ServiceFactory,
    ) {
        let connection = None;
        let handshake = self.handshake(stream, address, connection);
        let handshake = tokio::time::timeout(overflow::STEP_TIMEOUT, handshake);
        let Ok(Ok(Some((stream, sender)))) = handshake.await else {
            return;
        };

        let admission = overflow::admit_or_refuse(stream, &self.clients, address.ip());
        let Some(Ok(Some((stream, connection)))) = self.stop.run_until_cancelled(admission).await
        else {
            return;
        };

        // The connection counts as busy for one `STEP_TIMEOUT`. Otherwise the next one in the
        // kernel's queue would evict it before its first request.
        let busy_guard = connection.begin_request();
        drop(permit);

        let http_server = self.http_server();
        let serve = http_server.serve(stream, connection.clone(), make_service(sender));
        let mut serve = pin!(self.supervise(address, &connection, Box::pin(serve)));
        if tokio::time::timeout(overflow::STEP_TIMEOUT, &mut serve)
            .await
            .is_err()
        {
            drop(busy_guard);
            serve.await;
        }
    }

    /// Runs a connection until it ends, or has to be closed.
    async fn supervise(
        &self,
        address: SocketAddr,
        connection: &Connection,
        serve: BoxFuture<'_, Result<(), BoxError>>,
    ) {
        let result = tokio::select! {
            biased;
            // `None` means that a response was aborted because its reservation was evicted.
            result = response_abort::run_until_evicted(serve) => result.unwrap_or(Ok(())),
            reason = connection.wait_for_close_reason(self.timing.first) => Err(reason.into()),
        };
        if let Err(error) = result {
            tracing::debug!(%address, %error, "connection ended");
        }
    }

    /// Sets up TLS if the connection uses it. `None` if that fails, or the port stops.
    /// `connection` is `None` above the limit for connections.
    async fn handshake(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        connection: Option<&Arc<Connection>>,
    ) -> io::Result<Option<(AnyStream, Sender)>> {
        let grace = self.stop_grace();
        let tls = match &self.security {
            Security::Plain => None,
            Security::Tls(tls) => Some(tls),
            Security::Either(tls) => {
                let is_tls = grace.run_before_first_request(begins_tls(&stream)).await;
                let Some(is_tls) = is_tls.transpose()? else {
                    return Ok(None);
                };
                is_tls.then_some(tls)
            }
        };

        let mut sender = Sender {
            address,
            is_secure: tls.is_some(),
            certificate: None,
        };
        let Some(tls) = tls else {
            let stream: AnyStream = match connection {
                Some(connection) => Box::new(PlainStream {
                    socket: stream,
                    connection: Arc::clone(connection),
                }),
                None => Box::new(stream),
            };
            return Ok(Some((stream, sender)));
        };

        // Boxed, because every connection would otherwise keep room for this future.
        let accept = Box::pin(tls.accept(stream));
        match grace.run_before_first_request(accept).await {
            None => Ok(None),
            Some(Ok((stream, certificate))) => {
                sender.certificate = certificate;
                Ok(Some((Box::new(stream), sender)))
            }
            // Clients that connect and send nothing, such as port probes.
            Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Some(Err(error)) => {
                tracing::warn!(client = %address, %error, "TLS handshake failed");
                Ok(None)
            }
        }
    }

    fn stop_grace(&self) -> StopGrace<'_> {
        StopGrace {
            stop: &self.stop,
            drain_timeout: self.drain_timeout,
        }
    }

    fn http_server(&self) -> HttpServer<'_> {
        HttpServer {
            clients: &self.clients,
            stop: &self.stop,
            stop_grace: self.stop_grace(),
            idle_timeout: self.timing.next,
            window_bytes: self.window_bytes,
        }
    }
}
