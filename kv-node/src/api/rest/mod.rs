//! A REST API for curl and browsers: each key has a path, and values are sent as they are.
//!
//! The key is the part of the path after `/v1/kv/`, percent-decoded. It can contain slashes and any
//! bytes. The value is the body.
//!
//! `../openapi/node.yaml` specifies the parameters, headers, responses and errors.
//!
//! `single` serves one key, `list` a range, and `level` one level of keys up to a delimiter.
//! `rewrite` serves undo, revert and import. A `Problem` is an error response.

mod cursor;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
mod history;
mod level;
mod list;
mod precondition;
mod query;
mod quotas;
mod rewrite;
mod single;
mod text;
mod watch;

use axum::{
    Router,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
    routing::{any, get, post},
};
use bytes::Bytes;
use http::{Method, Request};

use super::{
    errors::ApiError,
    request::calls::Api,
    web::{event_source, problem::Problem, write_guard},
};

/// The part of the path before the key.
const KEY_PATH_PREFIX: &str = "/v1/kv/";

/// The routes.
pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/v1/kv", any(serve))
        .route(KEY_PATH_PREFIX, any(serve))
        .route("/v1/kv/{*key}", any(serve))
        .route("/v1/history", get(history::serve))
        .route("/v1/revision", get(history::serve))
        .route("/v1/undo", post(rewrite::serve))
        .route("/v1/revert", post(rewrite::serve))
        .route("/v1/import", post(rewrite::serve))
        .route(
            "/v1/quotas",
            get(quotas::serve).put(quotas::serve).delete(quotas::serve),
        )
}

async fn serve(State(api): State<Api>, request: Request<Body>) -> Response {
    let is_event_source = event_source::is_requested(&request);
    let response = route(&api, request)
        .await
        .unwrap_or_else(Problem::into_response);
    api.metrics().count_rest_response(response.status());

    if is_event_source {
        // A browser's `EventSource` gives up after an error status, so a transient error becomes an
        // empty stream.
        return event_source::prompt_reconnect(response);
    }
    response
}

/// Calls the handler for a request below `/v1/kv`. A GET without a key lists keys.
async fn route(api: &Api, request: Request<Body>) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let session = &api.session_from_parts(&head.headers, &head.extensions);
    let key = key_from_path(head.uri.path())?;

    let is_key_empty = key.is_empty();
    match (&head.method, is_key_empty) {
        (&Method::GET | &Method::HEAD, _) if query::is_watch_request(&head.uri) => {
            Box::pin(watch::get(session, key, &head)).await
        }
        (&Method::GET | &Method::HEAD, true) => list::get(session, &head).await,
        (&Method::GET | &Method::HEAD, false) => single::get(session, key, &head).await,
        (&Method::PUT | &Method::DELETE, true) => {
            Err(ApiError::from(kv_core::Error::EmptyKey).into())
        }
        (&Method::PUT, false) => single::put(session, key, &head, body).await,
        (&Method::DELETE, false) => {
            write_guard::require_empty_body(body, session.deadline()).await?;
            single::delete(session, key, &head).await
        }
        (method, true) => Err(Problem::unsupported_method(method, "GET, HEAD")),
        (method, false) => Err(Problem::unsupported_method(
            method,
            "GET, HEAD, PUT, DELETE",
        )),
    }
}

fn key_from_path(path: &str) -> Result<Bytes, Problem> {
    let encoded = path.strip_prefix(KEY_PATH_PREFIX).unwrap_or_default();
    let key = kv_serve::percent_decode(encoded)
        .ok_or_else(|| Problem::bad_key("a % in the key must be followed by two hex digits"))?;
    Ok(key.into())
}
