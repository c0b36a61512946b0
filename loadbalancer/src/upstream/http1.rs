//! HTTP/1.1 connections to a backend, with hyper's client. Idle ones are reused, starting with the
//! most recently used. One on which a client has logged in serves only that client
//! ([`crate::request::connection_login`]).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::header::{TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kv_tls::Alpn;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::early_response::{ConnectionFlags, EarlyResponseStream};
use super::head_scanner::HeadScanner;
use super::{
    ConnectError, Dialer, IDLE_CLOSE_WINDOW, IDLE_MAX, Limits, ReusePolicy, UpstreamError,
};
use crate::request::connection_login::{LoginOwner, logs_in_connection};
use crate::request::headers::{KEEP_ALIVE, comma_separated_values};
use crate::request::replay::{ReplayBody, ReplayBuffer};

/// Maximum size of the head of a response.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// A request that cannot be repeated only gets a connection that has been idle for less than this.
/// Servers set their idle timeouts in whole seconds, so none is about to close it.
const IDLE_MAX_FOR_WRITES: Duration = Duration::from_millis(500);

/// The HTTP/1.1 connections to one backend.
#[derive(Debug)]
pub(crate) struct Http1Pool {
    dialer: Dialer,
    limits: Limits,
    /// The idle connections that any client may use.
    idle: Mutex<Vec<PooledConnection>>,
    /// The idle connections that have an owner.
    logged_in: Mutex<Vec<PooledConnection>>,
    /// Each connection has a reference to this, so the references besides this one count them.
    connection_counter: Arc<()>,
}

/// Closes the connection when it is dropped.
#[derive(Debug)]
struct PooledConnection {
    sender: SendRequest<ReplayBody>,
    flags: Arc<ConnectionFlags>,
    /// When the last response began. The backend's idle timer may have run since then, however long
    /// the client took to read.
    last_response_at: Instant,
    /// For how long after that it may be reused.
    reusable_for: Duration,
    /// The client that has logged in on this connection.
    owner: Option<LoginOwner>,
    _task: AbortOnDropHandle<()>,
}

/// A connection that is in use for a response. [`Http1Connection::finish`] returns it to its pool.
#[derive(Debug)]
pub(crate) struct Http1Connection {
    connection: PooledConnection,
    pool: Arc<Http1Pool>,
}

impl PooledConnection {
    fn is_usable(&self) -> bool {
        self.sender.is_ready() && self.last_response_at.elapsed() < self.reusable_for
    }
}

impl Http1Pool {
    /// A pool without connections yet.
    #[must_use]
    pub(crate) fn new(dialer: Dialer, limits: &Limits) -> Self {
        Http1Pool {
            dialer,
            limits: *limits,
            idle: Mutex::default(),
            logged_in: Mutex::default(),
            connection_counter: Arc::default(),
        }
    }

    /// Number of open connections, idle or in use.
    #[must_use]
    pub(crate) fn connections(&self) -> usize {
        Arc::strong_count(&self.connection_counter) - 1
    }

    /// Closes the idle connections that cannot be used any more. Call it regularly.
    pub(crate) fn close_expired(&self) {
        self.idle.lock().retain(PooledConnection::is_usable);
        self.logged_in.lock().retain(PooledConnection::is_usable);
    }

    /// Whether a connection on which this client has logged in is waiting for its next request.
    pub(crate) fn has_login_of(&self, client: LoginOwner) -> bool {
        let connections = self.logged_in.lock();
        connections
            .iter()
            .any(|connection| connection.owner == Some(client))
    }

