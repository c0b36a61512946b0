//! The JSON API. It rejects unknown fields and parameters, and names them in the error message.

use crate::app::{App, RegisteredName};
use crate::body;
use crate::cursor::Cursor;
use crate::problem::Problem;
use crate::submission::Submission;
use crate::urls::{name_api_path, parse_fields};
use crate::visit::Visit;
use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, Uri, header};
use kv_names::Entry;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The number of names in a page, if the request has no `limit`.
const PAGE_DEFAULT: usize = 20;
/// The highest `limit` that a request may have.
const PAGE_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the field `name`")]
struct CreateNameRequest {
    name: String,
}

#[derive(Serialize)]
struct NamesPage {
    names: Vec<Entry>,
    /// The cursor for the page of older names; `None` on the last page.
    next: Option<String>,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    error: &'static str,
    message: String,
    /// The existing entry, if the name is taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<&'a Entry>,
}

/// The JSON error response for a failed request.
pub(crate) fn problem_response(app: &App, problem: &Problem) -> Response {
    let (status, code) = problem.status_and_code();
    let entry = match problem {
        Problem::Taken { existing, .. } => Some(&**existing),
        _ => None,
    };
    let error_body = ErrorBody {
        error: code,
        message: problem.message(app.is_public),
        entry,
    };

    let mut response = (status, Json(error_body)).into_response();
    if let Some(seconds) = problem.retry_after_s() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

fn response_or_problem(app: &App, result: Result<Response, Problem>) -> Response {
    result.unwrap_or_else(|error| problem_response(app, &error))
}

/// `POST /api/names`
pub(crate) async fn create(visit: Visit, request: Request) -> Response {
    response_or_problem(&visit.app, try_create(&visit, request).await)
}

async fn try_create(visit: &Visit, request: Request) -> Result<Response, Problem> {
    let body = body::read(request, "application/json").await?;
    let create_request = parse_create_request(&body)?;
    // A `Submission` identifies a registration across its retries. Each API request is a new one.
    let RegisteredName { name, entry, .. } = visit
        .app
        .register(&create_request.name, Submission::random())
        .await?;

    let mut response = (StatusCode::CREATED, Json(entry)).into_response();
    if let Ok(location) = HeaderValue::from_str(&visit.link(&name_api_path(&name))) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(response)
}

fn parse_create_request(body: &[u8]) -> Result<CreateNameRequest, Problem> {
    // Windows PowerShell saves files with a byte order mark.
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);

    // serde also accepts an array of the fields' values for a struct; this API does not.
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(Problem::BadFields(
            "expected an object with the field `name`, not an array".to_owned(),
        ));
    }

    serde_json::from_slice(body).map_err(|error| match error.classify() {
        serde_json::error::Category::Data => Problem::BadFields(error.to_string()),
        _ => Problem::BadJson(error.to_string()),
    })
}

/// `GET /api/names`
pub(crate) async fn list(State(app): State<Arc<App>>, uri: Uri) -> Response {
    response_or_problem(&app, try_list(&app, &uri).await)
}

async fn try_list(app: &App, uri: &Uri) -> Result<Response, Problem> {
    let query = uri.query().unwrap_or_default().as_bytes();
    let [limit, cursor] = parse_fields(query, ["limit", "cursor"]).map_err(Problem::BadQuery)?;
    let limit = match limit {
        None => PAGE_DEFAULT,
        Some(text) => match text.parse() {
            Ok(limit @ 1..=PAGE_MAX) => limit,
            _ => return Err(Problem::BadLimit { max: PAGE_MAX }),
        },
    };
    let cursor = cursor.as_deref().map(Cursor::decode).transpose()?;

    let page = crate::list::read_page(&app.registry, cursor, limit)
        .await
        .map_err(Problem::read_failed)?;
    Ok(Json(NamesPage {
        names: page.entries,
        next: page.older.map(Cursor::encode),
    })
    .into_response())
}

/// `GET /api/names/{name}`
pub(crate) async fn lookup(
    State(app): State<Arc<App>>,
    name: Result<Path<String>, PathRejection>,
) -> Response {
    response_or_problem(&app, try_lookup(&app, name).await)
}

async fn try_lookup(
    app: &App,
    name: Result<Path<String>, PathRejection>,
) -> Result<Response, Problem> {
    let (_, entry) = app.look_up(&name.map_err(|_| Problem::BadPath)?).await?;
    Ok(Json(entry).into_response())
}
