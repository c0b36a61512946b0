//! Response bodies: streamed from backends, including trailers, or created by the balancer.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use h2::Reason;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;

use crate::backend::{Backend, BackendLease, Kind};
use crate::request::replay::{BoxError, ReplayBuffer, UploadProgress};
use crate::request::shares::ShareGuard;
use crate::response::grpc_status::broken_stream_trailers;
use crate::response::stall::StallTimer;
use crate::upstream::{GrpcBody, Http1Connection, Http2Body};

type FramePoll = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// A response body. Until it is dropped, the request counts as in flight at its backend.
#[derive(Debug)]
pub(crate) enum ProxyBody {
    /// Created by the balancer.
    Local(Full<Bytes>),
    /// A backend's response.
    Backend(Box<BackendBody>),
    /// A file.
    File(UnsyncBoxBody<Bytes, BoxError>),
}

impl ProxyBody {
    /// A body created by the balancer.
    pub(crate) fn from_bytes(bytes: impl Into<Bytes>) -> Self {
        ProxyBody::Local(Full::new(bytes.into()))
    }
}

impl Body for ProxyBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            ProxyBody::Local(body) => Pin::new(body)
                .poll_frame(cx)
                .map_err(|never| match never {}),
            ProxyBody::Backend(body) => body.poll(cx),
            ProxyBody::File(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ProxyBody::Local(body) => body.is_end_stream(),
            ProxyBody::Backend(body) => body.is_end_stream(),
            ProxyBody::File(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ProxyBody::Local(body) => body.size_hint(),
            ProxyBody::Backend(body) => body
                .remaining_bytes
                .map_or_else(SizeHint::default, SizeHint::with_exact),
            ProxyBody::File(body) => body.size_hint(),
        }
    }
}

/// Where the body of a backend's response comes from.
#[derive(Debug)]
pub(crate) enum BodySource {
    /// An HTTP/1.1 body and its connection, which is `None` only after `drop` has taken it for
    /// reuse.
    Http1(Incoming, Option<Http1Connection>),
    /// An HTTP/2 body, and the `Content-Length` of the response if it has one.
    Http2(Http2Body, Option<u64>),
    /// The body of a gRPC response. If the connection breaks, the client still gets a status:
    /// unavailable, with an unknown outcome.
    Grpc(GrpcBody),
    /// The service has cancelled the call without a response, as it does at the deadline.
    Cancelled,
}

/// The body of a backend's response.
#[derive(Debug)]
pub(crate) struct BackendBody {
    source: BodySource,
    /// The body of the request, which may still be arriving.
    request: ReplayBuffer,
    /// Held until both the request and the response have ended.
    in_flight: Option<InFlightGuards>,
    /// The bytes that are still to come, if that is known.
    remaining_bytes: Option<u64>,
    /// Whether the source has yielded its trailers or its end. `lines` may still have data.
    source_ended: bool,
    /// Set for a stream from etcd's JSON gateway, which is passed on in whole lines.
    lines: Option<LineBuffer>,
    /// `None` if the response is not a stream, or has already been interrupted.
    interruption: Option<Interruption>,
    /// `None` if the response may pause for any time.
    stall_timer: Option<StallTimer>,
    /// Whether the client may be told to repeat the request.
    is_idempotent: bool,
    /// The error that the next poll returns, see [`BackendBody::fail_after_flush`].
    deferred_error: Option<BoxError>,
}

/// Counts a request against the limits on requests in flight, until it is dropped.
#[derive(Debug)]
struct InFlightGuards {
    /// For the limit of the backend.
    backend_lease: BackendLease,
    /// For the limit of the client.
    _client_share: Option<ShareGuard>,
}

/// Resolves when a stream must end, so that its client can continue elsewhere.
struct Interruption(BoxFuture<'static, ()>);

impl std::fmt::Debug for Interruption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Interruption")
    }
}

