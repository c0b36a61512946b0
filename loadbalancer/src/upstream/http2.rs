//! HTTP/2 connections to a backend: a few, each opened when first needed and shared by many
//! requests.
//!
//! Clients share these connections, so no client may use up their capacity. The flow-control window
//! of a connection is therefore larger than those of all its streams together. This module sets the
//! window for responses, and nodes set the one for requests in `kv_serve`. Another connection is
//! opened when all have reached the backend's limit of concurrent streams.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, PingPong};
use kv_proto::internals::hold::CONNECTION_WINDOW_BYTES;
use kv_serve::BatchingStream;
use kv_tls::{Alpn, notify_on_first_byte};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::io::InspectReader;

use super::{ConnectError, Dialer, IDLE_CLOSE_WINDOW, IDLE_MAX, Limits};
use crate::upstream::protocol::Protocol;

/// Flow-control window of a stream: how much a backend can send before the client has read it.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// Streams per connection, unless the backend allows fewer.
const STREAMS_MAX: usize = 4096;
const _: () =
    assert!(STREAMS_MAX * (STREAM_WINDOW_BYTES as usize) < CONNECTION_WINDOW_BYTES as usize);
/// A connection to a node takes this many concurrent streams before another one is used. Requests
/// on one connection share system calls, in the balancer and in the node.
const NODE_STREAMS_BEFORE_SPREADING: usize = 64;
/// Requests per connection to a web server, as in nginx. If Hypercorn gets more than this, it
/// closes the connection with all requests in progress.
const WEB_REQUESTS_MAX: usize = 1000;
/// Size of the send buffer for each stream.
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// Maximum size of response headers.
const HEADER_LIST_BYTES_MAX: u32 = 64 << 10;

/// When a connection with open streams is pinged. If nothing at all arrives in time after that, it
/// is closed, and its requests fail with an unknown outcome.
#[derive(Debug, Clone, Copy)]
struct PingConfig {
    /// Interval of the regular pings, and their timeout.
    interval: Duration,
    timeout: Duration,
    /// Timeout of a ping that follows a timed-out health check.
    probe_timeout: Duration,
    /// The least time between two pings. Within it, a new connection is opened instead.
    min_gap: Duration,
}

/// etcd allows a ping every 5 s.
const NODE_PINGS: PingConfig = PingConfig {
    interval: Duration::from_secs(6),
    timeout: Duration::from_secs(4),
    probe_timeout: Duration::from_millis(500),
    min_gap: Duration::ZERO,
};
/// A longer `probe_timeout`, for connections whose calls could fail if they were interrupted. A
/// silent node may be busy rather than frozen.
const SILENCE_GRACE: Duration = NODE_PINGS.timeout;
/// gRPC servers close a connection with `too_many_pings` if they get more than one in five minutes,
/// and a service may be too busy to answer at once. These values are gRPC's defaults.
const SERVICE_PINGS: PingConfig = PingConfig {
    interval: Duration::from_secs(2 * 60 * 60),
    timeout: Duration::from_secs(20),
    probe_timeout: Duration::from_secs(20),
    min_gap: Duration::from_secs(5 * 60),
};

/// The HTTP/2 connections to one backend.
#[derive(Debug)]
pub(crate) struct Http2Pool {
    dialer: Dialer,
    pub(crate) limits: Limits,
    open_connections: Mutex<Vec<PooledConnection>>,
    /// The last failure to connect, and its time. Locked while connecting, so that all waiting
    /// requests share one attempt.
    last_connect_failure: tokio::sync::Mutex<Option<(ConnectError, Instant)>>,
    /// Makes all connections with open streams send a ping at once.
    probe_requested: Arc<Notify>,
    pings: PingConfig,
}

/// A connection that accepts requests. Once this is dropped, it ends with its last stream.
#[derive(Debug)]
struct PooledConnection {
    sender: SendRequest<Bytes>,
    state: Arc<ConnectionState>,
    /// How many more requests it may get. Only connections to web servers have a real limit.
    requests_left: usize,
    opened_at: Instant,
    /// When the connection got its last request.
    last_used_at: Instant,
}

