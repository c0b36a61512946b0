//! Error responses of the balancer itself, in the format that the client expects: a gRPC status,
//! JSON or a page.
//!
//! The texts say whether the request may have been executed, because a client must know that before
//! it retries.

use std::time::Duration;

use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, RETRY_AFTER,
};
use http::request::Parts;
use http::{Response, StatusCode};
use kv_proto::internals::messages;

use crate::backend::Kind;
use crate::request::headers::{EVENT_STREAM, accepts_html, is_grpc};
use crate::request::resend::SavedForm;
use crate::response::body::ProxyBody;
use crate::response::error_page::{self, Advice};
use crate::response::grpc_status::{UNKNOWN_OUTCOME_MESSAGE, add_error_code, add_status};

/// Defines an enum with a list of its variants, so that the list cannot lack one.
macro_rules! enum_with_variants {
    ($(#[$meta:meta])* $vis:vis enum $name:ident { $($(#[$doc:meta])* $variant:ident,)* }) => {
        $(#[$meta])*
        $vis enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            const VARIANTS: &[$name] = &[$($name::$variant),*];
        }
    };
}

enum_with_variants! {
    /// Why no backend answered a request.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum ProxyError {
        /// No backend accepted the request: certainly not executed.
        NotExecuted,
        /// No node has served a call that is safe to repeat. It is reported with the message after
        /// which etcd's Go client retries: "there is no connection available".
        NoConnection,
        /// The connection broke after the request was sent: the outcome is unknown.
        Broken,
        /// A service has sent a response that cannot be passed on: the outcome is unknown.
        InvalidResponse,
        /// The request was sent, but no response came in time: the outcome is unknown.
        Timeout,
        /// All backends have reached their limit of requests: not executed.
        Full,
        /// The client has reached its limit of writes: not executed.
        RateLimited,
        /// No service has the request's path: not executed.
        NoRoute,
        /// The folder of static files (`--web-files`) has no such file: not executed.
        NoFile,
        /// The request would change a static file: not executed.
        FileMethodNotAllowed,
        /// The request's target or host is invalid: not executed.
        BadTarget,
        /// A backend could interpret the path as that of another route: not executed.
        AmbiguousPath,
        /// The request has already passed through this balancer.
        Loop,
        /// The request asks for a tunnel with the method CONNECT.
        Connect,
        /// The request body is malformed or ends early: the outcome is unknown.
        BadBody,
        /// The request body has a transfer coding that cannot be passed on.
        UnsupportedTransferCoding,
        /// gRPC for a service that speaks only HTTP/1.1.
        GrpcToHttp1Service,
        /// gRPC over HTTP/1.
        GrpcOverHttp1,
    }
}

/// Format of an error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorFormat {
    /// A gRPC status without a body.
    Grpc,
    /// JSON with the same fields as from etcd's gateway.
    Json,
    /// An HTML page.
    Html,
}

impl ErrorFormat {
    /// The format that the client expects.
    #[must_use]
    pub(crate) fn from_request(parts: &Parts) -> Self {
        if is_grpc(&parts.headers) {
            ErrorFormat::Grpc
        } else if accepts_html(&parts.headers) {
            ErrorFormat::Html
        } else {
            ErrorFormat::Json
        }
    }
}

/// How an error is reported in each format.
#[derive(Debug, PartialEq, Eq)]
pub struct ErrorMapping {
    /// The status of JSON and of a page.
    pub http_status: StatusCode,
    /// The status of a gRPC call.
    pub grpc_code: tonic::Code,
    /// `not_executed`, or `unknown` if the request may have been executed.
    pub outcome: &'static str,
    /// The text for people.
    pub message: &'static str,
}

/// An error as the reference lists it.
#[derive(Debug)]
pub struct ErrorRow {
    /// The variant of `ProxyError`, followed by the kind of backend if the error depends on it.
    pub case: String,
    /// The stable identifier.
    pub name: &'static str,
    /// The statuses, the outcome and the message.
    pub mapping: ErrorMapping,
}