impl BackendBody {
    /// The body of a response whose head has been read.
    #[must_use]
    pub(crate) fn new(
        source: BodySource,
        request: ReplayBuffer,
        backend_lease: BackendLease,
        client_share: Option<ShareGuard>,
        is_from_json_gateway: bool,
    ) -> Self {
        let remaining_bytes = match &source {
            BodySource::Http1(body, _) => body.size_hint().exact(),
            BodySource::Http2(body, _) if body.is_end_stream() => Some(0),
            BodySource::Http2(_, length) => *length,
            BodySource::Grpc(_) | BodySource::Cancelled => None,
        };

        let is_gateway_stream = is_from_json_gateway && remaining_bytes.is_none();

        BackendBody {
            source,
            request,
            in_flight: Some(InFlightGuards {
                backend_lease,
                _client_share: client_share,
            }),
            remaining_bytes,
            source_ended: false,
            lines: is_gateway_stream.then(LineBuffer::default),
            interruption: None,
            stall_timer: None,
            is_idempotent: false,
            deferred_error: None,
        }
    }

    /// Makes the body end with an error if the backend pauses for longer than `timeout`.
    pub(crate) fn with_idle_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.stall_timer = timeout.map(StallTimer::new);
        self
    }

    /// Sets whether the request can safely be executed twice.
    pub(crate) fn with_idempotence(mut self, is_idempotent: bool) -> Self {
        self.is_idempotent = is_idempotent;
        self
    }

    /// Makes the body end with an error once `interruption` resolves. With `None`, it is never
    /// interrupted.
    pub(crate) fn with_interruption(
        mut self,
        interruption: Option<BoxFuture<'static, ()>>,
    ) -> Self {
        self.interruption = interruption.map(Interruption);
        self
    }

    /// Polls the source, and checks for a stall or the interruption only if no frame is ready. A
    /// response that has arrived in full is therefore never cut short.
    fn poll_until_interrupted(&mut self, cx: &mut Context<'_>) -> FramePoll {
        let polled = self.poll_source(cx);
        if let Some(timer) = &mut self.stall_timer {
            if polled.is_ready() {
                timer.record_progress();
            } else if timer.poll_expired(cx, &self.request).is_ready() {
                let timeout = timer.timeout;
                return Poll::Ready(Some(Err(self.report_stall(timeout))));
            }
        }
        let (Poll::Pending, Some(interruption)) = (&polled, &mut self.interruption) else {
            return polled;
        };

        ready!(interruption.0.as_mut().poll(cx));
        self.interruption = None;
        Poll::Ready(Some(match &self.source {
            BodySource::Grpc(body) if body.is_within_message() => Err(self.reset_within_message()),
            BodySource::Grpc(_) => Ok(Frame::trailers(broken_stream_trailers())),
            // A backend is frozen if it is down and its health checks time out.
            _ => Err("the backend is frozen, or the balancer is stopping".into()),
        }))
    }

    fn report_stall(&self, timeout: Duration) -> BoxError {
        self.count_error();
        tracing::warn!(
            backend = %self.backend().addr,
            name = self.backend().name(),
            "a response was cut off after a pause of {timeout:?}; if such pauses are normal, announce a longer idle_timeout"
        );
        "the backend has stalled".into()
    }

    /// Ends a gRPC response of which the client has a part of a message, so that it would ignore
    /// trailers. `REFUSED_STREAM` is the only code that clients report as `UNAVAILABLE`, but it
    /// also lets them repeat the call.
    fn reset_within_message(&self) -> BoxError {
        let reason = if self.is_idempotent {
            Reason::REFUSED_STREAM
        } else {
            Reason::INTERNAL_ERROR
        };
        h2::Error::from(reason).into()
    }

    /// Returns the next frame for the client. With a line buffer, data is held back until its line
    /// is complete.
    fn poll(&mut self, cx: &mut Context<'_>) -> FramePoll {
        if self.deferred_error.is_some() {
            return Poll::Ready(self.deferred_error.take().map(Err));
        }

        loop {
            if let Some(line) = self
                .lines
                .as_mut()
                .and_then(|lines| lines.next_line(self.source_ended))
            {
                return Poll::Ready(Some(Ok(Frame::data(line))));
            }
            if self.source_ended {
                return Poll::Ready(None);
            }

            let frame = match ready!(self.poll_until_interrupted(cx)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return self.fail_after_flush(error, cx),
                None => {
                    self.source_ended = true;
                    continue;
                }
            };
            self.source_ended = frame.is_trailers();

            match (frame.data_ref(), &mut self.lines) {
                (Some(data), Some(lines)) => lines.push(data),
                (data, _) => {
                    let bytes = data.map_or(0, Bytes::len) as u64;
                    self.remaining_bytes = self
                        .remaining_bytes
                        .map(|remaining| remaining.saturating_sub(bytes));
                    return Poll::Ready(Some(Ok(frame)));
                }
            }
        }
    }

    /// Ends the body with an error. On an error, hyper closes an HTTP/1 connection without sending
    /// what it has buffered, which may include the head. The client could then mistake the
    /// connection for one that was closed as idle, and repeat the request. So the body is first
    /// pending once, which makes hyper flush. The reset of an HTTP/2 stream is unambiguous.
    fn fail_after_flush(&mut self, error: BoxError, cx: &mut Context<'_>) -> FramePoll {
        if self.request.is_http2() {
            return Poll::Ready(Some(Err(error)));
        }

        self.deferred_error = Some(error);
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> FramePoll {
        let frame = match &mut self.source {
            BodySource::Http1(body, _) => {
                return Pin::new(body).poll_frame(cx).map_err(|error| {
                    self.count_error();
                    error.into()
                });
            }
            BodySource::Http2(body, _) => ready!(body.poll_frame(cx)),
            BodySource::Grpc(body) => ready!(body.poll_frame(cx)),
            BodySource::Cancelled => return Poll::Ready(Some(Err(cancel_error()))),
        };
        Poll::Ready(frame.map(|frame| frame.or_else(|error| self.handle_stream_error(&error))))
    }

    /// Converts the failure of an HTTP/2 stream into the trailers or the error that the client
    /// gets.
    fn handle_stream_error(&self, error: &h2::Error) -> Result<Frame<Bytes>, BoxError> {
        // A reset counts against the backend only if its code is `INTERNAL_ERROR`. Clients can
        // cause other resets: with a deadline, or by not reading a response whose memory a node
        // needs.
        if !error.is_reset() || error.reason() == Some(Reason::INTERNAL_ERROR) {
            self.count_error();
        }

        match (&self.source, self.backend().kind) {
            (BodySource::Grpc(_), Kind::Web) if error.reason() == Some(Reason::CANCEL) => {
                Err(cancel_error())
            }
            (BodySource::Grpc(body), _) if body.is_within_message() => {
                Err(self.reset_within_message())
            }
            (BodySource::Grpc(_), Kind::Node) => Ok(Frame::trailers(broken_stream_trailers())),
            (BodySource::Grpc(_), _) => {
                let mut trailers = HeaderMap::new();
                let text =
                    "the connection to the service was lost: the call may have been executed";
                tonic::Status::unavailable(text).add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }
            // hyper would pass the error's code on, and after NO_ERROR the response would look
            // complete.
            _ => Err(error.to_string().into()),
        }
    }

    /// Counts an error, unless the client has caused it by aborting its request. The backend is not
    /// ejected: it has begun to respond, and if it has died since, the next connection or health
    /// check shows that.
    fn count_error(&self) {
        if self.request.progress() != UploadProgress::Aborted {
            self.backend().count_error();
        }
    }

    fn backend(&self) -> &Backend {
        let guards = self
            .in_flight
            .as_ref()
            .expect("the body has not been dropped");
        guards.backend_lease.backend()
    }

    fn is_end_stream(&self) -> bool {
        let source_reports_end = match &self.source {
            BodySource::Http1(body, _) => body.is_end_stream(),
            // An HTTP/1.1 client gets no trailers after a body with a length, so hyper stops
            // polling after the last byte, and does not wait for the backend to end its stream.
            BodySource::Http2(..)
                if self.remaining_bytes == Some(0) && !self.request.is_http2() =>
            {
                true
            }
            BodySource::Http2(body, _) => body.is_end_stream(),
            BodySource::Grpc(body) => body.is_end_stream(),
            BodySource::Cancelled => false,
        };

        let has_buffered_text = self
            .lines
            .as_ref()
            .is_some_and(|lines| !lines.text.is_empty());
        (self.source_ended || source_reports_end) && !has_buffered_text
    }
}

