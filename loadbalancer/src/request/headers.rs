//! Rewrites the heads of requests and responses: removes headers that apply to a single connection,
//! and tells backends the address of the client.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderName, HeaderValue, PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, Method, Request, Uri, Version};

use crate::request::client_info::{ClientInfo, FORWARDED_FOR};

pub(crate) const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

/// Headers that apply to a single connection (RFC 9110, 7.6.1), besides those listed in
/// `Connection`. `Expect` is handled by the balancer: over HTTP/1.1, hyper sends status 100 when
/// the body is first read. It has no way to send that status over HTTP/2.
static HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    KEEP_ALIVE,
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("http2-settings"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TRANSFER_ENCODING,
    UPGRADE,
    EXPECT,
];

/// The balancer has added these to the request, so the client cannot have them removed by listing
/// them in `Connection`.
const BALANCER_HEADERS: [&str; 3] = ["cdn-loop", "traceparent", "x-request-id"];

const SERVER_TIMING: HeaderName = HeaderName::from_static("server-timing");

/// Removes the headers that apply only to the connection on which a message arrived.
pub(crate) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    // Most messages have none or one. Scanning the names is faster than a hash lookup for each
    // entry of `HOP_BY_HOP`.
    let hop_by_hop_names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| HOP_BY_HOP.contains(name))
        .cloned()
        .collect();

    for name in hop_by_hop_names {
        if name == TRANSFER_ENCODING {
            // `Transfer-Encoding` overrides `Content-Length` (RFC 9112, 6.3).
            headers.remove(CONTENT_LENGTH);
        }
        if name == CONNECTION {
            let listed: Vec<HeaderName> = connection_options(headers).collect();
            for name in listed {
                headers.remove(name);
            }
        }
        headers.remove(name);
    }
}

/// Replaces a repeated `Content-Length` with a single one (RFC 9110, 8.6), because HTTP/2 clients
/// reject the response otherwise. Values that disagree are removed.
pub(crate) fn merge_content_lengths(headers: &mut HeaderMap) {
    let mut values = headers.get_all(CONTENT_LENGTH).iter();
    let is_list = values
        .next()
        .is_some_and(|first| first.as_bytes().contains(&b','));
    if !is_list && values.next().is_none() {
        return;
    }

    let mut lengths: Vec<Option<u64>> = comma_separated_values(headers, &CONTENT_LENGTH)
        .map(|length| length.parse().ok())
        .collect();
    lengths.dedup();
    match lengths[..] {
        [Some(length)] => headers.insert(CONTENT_LENGTH, length.into()),
        _ => headers.remove(CONTENT_LENGTH),
    };
}

/// The headers of a message that its `Connection` lists, except for `Keep-Alive`, which is removed
/// in any case. The usual values `keep-alive` and `close` therefore cost no allocation.
fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = HeaderName> {
    comma_separated_values(headers, &CONNECTION)
        .filter(|option| {
            !option.eq_ignore_ascii_case("keep-alive") && headers.contains_key(*option)
        })
        .filter_map(|option| option.parse().ok())
}

/// Tells the client how long the backend took to answer (W3C Server Timing). Browsers show it, and
/// the console of the cluster draws the path of a request with it.
pub(crate) fn add_server_timing(headers: &mut HeaderMap, duration: Duration) {
    let value = format!("upstream;dur={:.3}", duration.as_secs_f64() * 1000.0);
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.append(SERVER_TIMING, value);
    }
}

/// Whether this is the handshake of a WebSocket (RFC 6455, 4.1). The balancer ignores all other
/// upgrades (RFC 9110, 7.8): with one to `h2c`, for example, a client could send requests past the
/// routes.
#[must_use]
pub(crate) fn is_websocket_handshake(parts: &Parts) -> bool {
    has_token(&parts.headers, &UPGRADE, "websocket")
        && has_token(&parts.headers, &CONNECTION, "upgrade")
        && (&parts.method, parts.version) == (&Method::GET, Version::HTTP_11)
}

/// Whether a body has a transfer coding besides the chunks that hyper removes. The balancer cannot
/// pass it on.
#[must_use]
pub(crate) fn has_unsupported_transfer_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    let Some(first) = codings.next() else {
        return false;
    };
    !first.as_bytes().eq_ignore_ascii_case(b"chunked") || codings.next().is_some()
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

/// The media type of server-sent events.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// Whether a request accepts nothing but server-sent events, like that of a browser's
/// `EventSource`.
#[must_use]
pub(crate) fn is_event_source(parts: &Parts) -> bool {
    let accepted = parts.headers.get(http::header::ACCEPT);
    parts.method == http::Method::GET && accepted.is_some_and(|accepted| accepted == EVENT_STREAM)
}

/// The elements of a comma-separated list.
pub(crate) fn comma_separated_values<'a>(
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

/// Whether a comma-separated list has this element.
#[must_use]
pub(crate) fn has_token(headers: &HeaderMap, name: &HeaderName, expected: &str) -> bool {
    comma_separated_values(headers, name).any(|token| token.eq_ignore_ascii_case(expected))
}

