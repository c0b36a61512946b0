//! One request and its response on an HTTP/2 connection.
//!
//! This uses the `h2` crate instead of hyper's client: a request goes from the client's task straight into the connection, without a channel
//! and a task per request, and a stream that was reset can be distinguished from one that has ended.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::{Request, Response};
use http_body::{Body, Frame};
use kv_process::panics::contained;
use kv_proto::{was_cut_off, was_refused};
use tokio_util::task::AbortOnDropHandle;

use super::Failure;
use super::http2::{Http2Connection, StreamCount};
use crate::replay::ReplayBody;

/// The first bytes of a body are passed to the connection without waiting for capacity, so that the head and a
/// small body are sent in one packet. The connection still respects the backend's window.
const EAGER_BYTES: usize = 64 << 10;

/// The body of a response. Dropping it before its end cancels the request.
#[derive(Debug)]
pub(crate) struct Http2Body {
    stream: RecvStream,
    _upload: Option<AbortOnDropHandle<()>>,
    _count: StreamCount,
}

impl Http2Body {
    /// The next part, or the trailers.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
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
    /// Sends a request and waits for the head of its response. If the request body is still being sent by then, that
    /// continues in the background.
    ///
    /// # Errors
    /// [`Failure`], which says whether the backend may have executed the request.
    pub(crate) async fn send(
        mut self,
        head: Request<()>,
        body: ReplayBody,
    ) -> Result<Response<Http2Body>, Failure> {
        let at_end = body.is_end_stream();
        let sent = self.send.send_request(head, at_end);
        let (mut response, stream) = sent.map_err(|error| match error.is_go_away() || error.is_io() {
            true => Failure::Closing(error.to_string()),
            false => Failure::NotExecuted(error.to_string()),
        })?;
        let mut upload = (!at_end).then_some(Upload {
            stream,
            body,
            pending: None,
            eager: EAGER_BYTES,
        });
        let result = poll_fn(|cx| {
            upload.take_if(|upload| upload.poll(cx).is_ready());
            Pin::new(&mut response).poll(cx)
        })
        .await;
        let response = result.map_err(|error| sort(&error, self.may_be_stale()))?;
        let upload = upload.map(|mut upload| tokio::spawn(contained(poll_fn(move |cx| upload.poll(cx)))));
        Ok(response.map(|stream| Http2Body {
            stream,
            _upload: upload.map(AbortOnDropHandle::new),
            _count: self.count,
        }))
    }
}

/// Decides by the error of a stream whether its request may have been executed.
fn sort(error: &h2::Error, may_be_stale: bool) -> Failure {
    let why = error.to_string();
    match error.reason() {
        _ if was_cut_off(error) => Failure::Closing(why),
        _ if was_refused(error) => Failure::NotExecuted(why),
        Some(reason) if error.is_reset() && error.is_remote() => Failure::Reset(reason),
        None if may_be_stale => Failure::Stale(why),
        _ => Failure::Broken(why),
    }
}

/// Sends the request body, as fast as the backend accepts it.
struct Upload {
    stream: SendStream<Bytes>,
    body: ReplayBody,
    /// Data that is waiting for capacity, and whether it is the last.
    pending: Option<(Bytes, bool)>,
    /// Remainder of [`EAGER_BYTES`].
    eager: usize,
}

impl Upload {
    /// Ready when everything is sent, or when there is no point in sending more.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if self.pending.is_some() {
                if !ready!(self.poll_send_pending(cx)) {
                    return Poll::Ready(());
                }
                continue;
            }
            let frame = match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                // The backend can end the stream before the client has sent everything.
                Poll::Pending => return self.stream.poll_reset(cx).map(|_| ()),
            };
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    let last = self.body.is_end_stream();
                    // Nodes count empty frames over the life of a connection, and close it after a hundred.
                    if data.is_empty() && !last {
                        continue;
                    }
                    if let Some(left) = self.eager.checked_sub(data.len()) {
                        self.eager = left;
                        if self.stream.send_data(data, last).is_err() || last {
                            return Poll::Ready(());
                        }
                        continue;
                    }
                    self.eager = 0;
                    self.stream.reserve_capacity(data.len());
                    self.pending = Some((data, last));
                }
                Some(Ok(Err(frame))) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        let _ = self.stream.send_trailers(trailers);
                    }
                    return Poll::Ready(());
                }
                Some(Err(_)) => {
                    self.stream.send_reset(Reason::CANCEL);
                    return Poll::Ready(());
                }
                None => {
                    let _ = self.stream.send_data(Bytes::new(), true);
                    return Poll::Ready(());
                }
            }
        }
    }

    /// Sends as much of the pending data as there is capacity for. Returns false if the stream has ended.
    fn poll_send_pending(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while let Some((mut data, last)) = self.pending.take() {
            let room = self.stream.capacity();
            if data.len() <= room || data.is_empty() {
                return Poll::Ready(self.stream.send_data(data, last).is_ok() && !last);
            }
            if room > 0 {
                let part = data.split_to(room);
                if self.stream.send_data(part, false).is_err() {
                    return Poll::Ready(false);
                }
                self.stream.reserve_capacity(data.len());
            }
            self.pending = Some((data, last));
            match ready!(self.stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    }
}
