//! Sends the HTTP/2 messages together that are ready at the same time: the responses of a server,
//! or the requests that the balancer forwards.
//!
//! Nodes process requests in batches, so many requests of a connection complete at once. But tokio
//! runs the most recently woken task next: the first response wakes the connection, which would
//! send it alone, and so on. A system call for each response costs more than reading a key. So a
//! connection with other requests in progress first lets all ready tasks run, and then sends what
//! they have added. It is not polled while they run, although their responses wake it: hyper and h2
//! would check for new frames, timeouts and pings after each of them.
//!
//! h2 also flushes after every large frame, only to make room for the next one. Such a flush keeps
//! the data in the buffer. If no further flush follows, [`YieldState::poll_connection`] polls h2
//! again to cause one, which sends the data.

use std::{
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use futures::task::AtomicWaker;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::yield_now,
};

use crate::authority::PAYLOAD_BYTES_MAX;

/// Data beyond this is sent without waiting for more.
const BUFFER_FULL_BYTES: usize = 64 << 10;
/// h2 flushes after a frame of this size, even if more are ready.
const LARGE_FRAME_BYTES: usize = 1 << 10;
/// A buffer that has grown beyond this is not kept.
const RETAINED_CAPACITY_BYTES: usize = 4 << 10;

/// The stream of a connection, which keeps written data until it is flushed.
///
/// It does not support vectored writes. If it did, h2 would flush it after each frame of
/// 256 bytes or more, instead of 1 KiB.
pub struct BatchingStream<T> {
    stream: T,
    has_concurrent_requests: Box<dyn Fn() -> bool + Send>,
    buffer: Vec<u8>,
    /// How much of the data has been sent.
    sent_bytes: usize,
    /// How much has been written since the last flush.
    unflushed_bytes: usize,
    /// Whether the connection has yielded to other tasks since the last data was sent.
    has_yielded: bool,
    yield_state: Arc<YieldState>,
}

/// Pauses a connection until all tasks that are ready now have run.
#[derive(Default)]
pub struct YieldState {
    is_yielding: AtomicBool,
    /// Whether the last flush kept its data in the buffer, so that another flush must follow.
    needs_flush: AtomicBool,
    connection_waker: AtomicWaker,
}

impl YieldState {
    fn start_yield(self: &Arc<Self>) {
        self.is_yielding.store(true, SeqCst);
        let waker = Waker::from(self.clone());
        // tokio keeps the waker until the other tasks have run, although the future is dropped.
        let _ = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
    }

    /// Polls the connection, unless it is yielding. The end of the yield wakes the connection.
    pub fn poll_connection<F: Future>(
        &self,
        mut connection: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        loop {
            ready!(self.poll_resumed(context));
            let polled = connection.as_mut().poll(context);
            // If `poll_flush` has kept data in the buffer, poll again to send it: h2 flushes
            // whenever it is polled.
            if polled.is_ready() || !self.needs_flush.swap(false, SeqCst) {
                return polled;
            }
        }
    }

    fn poll_resumed(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_yielding.load(SeqCst) {
            // Register the waker before checking again, so that the connection is woken if the
            // yield ends just after that check.
            self.connection_waker.register(context.waker());
        }
        if self.is_yielding.load(SeqCst) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }
}

impl Wake for YieldState {
    fn wake(self: Arc<Self>) {
        self.is_yielding.store(false, SeqCst);
        self.connection_waker.wake();
    }
}

impl<T> BatchingStream<T> {
    /// Wraps the stream of a connection, which must be polled with [`YieldState::poll_connection`].
    pub fn new(
        stream: T,
        has_concurrent_requests: impl Fn() -> bool + Send + 'static,
    ) -> BatchingStream<T> {
        BatchingStream {
            stream,
            has_concurrent_requests: Box::new(has_concurrent_requests),
            buffer: Vec::new(),
            sent_bytes: 0,
            unflushed_bytes: 0,
            has_yielded: false,
            yield_state: Arc::default(),
        }
    }

