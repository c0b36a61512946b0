//! Waits for the first byte from a server.
//!
//! With TLS 1.3 a client completes the handshake before the server has checked its certificate. If
//! the server rejects it, the error arrives instead of the first response, when a request may
//! already have been sent and its outcome would be unknown. Waiting for the first byte before
//! sending requests avoids that.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
};

use crate::error::explain;

/// A stream that reports when the server is first heard from, that is, when its first read ends.
#[derive(Debug)]
pub struct Heard<S> {
    stream: S,
    /// Reports the result of the first read; `None` once it has.
    first_read_sender: Option<oneshot::Sender<io::Result<()>>>,
}

/// Wraps a stream. The receiver resolves once the first bytes are read, or with the reason why
/// there are none. This works only while another task reads from the stream.
pub fn notify_on_first_byte<S>(stream: S) -> (Heard<S>, oneshot::Receiver<io::Result<()>>) {
    let (sender, receiver) = oneshot::channel();
    let stream = Heard {
        stream,
        first_read_sender: Some(sender),
    };
    (stream, receiver)
}

impl<S: AsyncRead + Unpin> AsyncRead for Heard<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled_before = buf.filled().len();
        let result = ready!(Pin::new(&mut this.stream).poll_read(cx, buf));

        if let Some(sender) = this.first_read_sender.take() {
            let _ = sender.send(match &result {
                Ok(()) if buf.filled().len() > filled_before => Ok(()),
                Ok(()) => Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "closed by the other side",
                )),
                Err(error) => Err(io::Error::new(error.kind(), explain(error))),
            });
        }
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Heard<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
