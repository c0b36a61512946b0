//! Errors that occur while a gRPC request is received, or its response is sent.

use http::{HeaderMap, StatusCode as Http};
use kv_proto::internals::ERROR_HEADER;
use tonic::{Code, Status};

use super::{ErrorInfo, ExecutionStatus, not_executed, outcome_unknown};

pub(crate) const REQUEST_TIMED_OUT: ErrorInfo = not_executed(
    Code::DeadlineExceeded,
    Http::REQUEST_TIMEOUT,
    "body_timed_out",
    "the request did not arrive in time",
);
pub(crate) const MESSAGE_TOO_LARGE: ErrorInfo = not_executed(
    Code::ResourceExhausted,
    Http::PAYLOAD_TOO_LARGE,
    "message_too_large",
    "grpc: received message larger than max",
);
pub(crate) const RESPONSE_TOO_LARGE: ErrorInfo = ErrorInfo {
    code: Code::ResourceExhausted,
    http: Http::INTERNAL_SERVER_ERROR,
    name: "response_too_large",
    message: "the response exceeds 4 GiB",
    executed: ExecutionStatus::Unknown,
};
pub(crate) const RESPONSE_NOT_SENT: ErrorInfo = outcome_unknown(
    "response_not_sent",
    "quorate: no memory for the response, because too many responses are unread: the request may have been executed",
);
pub(crate) const BACKUP_INCOMPLETE: ErrorInfo = not_executed(
    Code::DeadlineExceeded,
    Http::REQUEST_TIMEOUT,
    "backup_incomplete",
    "quorate: the backup is incomplete, because it was not read for too long",
);
pub(crate) const UNKNOWN_SERVICE: ErrorInfo = not_executed(
    Code::NotFound,
    Http::NOT_FOUND,
    "unknown_service",
    "unknown service",
);

// These errors keep the message that tonic has given them.
const UNIMPLEMENTED: ErrorInfo = not_executed(
    Code::Unimplemented,
    Http::NOT_IMPLEMENTED,
    "unimplemented",
    "",
);
const TRANSPORT_FAILED: ErrorInfo = ErrorInfo {
    code: Code::Internal,
    http: Http::INTERNAL_SERVER_ERROR,
    name: "transport_failed",
    message: "",
    executed: ExecutionStatus::Unknown,
};

/// Adds an error name and an outcome to headers or trailers that report an error without them. For
/// example, tonic sends neither when it cannot decode a message.
pub(crate) fn add_missing_metadata(headers: &mut HeaderMap) {
    let Some(status) = headers.get(Status::GRPC_STATUS) else {
        return;
    };

    match Code::from_bytes(status.as_bytes()) {
        Code::Ok => {}
        _ if headers.contains_key(ERROR_HEADER) => {}
        Code::Unimplemented => UNIMPLEMENTED.add_metadata(headers),
        _ => TRANSPORT_FAILED.add_metadata(headers),
    }
}