    /// The state that tells when the connection is yielding, and need not be polled.
    pub fn yield_state(&self) -> Arc<YieldState> {
        self.yield_state.clone()
    }

    /// Grows the buffer to its full size at the first full frame. More frames usually follow, and
    /// growing for each one would copy the response repeatedly.
    fn reserve_for_write(&mut self, bytes: usize) {
        // `PAYLOAD_BYTES_MAX` is HTTP/2's default limit for the payload of a frame.
        if bytes >= PAYLOAD_BYTES_MAX as usize {
            self.buffer
                .reserve(BUFFER_FULL_BYTES.saturating_sub(self.buffer.len()) + bytes);
        }
    }

    /// Whether the other tasks run before the data is sent. With concurrent requests, they may add
    /// their responses. With a full buffer, a long response would otherwise keep the thread until
    /// the socket is full, and requests on other connections would not even be noticed.
    fn should_yield(&self) -> bool {
        self.buffer.len() >= BUFFER_FULL_BYTES || (self.has_concurrent_requests)()
    }
}

impl<T: AsyncWrite + Unpin> BatchingStream<T> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent_bytes < self.buffer.len() {
            match ready!(
                Pin::new(&mut self.stream).poll_write(context, &self.buffer[self.sent_bytes..])
            )? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent_bytes += sent,
            }
        }

        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_CAPACITY_BYTES);
        self.sent_bytes = 0;
        self.has_yielded = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for BatchingStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.buffer.len() >= BUFFER_FULL_BYTES {
            ready!(self.poll_send(context))?;
        }

        self.reserve_for_write(data.len());
        self.buffer.extend_from_slice(data);
        self.unflushed_bytes += data.len();
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_full = self.buffer.len() >= BUFFER_FULL_BYTES;
        // After a large frame, h2 may flush only to make room for the next one, so keep the data.
        let more_may_follow =
            std::mem::take(&mut self.unflushed_bytes) >= LARGE_FRAME_BYTES && !is_full;
        self.yield_state.needs_flush.store(more_may_follow, SeqCst);
        if more_may_follow {
            return Poll::Ready(Ok(()));
        }

        if !self.buffer.is_empty() {
            if !self.has_yielded && self.should_yield() {
                self.has_yielded = true;
                self.yield_state.start_yield();
            }
            ready!(self.yield_state.poll_resumed(context));
            ready!(self.poll_send(context))?;
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for BatchingStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use parking_lot::Mutex;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        sync::{broadcast, mpsc},
    };

    use super::*;

    const ONE_REQUEST: fn() -> bool = || false;
    const CONCURRENT_REQUESTS: fn() -> bool = || true;

    /// Records each write.
    #[derive(Clone, Default)]
    struct RecordingWriter(Arc<Mutex<Vec<String>>>);

    impl AsyncWrite for RecordingWriter {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            data: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0
                .lock()
                .push(String::from_utf8_lossy(data).into_owned());
            Poll::Ready(Ok(data.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Returns the writes that occur when four requests of a connection complete at once.
    async fn record_concurrent_responses(has_concurrent_requests: fn() -> bool) -> Vec<String> {
        let (responses, mut ready) = mpsc::channel(4);
        let (complete, _) = broadcast::channel::<()>(1);
        for _ in 0..4 {
            let responses = responses.clone();
            let mut complete = complete.subscribe();
            tokio::spawn(async move {
                complete.recv().await.unwrap();
                responses.send("response ").await.unwrap();
            });
        }
        drop(responses);

        let recorder = RecordingWriter::default();
        let mut stream = BatchingStream::new(recorder.clone(), has_concurrent_requests);
        let send_task = tokio::spawn(poll_fn(move |context| {
            loop {
                match ready.poll_recv(context) {
                    Poll::Ready(Some(response)) => {
                        assert!(
                            Pin::new(&mut stream)
                                .poll_write(context, response.as_bytes())
                                .is_ready()
                        );
                    }
                    Poll::Ready(None) => return Pin::new(&mut stream).poll_flush(context),
                    Poll::Pending => {
                        ready!(Pin::new(&mut stream).poll_flush(context))?;
                        return Poll::Pending;
                    }
                }
            }
        }));

        // Complete the requests, after yielding so that all tasks above are waiting.
        tokio::spawn(async move {
            for _ in 0..3 {
                yield_now().await;
            }
            complete.send(()).unwrap();
        });
        send_task.await.unwrap().unwrap();
        recorder.0.lock().clone()
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_parts_of_a_long_response() {
        let recorder = RecordingWriter::default();
        let mut stream = BatchingStream::new(recorder.clone(), ONE_REQUEST);

        for _ in 0..2 {
            let mut other = recorder.clone();
            tokio::spawn(async move { other.write_all(b"other").await.unwrap() });
            stream.write_all(&vec![0; BUFFER_FULL_BYTES]).await.unwrap();
            stream.flush().await.unwrap();
        }

        let sizes: Vec<usize> = recorder.0.lock().iter().map(String::len).collect();
        assert_eq!(sizes, [5, BUFFER_FULL_BYTES, 5, BUFFER_FULL_BYTES]);
    }

    // With one worker thread, the most recently woken task runs next, as in a node.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn responses_that_are_ready_together_are_sent_together() {
        assert_eq!(
            record_concurrent_responses(CONCURRENT_REQUESTS).await,
            ["response ".repeat(4)]
        );
        assert!(record_concurrent_responses(ONE_REQUEST).await.len() > 1);
    }

    #[tokio::test]
    async fn large_frames_are_sent_together() {
        let recorder = RecordingWriter::default();
        let mut stream = BatchingStream::new(recorder.clone(), ONE_REQUEST);
        let yield_state = stream.yield_state();
        let mut frames = 10;
        let mut http = pin!(poll_fn(|context| {
            // Like h2, it flushes whenever it is polled.
            ready!(Pin::new(&mut stream).poll_flush(context)).unwrap();
            while frames > 0 {
                frames -= 1;
                let frame = [b'x'; BUFFER_FULL_BYTES / 4];
                assert!(Pin::new(&mut stream).poll_write(context, &frame).is_ready());
                ready!(Pin::new(&mut stream).poll_flush(context)).unwrap();
            }
            Poll::<()>::Pending
        }));

        // Poll until the connection is pending without being in a yield. It has then sent all data.
        poll_fn(|context| {
            assert!(
                yield_state
                    .poll_connection(http.as_mut(), context)
                    .is_pending()
            );
            yield_state.poll_resumed(context)
        })
        .await;

        let sizes: Vec<_> = recorder.0.lock().iter().map(String::len).collect();
        assert_eq!(
            sizes,
            [BUFFER_FULL_BYTES, BUFFER_FULL_BYTES, BUFFER_FULL_BYTES / 2]
        );
    }

    #[tokio::test]
    async fn slow_reader_receives_all_data() {
        let (server, mut client) = duplex(1 << 10);
        let data: Vec<u8> = (0..3 * BUFFER_FULL_BYTES)
            .map(|index| index as u8)
            .collect();
        let expected = data.clone();

        let send_task = async move {
            let mut stream = BatchingStream::new(server, CONCURRENT_REQUESTS);
            for piece in data.chunks(10_000) {
                stream.write_all(piece).await.unwrap();
                stream.flush().await.unwrap();
            }
            stream.write_all(b"end").await.unwrap();
            stream.shutdown().await.unwrap();
        };

        let mut received = Vec::new();
        let (_, result) = tokio::join!(send_task, client.read_to_end(&mut received));
        result.unwrap();
        assert!(received == [&expected[..], b"end"].concat());
    }
}
