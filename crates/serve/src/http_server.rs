//! Speaks HTTP/1.1 or HTTP/2 on a connection that has been accepted, and passes its requests to a
//! service.

use std::{
    convert::Infallible,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, header::CONNECTION};
use hyper::{
    body::{Body, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::graceful::GracefulConnection,
};
use kv_tls::AnyStream;
use tokio_util::sync::CancellationToken;

use crate::{
    authority::{AuthorityRewriter, PAYLOAD_BYTES_MAX},
    clients::{Clients, Connection, RequestGuard, STREAMS_MAX},
    last_packet::is_followed_by_shutdown,
    linger::{LentStream, discard_input, lend_until_dropped, linger, linger_during_upload},
    response::{BoxBody, BoxError, ResponseBody, too_many_requests},
    response_abort::StreamExecutor,
    sniff::{SniffedStream, sniff},
    startup_gate::{self, StartupGate},
    stop_grace::StopGrace,
    upgrade::PendingUpgrade,
    write_batching::BatchingStream,
};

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

/// The service of one connection.
pub(crate) type BoxService =
    Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<BoxBody>> + Send>;

/// The settings of a port that concern HTTP.
pub(crate) struct HttpServer<'a> {
    pub clients: &'a Clients,
    /// Ends connections once their requests have finished.
    pub stop: &'a CancellationToken,
    pub stop_grace: StopGrace<'a>,
    /// How long a connection may be silent after its first request.
    pub idle_timeout: Duration,
    /// Flow-control window of an HTTP/2 request.
    pub window_bytes: u32,
}

impl HttpServer<'_> {
    /// Serves a connection until it ends.
    pub(crate) async fn serve(
        &self,
        stream: AnyStream,
        connection: Arc<Connection>,
        service: BoxService,
    ) -> Result<(), BoxError> {
        // `sniff` reads the first bytes to tell HTTP/2 from HTTP/1.1.
        let sniffed = self.stop_grace.run_before_first_request(sniff(stream));
        let Some(stream) = sniffed.await.transpose()? else {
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
        let service_connection = Arc::clone(&connection);
        let service = service_fn(move |request: Request<Incoming>| {
            if is_followed_by_shutdown(&request) {
                service_connection.mark_final_request();
            }

            let upgrade = service_upgrade.clone();
            let finish = move |mut response, guard| {
                announce_close_if_last(&mut response, &guard);
                upgrade.intercept_response(response, guard)
            };
            let has_body = !request.body().is_end_stream();
            let response = handle_request(&service_connection, &service, request, finish);
            let_hyper_notice_unread_body(response, has_body)
        });

        let mut http = self
            .http1_builder()
            .serve_connection(TokioIo::new(stream), service);
        let stopped = self.stop_grace.wait_for_last_request(&connection);
        serve_until_stopped(Pin::new(&mut http), stopped).await?;

        let http1::Parts { io, read_buf, .. } = http.into_parts();
        // `stream_receiver` gets the stream back once the upgrade handler has dropped it.
        let (stream, stream_receiver) = lend_until_dropped(io.into_inner().put_back(read_buf));
        // Input is discarded until the client closes its side, because the client may still be
        // sending a request that has been rejected. While the port is stopping, idle clients must
        // not delay it, so only upgraded connections linger.
        let was_upgraded = upgrade.run_handler(Box::new(stream)).await;
        if was_upgraded {
            linger(stream_receiver).await;
        } else {
            let lingering = linger_during_upload(stream_receiver);
            self.stop.run_until_cancelled(lingering).await;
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
        let result = self.run_http2(stream, connection, service, self.stop).await;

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
        let mut http = pin!(serve_until_stopped(http, stop.cancelled()));
        std::future::poll_fn(|context| yield_state.poll_connection(http.as_mut(), context)).await
    }

    fn http2_builder(&self) -> http2::Builder<StreamExecutor> {
        let mut builder = http2::Builder::new(StreamExecutor);
        builder
            .timer(TokioTimer::new())
            // A client that pauses, like curl in front of a full pipe, does not answer pings. One
            // that has disappeared is noticed sooner: see `notice_disappearance`.
            .keep_alive_interval(self.idle_timeout / 2)
            .keep_alive_timeout(self.idle_timeout / 2)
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

    /// `half_close` stays off, so a client that closes its sending side cancels its request, as in
    /// nginx. That cannot be told from a client that has left, whose idle watch or queued lock must
    /// end.
    fn http1_builder(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(self.idle_timeout)
            .max_headers(HTTP1_HEADERS_MAX)
            .max_buf_size(HTTP1_HEAD_BYTES_MAX);
        builder
    }
}

async fn serve_until_stopped(
    mut connection: Pin<&mut impl GracefulConnection<Error = hyper::Error>>,
    stopped: impl Future<Output = ()>,
) -> Result<(), BoxError> {
    tokio::select! {
        biased;
        result = connection.as_mut() => return Ok(result?),
        () = stopped => connection.as_mut().graceful_shutdown(),
    }
    Ok(connection.await?)
}

/// Tells an HTTP/1.1 client to send no further request on a connection of a port that has stopped.
fn announce_close_if_last(response: &mut Response<BoxBody>, guard: &RequestGuard) {
    if guard.is_last_request() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
}

/// Delays the response to an HTTP/1.1 request with a body by one poll. If the service has dropped
/// the body unread, hyper closes the connection, but announces that only if it has noticed before
/// it gets the response. Otherwise the client would send its next request on the closed connection.
async fn let_hyper_notice_unread_body<F: Future>(response: F, has_body: bool) -> F::Output {
    let response = response.await;

    // tokio's `yield_now` would also wait for the I/O driver, which costs a system call.
    let mut must_yield = has_body;
    std::future::poll_fn(|context| {
        if !std::mem::take(&mut must_yield) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
    response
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