/// Makes hyper cancel the client's stream too. gRPC clients then know whether their deadline was
/// the cause.
fn cancel_error() -> BoxError {
    h2::Error::from(Reason::CANCEL).into()
}

impl Drop for BackendBody {
    fn drop(&mut self) {
        let is_complete = self.is_end_stream();
        // `finish` returns a future if the response has ended, but the request is still being sent.
        if let BodySource::Http1(_, connection) = &mut self.source
            && let Some(upload) = connection
                .take()
                .and_then(|connection| connection.finish(is_complete, &self.request))
        {
            // The request counts as in flight until then. Otherwise a client could occupy any
            // number of connections to a backend that responds early.
            let in_flight = self.in_flight.take();
            kv_process::spawn(async move {
                upload.await;
                drop(in_flight);
            });
        }
    }
}

/// Longer lines are passed on in parts.
const LINE_BYTES_MAX: usize = 16 << 20;
/// Lines are also passed on in parts while all streams together buffer more bytes than this.
/// Clients that do not read could otherwise take all memory.
const BUFFERED_BYTES_MAX: usize = 128 << 20;
static BUFFERED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Joins the parts of a stream of JSON messages into lines. Clients of etcd's gateway, such as
/// OpenStack's etcd3gw, expect each HTTP chunk to be one complete message.
#[derive(Debug, Default)]
struct LineBuffer {
    text: BytesMut,
    /// How many bytes at the start of `text` are known to contain no newline.
    searched_bytes: usize,
    /// What this stream adds to [`BUFFERED_BYTES`].
    accounted_bytes: usize,
}

