//! One request and its response on an HTTP/2 connection.
//!
//! This uses the `h2` crate instead of hyper's client: a request goes from the client's task
//! straight into the connection, without a channel and a task per request, and a stream that was
//! reset can be distinguished from one that has ended.
//!
//! A `ReplayBody` is a request body that is buffered, so that it can be sent again to another
//! backend.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;
use h2::{Reason, RecvStream, SendStream};
use http::{Request, Response};
use http_body::{Body, Frame};
use kv_process::panics::contain_panics;
use kv_proto::{internals::is_unprocessed_after_goaway, was_refused};
use tokio_util::task::AbortOnDropHandle;

use super::UpstreamError;
use super::http2::{Http2Connection, StreamGuard};
use crate::request::replay::ReplayBody;

/// This many bytes of a body are passed to the connection without waiting for capacity, so that the
/// head and a small body are sent in one packet. The connection still respects the backend's
/// window.
const UNTHROTTLED_BYTES: usize = 64 << 10;

/// The values of the `end_of_stream` argument of [`SendStream::send_data`].
const END_OF_STREAM: bool = true;
const MORE_FOLLOWS: bool = false;

/// The body of a response. Dropping it before its end cancels the request.
#[derive(Debug)]
pub(crate) struct Http2Body {
    stream: RecvStream,
    /// Sends the rest of the request body. `None` if the upload ended before the response began.
    _upload: Option<AbortOnDropHandle<()>>,
    _stream_guard: StreamGuard,
}

impl Http2Body {
    /// The next part, or the trailers.
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(data) = ready!(self.stream.poll_data(cx)?) {
            // Capacity is released as the client reads, so the backend sends no faster than that.
            let _ = self.stream.flow_control().release_capacity(data.len());
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        let trailers = ready!(self.stream.poll_trailers(cx))?;
        Poll::Ready(trailers.map(Frame::trailers).map(Ok))
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}

impl Http2Connection {
    /// Sends a request and waits for the head of its response. If the request body is still being
    /// sent by then, that continues in the background.
    ///
    /// # Errors
    /// [`UpstreamError`], which says whether the backend may have executed the request.
    pub(crate) async fn send(
        mut self,
        head: Request<()>,
        body: ReplayBody,
    ) -> Result<Response<Http2Body>, UpstreamError> {
        let is_end_stream = body.is_end_stream();
        let sent = self.sender.send_request(head, is_end_stream);
        let (mut response, stream) = sent.map_err(|error| {
            // Both errors mean that the request was not executed. `Closing` adds that a new
            // connection may work.
            if error.is_go_away() || error.is_io() {
                UpstreamError::Closing(error.to_string())
            } else {
                UpstreamError::NotExecuted(error.to_string())
            }
        })?;

        // Drive the upload while waiting for the response.
        let mut upload = (!is_end_stream).then(|| send_body(stream, body).map(drop).boxed());
        let result = poll_fn(|cx| {
            upload.take_if(|upload| upload.poll_unpin(cx).is_ready());
            Pin::new(&mut response).poll(cx)
        })
        .await;
        let response = result.map_err(|error| classify_error(&error, self.may_be_stale()))?;

        // A panic in the upload ends only its task instead of the process.
        let upload = upload.map(|upload| tokio::spawn(contain_panics(upload)));
        Ok(response.map(|stream| Http2Body {
            stream,
            _upload: upload.map(AbortOnDropHandle::new),
            _stream_guard: self.stream_guard,
        }))
    }
}

/// The failure of a stream whose response has begun, so that its request was executed.
pub(super) fn classify_body_error(error: &h2::Error) -> UpstreamError {
    match error.reason() {
        Some(reason) if error.is_reset() && error.is_remote() => UpstreamError::Reset(reason),
        _ => UpstreamError::Broken(error.to_string()),
    }
}

/// Decides by the error of a stream whether its request may have been executed. `may_be_stale`
/// tells whether the backend may have closed the connection as idle.
fn classify_error(error: &h2::Error, may_be_stale: bool) -> UpstreamError {
    let message = error.to_string();
    match error.reason() {
        _ if is_unprocessed_after_goaway(error) => UpstreamError::Closing(message),
        // With `REFUSED_STREAM`, a backend guarantees that it has not processed the request, so any
        // method may be retried (RFC 9113, 8.7). gRPC libraries rely on that too.
        _ if was_refused(error) => UpstreamError::NotExecuted(message),
        Some(reason) if error.is_reset() && error.is_remote() => UpstreamError::Reset(reason),
        // h2 itself resets a stream whose response has invalid or too large headers.
        Some(Reason::PROTOCOL_ERROR) if error.is_reset() && error.is_library() => {
            UpstreamError::InvalidResponse("the headers are malformed or too large".to_owned())
        }
        // An error without an HTTP/2 reason comes from the connection itself.
        None if may_be_stale => UpstreamError::Stale(message),
        _ => UpstreamError::Broken(message),
    }
}

/// Sends the request body, as fast as the backend accepts it. `None` if the upload is aborted.
async fn send_body(mut stream: SendStream<Bytes>, mut body: ReplayBody) -> Option<()> {
    let mut total_bytes = 0;
    loop {
        let frame_unless_reset = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
            // The backend can end the stream before the client has sent everything.
            Poll::Pending => stream.poll_reset(cx).map(|_| None),
            ready => ready.map(Some),
        });
        let frame = match frame_unless_reset.await? {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => break,
            None => return stream.send_data(Bytes::new(), END_OF_STREAM).ok(),
        };
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(trailers) => return stream.send_trailers(trailers.into_trailers().ok()?).ok(),
        };

        total_bytes += data.len();
        // h2 buffers whatever it gets, so this waits until the earlier parts have been sent.
        if total_bytes > UNTHROTTLED_BYTES && !data.is_empty() {
            stream.reserve_capacity(1);
            while stream.capacity() == 0 {
                poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
            }
        }

        if body.is_end_stream() {
            return stream.send_data(data, END_OF_STREAM).ok();
        }
        // Nodes count empty frames over the life of a connection, and close it after a hundred.
        if !data.is_empty() {
            stream.send_data(data, MORE_FOLLOWS).ok()?;
        }
    }

    // Reading the client's body has failed.
    stream.send_reset(Reason::CANCEL);
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_response_with_too_large_headers_is_invalid() {
        let (client_stream, server_stream) = tokio::io::duplex(64 << 10);
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(server_stream).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let response = Response::builder().header("large", "x".repeat(1500));
                let response = response.body(()).unwrap();
                respond.send_response(response, END_OF_STREAM).unwrap();
            }
        });

        let mut builder = h2::client::Builder::new();
        builder.max_header_list_size(1000);
        let handshake = builder.handshake::<_, Bytes>(client_stream);
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        let request = Request::get("http://backend/").body(()).unwrap();
        let (response, _body) = sender.send_request(request, END_OF_STREAM).unwrap();
        let error = response.await.unwrap_err();

        let may_be_stale = true;
        let failure = classify_error(&error, may_be_stale);
        assert!(
            matches!(failure, UpstreamError::InvalidResponse(_)),
            "{failure}"
        );
    }
}
