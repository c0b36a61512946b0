//! Serves HTTP/1.1 and HTTP/2 on a port, to clients that may be careless or hostile.
//!
//! No client can block the others. Every shared resource is limited, and there is a rule for who is
//! evicted or rejected:
//!
//! | resource | who is evicted or rejected |
//! | --- | --- |
//! | connections | the client with the most connections: first one without a request so far, then the one that has been idle for longest; never one with requests in progress; if there is none, see `overflow`. The last sixteenth is reserved for clients with few connections |
//! | concurrent requests | a client that already uses as many request slots as are still free gets an error |
//! | bytes that the service reserves in a fair pool ([`Room`]) | the client that holds most, beginning with its longest-stalled reservation |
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
mod linger;
mod listener;
mod observer;
mod overflow;
mod response;
mod response_abort;
mod shutdown;
mod sniff;
mod startup_gate;
mod upgrade;
mod write_batching;

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::GracefulConnection,
};
use kv_process::panics::contained;
use kv_tls::{AnyStream, PeerCertificate, ServerTls, begins_tls};
use tokio::{net::TcpStream, sync::OwnedSemaphorePermit, task::JoinSet};
use tokio_util::sync::CancellationToken;

#[cfg(any(test, feature = "fuzzing"))]
pub use authority::fuzz;
use authority::{AuthorityRewriter, PAYLOAD_BYTES_MAX};
pub use clients::{Clients, client_of};
use clients::{Connection, RequestGuard, STREAMS_MAX};
pub use descriptors::raise_open_files;
// A `Room` is a pool of bytes that clients share fairly, and a `Place` is a reservation in it.
pub use fair_pool::{Place, Room};
use linger::{LentStream, discard_input, lend_until_dropped, linger};
// `notice_disappearance` enables TCP keepalive on a socket.
pub use listener::{Listener, LocalListener, notice_disappearance};
use response::{BoxBody, BoxError, ResponseBody, too_many_requests};
use response_abort::StreamExecutor;
// Aborts the current response if the given `Place` is evicted.
pub use response_abort::ends_with;
use sniff::{SniffedStream, sniff};
use startup_gate::StartupGate;
use upgrade::PendingUpgrade;
pub use upgrade::Upgrade;
use write_batching::BatchingStream;

/// For the other crates of Quorate. It changes without notice.
#[doc(hidden)]
pub mod internals {
    // A `StartupGate` holds back HTTP/2 clients until the server is ready.
    pub use crate::{
        bind::{bind, bind_host, bind_ipv6_only},
        clients::{on_rejected_connection, on_rejected_request, set_startup_gate},
        descriptors::FileBudget,
        fair_pool::on_rejected_reservation,
        observer::RejectionCallback,
        shutdown::shutdown_deadline,
        startup_gate::{GateAction, GatePolicy, StartupGate},
        write_batching::{BatchingStream, YieldState},
    };
}

