//! Closes connections so that clients receive the last responses.
//!
//! If data arrives at a closed socket, the operating system resets the connection. A client that is
//! sending requests may notice the reset before it has read the last responses and the server's
//! GOAWAY. Then it cannot tell which of its requests were executed. So the server closes only its
//! sending side, and keeps reading until the client closes the connection as well (RFC 9112,
//! section 9.6).

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// How long a client may take to close its connection.
const LINGER_MAX: Duration = Duration::from_secs(1);
/// How long an HTTP/1.1 client may pause in a request that has already been answered, and how long
/// it may take in all. These are the defaults of nginx.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(5);
const UPLOAD_LINGER_MAX: Duration = Duration::from_secs(30);
const DISCARD_BUFFER_BYTES: usize = 8 << 10;

/// A stream that is returned to its owner when this value is dropped.
pub(crate) struct LentStream<T> {
    stream: Option<T>,
    return_sender: Option<oneshot::Sender<T>>,
}

/// Lends a stream. The receiver gets it back once the `LentStream` is dropped.
pub(crate) fn lend_until_dropped<T>(stream: T) -> (LentStream<T>, oneshot::Receiver<T>) {
    let (return_sender, stream_receiver) = oneshot::channel();
    let lent = LentStream {
        stream: Some(stream),
        return_sender: Some(return_sender),
    };
    (lent, stream_receiver)
}

/// Reads and discards what a client still sends, until it closes the connection or [`LINGER_MAX`]
/// has passed.
pub(crate) async fn linger<T: AsyncRead + Unpin>(stream_receiver: oneshot::Receiver<T>) {
    if let Ok(Ok(stream)) = tokio::time::timeout(LINGER_MAX, stream_receiver).await {
        discard_input(stream).await;
    }
}

/// Reads and discards input until the client closes the connection, or [`LINGER_MAX`] has passed.
pub(crate) async fn discard_input(stream: impl AsyncRead + Unpin) {
    discard_within(stream, LINGER_MAX, LINGER_MAX).await;
}

/// Like [`linger`], but waits longer for a client that keeps sending. Many HTTP/1.1 clients read
/// the response only after they have sent their whole request.
pub(crate) async fn linger_during_upload<T: AsyncRead + Unpin>(
    stream_receiver: oneshot::Receiver<T>,
) {
    if let Ok(Ok(stream)) = tokio::time::timeout(LINGER_MAX, stream_receiver).await {
        discard_within(stream, UPLOAD_PAUSE_MAX, UPLOAD_LINGER_MAX).await;
    }
}

async fn discard_within(mut stream: impl AsyncRead + Unpin, pause_max: Duration, total: Duration) {
    // Most clients send nothing, so the buffer is left uninitialized.
    let mut discarded = Vec::with_capacity(DISCARD_BUFFER_BYTES);
    let mut now = Instant::now();
    let end = now + total;

    // After a timeout, nothing more can be done for the client.
    while now < end {
        let read = timeout_at(end.min(now + pause_max), stream.read_buf(&mut discarded));
        let Ok(Ok(1..)) = read.await else { return };
        discarded.clear();
        now = Instant::now();
    }
}

impl<T> Drop for LentStream<T> {
    fn drop(&mut self) {
        if let (Some(stream), Some(return_sender)) = (self.stream.take(), self.return_sender.take())
        {
            // Without a receiver, the stream is closed here.
            let _ = return_sender.send(stream);
        }
    }
}

impl<T: Unpin> LentStream<T> {
    fn stream(self: Pin<&mut Self>) -> Pin<&mut T> {
        Pin::new(
            self.get_mut()
                .stream
                .as_mut()
                .expect("taken only when dropped"),
        )
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for LentStream<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for LentStream<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, data)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream
            .as_ref()
            .is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_client_can_send_until_it_closes_the_connection() {
        let (server, mut client) = duplex(4);
        let (mut lent, stream_receiver) = lend_until_dropped(server);
        lent.write_all(b"bye").await.unwrap();
        lent.shutdown().await.unwrap();
        drop(lent);

        let client = async move {
            // More than the connection can buffer, before the client reads the last data.
            client.write_all(b"one more request").await.unwrap();
            let mut received = String::new();
            client.read_to_string(&mut received).await.unwrap();
            received
        };
        assert_eq!(tokio::join!(linger(stream_receiver), client).1, "bye");
    }

    #[tokio::test(start_paused = true)]
    async fn linger_times_out_if_the_client_never_closes() {
        let (server, _client) = duplex(4);
        let (lent, stream_receiver) = lend_until_dropped(server);
        drop(lent);
        linger(stream_receiver).await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_may_continue_until_it_pauses_or_takes_too_long() {
        let pause = UPLOAD_PAUSE_MAX - Duration::from_secs(1);
        for (pauses, expected) in [
            (0, UPLOAD_PAUSE_MAX),
            (2, 2 * pause + UPLOAD_PAUSE_MAX),
            (100, UPLOAD_LINGER_MAX),
        ] {
            let (server, mut client) = duplex(4);
            let (lent, stream_receiver) = lend_until_dropped(server);
            drop(lent);
            let upload = async {
                for _ in 0..pauses {
                    tokio::time::sleep(pause).await;
                    client.write_all(b"more").await.unwrap();
                }
                std::future::pending().await
            };

            let started = Instant::now();
            tokio::select! {
                () = linger_during_upload(stream_receiver) => {}
                () = upload => {}
            }
            assert_eq!(started.elapsed(), expected, "{pauses} pauses");
        }
    }
}