/// What a connection's task shares with the pool.
#[derive(Debug, Default)]
struct ConnectionState {
    streams: AtomicUsize,
    /// Set whenever something arrives.
    has_received: AtomicBool,
    has_ended: AtomicBool,
}

/// A connection for sending one request.
#[derive(Debug)]
pub(crate) struct Http2Connection {
    pub(super) sender: SendRequest<Bytes>,
    pub(super) stream_guard: StreamGuard,
    /// When this request took the connection from the pool. Only set if the connection was idle
    /// until then, and the backend is one that closes idle connections.
    reused_after_idle_at: Option<Instant>,
}

/// Counts a stream on its connection until dropped.
#[derive(Debug)]
pub(super) struct StreamGuard(Arc<ConnectionState>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

impl Http2Connection {
    /// Whether the backend may have closed the connection for being idle. A failure more than
    /// [`IDLE_CLOSE_WINDOW`] after its reuse must have another cause.
    pub(super) fn may_be_stale(&self) -> bool {
        self.reused_after_idle_at
            .is_some_and(|time| time.elapsed() < IDLE_CLOSE_WINDOW)
    }
}

impl PooledConnection {
    fn streams(&self) -> usize {
        self.state.streams.load(Relaxed)
    }

    fn has_capacity(&self) -> bool {
        self.streams() < STREAMS_MAX.min(self.sender.current_max_send_streams())
    }

    /// False if the connection has ended, if the backend has sent GOAWAY, or if it has used up its
    /// requests or its 2^30 stream IDs.
    fn accepts_requests(&mut self) -> bool {
        let ready = self
            .sender
            .poll_ready(&mut Context::from_waker(Waker::noop()));
        self.requests_left > 0 && !matches!(ready, Poll::Ready(Err(_)))
    }

    /// Counts a new stream. `may_be_closed_if_idle` is whether the backend may have just closed
    /// this connection in case it had no streams.
    fn reserve_stream(&mut self, may_be_closed_if_idle: bool) -> Http2Connection {
        self.last_used_at = Instant::now();
        self.requests_left -= 1;
        let was_idle = self.state.streams.fetch_add(1, Relaxed) == 0;

        Http2Connection {
            sender: self.sender.clone(),
            stream_guard: StreamGuard(Arc::clone(&self.state)),
            reused_after_idle_at: (was_idle && may_be_closed_if_idle).then_some(self.last_used_at),
        }
    }
}

impl Http2Pool {
    /// A pool without connections yet.
    #[must_use]
    pub(crate) fn new(dialer: Dialer, limits: &Limits) -> Self {
        // In an HTTP/2 pool, `Protocol::Http` means a storage node, which gets its gRPC calls here.
        // `Protocol::Http2` is a web server.
        let pings = match dialer.protocol {
            Protocol::Http => NODE_PINGS,
            Protocol::Http2 | Protocol::Grpc => SERVICE_PINGS,
        };

        Http2Pool {
            pings,
            dialer,
            limits: *limits,
            open_connections: Mutex::default(),
            last_connect_failure: tokio::sync::Mutex::default(),
            probe_requested: Arc::default(),
        }
    }

    /// Gives the backend [`SILENCE_GRACE`] to answer the ping that [`Self::ping_and_close_silent`]
    /// sends.
    #[must_use]
    pub(crate) fn with_silence_grace(mut self) -> Self {
        self.pings.probe_timeout = SILENCE_GRACE;
        self
    }

    /// Pings the connections with open streams, because the backend may be frozen. Those that stay
    /// silent are closed: reads are then retried on another backend, and writes fail with an
    /// unknown outcome.
    pub(crate) fn ping_and_close_silent(&self) {
        self.probe_requested.notify_waiters();
    }

    /// Number of open connections.
    #[must_use]
    pub(crate) fn connections(&self) -> usize {
        self.open_connections
            .lock()
            .iter()
            .filter(|pooled| !pooled.state.has_ended.load(Relaxed))
            .count()
    }

    /// An open connection, or a new one. With `must_be_new`, only a connection that is opened after
    /// this call began is used.
    ///
    /// # Errors
    /// [`ConnectError`], also if another request made the failed attempt.
    pub(crate) async fn get_or_connect(
        &self,
        must_be_new: bool,
    ) -> Result<Http2Connection, ConnectError> {
        let requested_at = Instant::now();
        let try_reuse = || {
            if must_be_new {
                self.reuse_opened_after(requested_at)
            } else {
                self.reuse_open()
            }
        };
        if let Some(connection) = try_reuse() {
            return Ok(connection);
        }

        // Another request may connect, or fail to, while this one waits for the lock.
        let mut last_failure = self.last_connect_failure.lock().await;
        if let Some(connection) = try_reuse() {
            return Ok(connection);
        }
        if let Some((error, failed_at)) = *last_failure
            && failed_at > requested_at
        {
            return Err(error);
        }

        // In a box, because every request would otherwise need room for this future.
        let connected = Box::pin(self.connect()).await;
        let mut pooled =
            connected.inspect_err(|error| *last_failure = Some((*error, Instant::now())))?;
        // A new connection has not been idle.
        let may_be_closed_if_idle = false;
        let connection = pooled.reserve_stream(may_be_closed_if_idle);
        self.open_connections.lock().push(pooled);
        Ok(connection)
    }

    /// The newest connection, if it was opened after `time` and has room. This lets all the
    /// requests that a closing connection has refused share one new connection.
    fn reuse_opened_after(&self, time: Instant) -> Option<Http2Connection> {
        let mut connections = self.open_connections.lock();
        let newest = connections
            .last_mut()
            .filter(|newest| newest.opened_at > time && newest.has_capacity())?;
        let may_be_closed_if_idle = false;
        newest
            .accepts_requests()
            .then(|| newest.reserve_stream(may_be_closed_if_idle))
    }

    /// The first lightly loaded connection, or else the one with the fewest streams. `None` if a
    /// new one should be opened instead.
    fn reuse_open(&self) -> Option<Http2Connection> {
        let target_count = self.limits.http2_connections.max(1);
        // Web servers close idle connections soon, and not all of them send GOAWAY first.
        let may_be_closed_if_idle = self.dialer.protocol == Protocol::Http2;
        let mut connections = self.open_connections.lock();
        // Close idle connections before the backend does, or if there are more than needed.
        if may_be_closed_if_idle || connections.len() > target_count {
            connections
                .retain(|pooled| pooled.streams() > 0 || pooled.last_used_at.elapsed() < IDLE_MAX);
        }

        loop {
            let count = connections.len();
            let index = connections
                .iter()
                .position(|pooled| self.is_lightly_loaded(pooled))
                .or_else(|| (0..count).min_by_key(|index| connections[*index].streams()))?;
            let pooled = &mut connections[index];
            if pooled.accepts_requests() {
                // Requests share a busy connection only once the pool has its target size.
                let should_reuse = self.is_lightly_loaded(pooled)
                    || (count >= target_count && pooled.has_capacity());
                return should_reuse.then(|| pooled.reserve_stream(may_be_closed_if_idle));
            }
            connections.remove(index);
        }
    }

    /// Whether a connection gets the next request, however few streams the others have.
    fn is_lightly_loaded(&self, pooled: &PooledConnection) -> bool {
        let is_node = self.dialer.protocol == Protocol::Http;
        match pooled.streams() {
            0 => true,
            streams => is_node && streams < NODE_STREAMS_BEFORE_SPREADING && pooled.has_capacity(),
        }
    }

    async fn connect(&self) -> Result<PooledConnection, ConnectError> {
        let connect_timeout = self.limits.connect_timeout;
        let (stream, first_read) =
            notify_on_first_byte(self.dialer.connect(Alpn::Http2, connect_timeout).await?);
        let state = Arc::<ConnectionState>::default();
        let reader_state = Arc::clone(&state);
        let stream = InspectReader::new(stream, move |_| {
            reader_state.has_received.store(true, Relaxed)
        });
        let writer_state = Arc::clone(&state);
        let stream = BatchingStream::new(stream, move || writer_state.streams.load(Relaxed) > 1);
        let yield_state = stream.yield_state();
        let (sender, mut connection) = timeout(connect_timeout, client_builder().handshake(stream))
            .await
            .map_err(|_| ConnectError::Timeout(connect_timeout))?
            .map_err(|_| ConnectError::Handshake)?;

        let ping = connection.ping_pong().expect("taken once");
        let pings = self.pings;
        let dialer = self.dialer.clone();
        let backend = dialer.addr;
        let task_state = Arc::clone(&state);
        let probe_requested = Arc::clone(&self.probe_requested);
        kv_process::spawn(async move {
            let mut until_closed = pin!(async {
                tokio::select! {
                    // What has arrived is read before a ping can time out.
                    biased;
                    result = connection => tracing::debug!(%backend, ?result, "connection ended"),
                    () = pings.ping_until_unresponsive(ping, &dialer, &task_state, &probe_requested) => {
                        tracing::warn!(%backend, "a backend stopped answering pings: connection closed");
                    }
                }
            });
            poll_fn(|context| yield_state.poll_connection(until_closed.as_mut(), context)).await;
            task_state.has_ended.store(true, Relaxed);
        });

        // Every server sends its settings at once, unless it hangs or rejects the balancer's
        // certificate. A write that is sent before that would have an unknown outcome.
        match timeout(connect_timeout, first_read).await {
            // The nested results are those of the timeout, the notification and the read.
            Ok(Ok(Ok(()))) => Ok(PooledConnection {
                sender,
                state,
                requests_left: match self.dialer.protocol {
                    Protocol::Http2 => WEB_REQUESTS_MAX,
                    Protocol::Http | Protocol::Grpc => usize::MAX,
                },
                opened_at: Instant::now(),
                last_used_at: Instant::now(),
            }),
            Ok(_) => Err(ConnectError::Handshake),
            Err(_) => Err(ConnectError::Timeout(connect_timeout)),
        }
    }
}

fn client_builder() -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // No limit: h2 counts frames for streams that clients have cancelled as errors of the
        // backend, and never resets the count.
        .max_local_error_reset_streams(None)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_LIST_BYTES_MAX);
    builder
}

