//! Sends the headers of an HTTP/2 request in one packet with its body.
//!
//! hyper's client passes a body to h2 only after h2 has opened the stream, and h2 flushes the
//! headers at that moment. So each call would take two packets, and the first one would wake a
//! server that can do nothing yet.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The type of a frame with headers (RFC 9113, 6.2).
const HEADERS: u8 = 0x1;
/// The flag of such a frame if no body follows.
const END_STREAM: u8 = 0x1;
/// Larger writes are not held back, because they would have to be copied.
const BUFFERED_BYTES_MAX: usize = 1 << 10;

/// The stream of an HTTP/2 client, which delays a small write as `TCP_CORK` does. It buffers the
/// headers of a request until the tasks that are ready have run once. The bytes and their order do
/// not change.
#[derive(Debug)]
pub struct Corked<S> {
    stream: S,
    buffered: Vec<u8>,
    /// Whether the next flush lets the other tasks run first.
    should_yield: bool,
}

impl<S> Corked<S> {
    /// Wraps a stream.
    pub fn new(stream: S) -> Corked<S> {
        Corked {
            stream,
            buffered: Vec::new(),
            should_yield: false,
        }
    }
}

/// Whether a write looks like headers that a body follows. A wrong guess only costs a packet or a
/// poll.
fn is_headers_before_body(data: &[u8]) -> bool {
    // A frame begins with three bytes of length, its type and its flags.
    data.len() <= BUFFERED_BYTES_MAX
        && matches!(data, [_, _, _, HEADERS, flags, ..] if flags & END_STREAM == 0)
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Writes the whole buffer, and in the same call as much of `extra` as the stream accepts.
    /// Returns the number of bytes written from `extra`.
    fn poll_write_buffered(
        &mut self,
        cx: &mut Context<'_>,
        extra: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.should_yield = false;
        let mut extra_written = 0;
        while !self.buffered.is_empty() {
            let slices = [&[IoSlice::new(&self.buffered)], extra].concat();
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            extra_written = written.saturating_sub(self.buffered.len());
            self.buffered.drain(..written - extra_written);
        }
        Poll::Ready(Ok(extra_written))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [data] = parts
            && self.buffered.is_empty()
            && is_headers_before_body(data)
        {
            self.buffered.extend_from_slice(data);
            self.should_yield = true;
            return Poll::Ready(Ok(data.len()));
        }

        match ready!(self.poll_write_buffered(cx, parts))? {
            // The buffer is empty now, and nothing of `parts` has been written with it.
            0 => Pin::new(&mut self.stream).poll_write_vectored(cx, parts),
            written => Poll::Ready(Ok(written)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.should_yield) {
            // Yield once, so that the body can be written before the headers are sent.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        ready!(self.poll_write_buffered(cx, &[]))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffered(cx, &[]))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    // Frames of 10 bytes: length (3), type, flags, stream ID (4), and one byte of payload.
    const HEADERS_BEFORE_BODY: &[u8] = b"\0\0\x01\x01\x04\0\0\0\x01h";
    const HEADERS_WITHOUT_BODY: &[u8] = b"\0\0\x01\x01\x05\0\0\0\x03h";
    const BODY: &[u8] = b"\0\0\x01\x00\x01\0\0\0\x01b";

    #[test]
    fn headers_are_buffered_for_one_flush() {
        let mut corked = Corked::new(Vec::new());
        let cx = &mut Context::from_waker(Waker::noop());
        // Polls the flush once, and returns the bytes that have reached the underlying stream.
        let mut write_and_flush = |data: &[u8]| {
            if !data.is_empty() {
                assert!(matches!(
                    Pin::new(&mut corked).poll_write(cx, data),
                    Poll::Ready(Ok(10))
                ));
            }
            let is_flushed = Pin::new(&mut corked).poll_flush(cx).is_ready();
            assert_eq!(is_flushed, corked.buffered.is_empty());
            std::mem::take(&mut corked.stream)
        };

        assert_eq!(write_and_flush(HEADERS_BEFORE_BODY), b"");
        assert_eq!(write_and_flush(BODY), [HEADERS_BEFORE_BODY, BODY].concat());
        assert_eq!(write_and_flush(HEADERS_WITHOUT_BODY), HEADERS_WITHOUT_BODY);
        assert_eq!(write_and_flush(HEADERS_BEFORE_BODY), b"");
        assert_eq!(write_and_flush(b""), HEADERS_BEFORE_BODY);
    }

    #[tokio::test]
    async fn partial_writes_lose_no_bytes() {
        let frames = [
            HEADERS_BEFORE_BODY,
            BODY,
            HEADERS_BEFORE_BODY,
            HEADERS_BEFORE_BODY,
            HEADERS_WITHOUT_BODY,
            HEADERS_BEFORE_BODY,
        ];
        for capacity in 1..25 {
            let (local, mut remote) = duplex(capacity);
            let sending = async {
                let mut corked = Corked::new(local);
                for frame in frames {
                    corked.write_all(frame).await.unwrap();
                }
                corked.shutdown().await.unwrap();
            };

            let mut received = Vec::new();
            let ((), read_result) = tokio::join!(sending, remote.read_to_end(&mut received));
            read_result.unwrap();
            assert_eq!(received, frames.concat(), "{capacity}");
        }
    }
}
