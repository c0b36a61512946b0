//! HTTP/1.1 connections to a backend, with hyper's client. Idle ones are reused, starting with the
//! most recently used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kv_tls::Alpn;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::early_response::EarlyResponseStream;
use super::{ConnectError, Dial, Failure, IDLE_MAX, Limits, RACE_MAX, Reuse};
use crate::headers::{KEEP_ALIVE, tokens};
use crate::replay::{ReplayBody, ReplayBuffer};

/// Maximum size of the head of a response.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// A request that cannot be repeated only gets a connection that has been idle for less than this.
/// Servers count their timeouts in seconds.
const IDLE_MAX_FOR_WRITES: Duration = Duration::from_millis(500);

/// The HTTP/1.1 connections to one backend.
#[derive(Debug)]
pub(crate) struct Http1Pool {
    dial: Dial,
    limits: Limits,
    idle: Mutex<Vec<Connection>>,
    /// Each connection has a reference to this.
    counted: Arc<()>,
}

/// Closes the connection when it is dropped.
#[derive(Debug)]
struct Connection {
    send: SendRequest<ReplayBody>,
    write_failed: Arc<AtomicBool>,
    /// When the last response began. The backend's idle timer may have run since then, however long
    /// the client took to read.
    answered: Instant,
    /// For how long after that it may be reused.
    idle_max: Duration,
    _task: AbortOnDropHandle<()>,
}

/// A connection whose response has begun.
#[derive(Debug)]
pub(crate) struct Http1Connection {
    connection: Connection,
    pool: Arc<Http1Pool>,
}

impl Connection {
    fn is_usable(&self) -> bool {
        self.send.is_ready() && self.answered.elapsed() < self.idle_max
    }
}

impl Http1Pool {
    /// A pool without connections yet.
    #[must_use]
    pub(crate) fn new(dial: Dial, limits: &Limits) -> Self {
        Http1Pool {
            dial,
            limits: *limits,
            idle: Mutex::default(),
            counted: Arc::default(),
        }
    }

    /// Number of open connections, idle or in use.
    #[must_use]
    pub(crate) fn connections(&self) -> usize {
        Arc::strong_count(&self.counted) - 1
    }

    /// Closes the idle connections that cannot be used any more. Call it regularly.
    pub(crate) fn sweep(&self) {
        self.idle.lock().retain(Connection::is_usable);
    }

    /// Sends a request whose body comes from `replay`, and waits for the head of its response.
    ///
    /// # Errors
    /// [`Failure`], which says whether the backend may have executed the request.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: Request<ReplayBody>,
        replay: &ReplayBuffer,
        reuse: Reuse,
        timeout: Option<Duration>,
    ) -> Result<(Response<Incoming>, Http1Connection), Failure> {
        let (mut connection, is_reused) = match self.take_idle(reuse) {
            Some(connection) => (connection, true),
            // In a box, because every request would otherwise need room for this future.
            None => (Box::pin(self.connect()).await?, false),
        };
        let has_body = request.body().length() != Some(0);
        let is_upgrade = request.headers().contains_key(UPGRADE);
        let limit = timeout.unwrap_or(self.limits.response_timeout);
        let sent = Instant::now();
        let response = match replay
            .with_idle_timeout(limit, connection.send.try_send_request(request))
            .await
        {
            Some(Ok(response)) => response,
            Some(Err(error)) => {
                let was_cut = has_body && connection.write_failed.load(Relaxed);
                return Err(sort(error, is_reused && sent.elapsed() < RACE_MAX, was_cut));
            }
            None => return Err(Failure::Timeout(limit)),
        };
        connection.answered = Instant::now();
        connection.idle_max = if is_upgrade {
            // Some servers stop reading HTTP even if they refuse an upgrade.
            Duration::ZERO
        } else {
            idle_max(response.headers())
        };
        let pool = Arc::clone(self);
        Ok((response, Http1Connection { connection, pool }))
    }

    fn take_idle(&self, reuse: Reuse) -> Option<Connection> {
        let suits = |connection: &mut Connection| match reuse {
            Reuse::Any => true,
            Reuse::Recent => connection.answered.elapsed() < IDLE_MAX_FOR_WRITES,
            Reuse::Never => false,
        };
        let mut idle = self.idle.lock();
        std::iter::from_fn(|| idle.pop_if(suits)).find(Connection::is_usable)
    }

    async fn connect(&self) -> Result<Connection, ConnectError> {
        let write_failed = Arc::default();
        let stream = EarlyResponseStream {
            stream: self
                .dial
                .connect(Alpn::Http1, self.limits.connect_timeout)
                .await?,
            write_failed: Arc::clone(&write_failed),
            _counted: Arc::clone(&self.counted),
        };
        let (send, connection) = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|_| ConnectError::Handshake)?;
        let task = tokio::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "connection to a backend ended");
            }
        });
        Ok(Connection {
            send,
            write_failed,
            answered: Instant::now(),
            idle_max: IDLE_MAX,
            _task: AbortOnDropHandle::new(task),
        })
    }
}

