//! Lets HTTP/2 clients send any `:authority`, as gRPC for Go does, and therefore etcd.
//!
//! Some of etcd's clients send a URL or a list of addresses. h2 rejects such requests before a
//! service sees them, and has no option for it. So an invalid authority is replaced on its way to
//! h2. Other data is only inspected, and not copied, unless a read ends inside the head of a frame
//! or inside a frame with headers.
//!
//! Header blocks are only scanned, because decoding and encoding them again would slow down every
//! request.

mod frames;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
#[cfg(test)]
mod tests;

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use frames::FrameScanner;
pub(crate) use frames::PAYLOAD_BYTES_MAX;

/// The stream of an HTTP/2 connection, in which invalid authorities are replaced.
pub(crate) struct AuthorityRewriter<T> {
    stream: T,
    scanner: FrameScanner,
    /// What has been read but not passed on: at most one frame and one read.
    buffered: Vec<u8>,
    /// How many bytes of `buffered` can be passed on.
    ready_bytes: usize,
}

impl<T> AuthorityRewriter<T> {
    /// Wraps a stream that begins with the preface.
    pub(crate) fn new(stream: T) -> AuthorityRewriter<T> {
        AuthorityRewriter {
            stream,
            scanner: FrameScanner::new(),
            buffered: Vec::new(),
            ready_bytes: 0,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();

        while this.ready_bytes == 0 {
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let received = &buffer.filled()[start..];
            if received.is_empty() {
                // The stream has ended. An incomplete frame is of no use to h2.
                return Poll::Ready(Ok(()));
            }

            // Data can be passed on in place only if no earlier data is waiting in `buffered`.
            let unchanged_bytes = if this.buffered.is_empty() {
                this.scanner.skip_passthrough_bytes(received)
            } else {
                0
            };
            if unchanged_bytes < received.len() {
                this.buffered
                    .extend_from_slice(&received[unchanged_bytes..]);
                this.ready_bytes = this.scanner.repair(&mut this.buffered);
                buffer.set_filled(start + unchanged_bytes);
            }
            if unchanged_bytes > 0 {
                return Poll::Ready(Ok(()));
            }
        }

        let length = this.ready_bytes.min(buffer.remaining());
        buffer.put_slice(&this.buffered[..length]);
        // `split_off` also frees the memory, which idle connections would otherwise keep.
        this.buffered = this.buffered.split_off(length);
        this.ready_bytes -= length;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriter<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
