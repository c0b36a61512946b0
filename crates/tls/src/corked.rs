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

/// The type of a frame with headers, and its flag for a request without a body (RFC 9113, 6.2).
const HEADERS: u8 = 0x1;
const END_STREAM: u8 = 0x1;
/// Larger writes are not held back, because they would have to be copied.
const HELD_BYTES_MAX: usize = 1 << 10;

/// The stream of an HTTP/2 client. It holds back the headers of a request until the tasks that are
/// ready have run once. The bytes and their order do not change.
#[derive(Debug)]
pub struct Corked<S> {
    stream: S,
    held: Vec<u8>,
    /// Whether the next flush lets the other tasks run first.
    yields: bool,
}

impl<S> Corked<S> {
    /// Wraps a stream.
    pub fn new(stream: S) -> Corked<S> {
        Corked {
            stream,
            held: Vec::new(),
            yields: false,
        }
    }
}

/// Whether a write looks like headers that a body follows. A wrong guess only costs a packet or a
/// poll.
fn awaits_body(data: &[u8]) -> bool {
    data.len() <= HELD_BYTES_MAX
        && matches!(data, [_, _, _, HEADERS, flags, ..] if flags & END_STREAM == 0)
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Writes all that is held, and with it as much of `more` as the stream takes. Returns how much
    /// that is.
    fn poll_release(
        &mut self,
        cx: &mut Context<'_>,
        more: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.yields = false;
        let mut beyond = 0;
        while !self.held.is_empty() {
            let all = [&[IoSlice::new(&self.held)], more].concat();
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &all))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            beyond = written.saturating_sub(self.held.len());
            self.held.drain(..written - beyond);
        }
        Poll::Ready(Ok(beyond))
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
            && self.held.is_empty()
            && awaits_body(data)
        {
            self.held.extend_from_slice(data);
            self.yields = true;
            return Poll::Ready(Ok(data.len()));
        }
        match ready!(self.poll_release(cx, parts))? {
            0 => Pin::new(&mut self.stream).poll_write_vectored(cx, parts),
            written => Poll::Ready(Ok(written)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.yields) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_release(cx, &[]))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(cx, &[]))?;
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

    const BEFORE_BODY: &[u8] = b"\0\0\x01\x01\x04\0\0\0\x01h";
    const WITHOUT_BODY: &[u8] = b"\0\0\x01\x01\x05\0\0\0\x03h";
    const BODY: &[u8] = b"\0\0\x01\x00\x01\0\0\0\x01b";

    #[test]
    fn headers_wait_once_for_their_body() {
        let mut corked = Corked::new(Vec::new());
        let cx = &mut Context::from_waker(Waker::noop());
        let mut sent = |data: &[u8]| {
            if !data.is_empty() {
                assert!(matches!(
                    Pin::new(&mut corked).poll_write(cx, data),
                    Poll::Ready(Ok(10))
                ));
            }
            let is_flushed = Pin::new(&mut corked).poll_flush(cx).is_ready();
            assert_eq!(is_flushed, corked.held.is_empty());
            std::mem::take(&mut corked.stream)
        };
        assert_eq!(sent(BEFORE_BODY), b"");
        assert_eq!(sent(BODY), [BEFORE_BODY, BODY].concat());
        assert_eq!(sent(WITHOUT_BODY), WITHOUT_BODY);
        assert_eq!(sent(BEFORE_BODY), b"");
        assert_eq!(sent(b""), BEFORE_BODY);
    }

    #[tokio::test]
    async fn everything_arrives_however_little_the_stream_takes_at_once() {
        let frames = [
            BEFORE_BODY,
            BODY,
            BEFORE_BODY,
            BEFORE_BODY,
            WITHOUT_BODY,
            BEFORE_BODY,
        ];
        for room in 1..25 {
            let (near, mut far) = duplex(room);
            let sending = async {
                let mut corked = Corked::new(near);
                for frame in frames {
                    corked.write_all(frame).await.unwrap();
                }
                corked.shutdown().await.unwrap();
            };
            let mut received = Vec::new();
            tokio::join!(sending, far.read_to_end(&mut received))
                .1
                .unwrap();
            assert_eq!(received, frames.concat(), "{room}");
        }
    }
}