impl LineBuffer {
    fn push(&mut self, part: &[u8]) {
        self.text.extend_from_slice(part);
    }

    /// Returns the next line if it is complete. An incomplete one is returned too if the stream has
    /// ended or a buffer limit is exceeded.
    fn next_line(&mut self, has_ended: bool) -> Option<Bytes> {
        // The count includes the line that is returned now. That line stays in memory until the
        // client has read most of it, and only then is this function called again.
        self.set_accounted_bytes(self.text.len());
        let is_over_limit =
            self.text.len() > LINE_BYTES_MAX || BUFFERED_BYTES.load(Relaxed) > BUFFERED_BYTES_MAX;

        let newline = self.text[self.searched_bytes..]
            .iter()
            .position(|byte| *byte == b'\n');
        let length = match newline {
            Some(offset) => self.searched_bytes + offset + 1,
            None if has_ended || is_over_limit => self.text.len(),
            None => {
                self.searched_bytes = self.text.len();
                return None;
            }
        };

        self.searched_bytes = 0;
        Some(self.text.split_to(length).freeze()).filter(|line| !line.is_empty())
    }

    fn set_accounted_bytes(&mut self, bytes: usize) {
        BUFFERED_BYTES.fetch_add(bytes, Relaxed);
        BUFFERED_BYTES.fetch_sub(self.accounted_bytes, Relaxed);
        self.accounted_bytes = bytes;
    }
}

impl Drop for LineBuffer {
    fn drop(&mut self) {
        self.set_accounted_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_passed_on_in_one_piece() {
        let mut lines = LineBuffer::default();
        let mut output = Vec::new();

        let has_ended = false;
        for part in ["{1", "}\n{2}\n{", "3", "}\n", "rest"] {
            lines.push(part.as_bytes());
            output.extend(std::iter::from_fn(|| lines.next_line(has_ended)));
        }
        let has_ended = true;
        output.extend(std::iter::from_fn(|| lines.next_line(has_ended)));

        assert_eq!(output, ["{1}\n", "{2}\n", "{3}\n", "rest"]);
    }
}
