//! The gRPC status that the balancer itself puts into headers or trailers.

use http::{HeaderMap, HeaderValue};
use kv_proto::internals::{self, ERROR_HEADER, OUTCOME_HEADER};

/// etcd's message for an unknown outcome, which its clients recognize.
pub(crate) const UNKNOWN_OUTCOME_MESSAGE: &str =
    "etcdserver: request timed out, possibly due to connection lost";

/// The trailers of a gRPC response that broke off: the connection to the node was lost, or the node
/// has cancelled it. The request may have been executed, so this must not be the error of a
/// rejected one. The code `Unavailable` also makes etcd's client libraries resume a watch.
#[must_use]
pub(crate) fn broken_stream_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(4);
    add_status(
        &mut trailers,
        tonic::Code::Unavailable,
        UNKNOWN_OUTCOME_MESSAGE,
    );
    let may_be_executed = true;
    add_error_code(&mut trailers, "connection_lost", may_be_executed);
    trailers
}

/// Adds the stable code of an error, and its outcome.
pub(crate) fn add_error_code(headers: &mut HeaderMap, code: &'static str, may_be_executed: bool) {
    let outcome = if may_be_executed {
        internals::UNKNOWN_OUTCOME
    } else {
        internals::NOT_EXECUTED
    };
    headers.insert(ERROR_HEADER, HeaderValue::from_static(code));
    headers.insert(OUTCOME_HEADER, HeaderValue::from_static(outcome));
}

pub(crate) fn add_status(headers: &mut HeaderMap, code: tonic::Code, message: &'static str) {
    // A message of printable ASCII without '%' needs no percent-encoding.
    assert!(
        message
            .bytes()
            .all(|b| (b' '..=b'~').contains(&b) && b != b'%'),
        "{message:?}"
    );

    headers.insert("grpc-status", HeaderValue::from(code as i32));
    headers.insert("grpc-message", HeaderValue::from_static(message));
}
