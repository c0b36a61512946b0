//! One request and its response on a connection.
//!
//! The task that waits for the response also sends the request. If the response begins first, as with a watch through the JSON gateway
//! or a rejected upload, the rest of the request gets a task of its own: the client may not read before it has sent everything.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response};
use http_body::{Body, Frame, SizeHint};
use kv_process::panics::contained;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::connection::Connection;
use super::pool::Http1Pool;
use super::request::{Framing, Headers};
use super::response::{Head, Malformed, Rest, parse_head};
use crate::replay::{BoxError, ReplayBody};
use crate::upstream::Failure;

/// No more of the request body is read while this much is waiting to be sent.
const UNSENT_BYTES_MAX: usize = 64 << 10;

/// Why an exchange ended before its response was complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Broken {
    /// The only case that is not the backend's fault.
    #[error("the client's request failed: {0}")]
    Client(BoxError),
    #[error("closed before the response was complete")]
    Closed,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("malformed response: {0}")]
    Malformed(#[from] Malformed),
}

/// How far the request has been sent.
#[derive(Debug)]
enum Upload {
    /// The client's body has not ended yet.
    Reading(ReplayBody, Framing),
    /// All of the request is in the connection's buffer.
    Buffered,
    Sent,
    /// The backend has closed the connection. It may have responded first.
    Refused,
    /// The client's body has failed.
    Aborted,
}

#[derive(Debug)]
struct Exchange {
    connection: Box<Connection>,
    upload: Upload,
    /// The timeout. It restarts with each part of the request body.
    limit: Duration,
    /// Whether the whole response has been read.
    is_answered: bool,
    /// Where the connection returns if both messages are complete. `None` if the backend does not keep it open.
    pool: Option<Arc<Http1Pool>>,
}

/// The body of a response.
#[derive(Debug)]
pub(crate) struct Http1Body {
    /// Shared with the task that sends the rest of the request. Taken when the body is dropped.
    exchange: Option<Arc<Mutex<Exchange>>>,
    uploading: Option<JoinHandle<()>>,
    rest: Rest,
}

impl Http1Pool {
    /// Sends a request with the method and the target of `parts`, and waits for the head of its response. The timeout restarts with each
    /// part of the body, because a backend may not respond while the client is still uploading.
    ///
    /// # Errors
    /// [`Failure`], which says whether the backend may have executed the request.
    pub(crate) async fn send(
        self: &Arc<Self>,
        parts: &Parts,
        headers: impl FnOnce(&mut Headers<'_>),
        body: ReplayBody,
        timeout: Option<Duration>,
    ) -> Result<Response<Http1Body>, Failure> {
        let mut connection = self.connection().await?;
        let framing = body.length().map_or(Framing::Chunked, Framing::Length);
        framing.write_head(&mut connection.output, parts, headers);
        let has_body = body.length() != Some(0);
        let upload = match has_body {
            true => Upload::Reading(body, framing),
            false => Upload::Buffered,
        };
        let limit = timeout.unwrap_or(self.response_timeout);
        connection.restart_timer(limit);
        let mut exchange = Exchange {
            connection,
            upload,
            limit,
            is_answered: false,
            pool: None,
        };
        match poll_fn(|cx| exchange.poll_head(cx, &parts.method)).await {
            Ok(Some(head)) => {
                exchange.pool = head.keeps_alive.then(|| Arc::clone(self));
                Ok(head.response.map(|()| Http1Body::new(exchange, head.rest)))
            }
            Err(error) if has_body && matches!(exchange.upload, Upload::Refused | Upload::Aborted) => {
                Err(Failure::Upload(error.to_string()))
            }
            Err(error) => Err(Failure::Broken(error.to_string())),
            Ok(None) => Err(Failure::Timeout(limit)),
        }
    }
}

impl Exchange {
    /// Sends the request, and waits for the head of the response. `None` after the timeout.
    fn poll_head(&mut self, cx: &mut Context<'_>, method: &Method) -> Poll<Result<Option<Head>, Broken>> {
        self.upload(cx)?;
        while let Poll::Ready(read) = self.connection.poll_fill(cx)? {
            if read == 0 {
                return Poll::Ready(Err(Broken::Closed));
            }
            if let Some(head) = parse_head(&mut self.connection.input, method)? {
                return Poll::Ready(Ok(Some(head)));
            }
        }
        self.connection.poll_timer(cx).map(|()| Ok(None))
    }