/// Whether the head is too large for a service with HTTP/2. Above 64 KiB, servers may close the
/// connection, which all clients share.
#[must_use]
pub(crate) fn is_too_large_for_http2(head: &Request<()>) -> bool {
    const BYTES_MAX: usize = 60 << 10;
    // As in RFC 9113, 6.5.2.
    const FIELD_OVERHEAD_BYTES: usize = 32;

    let field_sizes = head
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD_BYTES);
    let url = head.uri();
    let pseudo_headers = [
        url.host(),
        Some(url.path()),
        url.query(),
        Some(head.method().as_str()),
    ];

    field_sizes
        .chain(pseudo_headers.into_iter().flatten().map(str::len))
        .sum::<usize>()
        > BYTES_MAX
}

/// A request that is passed on to a backend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ForwardedRequest<'a> {
    /// The head that the client has sent.
    pub parts: &'a Parts,
    /// The length of the body, if the client has announced it.
    pub body_length: Option<u64>,
    pub client: &'a ClientInfo,
    pub backend: SocketAddr,
}

impl ForwardedRequest<'_> {
    /// The head for HTTP/1.1.
    #[must_use]
    pub(crate) fn to_http1(self, is_websocket: bool) -> Request<()> {
        let host = self.host();
        let mut headers = self.common_headers(&host);
        headers.insert(HOST, host);

        if self.body_length.is_none() {
            // Otherwise hyper would drop the body of a GET.
            headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
            // hyper sends only the trailers that `Trailer` announces. They are dropped on purpose,
            // because some servers take them for headers (RFC 9112, 7.1.2).
            headers.remove(TRAILER);
        }
        if is_websocket {
            headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        }

        self.build_head(Version::HTTP_11, self.path().into(), headers)
    }

    /// The head for a service that speaks HTTP/2.
    #[must_use]
    pub(crate) fn to_http2(self, scheme: Scheme) -> Request<()> {
        let host = self.host();
        let mut headers = self.common_headers(&host);

        // Some servers close the whole connection if a value begins or ends with a space (RFC 9113,
        // 8.2.1).
        for value in headers
            .values_mut()
            .filter(|value| value.as_bytes().trim_ascii().len() < value.len())
        {
            *value = HeaderValue::from_bytes(value.as_bytes().trim_ascii())
                .expect("part of a valid value");
        }

        self.build_head(Version::HTTP_2, self.url(scheme, &host), headers)
    }

    /// The head of a gRPC call to a node, which only needs the client's address.
    #[must_use]
    pub(crate) fn to_node_grpc(self) -> Request<()> {
        let url = match self.parts.uri.scheme() {
            Some(_) => self.parts.uri.clone(),
            None => self.url(Scheme::HTTP, &self.host()),
        };

        // There are no connection-specific headers: HTTP/2 forbids them (RFC 9113, 8.2.2), so hyper
        // has rejected them.
        let mut headers = self.parts.headers.clone();
        headers.remove(HOST);
        headers.insert(FORWARDED_FOR, self.client.forwarded_for());
        self.build_head(Version::HTTP_2, url, headers)
    }

    fn build_head(self, version: Version, uri: Uri, headers: HeaderMap) -> Request<()> {
        let mut request = Request::new(());
        *request.method_mut() = self.parts.method.clone();
        *request.version_mut() = version;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        request
    }

    /// The host that the client has asked for: web apps compare it with `Origin`. Without one, the
    /// address of the backend.
    fn host(self) -> HeaderValue {
        let url_host = self.parts.uri.authority().and_then(|authority| {
            let without_user = authority.as_str().rsplit('@').next()?;
            HeaderValue::from_str(without_user).ok()
        });
        let host = url_host.or_else(|| self.parts.headers.get(HOST).cloned());
        host.unwrap_or_else(|| {
            self.backend
                .to_string()
                .try_into()
                .expect("visible characters")
        })
    }

    fn path(self) -> PathAndQuery {
        let path = self.parts.uri.path_and_query().cloned();
        path.unwrap_or_else(|| PathAndQuery::from_static("/"))
    }

    fn url(self, scheme: Scheme, host: &HeaderValue) -> Uri {
        let host =
            Authority::try_from(host.as_bytes()).or_else(|_| self.backend.to_string().try_into());
        let mut url = http::uri::Parts::default();
        url.scheme = Some(scheme);
        url.authority = host.ok();
        url.path_and_query = Some(self.path());
        Uri::from_parts(url).unwrap_or_default()
    }

    /// The headers that are the same for HTTP/1.1 and HTTP/2.
    fn common_headers(self, host: &HeaderValue) -> HeaderMap {
        let original = &self.parts.headers;
        let connection_options: HashSet<HeaderName> = connection_options(original).collect();

        // Leave room for the headers that are added.
        let mut headers = HeaderMap::with_capacity(original.len() + 4);
        let mut cookies = Vec::new();
        for (name, value) in original {
            match *name {
                // These are set separately, below or by the caller.
                HOST | CONTENT_LENGTH | TE => {}
                _ if HOP_BY_HOP.contains(name) => {}
                _ if connection_options.contains(name)
                    && !BALANCER_HEADERS.contains(&name.as_str()) => {}
                // Forwarding headers, which the balancer sets itself.
                _ if self.client.should_strip_header(name) => {}
                COOKIE => cookies.push(value.as_bytes()),
                _ => drop(headers.append(name, value.clone())),
            }
        }

        // HTTP/2 can split the cookies into several headers, but HTTP/1.1 and applications cannot
        // (RFC 9113, 8.2.3).
        if !cookies.is_empty() {
            let joined = Bytes::from(cookies.join(&b"; "[..]));
            headers.insert(
                COOKIE,
                HeaderValue::from_maybe_shared(joined).expect("made of valid values"),
            );
        }
        if has_token(original, &TE, "trailers") {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
        // `Content-Length: 0` is omitted for safe methods, which normally have no body (RFC 9110,
        // 8.6).
        if let Some(length) = self.body_length
            && (length > 0 || !self.parts.method.is_safe())
        {
            headers.insert(CONTENT_LENGTH, length.into());
        }

        self.client
            .add_forwarding_headers(self.parts, host.clone(), |name, value| {
                headers.append(name, value);
            });
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_parts(request: http::request::Builder) -> Parts {
        request.body(()).expect("valid").into_parts().0
    }

    const BACKEND: ([u8; 4], u16) = ([10, 0, 0, 7], 3000);

    fn client() -> ClientInfo {
        let is_tls = false;
        ClientInfo::new([10, 0, 0, 9].into(), is_tls)
    }

    fn forwarded_request<'a>(parts: &'a Parts, client: &'a ClientInfo) -> ForwardedRequest<'a> {
        ForwardedRequest {
            parts,
            body_length: Some(0),
            client,
            backend: BACKEND.into(),
        }
    }

    fn http1_headers(parts: &Parts) -> Vec<String> {
        let is_websocket = false;
        let request = forwarded_request(parts, &client()).to_http1(is_websocket);
        let mut headers: Vec<String> = request
            .headers()
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.as_bytes().escape_ascii()))
            .collect();
        headers.sort();
        headers
    }

    #[test]
    fn http1_request_loses_hop_headers_and_names_the_client() {
        let parts = request_parts(
            Request::get("/names?page=2")
                .header("host", "names.example:8080")
                .header("connection", "keep-alive, X-Private, X-Request-ID")
                .header("x-request-id", "7")
                .header("x-private", "1")
                .header("te", "gzip, trailers")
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
                "te: trailers",
                "x-forwarded-for: 10.0.0.9",
                "x-forwarded-host: names.example:8080",
                "x-forwarded-proto: http",
                "x-request-id: 7",
            ]
        );
    }

    #[test]
    fn http2_request_to_http1_takes_authority_and_joins_cookies() {
        let parts = request_parts(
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
        let absolute_url = request_parts(
            Request::post("http://cluster/etcdserverpb.KV/Put")
                .header("te", "trailers")
                .header("x-forwarded-for", "1.1.1.1"),
        );
        let request = forwarded_request(&absolute_url, &client()).to_node_grpc();
        assert_eq!(request.uri(), "http://cluster/etcdserverpb.KV/Put");
        assert_eq!(request.headers()["te"], "trailers");
        assert_eq!(request.headers()["x-forwarded-for"], "10.0.0.9");

        let path_only = request_parts(Request::post("/etcdserverpb.KV/Put"));
        assert_eq!(
            forwarded_request(&path_only, &client())
                .to_node_grpc()
                .uri(),
            "http://10.0.0.7:3000/etcdserverpb.KV/Put"
        );
    }

    #[test]
    fn content_lengths_are_merged_only_if_they_agree() {
        let cases: [(&[&str], &[&str]); 6] = [
            (&[], &[]),
            (&["2"], &["2"]),
            (&["2", "2"], &["2"]),
            (&["2, 02", "2"], &["2"]),
            (&["2", "3"], &[]),
            (&["2, two"], &[]),
        ];
        for (values, expected) in cases {
            let mut headers: HeaderMap = values
                .iter()
                .map(|value| (CONTENT_LENGTH, value.parse().unwrap()))
                .collect();
            merge_content_lengths(&mut headers);
            assert_eq!(Vec::from_iter(headers.values()), expected, "{values:?}");
        }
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
    fn http2_services_get_values_without_outer_spaces() {
        let parts = request_parts(Request::get("http://a.example/").header("x-name", " a b\t"));
        let request = forwarded_request(&parts, &client()).to_http2(Scheme::HTTP);
        assert_eq!(request.headers()["x-name"], "a b");
    }

    #[test]
    fn an_absolute_url_gives_the_host_and_the_target() {
        let parts = request_parts(
            Request::get("http://user:secret@a.example?b").header("host", "other.example"),
        );
        let is_websocket = false;
        let request = forwarded_request(&parts, &client()).to_http1(is_websocket);
        assert_eq!(request.uri().to_string(), "/?b");
        assert_eq!(request.headers()["host"], "a.example");
    }
}
