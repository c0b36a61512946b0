//! The routes.

use crate::app::App;
use crate::problem::Problem;
use crate::{api, assets, events, health, layers, pages};
use axum::Router;
use axum::extract::State;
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
            .route("/names", get(pages::find).post(pages::register))
            .route("/names/{name}", get(pages::lookup))
            .route("/console", get(pages::console))
            .route("/api/names", get(api::list).post(api::create))
            .route("/api/names/{name}", get(api::lookup))
            .route("/events", get(events::events))
            .fallback(no_such_page)
            .method_not_allowed_fallback(method_not_allowed)
            .route_layer(from_fn_with_state(app.clone(), layers::bound))
            .route_layer(from_fn_with_state(app.clone(), layers::own_pages_only))
            .route(assets::STYLE_PATH, get(assets::style))
            .route(assets::SCRIPT_PATH, get(assets::script))
            .route(assets::ICON_PATH, get(assets::icon))
            .route("/openapi.json", get(assets::openapi))
            .route("/livez", get(health::livez))
            .route("/readyz", get(health::readyz))
            .route("/metrics", get(health::metrics))
            .layer(from_fn_with_state(app.clone(), layers::count))
            .layer(from_fn(layers::security_headers))
            .with_state(app)
    }

    /// Responds with a problem: as JSON below `/api`, otherwise as a page.
    pub(crate) fn answer_problem(&self, uri: &Uri, problem: &Problem) -> Response {
        if uri.path() == "/api" || uri.path().starts_with("/api/") {
            api::problem(problem)
        } else {
            pages::problem(self, problem)
        }
    }
}

async fn no_such_page(State(app): State<Arc<App>>, uri: Uri) -> Response {
    app.answer_problem(&uri, &Problem::NoSuchPage)
}

async fn method_not_allowed(State(app): State<Arc<App>>, uri: Uri) -> Response {
    app.answer_problem(&uri, &Problem::MethodNotAllowed)
}