impl PingConfig {
    /// Returns once nothing at all has arrived within the timeout of a ping.
    async fn ping_until_unresponsive(
        self,
        mut ping: PingPong,
        dialer: &Dialer,
        state: &ConnectionState,
        probe_requested: &Notify,
    ) {
        let mut last_ping_at: Option<Instant> = None;
        loop {
            let pong_timeout = tokio::select! {
                () = sleep(self.interval) => self.timeout,
                () = probe_requested.notified() => self.probe_timeout,
            };
            if state.streams.load(Relaxed) == 0 {
                continue;
            }

            state.has_received.store(false, Relaxed);
            if last_ping_at.is_some_and(|at| at.elapsed() < self.min_gap) {
                let is_silent = Box::pin(is_silent_on_new_connection(dialer, pong_timeout)).await;
                if is_silent && !state.has_received.load(Relaxed) {
                    return;
                }
                continue;
            }

            // The reply of a busy backend waits behind its responses, which show just as well that
            // it is alive.
            let mut pong = pin!(ping.ping(Ping::opaque()));
            while timeout(pong_timeout, &mut pong).await.is_err() {
                if !state.has_received.swap(false, Relaxed) {
                    return;
                }
            }
            last_ping_at = Some(Instant::now());
        }
    }
}

/// Whether a backend leaves a new connection unanswered for `limit`. Like the reply to a ping, the
/// first frame comes from a server's transport, even while all its workers are busy. A backend that
/// refuses the connection is not silent: it may be finishing its calls before it stops.
async fn is_silent_on_new_connection(dialer: &Dialer, limit: Duration) -> bool {
    /// The preface of HTTP/2, and a SETTINGS frame without any setting.
    const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

    let exchange = async {
        let stream = dialer.connect_tcp().await?;
        let mut stream = dialer.start_tls(stream, Alpn::Http2).await?;
        stream.write_all(GREETING).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    timeout(limit, exchange).await.is_err()
}
