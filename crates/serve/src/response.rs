//! Responses of the server itself, and the response body that counts requests in progress.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER},
};
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use kv_proto::internals::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER};

use crate::clients::RequestGuard;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type BoxBody = UnsyncBoxBody<Bytes, BoxError>;

/// gRPC's RESOURCE_EXHAUSTED.
const RESOURCE_EXHAUSTED: &str = "8";
const TOO_MANY_REQUESTS: &str =
    "quorate: too many concurrent requests from this address: close some, such as unused watches";
const TOO_MANY_REQUESTS_PAGE: &str = "<!doctype html>\n<html lang=\"en\"><title>Too many requests</title>\
    <h1>Too many requests</h1><p>Too many requests from your address are in progress. Nothing was changed.</p>\
    <p>Close pages that you no longer need, and reload this one to try again.</p></html>\n";
const TOO_MANY_CONNECTIONS_JSON: &str = "{\"error\":\"too many connections\",\
    \"message\":\"too many connections; try again or reload in a moment\",\
    \"code\":8,\"outcome\":\"not_executed\"}";
const TOO_MANY_CONNECTIONS_PAGE: &str = "<!doctype html>\n<html lang=\"en\">\
    <title>Too many connections</title><h1>Too many connections</h1>\
    <p>The server is busy. Nothing was changed.</p>\
    <p>Reload this page in a moment to try again.</p></html>\n";

/// The body of a response. The request counts as in progress until the body is dropped.
#[derive(Debug)]
pub(crate) enum ResponseBody {
    /// A body of the server itself; `None` if it is empty or has been sent.
    Builtin(Option<Bytes>),
    /// The body that the service returned.
    Service { body: BoxBody, _guard: RequestGuard },
}

impl ResponseBody {
    /// The response of the service to a request in progress.
    pub(crate) fn wrap_response(
        response: Response<BoxBody>,
        guard: RequestGuard,
    ) -> Response<ResponseBody> {
        response.map(|body| ResponseBody::Service {
            body,
            _guard: guard,
        })
    }
}

/// The response to a client that already has too many requests in progress.
pub(crate) fn too_many_requests(headers: &HeaderMap) -> Response<ResponseBody> {
    let is_grpc = headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    let is_browser = headers
        .get(ACCEPT)
        .is_some_and(|accept| is_browser_accept(accept.as_bytes()));

    let mut response = Response::new(ResponseBody::Builtin(None));
    let headers = response.headers_mut();
    if is_grpc {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-status", HeaderValue::from_static(RESOURCE_EXHAUSTED));
        headers.insert("grpc-message", HeaderValue::from_static(TOO_MANY_REQUESTS));
        headers.insert(
            ERROR_HEADER,
            HeaderValue::from_static("too_many_concurrent_requests"),
        );
        headers.insert(OUTCOME_HEADER, HeaderValue::from_static(NOT_EXECUTED));
    } else if is_browser {
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("text/html; charset=utf-8"),
        );
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
        *response.body_mut() = ResponseBody::Builtin(Some(TOO_MANY_REQUESTS_PAGE.into()));
    } else {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
        *response.body_mut() = ResponseBody::Builtin(Some(Bytes::from(format!(
            r#"{{"error":"{TOO_MANY_REQUESTS}","code":{RESOURCE_EXHAUSTED},"outcome":"not_executed"}}"#
        ))));
    }
    response
}

/// The response to an HTTP/1.1 client above the limit for connections. `received` is the beginning
/// of its request, which may be incomplete.
pub(crate) fn http1_too_many_connections(received: &[u8]) -> String {
    let lines = received
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii);
    let is_browser = lines
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.split_at_checked("accept:".len()))
        .any(|(name, value)| {
            name.eq_ignore_ascii_case(b"accept:") && is_browser_accept(value.trim_ascii())
        });
    let (content_type, body) = if is_browser {
        ("text/html; charset=utf-8", TOO_MANY_CONNECTIONS_PAGE)
    } else {
        ("application/json", TOO_MANY_CONNECTIONS_JSON)
    };

    format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: {content_type}\r\n\
         quorate-error: too_many_connections\r\nquorate-outcome: not-executed\r\n\
         connection: close\r\nretry-after: 1\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Whether a value of `Accept` is that of a browser that loads a page.
fn is_browser_accept(accept: &[u8]) -> bool {
    // `text/html` alone would also match programs, such as Java's HttpURLConnection.
    accept.starts_with(b"text/html,application/xhtml")
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            ResponseBody::Builtin(body) => {
                Poll::Ready(body.take().map(|body| Ok(Frame::data(body))))
            }
            ResponseBody::Service { body, .. } => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Builtin(body) => body.is_none(),
            ResponseBody::Service { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Builtin(body) => {
                SizeHint::with_exact(body.as_ref().map_or(0, |body| body.len() as u64))
            }
            ResponseBody::Service { body, .. } => body.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_browsers_get_a_page_for_too_many_requests() {
        for (accept, expected) in [
            (
                "text/html,application/xhtml+xml,*/*;q=0.8",
                "text/html; charset=utf-8",
            ),
            // The default of Java's HttpURLConnection.
            (
                "text/html, image/gif, image/jpeg, */*; q=.2",
                "application/json",
            ),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accept))]);
            assert_eq!(
                too_many_requests(&headers).headers()[CONTENT_TYPE],
                expected
            );
        }
    }

    #[test]
    fn only_browsers_get_a_page_for_too_many_connections() {
        const PAGE: (&str, &str) = ("text/html; charset=utf-8", TOO_MANY_CONNECTIONS_PAGE);
        const JSON: (&str, &str) = ("application/json", TOO_MANY_CONNECTIONS_JSON);
        for (headers, (content_type, expected_body)) in [
            ("Accept: text/html,application/xhtml+xml\r\n\r\n", PAGE),
            ("host: a\r\naccept:text/html,application/xhtml", PAGE),
            ("Accept: text/html, image/gif, */*\r\n\r\n", JSON),
            // This line belongs to the body.
            ("\r\nAccept: text/html,application/xhtml+xml\r\n", JSON),
            ("Acc", JSON),
        ] {
            let request = format!("POST / HTTP/1.1\r\n{headers}");
            let response = http1_too_many_connections(request.as_bytes());

            let (head, body) = response.split_once("\r\n\r\n").unwrap();
            assert_eq!(body, expected_body, "{headers}");
            assert!(head.contains(&format!("content-type: {content_type}\r\n")));
            assert!(head.ends_with(&format!("content-length: {}", body.len())));
        }
    }
}
