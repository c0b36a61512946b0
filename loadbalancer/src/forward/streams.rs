//! Recognizes requests that may never finish, such as watches. Their clients reconnect, so a
//! balancer that stops ends them instead of waiting, as a node does.

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, Method};
use kv_proto::Method as Rpc;
use kv_proto::internals::retry::is_open_ended;

use crate::request::headers::EVENT_STREAM;

const HEALTH_WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";

/// Whether a call to a node can last indefinitely, over gRPC or through the JSON gateway.
pub(super) fn is_open_ended_call(request: &Parts, rpc: Option<Rpc>) -> bool {
    rpc.is_some_and(is_open_ended) || request.uri.path() == HEALTH_WATCH_PATH
}

/// Whether a response is a subscription to server-sent events. An event stream in response to a
/// POST is not one: it carries the result of that request, and then ends.
pub(super) fn is_subscription(request: &Parts, response: &HeaderMap) -> bool {
    request.method == Method::GET
        && response.get(CONTENT_TYPE).is_some_and(|content_type| {
            content_type.as_bytes().starts_with(EVENT_STREAM.as_bytes())
        })
}