impl Http1Connection {
    /// Ends the exchange, and keeps the connection for later requests if that is possible. If the
    /// response `is_complete` but the request is not, this returns a future that waits for the rest
    /// of it.
    pub(crate) fn finish(
        mut self,
        is_complete: bool,
        replay: &ReplayBuffer,
    ) -> Option<impl Future<Output = ()> + use<>> {
        if self.connection.send.is_ready() {
            self.give_back();
            return None;
        }
        let replay = (is_complete && !self.connection.send.is_closed()).then(|| replay.clone())?;
        Some(async move {
            let limit = self.pool.limits.response_timeout;
            if let Some(Ok(())) = replay
                .with_idle_timeout(limit, self.connection.send.ready())
                .await
            {
                self.give_back();
            }
        })
    }

    fn give_back(self) {
        let mut idle = self.pool.idle.lock();
        if !self.connection.is_usable() || self.pool.limits.http1_idle_max == 0 {
            return;
        }
        if idle.len() == self.pool.limits.http1_idle_max {
            idle.remove(0);
        }
        idle.push(self.connection);
    }
}

/// Decides whether a request may have been executed. `may_be_stale` tells whether the backend may
/// have closed the connection as idle, and `was_cut` whether it has closed it during the upload.
fn sort(failed: TrySendError<Request<ReplayBody>>, may_be_stale: bool, was_cut: bool) -> Failure {
    let is_unsent = failed.message().is_some();
    let error = failed.into_error();
    let why =
        std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
    match (is_unsent, may_be_stale) {
        (true, true) => Failure::Closing(why),
        (true, false) => Failure::NotExecuted(why),
        _ if error.is_user() || was_cut => Failure::Upload(why),
        (false, true) if !error.is_parse() => Failure::Stale(why),
        (false, _) => Failure::Broken(why),
    }
}

/// How long a connection may be idle after a response with these headers.
fn idle_max(headers: &HeaderMap) -> Duration {
    // If the backend meant the length, the rest of the response would reach the next client (RFC
    // 9112, 6.3).
    if headers.contains_key(TRANSFER_ENCODING) && headers.contains_key(CONTENT_LENGTH) {
        return Duration::ZERO;
    }
    let announced = tokens(headers, &KEEP_ALIVE).find_map(|parameter| {
        let (name, seconds) = parameter.split_once('=')?;
        let seconds = seconds.trim_matches([' ', '"']).parse::<u32>().ok()?;
        name.trim()
            .eq_ignore_ascii_case("timeout")
            .then_some(seconds)
    });
    announced.map_or(IDLE_MAX, |seconds| {
        IDLE_MAX.min(Duration::from_millis(800) * seconds)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_given_up_before_the_timeout_that_the_backend_announces() {
        for (value, milliseconds) in [
            ("timeout=2", 1600),
            ("max=100, Timeout = \"1\"", 800),
            ("timeout=0", 0),
            ("timeout=4294967295", 4000),
            ("timeout=soon, max=1", 4000),
        ] {
            let headers = HeaderMap::from_iter([(KEEP_ALIVE, value.parse().unwrap())]);
            assert_eq!(idle_max(&headers).as_millis(), milliseconds, "{value}");
        }
    }
}