/// Every error of the balancer.
#[must_use]
pub fn all_errors() -> Vec<ErrorRow> {
    let mut rows = Vec::new();
    for &error in ProxyError::VARIANTS {
        let [node, web] = [Kind::Node, Kind::Web].map(|kind| ErrorRow {
            case: format!("{error:?} {kind:?}"),
            name: error.code(kind),
            mapping: error.mapping(kind),
        });

        if node.name == web.name && node.mapping == web.mapping {
            let case = format!("{error:?}");
            rows.push(ErrorRow { case, ..node });
        } else {
            rows.extend([node, web]);
        }
    }
    rows
}

impl ProxyError {
    /// Whether a backend was sent the request, but gave no usable response.
    pub(crate) fn is_unanswered(self) -> bool {
        matches!(
            self,
            ProxyError::Broken | ProxyError::InvalidResponse | ProxyError::Timeout
        )
    }

    /// The stable identifier. If nodes have an equivalent error, both use the same identifier.
    fn code(self, kind: Kind) -> &'static str {
        match self {
            ProxyError::NotExecuted if kind == Kind::Node => "no_backend",
            ProxyError::NotExecuted => "no_web_app",
            ProxyError::NoConnection => "no_connection",
            ProxyError::Broken => "connection_lost",
            ProxyError::InvalidResponse => "invalid_response",
            ProxyError::Timeout => "timed_out",
            ProxyError::Full => "too_many_requests",
            ProxyError::RateLimited => "rate_limited",
            ProxyError::NoRoute | ProxyError::NoFile => "not_found",
            ProxyError::FileMethodNotAllowed | ProxyError::Connect => "method_not_allowed",
            ProxyError::BadTarget | ProxyError::AmbiguousPath | ProxyError::BadBody => {
                "bad_request"
            }
            ProxyError::Loop => "loop_detected",
            ProxyError::UnsupportedTransferCoding
            | ProxyError::GrpcToHttp1Service
            | ProxyError::GrpcOverHttp1 => "unsupported_protocol",
        }
    }

    /// The table of all errors, from which the reference documentation is generated.
    fn mapping(self, kind: Kind) -> ErrorMapping {
        use StatusCode as Http;
        use tonic::Code;

        let row = |http_status, grpc_code, outcome, message| ErrorMapping {
            http_status,
            grpc_code,
            outcome,
            message,
        };

        match (self, kind) {
            (ProxyError::NotExecuted, Kind::Node) => row(
                Http::SERVICE_UNAVAILABLE,
                Code::Unavailable,
                "not_executed",
                messages::NO_NODE,
            ),
            (ProxyError::NotExecuted, Kind::Web) => row(
                Http::SERVICE_UNAVAILABLE,
                Code::Unavailable,
                "not_executed",
                messages::NO_WEB_APP,
            ),
            (ProxyError::NoConnection, _) => row(
                Http::SERVICE_UNAVAILABLE,
                Code::Unavailable,
                "not_executed",
                messages::NO_CONNECTION,
            ),
            (ProxyError::Broken, Kind::Node) => row(
                Http::BAD_GATEWAY,
                Code::Unavailable,
                "unknown",
                UNKNOWN_OUTCOME_MESSAGE,
            ),
            (ProxyError::Broken, Kind::Web) => row(
                Http::BAD_GATEWAY,
                Code::Unavailable,
                "unknown",
                "the connection to the web app was lost: the request may have been executed",
            ),
            (ProxyError::InvalidResponse, _) => row(
                Http::BAD_GATEWAY,
                Code::Unavailable,
                "unknown",
                "the response of the web app is invalid, or its headers are too many or too large: the request may have been executed",
            ),
            (ProxyError::Timeout, Kind::Node) => row(
                Http::GATEWAY_TIMEOUT,
                Code::Unavailable,
                "unknown",
                UNKNOWN_OUTCOME_MESSAGE,
            ),
            (ProxyError::Timeout, Kind::Web) => row(
                Http::GATEWAY_TIMEOUT,
                Code::Unavailable,
                "unknown",
                "the web app did not answer in time: the request may have been executed",
            ),
            (ProxyError::Full, _) => row(
                Http::SERVICE_UNAVAILABLE,
                Code::ResourceExhausted,
                "not_executed",
                messages::TOO_MANY_REQUESTS,
            ),
            (ProxyError::RateLimited, _) => row(
                Http::TOO_MANY_REQUESTS,
                Code::ResourceExhausted,
                "not_executed",
                "too many submissions have come from your network address",
            ),
            (ProxyError::NoRoute, _) => row(
                Http::NOT_FOUND,
                Code::Unimplemented,
                "not_executed",
                "no service has announced this path",
            ),
            (ProxyError::NoFile, _) => row(
                Http::NOT_FOUND,
                Code::Unimplemented,
                "not_executed",
                "there is no such file",
            ),
            (ProxyError::FileMethodNotAllowed, _) => row(
                Http::METHOD_NOT_ALLOWED,
                Code::Unimplemented,
                "not_executed",
                "files can only be read, with GET or HEAD",
            ),
            (ProxyError::BadTarget, _) => row(
                Http::BAD_REQUEST,
                Code::InvalidArgument,
                "not_executed",
                "a request needs a path that begins with a slash, and a single valid Host header",
            ),
            (ProxyError::AmbiguousPath, _) => row(
                Http::BAD_REQUEST,
                Code::InvalidArgument,
                "not_executed",
                "the path is ambiguous: an encoded slash, a backslash or a semicolon in it could lead to another service",
            ),
            (ProxyError::Loop, _) => row(
                Http::LOOP_DETECTED,
                Code::Internal,
                "not_executed",
                "this request has already passed the balancer: the address of a backend leads back to it, or a service has passed on the header CDN-Loop",
            ),
            (ProxyError::Connect, _) => row(
                Http::NOT_IMPLEMENTED,
                Code::Unimplemented,
                "not_executed",
                "the balancer does not open tunnels with CONNECT",
            ),
            (ProxyError::BadBody, _) => row(
                Http::BAD_REQUEST,
                Code::InvalidArgument,
                "unknown",
                "the body is malformed or incomplete: a backend may have received its beginning",
            ),
            (ProxyError::UnsupportedTransferCoding, _) => row(
                Http::NOT_IMPLEMENTED,
                Code::Unimplemented,
                "not_executed",
                "the only Transfer-Encoding is chunked",
            ),
            (ProxyError::GrpcToHttp1Service, _) => row(
                Http::NOT_IMPLEMENTED,
                Code::Unimplemented,
                "not_executed",
                "this service is announced with HTTP/1.1, which cannot carry gRPC: announce it with the protocol grpc",
            ),
            (ProxyError::GrpcOverHttp1, _) => row(
                Http::HTTP_VERSION_NOT_SUPPORTED,
                Code::Internal,
                "not_executed",
                messages::GRPC_OVER_HTTP1,
            ),
        }
    }
}

