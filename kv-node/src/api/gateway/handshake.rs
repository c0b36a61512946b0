//! The request that opens a WebSocket (RFC 6455, section 4.2), and the token in it.

use axum::{body::Body, response::Response};
use http::{HeaderMap, HeaderValue, Request, header};
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tonic::Status;

/// The subprotocol that is followed by a token. Web pages cannot set other headers of a WebSocket.
const BEARER: &str = "Bearer";

/// Whether the client asks for a WebSocket.
pub(super) fn is_websocket_upgrade(headers: &HeaderMap) -> bool {
    let protocol = headers.get(header::UPGRADE);
    protocol.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The response that accepts a WebSocket.
///
/// # Errors
/// If the request is not a valid handshake.
pub(super) fn accept(request: &Request<Body>) -> Result<Response, Status> {
    let mut response = create_response_with_body(request, Body::empty)
        .map_err(|error| Status::invalid_argument(format!("quorate: {error}")))?;
    // A browser closes the socket unless the server selects one of the offered subprotocols.
    if subprotocols(request.headers()).next() == Some(BEARER) {
        let subprotocol = HeaderValue::from_static(BEARER);
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_PROTOCOL, subprotocol);
    }
    Ok(response)
}

/// The token from the cookie `token`, or else from the subprotocol after `Bearer`. As in etcd, the
/// cookie takes precedence.
pub(super) fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut cookies = split_header_values(headers, header::COOKIE, ';');
    let cookie = cookies.find_map(|cookie| cookie.strip_prefix("token="));
    let token = cookie.map(|token| token.trim_matches('"'));
    let token = token.or_else(|| {
        subprotocols(headers)
            .skip_while(|name| *name != BEARER)
            .nth(1)
    });
    token?.parse().ok()
}

fn subprotocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    split_header_values(headers, header::SEC_WEBSOCKET_PROTOCOL, ',')
}

fn split_header_values(
    headers: &HeaderMap,
    name: header::HeaderName,
    separator: char,
) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter();
    let texts = values.filter_map(|value| value.to_str().ok());
    texts
        .flat_map(move |text| text.split(separator))
        .map(str::trim)
}
