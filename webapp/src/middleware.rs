//! Middleware for all requests.

use crate::app::App;
use crate::pages;
use crate::problem::Problem;
use crate::visit::Visit;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderName, HeaderValue, Method, header};
use kv_proto::origin::is_another as is_cross_origin;
use std::sync::Arc;

/// Pages can load only resources of this app, and send requests and forms only to it. Inline code
/// does not run, and other sites cannot embed the pages in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
                                       img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const SECURITY_HEADERS: [(HeaderName, HeaderValue); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(CONTENT_SECURITY_POLICY),
    ),
    (
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    ),
    (header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
    // With `no-referrer`, browsers would not tell this app that a form comes from its own page.
    (
        header::REFERRER_POLICY,
        HeaderValue::from_static("same-origin"),
    ),
    (
        HeaderName::from_static("cross-origin-opener-policy"),
        HeaderValue::from_static("same-origin"),
    ),
    (
        HeaderName::from_static("cross-origin-resource-policy"),
        HeaderValue::from_static("same-origin"),
    ),
];

/// Sets the security headers on every response, and disables caching for everything but the assets.
pub(crate) async fn set_security_headers(request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;

    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, value);
    }
    headers
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Rejects changes that a browser requests for a page of another origin. The app has no private
/// data, but other sites must not register names on behalf of their visitors.
pub(crate) async fn reject_cross_origin_writes(
    visit: Visit,
    request: Request,
    next: Next,
) -> Response {
    let is_cross_origin_write =
        !request.method().is_safe() && is_cross_origin(request.uri(), request.headers());
    if is_cross_origin_write {
        return visit.problem_response(request.uri(), &Problem::CrossSite);
    }
    next.run(request).await
}

/// Limits the number of concurrent requests.
pub(crate) async fn limit_concurrency(visit: Visit, request: Request, next: Next) -> Response {
    match visit.app.request_permits.try_acquire() {
        Ok(_permit) => next.run(request).await,
        // A rejected form gets a page that keeps what the visitor has typed.
        Err(_) if request.method() == Method::POST && request.uri().path() == "/names" => {
            pages::reject_as_busy(&visit, request).await
        }
        Err(_) => visit.problem_response(request.uri(), &Problem::Busy),
    }
}

/// Counts requests by route, method and status, and logs server errors.
pub(crate) async fn record_metrics(
    State(app): State<Arc<App>>,
    request: Request,
    next: Next,
) -> Response {
    let route = request.extensions().get::<MatchedPath>().cloned();
    let method = request.method().clone();
    let response = next.run(request).await;

    let route = route.as_ref().map_or("none", MatchedPath::as_str);
    app.request_metrics
        .record_request(route, &method, response.status());
    if response.status().is_server_error() {
        tracing::warn!(route, %method, status = response.status().as_u16(), "request failed");
    }
    response
}
