//! HTTP/2 connections to a node: a few, each opened when first needed and shared by many requests.
//!
//! Clients share these connections, so no client may use up their capacity. The flow-control window of a connection
//! is therefore larger than those of all its streams together, in both directions (`kv_serve` sets the one for
//! requests), and streams are spread so that no connection reaches the node's limit of concurrent streams.
//!
//! This uses the `h2` crate instead of hyper's client: a request goes from the client's task straight into the
//! connection, without a channel and a task per request, and a stream that the node refused can be distinguished
//! from one that broke.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Reason, RecvStream, SendStream};
use http::{Request, Response};
use http_body::Body;
use kv_process::panics::contained;
use kv_proto::was_refused;
use kv_tls::{Alpn, Heard, Stream, heard};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::connect::{ConnectError, Dial};
use super::{Failure, Limits};
use crate::replay::ReplayBody;

/// Flow-control window of a stream: how much a node can send before the client has read it.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// Streams per connection. There are enough connections that none needs more.
const STREAMS_MAX: usize = 4096;
/// Flow-control window of a connection: the maximum in HTTP/2.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
const _: () = assert!(STREAMS_MAX * (STREAM_WINDOW_BYTES as usize) < CONNECTION_WINDOW_BYTES as usize);
/// The first bytes of a body are passed to the connection without waiting for capacity, so that the head and a
/// small body are sent in one packet. The connection still respects the node's window.
const EAGER_BYTES: usize = 64 << 10;
/// Size of the send buffer for each stream.
const SEND_BUFFER_BYTES: usize = 256 << 10;
/// Maximum size of response headers.
const HEADER_LIST_BYTES_MAX: u32 = 64 << 10;
/// Interval between pings on a connection with open streams. etcd allows at most one every 5 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// If a ping is not answered in this time, the connection is closed, and its requests fail with an unknown outcome.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for a ping that follows a timed-out health check.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The HTTP/2 connections to one node.
#[derive(Debug)]
pub(crate) struct Http2Pool {
    dial: Dial,
    connect_timeout: Duration,
    slots: Box<[Arc<Slot>]>,
    probe: Arc<Notify>,
}

/// A slot for one connection.
#[derive(Debug, Default)]
struct Slot {
    current: Mutex<Option<Current>>,
    /// Held while connecting, so that all waiting requests share one attempt.
    connecting: tokio::sync::Mutex<()>,
    attempts: AtomicU64,
    last_error: Mutex<Option<ConnectError>>,
}

/// An open connection, and its number of streams.
#[derive(Debug)]
struct Current {
    send: SendRequest<Bytes>,
    streams: Arc<AtomicUsize>,
}

/// A connection for sending one request.
#[derive(Debug)]
pub(crate) struct Http2Connection {
    send: SendRequest<Bytes>,
    count: StreamCount,
}

/// Counts a stream on its connection until dropped. Connections without streams are not pinged.
#[derive(Debug)]
pub(crate) struct StreamCount(Arc<AtomicUsize>);

impl Slot {
    /// The open connection. One that accepts no more requests is given up, and ends once its streams have: the node has sent
    /// GOAWAY, or all 2^30 stream IDs have been used. Otherwise it would stay here and have the fewest streams.
    fn connection(&self) -> Option<Http2Connection> {
        let mut current = self.current.lock();
        let mut connection = current.as_ref()?.take();
        let mut context = Context::from_waker(Waker::noop());
        if let Poll::Ready(Err(_)) = connection.send.poll_ready(&mut context) {
            *current = None;
            return None;
        }
        Some(connection)
    }
}

impl Current {
    fn take(&self) -> Http2Connection {
        self.streams.fetch_add(1, Relaxed);
        Http2Connection {
            send: self.send.clone(),
            count: StreamCount(Arc::clone(&self.streams)),
        }
    }
}

impl Drop for StreamCount {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Http2Pool {
    /// A pool without connections yet.
    #[must_use]
    pub(crate) fn new(dial: Dial, limits: &Limits) -> Self {
        let slots = limits
            .http2_connections
            .max(limits.in_flight_max.div_ceil(STREAMS_MAX));
        Http2Pool {
            dial,
            connect_timeout: limits.connect_timeout,
            slots: (0..slots).map(|_| Arc::default()).collect(),
            probe: Arc::default(),
        }
    }

