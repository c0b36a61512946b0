//! Decides what the outcome of an attempt says about the health of its backend.
//!
//! `Backend::record_failure` counts against a backend's health, whereas `Backend::count_error` only
//! updates its statistics.

use std::fmt::Display;
use std::io::ErrorKind;
use std::time::Instant;

use h2::Reason;
use http::StatusCode;

use super::attempt::ClientRequest;
use crate::backend::health::FailureKind;
use crate::backend::{Backend, Kind};
use crate::pool::Pool;
use crate::request::replay::UploadProgress;
use crate::upstream::protocol::Protocol;
use crate::upstream::{ConnectError, UpstreamError};

/// Records that a backend has responded.
pub(super) fn record_response(
    pool: &Pool,
    backend: &Backend,
    request: &ClientRequest<'_>,
    status: StatusCode,
) {
    // 503 and 504 do not count against a backend, because they describe the cluster behind it.
    // Neither does a node's 500: as in etcd, the gateway returns it for ordinary errors, such as an
    // election without a leader.
    let is_error = matches!(
        status,
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::BAD_GATEWAY
    );
    if is_error && backend.kind == Kind::Web {
        record_request_failure(pool, backend, request, &status);
    } else {
        pool.failing_paths
            .record_success(&request.parts, backend.addr);
        backend.record_success();
    }
}

/// Records that a backend has not responded.
///
/// An interrupted upload does not count, because the client can cause it: by sending a body that
/// the backend rejects, by disconnecting, or by being slow. Health checks still detect a broken
/// backend.
pub(super) fn record_failure(
    pool: &Pool,
    backend: &Backend,
    request: &ClientRequest<'_>,
    failure: &UpstreamError,
) {
    tracing::debug!(backend = %backend.addr, name = backend.name(), %failure, "attempt failed");
    let is_upload_interrupted = match request.replay_buffer.progress() {
        UploadProgress::Aborted => true,
        // Normal for a gRPC stream: the client can send until the stream ends.
        UploadProgress::Pending => !request.is_grpc,
        UploadProgress::Complete => false,
    };

    match failure {
        UpstreamError::Connect(error) => {
            backend.record_failure(FailureKind::Connect, failure);
            if *error == ConnectError::Io(ErrorKind::ConnectionRefused) {
                backend.doubt_port(Instant::now());
            }
        }
        // A graceful shutdown is not a fault, and neither is an interrupted or oversized request.
        UpstreamError::NotExecuted(_)
        | UpstreamError::Closing(_)
        | UpstreamError::Upload(_)
        | UpstreamError::TooLarge => {}
        _ if is_upload_interrupted => {}
        // A WebSocket handshake uses HTTP/1.1, which a service with HTTP/2 need not support.
        _ if request.is_websocket && backend.dial.protocol == Protocol::Http2 => {}
        // A call for a lock waits for as long as another client holds it.
        UpstreamError::Timeout(_) if request.is_open_ended => backend.count_error(),
        UpstreamError::Timeout(_)
        | UpstreamError::Broken(_)
        | UpstreamError::Reset(Reason::INTERNAL_ERROR) => {
            record_request_failure(pool, backend, request, failure);
        }
        UpstreamError::InvalidResponse(reason) => {
            tracing::warn!(backend = %backend.addr, name = backend.name(), why = %reason, "invalid response");
            record_request_failure(pool, backend, request, failure);
        }
        // Healthy backends also close idle connections (`Stale`) and reset streams. A frozen one
        // has stopped answering its health checks, so it is down already.
        UpstreamError::Stale(_) | UpstreamError::Reset(_) | UpstreamError::Frozen => {
            backend.count_error()
        }
    }
}

/// Records a failure that either the request or the backend may have caused.
fn record_request_failure(
    pool: &Pool,
    backend: &Backend,
    request: &ClientRequest<'_>,
    cause: &dyn Display,
) {
    // Requests that fail on every backend count only once.
    let is_backend_suspect = pool
        .failing_paths
        .record_failure(&request.parts, backend.addr);
    if is_backend_suspect {
        backend.record_failure(FailureKind::Request, cause);
    } else {
        backend.count_error();
    }
}
