//! Rewrites the heads of requests and responses: removes headers that apply to a single connection, and tells
//! backends the address of the client.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderName, HeaderValue, PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, Method, Request, Uri, Version};

use crate::visitor::Visitor;

/// Headers that apply to a single connection (RFC 9110, 7.6.1), besides those listed in `Connection`. `Expect` is
/// handled by the balancer: hyper sends status 100 when the body is first read.
static HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("http2-settings"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TRANSFER_ENCODING,
    UPGRADE,
    EXPECT,
];

const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");

/// Removes the headers that apply only to the connection on which a message arrived.
pub(crate) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    // Most messages have none or one. Comparing names is faster than looking up each of the nine, which hashes it.
    let is_hop_by_hop = |name: &&HeaderName| HOP_BY_HOP.contains(name);
    let found: Vec<HeaderName> = headers.keys().filter(is_hop_by_hop).cloned().collect();
    for name in found {
        if name == TRANSFER_ENCODING {
            // It overrides the length (RFC 9112, 6.3).
            headers.remove(CONTENT_LENGTH);
        }
        if name == CONNECTION {
            let named: Vec<HeaderName> = tokens(headers, &CONNECTION)
                .filter_map(|t| t.parse().ok())
                .collect();
            for name in named {
                headers.remove(name);
            }
        }
        headers.remove(name);
    }
}

/// Tells the client how long the backend took to answer (W3C Server Timing). Browsers show it, and the console of the
/// cluster draws the way of a request with it.
pub(crate) fn set_timing(headers: &mut HeaderMap, took: Duration) {
    let value = format!("upstream;dur={:.3}", took.as_secs_f64() * 1000.0);
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.append(SERVER_TIMING, value);
    }
}

/// Whether the client wants to switch to another protocol (WebSocket, CONNECT). Upgrades to h2c do not count,
/// because servers can ignore them.
#[must_use]
pub(crate) fn wants_upgrade(parts: &Parts) -> bool {
    let upgrade = tokens(&parts.headers, &UPGRADE).any(|token| !token.eq_ignore_ascii_case("h2c"));
    parts.method == Method::CONNECT || upgrade
}

/// Whether this is gRPC. gRPC-Web does not count, because it is plain HTTP.
#[must_use]
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(http::header::CONTENT_TYPE) else {
        return false;
    };
    let Some(rest) = value.as_bytes().strip_prefix(b"application/grpc") else {
        return false;
    };
    matches!(rest.first(), None | Some(b'+' | b';'))
}

/// Whether the client accepts HTML, as browsers do.
#[must_use]
pub(crate) fn accepts_html(headers: &HeaderMap) -> bool {
    headers
        .get_all(http::header::ACCEPT)
        .iter()
        .any(|value| value.to_str().is_ok_and(|v| v.contains("text/html")))
}

/// The elements of a comma-separated list.
pub(crate) fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    headers
        .get_all(name)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|token| !token.is_empty())
}

/// The head of a gRPC request that is sent to a node.
#[must_use]
pub(crate) fn to_http2(parts: &Parts, backend: SocketAddr, client: &Visitor) -> Request<()> {
    let mut request = Request::new(());
    *request.method_mut() = parts.method.clone();
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = if parts.uri.scheme().is_some() && parts.uri.authority().is_some() {
        parts.uri.clone()
    } else {
        absolute(parts, backend)
    };
    *request.headers_mut() = parts.headers.clone();
    // There are no connection-specific headers: HTTP/2 forbids them (RFC 9113, 8.2.2), so hyper has rejected them.
    request.headers_mut().remove(HOST);
    // A value from the client itself is overwritten, because it cannot be trusted.
    request
        .headers_mut()
        .insert("x-forwarded-for", client.forwarded_for(parts));
    request
}

