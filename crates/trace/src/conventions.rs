//! The names and attributes of servers' spans in OpenTelemetry's semantic conventions
//! (<https://opentelemetry.io/docs/specs/semconv/>).

use http::header::{HOST, USER_AGENT};
use http::uri::Authority;
use http::{Request, StatusCode, Version};

use crate::span::Span;

/// Replaces a method that the server does not know. Collectors index method names, so a client must
/// not be able to introduce arbitrary ones.
const OTHER_METHOD: &str = "_OTHER";
const HTTP_METHODS: [&str; 10] = [
    "GET", "POST", "PUT", "DELETE", "HEAD", "OPTIONS", "PATCH", "QUERY", "CONNECT", "TRACE",
];
/// The names of gRPC's status codes in their order, and whether each is the server's fault.
const GRPC_CODES: [(&str, bool); 17] = [
    ("OK", false),
    ("CANCELLED", false),
    ("UNKNOWN", true),
    ("INVALID_ARGUMENT", false),
    ("DEADLINE_EXCEEDED", true),
    ("NOT_FOUND", false),
    ("ALREADY_EXISTS", false),
    ("PERMISSION_DENIED", false),
    ("RESOURCE_EXHAUSTED", false),
    ("FAILED_PRECONDITION", false),
    ("ABORTED", false),
    ("OUT_OF_RANGE", false),
    ("UNIMPLEMENTED", true),
    ("INTERNAL", true),
    ("UNAVAILABLE", true),
    ("DATA_LOSS", true),
    ("UNAUTHENTICATED", false),
];

impl Span {
    /// Starts the span of an HTTP request, in the trace that its headers name or in a new one.
    /// `is_secure` is whether it came over TLS.
    #[must_use]
    pub fn http<B>(request: &Request<B>, is_secure: bool) -> Span {
        let method = request.method().as_str();
        let is_known_method = HTTP_METHODS.contains(&method);
        let mut span = Span::start_from_headers(
            if is_known_method { method } else { "HTTP" },
            request.headers(),
        );
        if !span.is_recorded() {
            return span;
        }

        span.set("url.path", request.uri().path());
        span.set("url.scheme", if is_secure { "https" } else { "http" });
        if let Some(query) = request.uri().query() {
            span.set("url.query", redact_query_values(query));
        }

        span.set(
            "http.request.method",
            if is_known_method {
                method
            } else {
                OTHER_METHOD
            },
        );
        if !is_known_method {
            span.set("http.request.method_original", method);
        }

        let version = match request.version() {
            Version::HTTP_10 => "1.0",
            Version::HTTP_2 => "2",
            Version::HTTP_3 => "3",
            _ => "1.1",
        };
        span.set("network.protocol.version", version);
        if let Some(agent) = request.headers().get(USER_AGENT) {
            span.set(
                "user_agent.original",
                String::from_utf8_lossy(agent.as_bytes()),
            );
        }
        span.set_server_address(request, is_secure);
        span
    }

    /// Records that the request was answered with `status`. A 5xx status marks the span as failed.
    pub fn answered(&mut self, status: StatusCode) {
        self.set_number("http.response.status_code", status.as_u16());
        if status.is_server_error() {
            self.mark_failed(status.as_str());
        }
    }

    /// Like [`Span::http`], for a gRPC call. `is_known_method` is whether the server implements
    /// the called method.
    #[must_use]
    pub fn grpc<B>(request: &Request<B>, is_secure: bool, is_known_method: bool) -> Span {
        let method = request.uri().path().trim_start_matches('/');
        let mut span = Span::start_from_headers(
            if is_known_method { method } else { "grpc" },
            request.headers(),
        );
        if !span.is_recorded() {
            return span;
        }

        span.set("rpc.system.name", "grpc");
        span.set(
            "rpc.method",
            if is_known_method {
                method
            } else {
                OTHER_METHOD
            },
        );
        if !is_known_method {
            span.set("rpc.method_original", method);
        }
        span.set_server_address(request, is_secure);
        span
    }

    /// Records the status of the gRPC call, given as the number in `grpc-status`.
    pub fn answered_grpc(&mut self, code: u8) {
        let entry = GRPC_CODES.get(usize::from(code)).copied();
        let (name, is_server_fault) = entry.unwrap_or(("UNKNOWN", true));
        self.set("rpc.response.status_code", name);
        if is_server_fault {
            self.mark_failed(name);
        }
    }

    /// Records the host and port that the client asked for.
    fn set_server_address<B>(&mut self, request: &Request<B>, is_secure: bool) {
        let server = request
            .uri()
            .authority()
            .cloned()
            .or_else(|| Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok());
        if let Some(server) = server {
            self.set("server.address", server.host().trim_matches(['[', ']']));
            let default_port = if is_secure { 443 } else { 80 };
            self.set_number("server.port", server.port_u16().unwrap_or(default_port));
        }
    }
}

/// A query with only the names of its parameters. Any value may be a secret, and collectors are
/// often run by third parties.
fn redact_query_values(query: &str) -> String {
    let parameters = query
        .split('&')
        .map(|parameter| match parameter.split_once('=') {
            Some((name, _)) => format!("{name}=REDACTED"),
            None => "REDACTED".to_owned(),
        });
    parameters.collect::<Vec<_>>().join("&")
}
