//! Connections to one backend. If a request fails, the error says whether it may have been
//! executed.
//!
//! Both pools connect before they touch the request, so an unreachable backend costs only the
//! attempt to connect. Later failures are classified by whether the backend may have executed the
//! request. This determines whether it can be retried, and what the client is told.
//!
//! HTTP/1.1 uses hyper's client: a custom one would save a few microseconds per request, but would
//! not be fuzzed. HTTP/2 uses h2, because hyper reports some resets as the end of a body, so a
//! truncated response would look complete. The pools are custom, because hyper-util's cannot choose
//! a connection by whether a request may be repeated.

mod connect;
pub(crate) mod connection_login;
mod early_response;
mod grpc_body;
mod head_scanner;
mod http1;
mod http2;
pub(crate) mod login;
pub(crate) mod protocol;
pub(crate) mod resolve;
pub(crate) mod seed;
mod stream;
mod tunnel;

use std::time::Duration;

use kv_proto::internals::messages;

pub(crate) use connect::{ConnectError, Dialer};
pub(crate) use grpc_body::GrpcBody;
pub(crate) use http1::{Http1Connection, Http1Pool};
pub(crate) use http2::Http2Pool;
pub(crate) use stream::Http2Body;
pub(crate) use tunnel::{TunnelEnd, open_tunnel};

/// Idle connections are not reused after this time, because the backend may be about to close them.
/// Node.js, Apache, Uvicorn and Hypercorn do so after 5 s.
const IDLE_MAX: Duration = Duration::from_secs(4);
/// If a connection that was idle breaks within this time after a request was sent on it, the
/// backend may have closed it for being idle. A later failure must have another cause.
const IDLE_CLOSE_WINDOW: Duration = Duration::from_secs(5);

/// Which of the open connections a request may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReusePolicy {
    /// The request can be repeated if the backend is just closing the connection.
    Any,
    /// The request cannot be repeated, so it needs a recently used connection, which the backend is
    /// unlikely to be closing.
    Recent,
    /// The request needs a new connection, because it has already failed on one that was closing.
    Never,
}

/// Limits per backend.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// HTTP/2 connections. There are more if the backend limits the streams of each.
    pub http2_connections: usize,
    /// Maximum number of idle HTTP/1.1 connections. Those in use are limited by `in_flight_max`.
    pub http1_idle_max: usize,
    /// Maximum number of requests in flight.
    pub in_flight_max: usize,
    /// Timeout for connecting.
    pub connect_timeout: Duration,
    /// Timeout from a request to the head of its response, except for gRPC.
    pub response_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            http2_connections: 2,
            http1_idle_max: 64,
            in_flight_max: 4096,
            connect_timeout: Duration::from_secs(1),
            response_timeout: Duration::from_secs(60),
        }
    }
}

/// Why an attempt on a backend failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpstreamError {
    /// No connection could be made: nothing was sent.
    #[error("{0}")]
    Connect(#[from] ConnectError),
    /// The connection ended before the request was sent, or the backend refused the request
    /// (REFUSED_STREAM): certainly not executed.
    #[error("not executed: {0}")]
    NotExecuted(String),
    /// Certainly not executed, because the backend is closing a connection that has served before.
    /// A new one may work.
    #[error("not executed, because the connection is closing: {0}")]
    Closing(String),
    /// The request was not sent, because its head is so large that the backend could close the
    /// connection, which other requests share.
    #[error("the head of the request is too large for this service")]
    TooLarge,
    /// An idle connection ended right after the request was sent. Most likely the backend had just
    /// closed it, but it may have read the request first (RFC 9112, 9.5).
    #[error("idle connection lost: {0}")]
    Stale(String),
    /// The connection broke after the request, or a part of it, was sent.
    #[error("connection lost: {0}")]
    Broken(String),
    /// The backend ended this one stream without a response. The request can be the cause, for
    /// example its deadline.
    #[error("stream reset: {0}")]
    Reset(h2::Reason),
    /// There is no response, and the request body was not sent completely: the backend closed the
    /// connection, or the client aborted it.
    #[error("upload interrupted: {0}")]
    Upload(String),
    /// No response within [`Limits::response_timeout`].
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The backend has stopped answering its health checks while it had the request.
    #[error("the backend is frozen")]
    Frozen,
}

impl UpstreamError {
    /// Whether the backend has refused the connection because it has too many. h2 exposes the
    /// reason in a GOAWAY frame only as a part of its message.
    pub(crate) fn is_connection_limit(&self) -> bool {
        matches!(self, UpstreamError::Closing(reason) if reason.contains(messages::TOO_MANY_CONNECTIONS))
    }

    /// Whether the backend certainly did not execute the request.
    #[must_use]
    pub(crate) fn is_not_executed(&self) -> bool {
        matches!(
            self,
            UpstreamError::Connect(_)
                | UpstreamError::NotExecuted(_)
                | UpstreamError::Closing(_)
                | UpstreamError::TooLarge
        )
    }
}
