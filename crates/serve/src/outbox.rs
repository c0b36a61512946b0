//! Sends responses together that are ready at the same time.
//!
//! Nodes process requests in batches, so many requests of a connection complete at once. But tokio
//! runs the most recently woken task next: the first response wakes the connection, which would
//! send it alone, and so on. A system call for each response costs more than reading a key. So a
//! connection with other requests in progress first lets all ready tasks run, and then sends what
//! they have added. It is not polled while they run, although their responses wake it: hyper and h2
//! would check for new frames, timeouts and pings after each of them.
//!
//! h2 also flushes after every large frame, only to make room for the next one. Such a flush sends
//! nothing. The one that h2 ends with does, and if there is none, [`Turn::poll_between`] causes it.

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

use crate::{authority::PAYLOAD_BYTES_MAX, clients::Connection};

/// Data beyond this is sent without waiting for more.
const FULL_BYTES: usize = 64 << 10;
/// h2 flushes after a frame of this size, even if more are ready.
const LARGE_FRAME_BYTES: usize = 1 << 10;
/// A buffer that has grown beyond this is not kept.
const KEPT_BYTES: usize = 4 << 10;

/// The stream of a connection, which keeps written data until it is flushed.
///
/// The outbox does not support vectored writes. If it did, h2 would flush it after each frame of
/// 256 bytes or more, instead of 1 KiB.
pub(crate) struct Outbox<T> {
    stream: T,
    connection: Arc<Connection>,
    data: Vec<u8>,
    /// How much of the data has been sent.
    sent: usize,
    /// How much has been written since the last flush.
    unflushed: usize,
    /// Whether a turn of the other tasks has begun since the last data was sent.
    has_waited: bool,
    turn: Arc<Turn>,
}

/// Lets all tasks run that are ready now.
#[derive(Default)]
pub(crate) struct Turn {
    is_running: AtomicBool,
    /// Whether the last flush has left its data for the next one.
    needs_flush: AtomicBool,
    connection: AtomicWaker,
}

impl Turn {
    fn begin(self: &Arc<Self>) {
        self.is_running.store(true, SeqCst);
        let waker = Waker::from(self.clone());
        // tokio keeps the waker until the other tasks have run, although the future is dropped.
        let _ = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
    }

    /// Polls the connection, unless a turn is in progress. Its end wakes the connection.
    pub(crate) fn poll_between<F: Future>(
        &self,
        mut connection: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        loop {
            ready!(self.poll_over(context));
            let polled = connection.as_mut().poll(context);
            if polled.is_ready() || !self.needs_flush.swap(false, SeqCst) {
                return polled;
            }
        }
    }

    fn poll_over(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_running.load(SeqCst) {
            // Register before the next check, so that an end after it wakes the connection.
            self.connection.register(context.waker());
        }
        if self.is_running.load(SeqCst) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.is_running.store(false, SeqCst);
        self.connection.wake();
    }
}

impl<T> Outbox<T> {
    pub(crate) fn new(stream: T, connection: Arc<Connection>) -> Outbox<T> {
        Outbox {
            stream,
            connection,
            data: Vec::new(),
            sent: 0,
            unflushed: 0,
            has_waited: false,
            turn: Arc::default(),
        }
    }

    /// The turns of the other tasks, during which the connection need not be polled.
    pub(crate) fn turn(&self) -> Arc<Turn> {
        self.turn.clone()
    }

    /// A full frame is usually followed by more. Growing frame by frame would copy a long response
    /// once more.
    fn make_room(&mut self, bytes: usize) {
        if bytes >= PAYLOAD_BYTES_MAX as usize {
            self.data
                .reserve(FULL_BYTES.saturating_sub(self.data.len()) + bytes);
        }
    }

    /// Whether the other tasks run before the data is sent. Otherwise a long response would keep
    /// the thread until the socket is full, and requests that have arrived on other connections
    /// would not even be noticed.
    fn gives_way(&self) -> bool {
        self.data.len() >= FULL_BYTES || self.connection.has_more_requests()
    }
}