    /// Sends a request whose body comes from `replay`, and waits for the head of its response. If
    /// `timeout` is `None`, the default in `Limits` applies. `client` must be given if it may have
    /// logged in on a connection, with this request or an earlier one.
    ///
    /// # Errors
    /// [`UpstreamError`], which says whether the backend may have executed the request.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: Request<ReplayBody>,
        replay: &ReplayBuffer,
        reuse: ReusePolicy,
        timeout: Option<Duration>,
        client: Option<LoginOwner>,
    ) -> Result<(Response<Incoming>, Http1Connection), UpstreamError> {
        let logged_in = client.and_then(|client| self.take_logged_in(client, reuse));
        let (mut connection, is_reused) = match logged_in.or_else(|| self.take_idle(reuse)) {
            Some(connection) => (connection, true),
            // In a box, because every request would otherwise need room for this future.
            None => (Box::pin(self.connect()).await?, false),
        };

        if client.is_some() && logs_in_connection(request.headers()) {
            connection.owner = client;
        }

        let has_body = request.body().length() != Some(0);
        let is_upgrade = request.headers().contains_key(UPGRADE);
        let limit = timeout.unwrap_or(self.limits.response_timeout);
        connection.flags.expects_head.store(true, Relaxed);
        let sent_at = Instant::now();
        // The timeout restarts with each new part of the body, so a slow upload does not time out.
        let result = replay
            .with_idle_timeout(limit, pin!(connection.sender.try_send_request(request)))
            .await;
        let response = match result {
            Some(Ok(response)) => response,
            Some(Err(error)) => {
                let upload_interrupted = has_body && connection.flags.write_failed.load(Relaxed);
                // If a reused connection fails this soon, the backend may have closed it as idle.
                let may_be_stale = is_reused && sent_at.elapsed() < IDLE_CLOSE_WINDOW;
                return Err(classify_error(error, may_be_stale, upload_interrupted));
            }
            None => return Err(UpstreamError::Timeout(limit)),
        };

        connection.last_response_at = Instant::now();
        connection.reusable_for = if is_upgrade {
            // Some servers stop reading HTTP even if they refuse an upgrade.
            Duration::ZERO
        } else {
            let had_content_length = connection.flags.had_content_length.load(Relaxed);
            reusable_duration(response.headers(), had_content_length)
        };

        let pool = Arc::clone(self);
        Ok((response, Http1Connection { connection, pool }))
    }

    /// Even a write gets a connection that has been idle for some time, because a login of several
    /// steps fails on any other.
    fn take_logged_in(&self, client: LoginOwner, reuse: ReusePolicy) -> Option<PooledConnection> {
        let mut connections = self.logged_in.lock();
        let index = connections
            .iter()
            .rposition(|connection| connection.owner == Some(client))?;
        let connection = connections.remove(index);
        (connection.is_usable() && reuse != ReusePolicy::Never).then_some(connection)
    }

    fn take_idle(&self, reuse: ReusePolicy) -> Option<PooledConnection> {
        let mut idle = self.idle.lock();
        loop {
            let connection = idle.pop_if(|connection| match reuse {
                ReusePolicy::Any => true,
                ReusePolicy::Recent => connection.last_response_at.elapsed() < IDLE_MAX_FOR_WRITES,
                ReusePolicy::Never => false,
            })?;
            if connection.is_usable() {
                return Some(connection);
            }
        }
    }

    async fn connect(&self) -> Result<PooledConnection, ConnectError> {
        let flags = Arc::default();
        // A backend may respond and close before it has read the whole request. This wrapper notes
        // the failed write, so that the response can still be read.
        let stream = EarlyResponseStream {
            stream: self
                .dialer
                .connect(Alpn::Http1, self.limits.connect_timeout)
                .await?,
            flags: Arc::clone(&flags),
            scanner: HeadScanner::default(),
            _connection_counter: Arc::clone(&self.connection_counter),
        };

        let (sender, connection) = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|_| ConnectError::Handshake)?;
        let task = tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection to a backend ended");
            }
        });

        Ok(PooledConnection {
            sender,
            flags,
            last_response_at: Instant::now(),
            reusable_for: IDLE_MAX,
            owner: None,
            _task: AbortOnDropHandle::new(task),
        })
    }
}

