//! A connection to a backend on which a response can still be read after a write has failed.
//!
//! A backend that rejects an upload can respond and close the connection before it has read
//! everything. Writing the rest then fails, while the response is still in the receive buffer, and
//! hyper would give up at once. This stream therefore leaves a failed write pending, so that hyper
//! keeps reading until it finds the response or the end of the connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker, ready};

use kv_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::head_scanner::HeadScanner;

/// What a connection shares with the sender of its requests.
#[derive(Debug, Default)]
pub(super) struct ConnectionFlags {
    pub write_failed: AtomicBool,
    /// Set by the sender before each request, and cleared at the end of the response's head.
    pub expects_head: AtomicBool,
    /// Whether the last head had `Content-Length`.
    pub had_content_length: AtomicBool,
}

#[derive(Debug)]
pub(super) struct EarlyResponseStream {
    pub stream: Stream,
    pub flags: Arc<ConnectionFlags>,
    pub scanner: HeadScanner,
    /// The pool counts its connections by the references to this.
    pub _connection_counter: Arc<()>,
}

impl EarlyResponseStream {
    /// Polls a write operation. Once one has failed, all of them stay pending.
    fn poll_unless_failed<T>(
        &mut self,
        write: impl FnOnce(Pin<&mut Stream>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if !self.flags.write_failed.load(Relaxed)
            && let Ok(output) = ready!(write(Pin::new(&mut self.stream)))
        {
            return Poll::Ready(Ok(output));
        }

        self.flags.write_failed.store(true, Relaxed);
        Poll::Pending
    }
}

impl AsyncRead for EarlyResponseStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;

        let flags = &this.flags;
        if flags.expects_head.load(Relaxed) && this.scanner.scan(&buf.filled()[start..]) {
            let head = std::mem::take(&mut this.scanner);
            flags
                .had_content_length
                .store(head.has_content_length, Relaxed);
            flags.expects_head.store(false, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EarlyResponseStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll_unless_failed(|stream| stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll_unless_failed(|stream| stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut()
            .poll_unless_failed(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

impl Drop for EarlyResponseStream {
    fn drop(&mut self) {
        // Servers log an error if TLS ends without close_notify.
        if matches!(self.stream, Stream::Tls(_)) {
            let _ =
                Pin::new(&mut self.stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }
}
