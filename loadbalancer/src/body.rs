//! Response bodies: streamed from backends, including trailers, or created by the balancer.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use http_body::{Body, Frame, SizeHint};
use http_body_util::Full;
use http_body_util::combinators::UnsyncBoxBody;

use crate::answer;
use crate::backend::Lease;
use crate::health::FailureKind;
use crate::replay::BoxError;
use crate::shares::Share;
use crate::upstream::{Broken, Http1Body, StreamCount};

/// A response body. Until it is dropped, the request counts as in flight at its backend.
#[derive(Debug)]
pub(crate) enum ProxyBody {
    /// Created by the balancer.
    Own(Full<Bytes>),
    /// A gRPC response.
    Grpc(GrpcBody),
    /// An HTTP/1.1 response.
    Http(HttpBody),
    /// A file.
    File(UnsyncBoxBody<Bytes, BoxError>),
}

impl ProxyBody {
    /// A body created by the balancer.
    pub(crate) fn own(bytes: impl Into<Bytes>) -> Self {
        ProxyBody::Own(Full::new(bytes.into()))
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
            ProxyBody::Own(body) => Pin::new(body).poll_frame(cx).map_err(|never| match never {}),
            ProxyBody::Grpc(body) => body.poll(cx).map(|frame| frame.map(Ok)),
            ProxyBody::Http(body) => body.poll(cx),
            ProxyBody::File(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ProxyBody::Own(body) => body.is_end_stream(),
            ProxyBody::Grpc(body) => body.phase == Phase::Done || body.stream.is_end_stream(),
            ProxyBody::Http(body) => body.is_end(),
            ProxyBody::File(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ProxyBody::Own(body) => body.size_hint(),
            ProxyBody::Grpc(_) => SizeHint::default(),
            ProxyBody::Http(body) => body.body.size_hint(),
            ProxyBody::File(body) => body.size_hint(),
        }
    }
}

#[derive(Debug, PartialEq, Eq, Clone, Copy)]
enum Phase {
    Data,
    Trailers,
    Done,
}

/// The body of a gRPC response. If the connection to the node breaks, the client still gets a status: unavailable,
/// with an unknown outcome.
#[derive(Debug)]
pub(crate) struct GrpcBody {
    stream: RecvStream,
    lease: Lease,
    _count: StreamCount,
    phase: Phase,
}

impl GrpcBody {
    /// The body of a response whose head has been read.
    #[must_use]
    pub(crate) fn new(stream: RecvStream, lease: Lease, count: StreamCount) -> Self {
        GrpcBody {
            stream,
            lease,
            _count: count,
            phase: Phase::Data,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.phase == Phase::Data {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    // Capacity is released as the client reads, so the node sends no faster than that.
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    return Poll::Ready(Some(Frame::data(data)));
                }
                Some(Err(error)) => return Poll::Ready(self.broken(&error)),
                None => self.phase = Phase::Trailers,
            }
        }
        if self.phase == Phase::Trailers {
            match ready!(self.stream.poll_trailers(cx)) {
                Ok(trailers) => {
                    self.phase = Phase::Done;
                    return Poll::Ready(trailers.map(Frame::trailers));
                }
                Err(error) => return Poll::Ready(self.broken(&error)),
            }
        }
        Poll::Ready(None)
    }

    fn broken(&mut self, error: &h2::Error) -> Option<Frame<Bytes>> {
        self.phase = Phase::Done;
        // Neither is the node's fault: it cancels a response that the client does not read if others need the memory, and a reset from
        // this side means that the client aborted its upload.
        let is_unread = error.is_remote() && error.reason() == Some(Reason::CANCEL);
        if !is_unread && (!error.is_reset() || error.is_remote()) {
            self.lease.backend().failed(FailureKind::Request, error);
        }
        Some(Frame::trailers(answer::broken_stream_trailers()))
    }
}

/// The body of an HTTP/1.1 response.
#[derive(Debug)]
pub(crate) struct HttpBody {
    body: Http1Body,
    /// Taken when the body is dropped.
    lease: Option<Lease>,
    /// The request counts against its client's share until both it and the response have ended.
    pub share: Option<Share>,
    ended: bool,
    lines: Option<Lines>,
}

