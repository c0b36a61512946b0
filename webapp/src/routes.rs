//! The routes.

use crate::app::App;
use crate::problem::Problem;
use crate::visit::Visit;
use crate::{api, assets, events, health, middleware, pages};
use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use http::Uri;
use std::sync::Arc;

impl App {
    /// All routes, with the middleware that limits and counts requests and sets security headers.
    pub fn router(self) -> Router {
        let app = Arc::new(self);
        Router::new()
            .route("/", get(pages::home))
            .route("/names", get(pages::redirect_to_name).post(pages::register))
            .route("/names/{name}", get(pages::lookup))
            .route("/console", get(pages::redirect_to_console))
            .route("/api/names", get(api::list).post(api::create))
            .route("/api/names/{name}", get(api::lookup))
            .route("/events", get(events::stream_events))
            .fallback(no_such_page)
            .method_not_allowed_fallback(method_not_allowed)
            .route_layer(from_fn_with_state(
                app.clone(),
                middleware::limit_concurrency,
            ))
            .route_layer(from_fn_with_state(
                app.clone(),
                middleware::reject_cross_origin_writes,
            ))
            // The two layers above apply only to the routes before them, so assets, health checks
            // and metrics are served even by an overloaded app.
            .route(assets::STYLE_PATH, get(assets::style))
            .route(assets::SCRIPT_PATH, get(assets::script))
            .route(assets::ICON_PATH, get(assets::icon))
            .route("/openapi.json", get(assets::openapi))
            .route("/livez", get(health::livez))
            .route("/readyz", get(health::readyz))
            .route("/metrics", get(health::metrics))
            .layer(from_fn_with_state(app.clone(), middleware::record_metrics))
            .layer(from_fn(middleware::set_security_headers))
            .with_state(app)
    }
}

impl Visit {
    /// Responds with a problem: as JSON below `/api`, otherwise as a page.
    pub(crate) fn problem_response(&self, uri: &Uri, problem: &Problem) -> Response {
        if uri.path() == "/api" || uri.path().starts_with("/api/") {
            api::problem_response(&self.app, problem)
        } else {
            pages::problem_response(self, problem)
        }
    }
}

async fn no_such_page(visit: Visit, uri: Uri) -> Response {
    visit.problem_response(&uri, &Problem::NoSuchPage)
}

async fn method_not_allowed(visit: Visit, uri: Uri) -> Response {
    visit.problem_response(&uri, &Problem::MethodNotAllowed)
}
