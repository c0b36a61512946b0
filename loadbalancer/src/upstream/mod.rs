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
mod early_response;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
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

pub(crate) use connect::{ConnectError, Dialer};
pub(crate) use error::UpstreamError;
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
