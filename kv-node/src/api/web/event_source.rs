//! Keeps a browser's `EventSource` reconnecting during an outage. It reconnects after the end of a
//! stream, but gives up permanently at any status other than 200.

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderValue, Method, StatusCode, header};

const MEDIA_TYPE: &str = "text/event-stream";

/// Disables nginx's response buffering, which would delay the messages of a stream. Set on every
/// stream.
pub(in crate::api) const NO_BUFFERING_HEADERS: [(&str, &str); 1] = [("x-accel-buffering", "no")];

/// Whether a request accepts nothing but server-sent events, like that of an `EventSource`.
pub(in crate::api) fn is_requested(request: &Request) -> bool {
    let accepted = request.headers().get(header::ACCEPT);
    request.method() == Method::GET && accepted.is_some_and(|accepted| accepted == MEDIA_TYPE)
}

/// Turns a transient error into a stream without events, which tells the client to reconnect after
/// a second. The error's line of JSON becomes a comment in that stream.
pub(in crate::api) fn prompt_reconnect(response: Response) -> Response {
    let transient_statuses = [
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
        StatusCode::GATEWAY_TIMEOUT,
    ];
    if !transient_statuses.contains(&response.status()) {
        return response;
    }

    // In server-sent events, a line that begins with a colon is a comment.
    let static_chunk = |text| stream::iter([Ok(Bytes::from_static(text))]);
    let body = static_chunk(b"retry: 1000\n: ")
        .chain(response.into_body().into_data_stream())
        .chain(static_chunk(b"\n\n"));

    let mut response = Response::new(Body::from_stream(body));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
