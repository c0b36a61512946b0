//! The request that opens a WebSocket (RFC 6455, section 4.2), and the token in it.

use axum::{body::Body, response::Response};
use http::{HeaderMap, HeaderValue, Request, header};
use tokio_tungstenite::tungstenite::handshake::{
    derive_accept_key, server::create_response_with_body,
};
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
    let mut response = create_response_with_body(&with_valid_key(request), Body::empty)
        .map_err(|error| Status::invalid_argument(format!("quorate: {error}")))?;
    if let Some(key) = request.headers().get(header::SEC_WEBSOCKET_KEY) {
        let proof = HeaderValue::try_from(derive_accept_key(key.as_bytes())).expect("base64");
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_ACCEPT, proof);
    }

    // A browser closes the socket unless the server selects one of the offered subprotocols.
    if subprotocols(request.headers()).next() == Some(BEARER) {
        let subprotocol = HeaderValue::from_static(BEARER);
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_PROTOCOL, subprotocol);
    }
    Ok(response)
}

/// The head of a handshake, with a key that tungstenite accepts. It requires 16 bytes in base64,
/// which handwritten handshakes often lack.
fn with_valid_key(request: &Request<Body>) -> Request<()> {
    let mut head = Request::new(());
    *head.method_mut() = request.method().clone();
    *head.version_mut() = request.version();
    *head.headers_mut() = request.headers().clone();
    if let Some(key) = head.headers_mut().get_mut(header::SEC_WEBSOCKET_KEY) {
        *key = HeaderValue::from_static("AAAAAAAAAAAAAAAAAAAAAA==");
    }
    head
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_key_is_accepted_and_answered() {
        for (key, proof) in [
            ("dGhlIHNhbXBsZSBub25jZQ==", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
            ("test", "tNpbgC8ZQDOcSkHAWopKzQjJ1hI="),
        ] {
            let request = Request::get("/v3/watch")
                .header(header::CONNECTION, "upgrade")
                .header(header::UPGRADE, "websocket")
                .header(header::SEC_WEBSOCKET_VERSION, "13")
                .header(header::SEC_WEBSOCKET_KEY, key);
            let response = accept(&request.body(Body::empty()).unwrap()).unwrap();
            assert_eq!(response.headers()[header::SEC_WEBSOCKET_ACCEPT], proof);
        }
    }
}
