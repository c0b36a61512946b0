//! Recognizes requests that may never finish, such as watches. Their clients reconnect, so a
//! balancer that stops ends them instead of waiting, as a node does. Also recognizes the responses
//! that may pause for any time.

use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, Method};
use kv_proto::Method as Rpc;
use kv_proto::internals::retry::is_open_ended;
use tokio_util::sync::CancellationToken;

use crate::request::headers::EVENT_STREAM;

const HEALTH_WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";
/// The beginnings of the media types of responses that are a series of messages.
const STREAM_MEDIA_TYPES: [&str; 8] = [
    EVENT_STREAM,
    "application/grpc",
    "application/connect+",
    "application/x-ndjson",
    "application/jsonl",
    "application/json-seq",
    "application/stream+json",
    "multipart/x-mixed-replace",
];

/// The signals with which a stopping balancer ends the requests that it does not wait for.
#[derive(Debug, Default)]
pub(crate) struct StreamShutdown {
    /// Ends the streams whose clients reconnect.
    pub streams: CancellationToken,
    /// Ends each WebSocket of a service as soon as it is idle.
    pub idle_tunnels: CancellationToken,
}

/// Whether a call to a node can last indefinitely, over gRPC or through the JSON gateway.
pub(super) fn is_open_ended_call(request: &Parts, rpc: Option<Rpc>) -> bool {
    rpc.is_some_and(is_open_ended) || request.uri.path() == HEALTH_WATCH_PATH
}

/// Whether a response is a series of messages, between which any time may pass.
pub(super) fn may_stay_idle(response: &HeaderMap) -> bool {
    response.get(CONTENT_TYPE).is_some_and(|content_type| {
        STREAM_MEDIA_TYPES.iter().any(|media_type| {
            let start = content_type.as_bytes().get(..media_type.len());
            start.is_some_and(|start| start.eq_ignore_ascii_case(media_type.as_bytes()))
        })
    })
}

/// Whether a response is a subscription to server-sent events. An event stream in response to a
/// POST is not one: it carries the result of that request, and then ends.
pub(super) fn is_subscription(request: &Parts, response: &HeaderMap) -> bool {
    request.method == Method::GET
        && response.get(CONTENT_TYPE).is_some_and(|content_type| {
            content_type.as_bytes().starts_with(EVENT_STREAM.as_bytes())
        })
}