impl Http1Connection {
    /// Ends the exchange, and keeps the connection for later requests if that is possible. If the
    /// response `is_complete` but the connection is still busy, as with the rest of an upload, this
    /// returns a future that waits until it can be kept. `None` if there is nothing to wait for.
    pub(crate) fn finish(
        mut self,
        is_complete: bool,
        replay: &ReplayBuffer,
    ) -> Option<impl Future<Output = ()> + use<>> {
        if self.connection.sender.is_ready() {
            self.return_to_pool();
            return None;
        }
        if !is_complete || self.connection.sender.is_closed() {
            return None;
        }

        let replay = replay.clone();
        Some(async move {
            let limit = self.pool.limits.response_timeout;
            let readiness = replay
                .with_idle_timeout(limit, pin!(self.connection.sender.ready()))
                .await;
            if let Some(Ok(())) = readiness {
                self.return_to_pool();
            }
        })
    }

    fn return_to_pool(self) {
        let mut idle = match self.connection.owner {
            None => self.pool.idle.lock(),
            Some(_) => self.pool.logged_in.lock(),
        };
        if !self.connection.is_usable() || self.pool.limits.http1_idle_max == 0 {
            return;
        }

        if idle.len() == self.pool.limits.http1_idle_max {
            // Close the least recently used connection.
            idle.remove(0);
        }
        idle.push(self.connection);
    }
}

/// Decides whether a request may have been executed. `may_be_stale` tells whether the backend may
/// have closed the connection as idle, and `upload_interrupted` whether it has closed it during the
/// upload.
fn classify_error(
    send_error: TrySendError<Request<ReplayBody>>,
    may_be_stale: bool,
    upload_interrupted: bool,
) -> UpstreamError {
    let is_unsent = send_error.message().is_some();
    let error = send_error.into_error();
    let reason =
        std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);

    // `Closing` and `NotExecuted` mean that the request was certainly not executed. After the other
    // errors, it may have been.
    match (is_unsent, may_be_stale) {
        (true, true) => UpstreamError::Closing(reason),
        (true, false) => UpstreamError::NotExecuted(reason),
        // In hyper, a user error here is a failure of the request body.
        _ if error.is_user() || upload_interrupted => UpstreamError::Upload(reason),
        _ if error.is_parse() => UpstreamError::InvalidResponse(reason),
        (false, true) => UpstreamError::Stale(reason),
        (false, false) => UpstreamError::Broken(reason),
    }
}

/// How long a connection may be idle after a response with these headers.
fn reusable_duration(headers: &HeaderMap, had_content_length: bool) -> Duration {
    // The response is read as chunked. If the backend meant `Content-Length` instead, the rest of
    // the response would reach the next client (RFC 9112, 6.3).
    if had_content_length && headers.contains_key(TRANSFER_ENCODING) {
        return Duration::ZERO;
    }

    // The backend may announce its own timeout, as in `Keep-Alive: max=100, timeout=2`.
    let announced_s = comma_separated_values(headers, &KEEP_ALIVE).find_map(|parameter| {
        let (name, seconds) = parameter.split_once('=')?;
        let seconds = seconds.trim_matches([' ', '"']).parse::<u32>().ok()?;
        name.trim()
            .eq_ignore_ascii_case("timeout")
            .then_some(seconds)
    });

    // Use 80% of the backend's timeout, to stop reusing the connection before it is closed.
    announced_s.map_or(IDLE_MAX, |seconds| {
        IDLE_MAX.min(Duration::from_millis(800) * seconds)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_timeout_is_shorter_than_the_keep_alive_timeout() {
        for (value, milliseconds) in [
            ("timeout=2", 1600),
            ("max=100, Timeout = \"1\"", 800),
            ("timeout=0", 0),
            ("timeout=4294967295", 4000),
            ("timeout=soon, max=1", 4000),
        ] {
            let headers = HeaderMap::from_iter([(KEEP_ALIVE, value.parse().unwrap())]);
            let had_content_length = true;
            assert_eq!(
                reusable_duration(&headers, had_content_length).as_millis(),
                milliseconds,
                "{value}"
            );
        }
    }
}