    /// Pings all connections with open streams at once, because the node may be frozen. Connections without a reply
    /// are closed: reads are then retried on another node, and writes fail with an unknown outcome.
    pub(crate) fn probe(&self) {
        self.probe.notify_waiters();
    }

    /// Number of open connections.
    #[must_use]
    pub(crate) fn connections(&self) -> usize {
        self.slots
            .iter()
            .filter(|slot| slot.current.lock().is_some())
            .count()
    }

    /// An open connection, or a new one.
    ///
    /// # Errors
    /// [`ConnectError`], also if another request made the failed attempt.
    pub(crate) async fn connection(&self) -> Result<Http2Connection, ConnectError> {
        let slot = self.least_used();
        if let Some(connection) = slot.connection() {
            return Ok(connection);
        }
        let seen = slot.attempts.load(Relaxed);
        let _turn = slot.connecting.lock().await;
        if let Some(connection) = slot.connection() {
            return Ok(connection);
        }
        if slot.attempts.load(Relaxed) != seen
            && let Some(error) = *slot.last_error.lock()
        {
            return Err(error);
        }
        // In a box, because every request would otherwise need room for this future.
        let result = Box::pin(self.connect(slot)).await;
        slot.attempts.fetch_add(1, Relaxed);
        *slot.last_error.lock() = result.as_ref().err().copied();
        result
    }

    /// The slot with the fewest streams. Always choosing it keeps all connections below [`STREAMS_MAX`].
    fn least_used(&self) -> &Arc<Slot> {
        let streams = |slot: &&Arc<Slot>| {
            let current = slot.current.lock();
            current
                .as_ref()
                .map_or(0, |current| current.streams.load(Relaxed))
        };
        self.slots
            .iter()
            .min_by_key(streams)
            .expect("a pool has at least one slot")
    }

