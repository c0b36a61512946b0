//! How an attempt on a backend can fail, and whether the request may then have been executed.

use std::time::Duration;

use kv_proto::internals::messages;

use super::connect::ConnectError;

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
    /// The head of the response is invalid or too large, or asks for something unsupported.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
    /// The backend ended this one stream without a response. The request can be the cause, for
    /// example its deadline.
    #[error("stream reset: {0}")]
    Reset(h2::Reason),
    /// There is no response, and the request body was not sent completely: the backend closed the
    /// connection, or the client aborted it.
    #[error("upload interrupted: {0}")]
    Upload(String),
    /// No response within the response timeout.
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
