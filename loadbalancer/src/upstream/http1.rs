//! HTTP/1.1 connections to a backend. Idle ones are reused, starting with the most recently used.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use http::{Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use kv_tls::Alpn;
use parking_lot::Mutex;

use super::connect::{ConnectError, Dial};
use super::patient::PatientStream;
use super::{Failure, Limits};
use crate::replay::ReplayBody;

/// Idle connections are not reused after this time, because the backend may be about to close them. Node.js, Apache and Uvicorn
/// do so after 5 s.
const IDLE_MAX: Duration = Duration::from_secs(4);
/// Maximum size of response headers.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The HTTP/1.1 connections to one backend.
#[derive(Debug)]
pub(crate) struct Http1Pool {
    dial: Dial,
    connect_timeout: Duration,
    response_timeout: Duration,
    idle_max: usize,
    idle: Mutex<Vec<(Sender, Instant)>>,
    open: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct Sender {
    send: SendRequest<ReplayBody>,
    write_failed: Arc<AtomicBool>,
}

/// A connection taken out of the pool for one request.
#[derive(Debug)]
pub(crate) struct Http1Connection {
    sender: Sender,
    pool: Arc<Http1Pool>,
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
            idle: Mutex::new(Vec::new()),
            open: Arc::default(),
        }
    }

    /// Number of open connections, idle or in use.
    #[must_use]
    pub(crate) fn connections(&self) -> usize {
        self.open.load(Relaxed)
    }

    /// An idle connection, or a new one.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub(crate) async fn connection(self: &Arc<Self>) -> Result<Http1Connection, ConnectError> {
        let sender = match self.take_idle() {
            Some(sender) => sender,
            // In a box, because every request would otherwise need room for this future.
            None => Box::pin(self.connect()).await?,
        };
        Ok(Http1Connection {
            sender,
            pool: Arc::clone(self),
        })
    }

    async fn connect(&self) -> Result<Sender, ConnectError> {
        let stream = self.dial.connect(Alpn::Http1, self.connect_timeout).await?;
        let write_failed = Arc::new(AtomicBool::new(false));
        let stream = PatientStream::new(stream, Arc::clone(&write_failed));
        let (send, connection) = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|_| ConnectError::Handshake)?;
        let open = Arc::clone(&self.open);
        open.fetch_add(1, Relaxed);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to a backend ended");
            }
            open.fetch_sub(1, Relaxed);
        });
        Ok(Sender { send, write_failed })
    }

    fn take_idle(&self) -> Option<Sender> {
        let now = Instant::now();
        let mut idle = self.idle.lock();
        idle.retain(|(sender, since)| !sender.send.is_closed() && now - *since < IDLE_MAX);
        // The most recently returned connection may still be finishing its response.
        let at = idle.iter().rposition(|(sender, _)| sender.send.is_ready())?;
        Some(idle.swap_remove(at).0)
    }
}

impl Http1Connection {
    /// Sends a request and waits for the head of its response. The time limit begins when the client has sent the last part of
    /// the body: `received` tells when that was, so far.
    ///
    /// # Errors
    /// [`Failure`], which says whether the backend may have executed the request.
    pub(crate) async fn send(
        &mut self,
        request: Request<ReplayBody>,
        timeout: Option<Duration>,
        received: impl Fn() -> Option<tokio::time::Instant>,
    ) -> Result<Response<Incoming>, Failure> {
        let limit = timeout.unwrap_or(self.pool.response_timeout);
        let has_body = !request.body().is_end_stream();
        let mut until = tokio::time::Instant::now() + limit;
        let mut sending = pin!(self.sender.send.try_send_request(request));
        let answer = loop {
            match tokio::time::timeout_at(until, &mut sending).await {
                Ok(answer) => break answer,
                // The backend cannot respond while the client is still uploading.
                Err(_) => match received().map(|at| at + limit) {
                    Some(later) if later > until => until = later,
                    _ => return Err(Failure::Timeout(limit)),
                },
            }
        };
        match answer {
            Ok(response) => Ok(response),
            Err(mut failed) => {
                let unsent = failed.take_message().is_some();
                let text = failed.into_error().to_string();
                Err(if unsent {
                    Failure::NotExecuted(text)
                } else if has_body && self.sender.write_failed.load(Relaxed) {
                    Failure::Upload(text)
                } else {
                    Failure::Broken(text)
                })
            }
        }
    }

    /// Returns the connection to the pool. Its response must have been read to the end.
    pub(crate) fn give_back(self) {
        let mut idle = self.pool.idle.lock();
        if idle.len() < self.pool.idle_max && !self.sender.send.is_closed() {
            idle.push((self.sender, Instant::now()));
        }
    }
}
