//! `/livez`, `/readyz` and `/metrics`.
//!
//! The app is ready as soon as it serves pages. If the store has no majority, the pages explain
//! that. A balancer that removed all instances would only show an error of its own. `/readyz`
//! therefore reports the state of the store, but does not return 503 because of it.
//!
//! On a public site, the metrics and the store's errors are only for clients that connect directly.
//! Visitors come through the balancer, which always adds `X-Forwarded-For`.

use crate::app::App;
use crate::problem::Problem;
use crate::registry::StoreError;
use crate::visit::Visit;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, Uri};
use std::sync::Arc;

/// Tells the balancer that this app serves health checks concurrently with slow requests. If a
/// check times out, the instance is therefore frozen, not just busy.
const CONCURRENT_CHECKS_HEADER: (&str, &str) = ("quorate-concurrent", "1");
/// Tells the balancer that the port is still a web app's after a restart, even if the store cannot
/// confirm that.
const SERVICE_HEADER: (&str, &str) = ("quorate-service", SERVICE_NAME);
/// The service name under which web apps announce themselves.
pub(crate) const SERVICE_NAME: &str = "webapp";

type TextResponse = ([(HeaderName, &'static str); 1], String);

fn text_response(body: String) -> TextResponse {
    ([(CONTENT_TYPE, "text/plain; charset=utf-8")], body)
}

/// Reports that the process is alive.
pub(crate) async fn livez() -> TextResponse {
    text_response("ok\n".to_owned())
}

/// Reports that pages are served, and whether the store answers a linearizable read in time.
pub(crate) async fn readyz(State(app): State<Arc<App>>, headers: HeaderMap) -> impl IntoResponse {
    let store_status = match app.registry.check_quorum().await {
        Ok(()) => "[+]store ok".to_owned(),
        Err(StoreError::NoQuorum(_)) => "[-]store has no majority (reported on pages)".to_owned(),
        Err(_) if is_public_visitor(&app, &headers) => {
            "[-]store failed (reported on pages)".to_owned()
        }
        Err(error) => format!("[-]store {error} (reported on pages)"),
    };
    (
        [CONCURRENT_CHECKS_HEADER, SERVICE_HEADER],
        text_response(format!("[+]pages ok\n{store_status}\nok\n")),
    )
}

/// The request counts.
pub(crate) async fn metrics(visit: Visit, uri: Uri, headers: HeaderMap) -> Response {
    if is_public_visitor(&visit.app, &headers) {
        return visit.problem_response(&uri, &Problem::NoSuchPage);
    }

    let content_type = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (content_type, visit.app.request_metrics.render()).into_response()
}

fn is_public_visitor(app: &App, headers: &HeaderMap) -> bool {
    app.is_public && headers.contains_key("x-forwarded-for")
}