    async fn connect(&self, slot: &Arc<Slot>) -> Result<Http2Connection, ConnectError> {
        let stream = self.dial.connect(Alpn::Http2, self.connect_timeout).await?;
        let (stream, first) = heard(stream);
        let mut builder = h2::client::Builder::new();
        builder
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            // No limit: h2 counts frames for streams that clients have cancelled as errors of the node, and never
            // resets the count.
            .max_local_error_reset_streams(None)
            .max_send_buffer_size(SEND_BUFFER_BYTES)
            .max_header_list_size(HEADER_LIST_BYTES_MAX);
        let (send, driver) = tokio::time::timeout(self.connect_timeout, builder.handshake(stream))
            .await
            .map_err(|_| ConnectError::Timeout(self.connect_timeout))?
            .map_err(|_| ConnectError::Handshake)?;
        let streams = Arc::default();
        let current = Current {
            send,
            streams: Arc::clone(&streams),
        };
        let connection = current.take();
        kv_process::spawn(drive(
            driver,
            streams,
            Arc::downgrade(slot),
            Arc::clone(&self.probe),
        ));
        // Every node sends its settings at once, unless it hangs or rejects the balancer's certificate. A write that is sent
        // before that would have an unknown outcome.
        match tokio::time::timeout(self.connect_timeout, first).await {
            Ok(Ok(Ok(()))) => {}
            Ok(_) => return Err(ConnectError::Handshake),
            Err(_) => return Err(ConnectError::Timeout(self.connect_timeout)),
        }
        *slot.current.lock() = Some(current);
        Ok(connection)
    }
}

/// Runs a connection until it ends, then clears its slot.
async fn drive(
    mut connection: h2::client::Connection<Heard<Stream>, Bytes>,
    streams: Arc<AtomicUsize>,
    slot: Weak<Slot>,
    probe: Arc<Notify>,
) {
    let mut ping = connection.ping_pong();
    let keepalive = async {
        loop {
            let limit = tokio::select! {
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => KEEPALIVE_TIMEOUT,
                () = probe.notified() => PROBE_TIMEOUT,
            };
            let (Some(ping), true) = (&mut ping, streams.load(Relaxed) > 0) else {
                continue;
            };
            let pong = tokio::time::timeout(limit, ping.ping(h2::Ping::opaque())).await;
            if !matches!(pong, Ok(Ok(_))) {
                return;
            }
        }
    };
    tokio::select! {
        result = &mut connection => if let Err(error) = result {
            tracing::debug!(%error, "connection to a node ended");
        },
        () = keepalive => tracing::warn!("a node stopped answering pings: connection closed"),
    }
    if let Some(slot) = slot.upgrade() {
        slot.current
            .lock()
            .take_if(|current| Arc::ptr_eq(&current.streams, &streams));
    }
}

impl Http2Connection {
    /// Sends a request and waits for the head of its response. If the request body is still being sent by then, that
    /// continues in the background.
    ///
    /// # Errors
    /// [`Failure`], which says whether the node may have executed the request.
    pub(crate) async fn send(
        self,
        head: Request<()>,
        body: ReplayBody,
    ) -> Result<(Response<RecvStream>, StreamCount), Failure> {
        let not_executed = |e: h2::Error| Failure::NotExecuted(e.to_string());
        let mut send = self.send;
        let at_end = body.is_end_stream();
        let (mut response, stream) = send.send_request(head, at_end).map_err(not_executed)?;

        let mut upload = (!at_end).then_some(Upload {
            stream,
            body,
            pending: None,
            eager: EAGER_BYTES,
        });
        let result = poll_fn(|cx| {
            if let Some(sending) = &mut upload
                && sending.poll(cx).is_ready()
            {
                upload = None;
            }
            Pin::new(&mut response).poll(cx)
        })
        .await;
        let response = result.map_err(sort)?;
        if let Some(mut upload) = upload {
            tokio::spawn(contained(poll_fn(move |cx| upload.poll(cx))));
        }
        Ok((response, self.count))
    }
}

/// Decides by the error of a stream whether its request may have been executed.
fn sort(error: h2::Error) -> Failure {
    if was_refused(&error) {
        Failure::NotExecuted(error.to_string())
    } else {
        Failure::Broken(error.to_string())
    }
}

/// Sends the request body, as fast as the node accepts it.
struct Upload {
    stream: SendStream<Bytes>,
    body: ReplayBody,
    /// Data that is waiting for capacity, and whether it is the last.
    pending: Option<(Bytes, bool)>,
    /// Remainder of [`EAGER_BYTES`].
    eager: usize,
}

impl Upload {
    /// Ready when everything is sent, or when there is no point in sending more.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if self.pending.is_some() {
                if !ready!(self.poll_send_pending(cx)) {
                    return Poll::Ready(());
                }
                continue;
            }
            let frame = match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                // The node can end the stream before the client has sent everything.
                Poll::Pending => return self.stream.poll_reset(cx).map(|_| ()),
            };
            match frame.map(|frame| frame.map(http_body::Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    let last = self.body.is_end_stream();
                    // Nodes count empty frames over the life of a connection, and close it after a hundred.
                    if data.is_empty() && !last {
                        continue;
                    }
                    if let Some(left) = self.eager.checked_sub(data.len()) {
                        self.eager = left;
                        if self.stream.send_data(data, last).is_err() || last {
                            return Poll::Ready(());
                        }
                        continue;
                    }
                    self.eager = 0;
                    self.stream.reserve_capacity(data.len());
                    self.pending = Some((data, last));
                }
                Some(Ok(Err(frame))) => {
                    if let Ok(trailers) = frame.into_trailers() {
                        let _ = self.stream.send_trailers(trailers);
                    }
                    return Poll::Ready(());
                }
                Some(Err(_)) => {
                    self.stream.send_reset(Reason::CANCEL);
                    return Poll::Ready(());
                }
                None => {
                    let _ = self.stream.send_data(Bytes::new(), true);
                    return Poll::Ready(());
                }
            }
        }
    }

    /// Sends as much of the pending data as there is capacity for. Returns false if the stream has ended.
    fn poll_send_pending(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        while let Some((mut data, last)) = self.pending.take() {
            let room = self.stream.capacity();
            if data.len() <= room || data.is_empty() {
                return Poll::Ready(self.stream.send_data(data, last).is_ok() && !last);
            }
            if room > 0 {
                let part = data.split_to(room);
                if self.stream.send_data(part, false).is_err() {
                    return Poll::Ready(false);
                }
                self.stream.reserve_capacity(data.len());
            }
            self.pending = Some((data, last));
            match ready!(self.stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                Some(Err(_)) | None => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    }
}