    /// Sends as much of the request as is possible without waiting.
    fn upload(&mut self, cx: &mut Context<'_>) -> Result<(), Broken> {
        while !self.is_upload_over() {
            // The head and a small body are sent in one packet.
            let mut is_client_ready = true;
            while is_client_ready && self.connection.output.len() < UNSENT_BYTES_MAX {
                let buffered = self.buffer_frame(cx).map_err(Broken::Client);
                is_client_ready = buffered.inspect_err(|_| self.upload = Upload::Aborted)?;
            }
            match (self.connection.poll_send(cx), &self.upload) {
                (Poll::Ready(Err(_)), _) => self.upload = Upload::Refused,
                (Poll::Ready(Ok(())), Upload::Buffered) => self.upload = Upload::Sent,
                (Poll::Ready(Ok(())), _) if is_client_ready => {}
                _ => break,
            }
        }
        Ok(())
    }

    /// Moves a part of the client's body to the connection's buffer. Returns whether there was one.
    fn buffer_frame(&mut self, cx: &mut Context<'_>) -> Result<bool, BoxError> {
        let Upload::Reading(body, framing) = &mut self.upload else {
            return Ok(false);
        };
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx)? else {
            return Ok(false);
        };
        self.connection.restart_timer(self.limit);
        let output = &mut self.connection.output;
        // Trailers are dropped (RFC 9112, 7.1.2): some servers take them for headers.
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            framing.write_data(output, data)?;
        }
        if frame.is_none() || matches!(framing, Framing::Length(0)) {
            framing.write_end(output)?;
            self.upload = Upload::Buffered;
        }
        Ok(true)
    }

    fn is_upload_over(&self) -> bool {
        !matches!(self.upload, Upload::Reading(..) | Upload::Buffered)
    }

    /// Sends the rest of the request. The timeout only applies once the response is complete, because a stream may pause for longer.
    fn poll_rest_of_upload(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.upload(cx).is_err() {
            // The backend would wait for the rest.
            self.connection.end_output();
        }
        if self.is_upload_over() {
            return Poll::Ready(());
        }
        ready!(self.connection.poll_timer(cx));
        if self.is_answered {
            return Poll::Ready(());
        }
        self.connection.restart_timer(self.limit);
        self.connection.poll_timer(cx)
    }

    /// The next part of the response body, of which `rest` is left.
    fn poll_body(
        &mut self,
        cx: &mut Context<'_>,
        rest: &mut Rest,
    ) -> Poll<Result<Option<Frame<Bytes>>, Broken>> {
        loop {
            let frame = rest.parse(&mut self.connection.input)?;
            if frame.is_some() || rest.is_empty() {
                return Poll::Ready(Ok(frame));
            }
            match ready!(self.connection.poll_fill(cx)) {
                Ok(1..) => {}
                _ if matches!(self.upload, Upload::Aborted) => {
                    return Poll::Ready(Err(Broken::Client("aborted".into())));
                }
                Ok(0) if *rest == Rest::UntilClosed => *rest = Rest::Bytes(0),
                Ok(0) => return Poll::Ready(Err(Broken::Closed)),
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
    }
}

/// Gives up a reference to an exchange. The last one returns the connection to the pool, or closes it.
fn release(exchange: Arc<Mutex<Exchange>>) {
    if let Some(Exchange {
        connection,
        upload: Upload::Sent,
        is_answered: true,
        pool: Some(pool),
        ..
    }) = Arc::into_inner(exchange).map(Mutex::into_inner)
    {
        pool.give_back(connection);
    }
}

impl Http1Body {
    fn new(exchange: Exchange, rest: Rest) -> Http1Body {
        let is_uploading = !exchange.is_upload_over();
        let exchange = Arc::new(Mutex::new(exchange));
        let uploading = is_uploading.then(|| {
            let exchange = Arc::clone(&exchange);
            kv_process::spawn(contained(async move {
                poll_fn(|cx| exchange.lock().poll_rest_of_upload(cx)).await;
                release(exchange);
            }))
        });
        Http1Body {
            exchange: Some(exchange),
            uploading,
            rest,
        }
    }

    /// The task that is still sending the request, although the response is complete.
    pub(crate) fn take_late_upload(&mut self) -> Option<JoinHandle<()>> {
        self.uploading.take_if(|_| self.rest.is_empty())
    }
}

impl Body for Http1Body {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let Http1Body { exchange, rest, .. } = self.get_mut();
        let exchange = exchange.as_ref().expect("the body has not been dropped");
        exchange.lock().poll_body(cx, rest).map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest {
            Rest::Bytes(left) => SizeHint::with_exact(left),
            _ => SizeHint::default(),
        }
    }
}

impl Drop for Http1Body {
    fn drop(&mut self) {
        let Some(exchange) = self.exchange.take() else {
            return;
        };
        if self.rest.is_empty() {
            exchange.lock().is_answered = true;
        } else if let Some(uploading) = &self.uploading {
            uploading.abort();
        }
        release(exchange);
    }
}
