//! Detects the HTTP version of a connection from its first bytes.
//!
//! HTTP/2 begins with a fixed preface of 24 bytes (RFC 9113, 3.4). The bytes that were read for
//! this are returned again before the rest of the stream.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

pub(crate) const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The size of the first read. Most HTTP/1 requests fit, and then need no second system call.
const FIRST_READ_BYTES: usize = 2 << 10;

/// A stream whose first bytes have already been read.
#[derive(Debug)]
pub(crate) struct SniffedStream<T> {
    /// Whether it begins with the preface of HTTP/2.
    pub(crate) is_http2: bool,
    unread: Bytes,
    stream: T,
}

/// Reads until the version is clear. For most HTTP/1 requests, one byte is enough.
///
/// # Errors
/// Those of the stream, or `UnexpectedEof` if it ends before any data arrives.
pub(crate) async fn sniff<T: AsyncRead + Unpin>(mut stream: T) -> io::Result<SniffedStream<T>> {
    let mut head = Vec::with_capacity(FIRST_READ_BYTES);
    while head.len() < PREFACE.len() && PREFACE.starts_with(&head) {
        match stream.read_buf(&mut head).await? {
            0 if head.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
            0 => break,
            _ => {}
        }
    }

    Ok(SniffedStream {
        is_http2: head.starts_with(&PREFACE),
        unread: head.into(),
        stream,
    })
}

impl<T> SniffedStream<T> {
    /// An HTTP/2 stream from which these first bytes have been read.
    pub(crate) fn new_http2(unread: Bytes, stream: T) -> SniffedStream<T> {
        SniffedStream {
            is_http2: true,
            unread,
            stream,
        }
    }

    /// The bytes that have been read from the inner stream, and not yet from this one.
    pub(crate) fn into_unread(self) -> Vec<u8> {
        self.unread.into()
    }

    /// Puts back bytes that have been read.
    pub(crate) fn put_back(mut self, bytes: Bytes) -> SniffedStream<T> {
        self.unread = [bytes, self.unread].concat().into();
        self
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for SniffedStream<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread.is_empty() {
            return Pin::new(&mut this.stream).poll_read(cx, buf);
        }
        let n = this.unread.len().min(buf.remaining());
        buf.put_slice(&this.unread.split_to(n));
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for SniffedStream<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    /// Sends `bytes` one at a time. Returns whether HTTP/2 was detected, and everything that can be
    /// read afterwards.
    async fn sniff_bytewise(bytes: &[u8]) -> io::Result<(bool, Vec<u8>)> {
        let (mut client, server) = tokio::io::duplex(1);
        let bytes = bytes.to_vec();
        let writer = tokio::spawn(async move { client.write_all(&bytes).await });

        let mut stream = sniff(server).await?;
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await?;
        writer.await.expect("no panic")?;
        Ok((stream.is_http2, received))
    }

    #[tokio::test]
    async fn sniff_detects_the_version_and_preserves_all_bytes() {
        for (bytes, is_http2) in [
            (&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nrest"[..], true),
            (b"GET / HTTP/1.1\r\n\r\n", false),
            (b"PRI * HTTP/2.0\r\n\r\nSX", false),
            (b"P", false),
            (b"PUT /v1/kv/a HTTP/1.1\r\n", false),
        ] {
            let (detected_http2, received) = sniff_bytewise(bytes).await.expect("no error");
            assert_eq!((detected_http2, &received[..]), (is_http2, bytes));
        }

        assert_eq!(
            sniff_bytewise(b"").await.unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
    }
}