/// The response to a request that no backend answered.
#[must_use]
pub(crate) fn error_response(
    error: ProxyError,
    kind: Kind,
    format: ErrorFormat,
) -> Response<ProxyBody> {
    let mapping = error.mapping(kind);
    let mut response = match format {
        ErrorFormat::Grpc => {
            let mut response = Response::new(ProxyBody::from_bytes(""));
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            add_status(response.headers_mut(), mapping.grpc_code, mapping.message);
            response
        }
        ErrorFormat::Json => {
            http_error(mapping.http_status, "application/json", json_body(&mapping))
        }
        ErrorFormat::Html => error_page_response(error, kind, &default_advice(&mapping)),
    };

    let may_be_executed = mapping.outcome == "unknown";
    add_error_code(response.headers_mut(), error.code(kind), may_be_executed);
    response
}

/// Like [`error_response`], for a browser.
#[must_use]
pub(crate) fn error_page_response(
    error: ProxyError,
    kind: Kind,
    advice: &Advice,
) -> Response<ProxyBody> {
    let mapping = error.mapping(kind);
    let reason = match advice {
        // An earlier submission of the form may have been executed, even if this one was not.
        Advice::Resend(_) => "no web app has confirmed the request",
        _ => mapping.message,
    };

    let page = error_page::render(mapping.http_status, reason, advice);
    let mut response = http_error(mapping.http_status, "text/html; charset=utf-8", page);
    response.headers_mut().insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(error_page::SECURITY_POLICY),
    );
    response
}

