//! Lets HTTP/2 clients send any `:authority`, as gRPC for Go does, and therefore etcd.
//!
//! Some of etcd's clients send a URL or a list of addresses. h2 rejects such requests before a
//! service sees them, and has no option for it. So an invalid authority is replaced on its way to
//! h2. Other data is only looked at, and not copied, unless a read ends inside the head of a frame
//! or inside a frame with headers.
//!
//! Header blocks are only skimmed, because decoding and encoding them again would slow down every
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

use frames::Frames;
pub(crate) use frames::PAYLOAD_BYTES_MAX;

/// The stream of an HTTP/2 connection, in which invalid authorities are replaced.
pub(crate) struct AnyAuthority<T> {
    stream: T,
    frames: Frames,
    /// What has been read but not passed on: at most one frame and one read.
    held: Vec<u8>,
    /// How many bytes of `held` can be passed on.
    ready: usize,
}

impl<T> AnyAuthority<T> {
    /// Wraps a stream that begins with the preface.
    pub(crate) fn new(stream: T) -> AnyAuthority<T> {
        AnyAuthority {
            stream,
            frames: Frames::new(),
            held: Vec::new(),
            ready: 0,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AnyAuthority<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        while this.ready == 0 {
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let read = &buffer.filled()[start..];
            if read.is_empty() {
                // The stream has ended. An incomplete frame is of no use to h2.
                return Poll::Ready(Ok(()));
            }
            let passed = if this.held.is_empty() {
                this.frames.pass(read)
            } else {
                0
            };
            if passed < read.len() {
                this.held.extend_from_slice(&read[passed..]);
                this.ready = this.frames.repair(&mut this.held);
                buffer.set_filled(start + passed);
            }
            if passed > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let length = this.ready.min(buffer.remaining());
        buffer.put_slice(&this.held[..length]);
        // `split_off` also frees the memory, which idle connections would otherwise keep.
        this.held = this.held.split_off(length);
        this.ready -= length;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<T> {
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