/// Maximum size of the head of an HTTP/1.1 request.
const HTTP1_HEAD_BYTES_MAX: usize = 64 << 10;
/// Maximum number of headers of an HTTP/1.1 request. hyper's default of 100 would save an
/// allocation for each request, but reject requests that earlier releases accept.
const HTTP1_HEADERS_MAX: usize = 128;
/// Maximum size of the headers of an HTTP/2 request, which include gRPC metadata. etcd has the same
/// limit.
const HTTP2_HEAD_BYTES_MAX: u32 = 2 << 20;
/// Flow-control window of an HTTP/2 connection. This is the largest possible value, so that only
/// the windows of requests matter.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The maximum frame size is a request's flow-control window divided by this. A port with large
/// windows thus accepts large frames, because a sender makes a system call for each.
const FRAMES_PER_WINDOW: u32 = 32;
/// Maximum size of such a frame. Each connection can keep a buffer of this size.
const FRAME_BYTES_MAX: u32 = 256 << 10;
/// h2 closes a connection that exceeds one of two limits: requests that were cancelled by the
/// client before the server accepted them, and requests that were reset by the server during the
/// lifetime of the connection. Clients with short deadlines and balancers reach the defaults of 20
/// and 1024. With this value for both, a connection can occupy a few megabytes of the server's
/// memory.
const RESETS_MAX: usize = 1 << 16;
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
type BoxService = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<BoxBody>> + Send>;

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

                // A panic in a `contained` task does not end the process.
                let port = self.clone();
                if let Some(connection) = self.clients.connect(address.ip()) {
                    connections.spawn(contained(port.serve_connection(
                        stream,
                        address,
                        connection,
                        make_service.clone(),
                    )));
                } else if let Some(permit) = self.acquire_overflow_permit(address).await {
                    connections.spawn(contained(port.serve_overflow(
                        stream,
                        address,
                        permit,
                        make_service.clone(),
                    )));
                }
            }

            drop(listener);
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
            match self.handshake(stream, address).await? {
                Some((stream, sender)) => {
                    self.serve_http(stream, connection.clone(), make_service(sender))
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
        let handshake =
            tokio::time::timeout(overflow::STEP_TIMEOUT, self.handshake(stream, address));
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

        let serve = self.serve_http(stream, connection.clone(), make_service(sender));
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
    async fn handshake(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> io::Result<Option<(AnyStream, Sender)>> {
        let tls = match &self.security {
            Security::Plain => None,
            Security::Tls(tls) => Some(tls),
            Security::Either(tls) => {
                let is_tls = self.stop.run_until_cancelled(begins_tls(&stream)).await;
                match is_tls.transpose()? {
                    Some(true) => Some(tls),
                    // `None` means that the port has stopped, which `serve_http` handles.
                    Some(false) | None => None,
                }
            }
        };

        let mut sender = Sender {
            address,
            is_secure: tls.is_some(),
            certificate: None,
        };
        let Some(tls) = tls else {
            return Ok(Some((Box::new(stream), sender)));
        };

        // Boxed, because every connection would otherwise keep room for this future.
        let accept = Box::pin(tls.accept(stream));
        match self.stop.run_until_cancelled(accept).await {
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

    async fn serve_http(
        &self,
        stream: AnyStream,
        connection: Arc<Connection>,
        service: BoxService,
    ) -> Result<(), BoxError> {
        // `sniff` reads the first bytes to tell HTTP/2 from HTTP/1.1.
        let Some(stream) = self
            .stop
            .run_until_cancelled(sniff(stream))
            .await
            .transpose()?
        else {
            return Ok(());
        };

        if stream.is_http2 {
            // Boxed, because the future is several times as large as that of HTTP/1.1.
            Box::pin(self.serve_http2(stream, connection, service)).await
        } else {
            self.serve_http1(stream, connection, service).await
        }
    }

    async fn serve_http1(
        &self,
        stream: SniffedStream<AnyStream>,
        connection: Arc<Connection>,
        service: BoxService,
    ) -> Result<(), BoxError> {
        let upgrade = PendingUpgrade::default();
        let service_upgrade = upgrade.clone();
        let service = service_fn(move |request| {
            let upgrade = service_upgrade.clone();
            handle_request(&connection, &service, request, move |response, guard| {
                upgrade.intercept_response(response, guard)
            })
        });

        let mut http = self
            .http1_builder()
            .serve_connection(TokioIo::new(stream), service);
        serve_until_stopped(Pin::new(&mut http), &self.stop).await?;

        let http1::Parts { io, read_buf, .. } = http.into_parts();
        // `stream_receiver` gets the stream back once the upgrade handler has dropped it.
        let (stream, stream_receiver) = lend_until_dropped(io.into_inner().put_back(read_buf));
        // `linger` discards input until the client closes its side, because the client may still be
        // sending a request that has been rejected. While the port is stopping, idle clients must
        // not delay it, so only upgraded connections linger.
        let was_upgraded = upgrade.run_handler(Box::new(stream)).await;
        if was_upgraded || !self.stop.is_cancelled() {
            linger(stream_receiver).await;
        }
        Ok(())
    }

    async fn serve_http2(
        &self,
        stream: SniffedStream<AnyStream>,
        connection: Arc<Connection>,
        service: BoxService,
    ) -> Result<(), BoxError> {
        // The client has sent the preface, so the timeout for its first request no longer applies.
        connection.mark_established();
        match self.clients.closed_startup_gate() {
            // Boxed, because few connections need it.
            Some(gate) => Box::pin(self.serve_gated(gate, stream, connection, service)).await,
            None => self.serve_ungated(stream, connection, service).await,
        }
    }

    async fn serve_ungated(
        &self,
        stream: SniffedStream<AnyStream>,
        connection: Arc<Connection>,
        service: BoxService,
    ) -> Result<(), BoxError> {
        let (stream, stream_receiver) = lend_until_dropped(stream);
        let result = self
            .run_http2(stream, connection, service, &self.stop)
            .await;

        // Closing the socket at once could reset the connection before the client has read the last
        // responses and the GOAWAY.
        if self.stop.is_cancelled() {
            linger(stream_receiver).await;
        }
        result
    }

    /// Serves an HTTP/2 connection that arrived while the server is still starting. The gate delays
    /// it, and may then grant a `window`: a short period for calls, which ends with GOAWAY.
    async fn serve_gated(
        &self,
        gate: &StartupGate,
        stream: SniffedStream<AnyStream>,
        connection: Arc<Connection>,
        service: BoxService,
    ) -> Result<(), BoxError> {
        let released = self.stop.run_until_cancelled(gate.hold(stream)).await;
        let (stream, window) = match released.transpose()? {
            None => return Ok(()),
            Some((stream, None)) => return self.serve_ungated(stream, connection, service).await,
            Some((stream, Some(window))) => (stream, window),
        };

        let (stream, stream_receiver) = lend_until_dropped(stream);
        let window_closed = self.stop.child_token();
        tokio::select! {
            biased;
            result = self.run_http2(stream, connection, window.wrap_service(service), &window_closed) => {
                linger(stream_receiver).await;
                result
            }
            () = window.wait_for_rejection(&window_closed) => {
                let mut stream = stream_receiver.await?;
                startup_gate::send_goaway(&mut stream).await?;
                discard_input(stream).await;
                Ok(())
            }
        }
    }

    async fn run_http2(
        &self,
        stream: LentStream<SniffedStream<AnyStream>>,
        connection: Arc<Connection>,
        service: BoxService,
        stop: &CancellationToken,
    ) -> Result<(), BoxError> {
        // `AuthorityRewriter` replaces an invalid `:authority`, which some of etcd's clients send.
        // `BatchingStream` yields to other tasks, so that their responses are sent together.
        // `poll_connection` does not poll the connection during such a yield.
        let requests = connection.clone();
        let stream = BatchingStream::new(AuthorityRewriter::new(stream), move || {
            requests.has_concurrent_requests()
        });
        let yield_state = stream.yield_state();
        let service = service_fn(move |request| {
            handle_request(&connection, &service, request, ResponseBody::wrap_response)
        });

        let http = pin!(
            self.http2_builder()
                .serve_connection(TokioIo::new(stream), service)
        );
        let mut http = pin!(serve_until_stopped(http, stop));
        std::future::poll_fn(|context| yield_state.poll_connection(http.as_mut(), context)).await
    }

    fn http2_builder(&self) -> http2::Builder<StreamExecutor> {
        let mut builder = http2::Builder::new(StreamExecutor);
        builder
            .timer(TokioTimer::new())
            // A client that pauses, like curl in front of a full pipe, does not answer pings. One
            // that has disappeared is noticed sooner: see `notice_disappearance`.
            .keep_alive_interval(self.timing.next / 2)
            .keep_alive_timeout(self.timing.next / 2)
            .max_concurrent_streams(STREAMS_MAX)
            .max_pending_accept_reset_streams(RESETS_MAX)
            .max_local_error_reset_streams(RESETS_MAX)
            .max_frame_size(
                (self.window_bytes / FRAMES_PER_WINDOW).clamp(PAYLOAD_BYTES_MAX, FRAME_BYTES_MAX),
            )
            .max_header_list_size(HTTP2_HEAD_BYTES_MAX)
            .initial_stream_window_size(self.window_bytes)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        builder
    }

    fn http1_builder(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(self.timing.next)
            .max_headers(HTTP1_HEADERS_MAX)
            .max_buf_size(HTTP1_HEAD_BYTES_MAX);
        builder
    }
}

async fn serve_until_stopped(
    mut connection: Pin<&mut impl GracefulConnection<Error = hyper::Error>>,
    stop: &CancellationToken,
) -> Result<(), BoxError> {
    tokio::select! {
        biased;
        result = connection.as_mut() => return Ok(result?),
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    Ok(connection.await?)
}

/// Calls the service, unless the client has too many requests in progress. `finish` prepares the
/// response for hyper.
fn handle_request<F: FnOnce(Response<BoxBody>, RequestGuard) -> Response<ResponseBody>>(
    connection: &Arc<Connection>,
    service: &BoxService,
    request: Request<Incoming>,
    finish: F,
) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + use<F> {
    let admission = match connection.begin_request() {
        Some(guard) => Ok((service(request), guard)),
        None => Err(too_many_requests(request.headers())),
    };

    async move {
        Ok(match admission {
            Ok((response, guard)) => finish(response.await, guard),
            Err(rejection) => rejection,
        })
    }
}