/// The response to a client that may write again after `wait`. A browser's page keeps `form`.
#[must_use]
pub(crate) fn rate_limited_response(
    wait: Duration,
    format: ErrorFormat,
    form: Option<SavedForm>,
) -> Response<ProxyBody> {
    let error = ProxyError::RateLimited;
    let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);

    let mut response = match format {
        ErrorFormat::Html => error_page_response(error, Kind::Web, &Advice::Wait { seconds, form }),
        ErrorFormat::Grpc | ErrorFormat::Json => error_response(error, Kind::Web, format),
    };
    response.headers_mut().insert(RETRY_AFTER, seconds.into());
    response
}

fn http_error(status: StatusCode, content_type: &'static str, body: String) -> Response<ProxyBody> {
    let mut response = local_response(status, content_type, body);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Like [`error_response`], for a browser's `EventSource` that watches keys. It stops
/// reconnecting after any status other than 200, so a server error is sent as a comment in the
/// event stream. Nodes do the same.
#[must_use]
pub(crate) fn event_source_error_response(error: ProxyError) -> Response<ProxyBody> {
    let mapping = error.mapping(Kind::Node);
    if !mapping.http_status.is_server_error() {
        return error_response(error, Kind::Node, ErrorFormat::Json);
    }

    // The field `retry` makes the browser reconnect after 1000 ms.
    let comment = format!("retry: 1000\n: {}\n\n", json_body(&mapping));
    local_response(StatusCode::OK, EVENT_STREAM, comment)
}

fn json_body(mapping: &ErrorMapping) -> String {
    let fields = serde_json::json!({
        "error": mapping.message, "message": mapping.message, "code": mapping.grpc_code as i32, "outcome": mapping.outcome,
    });
    fields.to_string()
}

/// A response from the balancer itself. It must not be cached, and can load styles, scripts and
/// data only from the balancer.
#[must_use]
pub(crate) fn local_response(
    status: StatusCode,
    content_type: &'static str,
    body: String,
) -> Response<ProxyBody> {
    let mut response = Response::new(ProxyBody::from_bytes(body));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(
            "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'",
        ),
    );
    response
}

/// What the error page tells the user to do next.
fn default_advice(mapping: &ErrorMapping) -> Advice {
    if mapping.outcome == "unknown" {
        Advice::CheckOutcome
    } else if matches!(
        mapping.http_status,
        StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST
    ) {
        Advice::CheckAddress
    } else {
        Advice::Reload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ERRORS: [ProxyError; 6] = [
        ProxyError::NotExecuted,
        ProxyError::Broken,
        ProxyError::Timeout,
        ProxyError::Full,
        ProxyError::Connect,
        ProxyError::GrpcOverHttp1,
    ];

    #[test]
    fn errors_map_to_grpc_and_http_statuses() {
        let mut lines = Vec::new();
        for error in ERRORS {
            let grpc = error_response(error, Kind::Node, ErrorFormat::Grpc);
            let json = error_response(error, Kind::Node, ErrorFormat::Json);
            let status = grpc.headers()["grpc-status"].to_str().unwrap().to_owned();
            lines.push(format!(
                "{error:?} grpc={status} http={}",
                json.status().as_u16()
            ));

            assert_eq!(grpc.status(), 200);
            assert_eq!(
                error_response(error, Kind::Web, ErrorFormat::Html).status(),
                json.status()
            );
        }

        assert_eq!(
            lines,
            [
                "NotExecuted grpc=14 http=503",
                "Broken grpc=14 http=502",
                "Timeout grpc=14 http=504",
                "Full grpc=8 http=503",
                "Connect grpc=12 http=501",
                "GrpcOverHttp1 grpc=13 http=505",
            ]
        );
    }
}