impl HttpBody {
    /// The body of a response whose head has been read. `is_gateway` tells whether it comes from etcd's JSON gateway.
    #[must_use]
    pub(crate) fn new(body: Http1Body, is_gateway: bool, lease: Lease) -> Self {
        let is_stream = body.size_hint().exact().is_none();
        HttpBody {
            body,
            lease: Some(lease),
            share: None,
            ended: false,
            lines: (is_gateway && is_stream).then(Lines::default),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        loop {
            if let Some(line) = self.lines.as_mut().and_then(|lines| lines.next(self.ended)) {
                return Poll::Ready(Some(Ok(Frame::data(line))));
            }
            if self.ended {
                return Poll::Ready(None);
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
            match (&frame, &mut self.lines) {
                (Some(Ok(part)), Some(lines)) if part.is_data() => {
                    lines.add(part.data_ref().unwrap_or(&Bytes::new()));
                    continue;
                }
                (Some(Ok(_) | Err(Broken::Client(_))), _) => {}
                (Some(Err(error)), _) => {
                    let lease = self.lease.as_ref().expect("the body has not been dropped");
                    lease.backend().failed(FailureKind::Request, error);
                }
                (None, _) => {
                    self.ended = true;
                    continue;
                }
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
    }

    fn is_end(&self) -> bool {
        let has_lines = self.lines.as_ref().is_some_and(|lines| !lines.text.is_empty());
        !has_lines && (self.ended || self.body.is_end_stream())
    }
}

impl Drop for HttpBody {
    fn drop(&mut self) {
        // Otherwise a client could occupy any number of connections to a backend that responds early.
        if let Some(upload) = self.body.take_late_upload() {
            let in_flight = (self.lease.take(), self.share.take());
            kv_process::spawn(async move {
                let _ = upload.await;
                drop(in_flight);
            });
        }
    }
}

/// Longer lines are passed on in parts.
const LINE_BYTES_MAX: usize = 16 << 20;
/// The same if the lines of all streams together are larger than this. Clients that do not read could otherwise take all memory.
const LINES_BYTES_MAX: usize = 128 << 20;
static LINES_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Joins the parts of a stream of JSON messages into lines. Clients of etcd's gateway, such as OpenStack's etcd3gw, take a
/// chunk for a message.
#[derive(Debug, Default)]
struct Lines {
    text: BytesMut,
    /// How much of the text has no end of a line.
    searched: usize,
    /// What this stream adds to [`LINES_BYTES`].
    counted: usize,
}

impl Lines {
    fn add(&mut self, part: &[u8]) {
        self.text.extend_from_slice(part);
    }

    /// The next line, if it is complete. At the end, the rest is one.
    fn next(&mut self, has_ended: bool) -> Option<Bytes> {
        // This includes the line that is returned: the server asks for the next one when the client has read most of it.
        self.count(self.text.len());
        let is_full = self.text.len() > LINE_BYTES_MAX || LINES_BYTES.load(Relaxed) > LINES_BYTES_MAX;
        let end = self.text[self.searched..].iter().position(|byte| *byte == b'\n');
        let length = match end {
            Some(at) => self.searched + at + 1,
            None if has_ended || is_full => self.text.len(),
            None => {
                self.searched = self.text.len();
                return None;
            }
        };
        self.searched = 0;
        Some(self.text.split_to(length).freeze()).filter(|line| !line.is_empty())
    }

    fn count(&mut self, bytes: usize) {
        LINES_BYTES.fetch_add(bytes, Relaxed);
        LINES_BYTES.fetch_sub(std::mem::replace(&mut self.counted, bytes), Relaxed);
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        self.count(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_passed_on_in_one_piece() {
        let mut lines = Lines::default();
        let mut passed = Vec::new();
        for part in ["{1", "}\n{2}\n{", "3", "}\n", "rest"] {
            lines.add(part.as_bytes());
            passed.extend(std::iter::from_fn(|| lines.next(false)));
        }
        passed.extend(std::iter::from_fn(|| lines.next(true)));
        assert_eq!(passed, ["{1}\n", "{2}\n", "{3}\n", "rest"]);
    }
}
