//! Middleware for all requests.

use std::time::Instant;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{ALLOW, CONTENT_TYPE};
use quorate_trace::Span;

use crate::{Problem, RequestId, logging};

/// The longest error text from axum that is included in a response. It may quote the request.
const REASON_BYTES_MAX: usize = 500;

/// Middleware that traces and logs a request. The requests that its handler sends get the same
/// trace and the same ID. [`Service`](crate::Service) adds it automatically.
pub async fn observe(request: Request, next: Next) -> Response {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let started = Instant::now();
    let is_tls = false;
    let mut span = Span::http(&request, is_tls);
    let id = RequestId::from_headers(request.headers());

    let handle_request = async {
        let outgoing_trace_context = span.passed_on();
        let response = match outgoing_trace_context {
            Some(context) => quorate_trace::within(context, next.run(request)).await,
            None => next.run(request).await,
        };
        span.answered(response.status());

        if logging::should_log_requests() {
            let duration_ms = started.elapsed().as_micros() as f64 / 1000.0;
            // Without the query, which may be private.
            let path = uri.path();
            let status = response.status().as_u16();
            tracing::info!(%method, path, status, duration_ms, "answered");
        }
        response
    };
    RequestId::scope(Some(id), handle_request).await
}

/// Replaces axum's own errors, which are empty or plain text, by a [`Problem`]: an error response
/// with a JSON body.
pub(crate) async fn convert_errors_to_json(request: Request, next: Next) -> Response {
    let method = request.method().clone();
    let response = next.run(request).await;

    let content_type = response.headers().get(CONTENT_TYPE);
    let is_plain_text =
        content_type.is_none_or(|value| value.as_bytes().starts_with(b"text/plain"));
    let status = response.status();
    if !is_plain_text || !status.is_client_error() {
        return response;
    }

    let (head, body) = response.into_parts();
    let message = match status {
        StatusCode::NOT_FOUND => "there is no such path".to_owned(),
        StatusCode::METHOD_NOT_ALLOWED => {
            format!("this path does not take {method}: see the header Allow")
        }
        _ => match to_bytes(body, REASON_BYTES_MAX).await {
            Ok(reason) if !reason.is_empty() => {
                format!(
                    "the request is not valid: {}",
                    String::from_utf8_lossy(&reason)
                )
            }
            _ => "the request is not valid".to_owned(),
        },
    };

    let mut response = Problem::new(status, message).into_response();
    if let Some(allowed) = head.headers.get(ALLOW) {
        response.headers_mut().insert(ALLOW, allowed.clone());
    }
    response
}