impl<T: AsyncWrite + Unpin> Outbox<T> {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.data.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.data[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent += sent,
            }
        }
        self.data.clear();
        self.data.shrink_to(KEPT_BYTES);
        self.sent = 0;
        self.has_waited = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Outbox<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.data.len() >= FULL_BYTES {
            ready!(self.poll_send(context))?;
        }
        self.make_room(data.len());
        self.data.extend_from_slice(data);
        self.unflushed += data.len();
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_full = self.data.len() >= FULL_BYTES;
        let more_may_follow = std::mem::take(&mut self.unflushed) >= LARGE_FRAME_BYTES && !is_full;
        self.turn.needs_flush.store(more_may_follow, SeqCst);
        if more_may_follow {
            return Poll::Ready(Ok(()));
        }
        if !self.data.is_empty() {
            if !self.has_waited && self.gives_way() {
                self.has_waited = true;
                self.turn.begin();
            }
            ready!(self.turn.poll_over(context));
            ready!(self.poll_send(context))?;
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Outbox<T> {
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
    use std::{future::poll_fn, net::IpAddr};

    use parking_lot::Mutex;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        sync::{broadcast, mpsc},
    };

    use super::*;
    use crate::Clients;

    fn connection() -> Arc<Connection> {
        let clients = Clients::new(1, 100);
        clients.connect(IpAddr::from([127, 0, 0, 1])).unwrap()
    }

    /// Records each write.
    #[derive(Clone, Default)]
    struct Writes(Arc<Mutex<Vec<String>>>);

    impl AsyncWrite for Writes {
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

    /// What is written when four requests of a connection complete at once.
    async fn written(connection: Arc<Connection>) -> Vec<String> {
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
        let writes = Writes::default();
        let mut outbox = Outbox::new(writes.clone(), connection);
        let sending = tokio::spawn(poll_fn(move |context| {
            loop {
                match ready.poll_recv(context) {
                    Poll::Ready(Some(response)) => {
                        assert!(
                            Pin::new(&mut outbox)
                                .poll_write(context, response.as_bytes())
                                .is_ready()
                        );
                    }
                    Poll::Ready(None) => return Pin::new(&mut outbox).poll_flush(context),
                    Poll::Pending => {
                        ready!(Pin::new(&mut outbox).poll_flush(context))?;
                        return Poll::Pending;
                    }
                }
            }
        }));
        // Runs once all of them are waiting.
        tokio::spawn(async move {
            for _ in 0..3 {
                yield_now().await;
            }
            complete.send(()).unwrap();
        });
        sending.await.unwrap().unwrap();
        writes.0.lock().clone()
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_parts_of_a_long_response() {
        let writes = Writes::default();
        let mut outbox = Outbox::new(writes.clone(), connection());
        for _ in 0..2 {
            let mut other = writes.clone();
            tokio::spawn(async move { other.write_all(b"other").await.unwrap() });
            outbox.write_all(&vec![0; FULL_BYTES]).await.unwrap();
            outbox.flush().await.unwrap();
        }
        let sizes: Vec<usize> = writes.0.lock().iter().map(String::len).collect();
        assert_eq!(sizes, [5, FULL_BYTES, 5, FULL_BYTES]);
    }

    // With one worker thread, the most recently woken task runs next, as in a node.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn responses_that_are_ready_together_are_sent_together() {
        let busy = connection();
        let _requests = [busy.begin().unwrap(), busy.begin().unwrap()];
        assert_eq!(written(busy).await, ["response ".repeat(4)]);
        assert!(written(connection()).await.len() > 1);
    }

    #[tokio::test]
    async fn large_frames_are_sent_together() {
        let writes = Writes::default();
        let mut outbox = Outbox::new(writes.clone(), connection());
        let turn = outbox.turn();
        let mut frames = 10;
        let mut http = pin!(poll_fn(|context| {
            // Like h2, it flushes whenever it is polled.
            ready!(Pin::new(&mut outbox).poll_flush(context)).unwrap();
            while frames > 0 {
                frames -= 1;
                let frame = [b'x'; FULL_BYTES / 4];
                assert!(Pin::new(&mut outbox).poll_write(context, &frame).is_ready());
                ready!(Pin::new(&mut outbox).poll_flush(context)).unwrap();
            }
            Poll::<()>::Pending
        }));
        // The connection may wait without a turn only once it has nothing more to do.
        poll_fn(|context| {
            assert!(turn.poll_between(http.as_mut(), context).is_pending());
            turn.poll_over(context)
        })
        .await;
        let sizes: Vec<_> = writes.0.lock().iter().map(String::len).collect();
        assert_eq!(sizes, [FULL_BYTES, FULL_BYTES, FULL_BYTES / 2]);
    }

    #[tokio::test]
    async fn everything_arrives_however_slowly_the_client_reads() {
        let (near, mut client) = duplex(1 << 10);
        let data: Vec<u8> = (0..3 * FULL_BYTES).map(|place| place as u8).collect();
        let expected = data.clone();
        let busy = connection();
        let _requests = [busy.begin().unwrap(), busy.begin().unwrap()];
        let sending = async move {
            let mut outbox = Outbox::new(near, busy);
            for piece in data.chunks(10_000) {
                outbox.write_all(piece).await.unwrap();
                outbox.flush().await.unwrap();
            }
            outbox.write_all(b"end").await.unwrap();
            outbox.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (_, result) = tokio::join!(sending, client.read_to_end(&mut received));
        result.unwrap();
        assert!(received == [&expected[..], b"end"].concat());
    }
}
