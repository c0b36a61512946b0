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
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
};

/// How long a client may take to close its connection.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// A stream that is returned to its owner when this value is dropped.
pub(crate) struct Lent<T> {
    stream: Option<T>,
    back: Option<oneshot::Sender<T>>,
}

/// Lends a stream. The receiver gets it back once the first value is dropped.
pub(crate) fn lend<T>(stream: T) -> (Lent<T>, oneshot::Receiver<T>) {
    let (back, returned) = oneshot::channel();
    let lent = Lent {
        stream: Some(stream),
        back: Some(back),
    };
    (lent, returned)
}

/// Reads and discards what a client still sends, until it closes the connection or [`LINGER_MAX`]
/// has passed.
pub(crate) async fn linger<T: AsyncRead + Unpin>(returned: oneshot::Receiver<T>) {
    if let Ok(Ok(stream)) = tokio::time::timeout(LINGER_MAX, returned).await {
        discard(stream).await;
    }
}

/// Reads and discards input until the client closes the connection, or [`LINGER_MAX`] has passed.
pub(crate) async fn discard(mut stream: impl AsyncRead + Unpin) {
    // The result does not matter: nothing more can be done for the client.
    let _ = tokio::time::timeout(
        LINGER_MAX,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await;
}

impl<T> Drop for Lent<T> {
    fn drop(&mut self) {
        if let (Some(stream), Some(back)) = (self.stream.take(), self.back.take()) {
            // Without a receiver, the stream is closed here.
            let _ = back.send(stream);
        }
    }
}

impl<T: Unpin> Lent<T> {
    fn stream(self: Pin<&mut Self>) -> Pin<&mut T> {
        Pin::new(
            self.get_mut()
                .stream
                .as_mut()
                .expect("taken only when dropped"),
        )
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Lent<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Lent<T> {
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
        let (near, mut client) = duplex(4);
        let (mut lent, returned) = lend(near);
        lent.write_all(b"bye").await.unwrap();
        lent.shutdown().await.unwrap();
        drop(lent);
        let client = async move {
            // More than the connection can buffer, before the client reads the last data.
            client.write_all(b"one more request").await.unwrap();
            let mut goodbye = String::new();
            client.read_to_string(&mut goodbye).await.unwrap();
            goodbye
        };
        assert_eq!(tokio::join!(linger(returned), client).1, "bye");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stays_is_not_waited_for_without_end() {
        let (near, _client) = duplex(4);
        let (lent, returned) = lend(near);
        drop(lent);
        linger(returned).await;
    }
}
