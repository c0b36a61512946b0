//! Errors that occur while a gRPC request is received, or its response is sent.

use http::HeaderMap;
use kv_proto::internals::ERROR_HEADER;
use tonic::{Code, Status};

pub(crate) use super::table::{
    BACKUP_INCOMPLETE, MESSAGE_TOO_LARGE, REQUEST_TIMED_OUT, RESPONSE_NOT_SENT, RESPONSE_TOO_LARGE,
    UNKNOWN_SERVICE,
};
use super::table::{TRANSPORT_FAILED, UNIMPLEMENTED};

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
