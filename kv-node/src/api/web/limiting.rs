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
const UNSUPPORTED: [HeaderName; 4] = [
    header::CONTENT_RANGE,
    header::RANGE,
    header::IF_RANGE,
    header::IF_UNMODIFIED_SINCE,
];
/// Headers that only writes of single keys support.
const PRECONDITIONS: [HeaderName; 2] = [header::IF_MATCH, header::IF_NONE_MATCH];
/// The routes that refuse all parameters that they do not know.
const STRICT: [&str; 4] = ["/v1/kv", "/v1/undo", "/v1/revert", "/v1/import"];
/// Large enough for a body without content, such as `{}` or `null`.
const EMPTY_BYTES_MAX: usize = 1 << 10;

/// Checks the headers and the query of a request.
pub(in crate::api) async fn guard(request: Request, next: Next) -> Response {
    match refusal(&request) {
        None => next.run(request).await,
        Some(why) => Problem::bad_request("not_supported", why).into_response(),
    }
}

/// What [`guard`] would say, for routes whose errors have another format.
pub(in crate::api) fn refusal(request: &Request) -> Option<String> {
    ignored(request).map(|what| unsupported(&what))
}

pub(in crate::api) fn unsupported(what: &str) -> String {
    format!("{what} is not supported here, so nothing was written")
}

/// Whether a parameter or field asks for a dry run, as our own routes, Kubernetes or a command line
/// spell that.
pub(in crate::api) fn is_dry_run(name: &str) -> bool {
    ["dry_run", "dry-run", "dryrun"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
}

fn ignored(request: &Request) -> Option<String> {
    if request.method().is_safe() {
        return None;
    }
    let path = request.uri().path();
    let preconditions = PRECONDITIONS
        .into_iter()
        .filter(|_| !path.starts_with("/v1/kv/"));
    if let Some(name) = UNSUPPORTED
        .into_iter()
        .chain(preconditions)
        .find(|name| request.headers().contains_key(name))
    {
        return Some(format!("the header {name}"));
    }
    let query = request
        .uri()
        .query()
        .filter(|_| !STRICT.iter().any(|strict| path.starts_with(strict)))?;
    let mut names = query.split('&').filter_map(|pair| pair.split('=').next());
    names.any(is_dry_run).then(|| "a dry run".to_owned())
}

/// Rejects a body on a write that takes all its parameters from the query. Accepts `{}` and `null`,
/// which libraries send as an empty body.
pub(in crate::api) async fn refuse_body(body: Body, deadline: Instant) -> Result<(), Problem> {
    match body::whole(body, EMPTY_BYTES_MAX, deadline).await {
        Ok(body) if matches!(body.trim_ascii(), b"" | b"{}" | b"null") => Ok(()),
        Ok(_) | Err(body::BodyError::TooLarge) => Err(Problem::bad_request(
            "not_supported",
            unsupported("a body") + ": put parameters into the query",
        )),
        Err(error) => Err(error.into()),
    }
}
