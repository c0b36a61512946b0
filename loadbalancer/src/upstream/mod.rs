//! Connections to one backend. If a request fails, the error says whether it may have been executed.
//!
//! Both pools connect before they touch the request, so an unreachable backend costs only the attempt to connect.
//! Later failures are classified by whether the backend may have executed the request. This determines whether it
//! can be retried, and what the client is told.

mod connect;
mod http1;
mod http2;

use std::time::Duration;

pub(crate) use connect::{ConnectError, Dial};
pub(crate) use http1::{Broken, Headers, Http1Body, Http1Pool};
pub(crate) use http2::{Http2Pool, StreamCount};

/// Limits per backend.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// HTTP/2 connections to a node.
    pub http2_connections: usize,
    /// Maximum number of idle HTTP/1.1 connections. Those in use are limited by `in_flight_max`.
    pub http1_idle_max: usize,
    /// Maximum number of requests in flight.
    pub in_flight_max: usize,
    /// Timeout for connecting.
    pub connect_timeout: Duration,
    /// Timeout from an HTTP/1.1 request to the head of its response.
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
pub(crate) enum Failure {
    /// No connection could be made: nothing was sent.
    #[error("{0}")]
    Connect(#[from] ConnectError),
    /// The connection ended before the request was sent, or the backend refused the request (REFUSED_STREAM, or
    /// GOAWAY with an earlier stream): certainly not executed.
    #[error("not executed: {0}")]
    NotExecuted(String),
    /// The connection broke after the request, or a part of it, was sent.
    #[error("connection lost: {0}")]
    Broken(String),
    /// There is no response, and the request body was not sent completely: the backend closed the connection, or the client aborted it.
    #[error("upload interrupted: {0}")]
    Upload(String),
    /// No response within [`Limits::response_timeout`].
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

impl Failure {
    /// Whether the backend certainly did not execute the request.
    #[must_use]
    pub(crate) fn is_certain(&self) -> bool {
        matches!(self, Failure::Connect(_) | Failure::NotExecuted(_))
    }
}