fn absolute(parts: &Parts, backend: SocketAddr) -> Uri {
    let host = parts
        .headers
        .get(HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let mut uri = http::uri::Parts::default();
    uri.scheme = Some(Scheme::HTTP);
    uri.authority = host.or_else(|| Authority::try_from(backend.to_string()).ok());
    uri.path_and_query = Some(path(&parts.uri));
    Uri::from_parts(uri).unwrap_or_default()
}

fn path(uri: &Uri) -> PathAndQuery {
    uri.path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"))
}

/// The headers of any other request, which is sent to a backend over HTTP/1.1. Calls `add` with the name and the value of each, except
/// those that delimit the body.
pub(crate) fn to_http1(
    parts: &Parts,
    backend: SocketAddr,
    client: &Visitor,
    mut add: impl FnMut(&str, &[u8]),
) {
    let options: Vec<&str> = tokens(&parts.headers, &CONNECTION).collect();
    let is_option = |name: &HeaderName| {
        options
            .iter()
            .any(|option| option.eq_ignore_ascii_case(name.as_str()))
    };
    // The host that the client sent: web apps compare it with `Origin`.
    let mut host = parts
        .uri
        .authority()
        .map(|authority| authority.as_str().as_bytes());
    let mut cookies = Vec::new();
    for (name, value) in &parts.headers {
        match *name {
            HOST => host = host.or(Some(value.as_bytes())),
            TE | CONTENT_LENGTH => {}
            _ if HOP_BY_HOP.contains(name) || is_option(name) || client.replaces(name) => {}
            COOKIE => cookies.push(value.as_bytes()),
            _ => add(name.as_str(), value.as_bytes()),
        }
    }
    // HTTP/2 can split the cookies into several headers, but HTTP/1.1 cannot (RFC 9113, 8.2.3).
    if !cookies.is_empty() {
        add("cookie", &cookies.join(&b"; "[..]));
    }
    let host = host.map_or_else(|| Cow::Owned(backend.to_string().into_bytes()), Cow::Borrowed);
    add("host", &host);
    if let Ok(host) = HeaderValue::from_bytes(&host) {
        client.describe(parts, host, |name, value| add(name.as_str(), value.as_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(request: http::request::Builder) -> Parts {
        request.body(()).expect("valid").into_parts().0
    }

    const BACKEND: ([u8; 4], u16) = ([10, 0, 0, 7], 3000);

    fn client() -> Visitor {
        Visitor::new([10, 0, 0, 9].into(), false)
    }

    fn http1_headers(parts: &Parts) -> Vec<String> {
        let mut headers = Vec::new();
        to_http1(parts, BACKEND.into(), &client(), |name, value| {
            headers.push(format!("{name}: {}", value.escape_ascii()));
        });
        headers.sort();
        headers
    }

    #[test]
    fn http1_request_loses_hop_headers_and_names_the_client() {
        let parts = parts(
            Request::get("/names?page=2")
                .header("host", "names.example:8080")
                .header("connection", "keep-alive, X-Private")
                .header("x-private", "1")
                .header("te", "trailers")
                .header("expect", "100-continue")
                .header("transfer-encoding", "chunked")
                .header("content-length", "3")
                .header("x-forwarded-for", "1.1.1.1")
                .header("x-forwarded-prefix", "/elsewhere")
                .header("forwarded", "for=1.1.1.1;host=elsewhere.example")
                .header("accept", "*/*"),
        );
        assert_eq!(
            http1_headers(&parts),
            [
                "accept: */*",
                "host: names.example:8080",
                "x-forwarded-for: 10.0.0.9",
                "x-forwarded-host: names.example:8080",
                "x-forwarded-proto: http",
            ]
        );
    }

    #[test]
    fn http2_request_to_http1_takes_authority_and_joins_cookies() {
        let parts = parts(
            Request::get("http://a.example/x")
                .header("cookie", "a=1")
                .header("cookie", "b=2"),
        );
        assert_eq!(
            http1_headers(&parts)[..2],
            ["cookie: a=1; b=2", "host: a.example"]
        );
    }

    #[test]
    fn grpc_request_keeps_its_uri_or_gets_one() {
        let full = parts(
            Request::post("http://cluster/etcdserverpb.KV/Put")
                .header("te", "trailers")
                .header("x-forwarded-for", "1.1.1.1"),
        );
        let request = to_http2(&full, BACKEND.into(), &client());
        assert_eq!(request.uri(), "http://cluster/etcdserverpb.KV/Put");
        assert_eq!(request.headers()["te"], "trailers");
        assert_eq!(request.headers()["x-forwarded-for"], "10.0.0.9");
        let bare = parts(Request::post("/etcdserverpb.KV/Put"));
        assert_eq!(
            to_http2(&bare, BACKEND.into(), &client()).uri(),
            "http://10.0.0.7:3000/etcdserverpb.KV/Put"
        );
    }

    #[test]
    fn grpc_is_distinguished_from_grpc_web() {
        for (value, expected) in [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("application/grpc;x=1", true),
            ("application/grpc-web", false),
            ("application/json", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("content-type", HeaderValue::from_static(value));
            assert_eq!(is_grpc(&headers), expected, "{value}");
        }
    }

    #[test]
    fn upgrades() {
        assert!(wants_upgrade(&parts(
            Request::get("/").header("upgrade", "websocket")
        )));
        assert!(!wants_upgrade(&parts(Request::get("/").header("upgrade", "h2c"))));
        assert!(wants_upgrade(&parts(
            Request::builder().method("CONNECT").uri("a:1")
        )));
    }
}
