//! The connections to one backend. Idle ones are reused, starting with the most recently used.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_tls::Alpn;
use parking_lot::Mutex;

use super::connection::Connection;
use crate::upstream::{ConnectError, Dial, Limits};

/// Idle connections are not reused after this time, because the backend may be about to close them. Node.js, Apache and Uvicorn
/// do so after 5 s.
const IDLE_MAX: Duration = Duration::from_secs(4);

/// The HTTP/1.1 connections to one backend.
#[derive(Debug)]
pub(crate) struct Http1Pool {
    dial: Dial,
    connect_timeout: Duration,
    pub(super) response_timeout: Duration,
    idle_max: usize,
    idle: Mutex<Vec<Idle>>,
    /// Each connection has a reference to this.
    counted: Arc<()>,
}

#[derive(Debug)]
struct Idle {
    connection: Box<Connection>,
    since: Instant,
}

impl Idle {
    fn is_usable(&mut self) -> bool {
        self.since.elapsed() < IDLE_MAX && self.connection.is_quiet()
    }
}

impl Http1Pool {
    /// A pool without connections yet.
    #[must_use]
    pub(crate) fn new(dial: Dial, limits: &Limits) -> Self {
        Http1Pool {
            dial,
            connect_timeout: limits.connect_timeout,
            response_timeout: limits.response_timeout,
            idle_max: limits.http1_idle_max,
            idle: Mutex::default(),
            counted: Arc::default(),
        }
    }

    /// Number of open connections, idle or in use.
    #[must_use]
    pub(crate) fn connections(&self) -> usize {
        Arc::strong_count(&self.counted) - 1
    }

    /// Closes the idle connections that cannot be used any more. Call it regularly: no task watches them.
    pub(crate) fn sweep(&self) {
        self.idle.lock().retain_mut(Idle::is_usable);
    }

    /// An idle connection, or a new one.
    pub(super) async fn connection(&self) -> Result<Box<Connection>, ConnectError> {
        while let Some(mut idle) = self.take_idle() {
            if idle.is_usable() {
                return Ok(idle.connection);
            }
        }
        let stream = self.dial.connect(Alpn::Http1, self.connect_timeout).await?;
        Ok(Box::new(Connection::new(stream, Arc::clone(&self.counted))))
    }

    fn take_idle(&self) -> Option<Idle> {
        self.idle.lock().pop()
    }

    /// Keeps a connection for later requests. Its request and its response must be complete.
    pub(super) fn give_back(&self, mut connection: Box<Connection>) {
        connection.shrink();
        let since = Instant::now();
        let mut idle = self.idle.lock();
        if idle.len() < self.idle_max {
            idle.push(Idle { connection, since });
        }
    }
}
