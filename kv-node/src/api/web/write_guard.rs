//! Rejects a write with a precondition or a dry-run option that its route does not support.
//! Ignoring it would write more than the client has asked for.

use axum::{
    body::Body,
    extract::Request,
    middleware::Next,
    response::{IntoResponse, Response},
};
use http::{HeaderName, header};
use tokio::time::Instant;

use super::{body, problem::Problem};

/// Headers that no route supports in a write.
const UNSUPPORTED_HEADERS: [HeaderName; 4] = [
    header::CONTENT_RANGE,
    header::RANGE,
    header::IF_RANGE,
    header::IF_UNMODIFIED_SINCE,
];
/// Headers that only writes of single keys support.
const PRECONDITIONS: [HeaderName; 2] = [header::IF_MATCH, header::IF_NONE_MATCH];
/// The routes that reject all query parameters that they do not know.
const ROUTES_WITH_CHECKED_QUERY: [&str; 4] = ["/v1/kv", "/v1/undo", "/v1/revert", "/v1/import"];
/// Large enough for a body without content, such as `{}` or `null`.
const EMPTY_BODY_BYTES_MAX: usize = 1 << 10;

/// Middleware that rejects a write with an unsupported header or dry-run parameter.
pub(in crate::api) async fn reject_unsupported(request: Request, next: Next) -> Response {
    match rejection_message(&request) {
        None => next.run(request).await,
        Some(message) => Problem::not_supported(message).into_response(),
    }
}

/// The message of [`reject_unsupported`], for routes whose errors have another format.
pub(in crate::api) fn rejection_message(request: &Request) -> Option<String> {
    find_unsupported_option(request).map(|option| unsupported_message(&option))
}

pub(in crate::api) fn unsupported_message(option: &str) -> String {
    format!("{option} is not supported here, so nothing was written")
}

/// Whether a parameter or field name asks for a dry run, in the spelling of Quorate's routes, of a
/// command line or of Kubernetes.
pub(in crate::api) fn is_dry_run(name: &str) -> bool {
    ["dry_run", "dry-run", "dryrun"]
        .iter()
        .any(|spelling| name.eq_ignore_ascii_case(spelling))
}

fn find_unsupported_option(request: &Request) -> Option<String> {
    if request.method().is_safe() {
        return None;
    }

    let path = request.uri().path();
    let is_single_key = path.starts_with("/v1/kv/");
    let unsupported_preconditions = PRECONDITIONS.into_iter().filter(|_| !is_single_key);
    if let Some(name) = UNSUPPORTED_HEADERS
        .into_iter()
        .chain(unsupported_preconditions)
        .find(|name| request.headers().contains_key(name))
    {
        return Some(format!("the header {name}"));
    }

    // These routes either support a dry run or reject the parameter themselves.
    if is_single_key || ROUTES_WITH_CHECKED_QUERY.contains(&path) {
        return None;
    }
    let query = request.uri().query()?;
    let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
    names.any(is_dry_run).then(|| "a dry run".to_owned())
}

/// Rejects a body on a write that takes all its parameters from the query. Accepts `{}` and `null`,
/// which libraries send as an empty body.
pub(in crate::api) async fn require_empty_body(
    body: Body,
    deadline: Instant,
) -> Result<(), Problem> {
    match body::read_to_end(body, EMPTY_BODY_BYTES_MAX, deadline).await {
        Ok(body) if matches!(body.trim_ascii(), b"" | b"{}" | b"null") => Ok(()),
        Ok(_) | Err(body::BodyError::TooLarge) => Err(Problem::not_supported(
            unsupported_message("a body") + ": put parameters into the query",
        )),
        Err(error) => Err(error.into()),
    }
}
