//! Recognizes requests that may never finish, such as watches. Their clients reconnect, so a
//! balancer that stops ends them instead of waiting, as a node does.

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, Method};
use kv_proto::Method as Rpc;
use kv_proto::internals::retry::is_open_ended;

use crate::headers::EVENT_STREAM;

const HEALTH_WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Whether a call to a node can last indefinitely, over gRPC or through the JSON gateway.
pub(super) fn is_open_ended_call(request: &Parts, method: Option<Rpc>) -> bool {
    method.is_some_and(is_open_ended) || request.uri.path() == HEALTH_WATCH
}

/// Whether a response is a subscription to server-sent events. Events in response to a POST are its
/// result, and end.
pub(super) fn is_subscription(request: &Parts, response: &HeaderMap) -> bool {
    request.method == Method::GET
        && response.get(CONTENT_TYPE).is_some_and(|content_type| {
            content_type.as_bytes().starts_with(EVENT_STREAM.as_bytes())
        })
}
