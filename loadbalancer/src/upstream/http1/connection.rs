//! A connection to a backend with its buffers.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::BytesMut;
use kv_tls::Stream;
use tokio::io::AsyncWrite;
use tokio::task::unconstrained;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::io::poll_read_buf;

/// The minimum size of the buffer for a read. A connection that fills it gets more, up to [`READ_BYTES_MAX`].
const READ_BYTES_MIN: usize = 8 << 10;
const READ_BYTES_MAX: usize = 64 << 10;
/// An output buffer that has grown beyond this is not kept for the next request.
const KEPT_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub(super) struct Connection {
    stream: Stream,
    /// Received, and not yet parsed.
    pub input: BytesMut,
    read_bytes: usize,
    /// To be sent.
    pub output: Vec<u8>,
    /// How much of the output has been sent.
    sent: usize,
    /// For the timeouts of all requests, because postponing a timer is cheaper than starting one.
    timer: Pin<Box<Sleep>>,
    /// The pool counts its connections by the references to this.
    _counted: Arc<()>,
}

impl Connection {
    pub(super) fn new(stream: Stream, counted: Arc<()>) -> Connection {
        Connection {
            stream,
            input: BytesMut::new(),
            read_bytes: READ_BYTES_MIN,
            output: Vec::new(),
            sent: 0,
            timer: Box::pin(sleep(Duration::ZERO)),
            _counted: counted,
        }
    }

    /// Reads more input. Returns the number of bytes, which is 0 if the backend has closed the connection.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.input.reserve(self.read_bytes);
        let read = ready!(poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.input))?;
        if read >= self.read_bytes {
            self.read_bytes = READ_BYTES_MAX.min(self.read_bytes * 2);
        }
        Poll::Ready(Ok(read))
    }

    /// Sends all output.
    pub(super) fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.output.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        self.output.clear();
        self.sent = 0;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Tells the backend that nothing more follows, if that is possible without waiting.
    pub(super) fn end_output(&mut self) {
        let _ = Pin::new(&mut self.stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }

    /// Sets the timer to expire after `limit`.
    pub(super) fn restart_timer(&mut self, limit: Duration) {
        self.timer.as_mut().reset(Instant::now() + limit);
    }

    /// Waits for the timer to expire.
    pub(super) fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // A backend that keeps sending uses up the budget of the task.
        pin!(unconstrained(self.timer.as_mut())).poll(cx)
    }

    /// Frees memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        self.output.shrink_to(KEPT_BYTES);
    }

    /// Whether the backend has neither closed the connection nor sent anything since the last response. This normally takes no system call,
    /// because the runtime knows that there is nothing to read.
    pub(super) fn is_quiet(&mut self) -> bool {
        // A task that has used up its budget would be told that there is nothing to read.
        let read = poll_fn(|cx| self.poll_fill(cx));
        let read = pin!(unconstrained(read)).poll(&mut Context::from_waker(Waker::noop()));
        read.is_pending() && self.input.is_empty()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Servers log an error if TLS ends without close_notify.
        if matches!(self.stream, Stream::Tls(_)) {
            self.end_output();
        }
    }
}
