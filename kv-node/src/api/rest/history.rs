//! `GET /v1/history` and `GET /v1/revision`.
//!
//! A `Session` is one request's access to the node, with the permissions of its caller. A `Problem`
//! is an error response, and a `Moment` is a revision with its time.

use axum::{
    Json,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
};
use http::{Request, request::Parts};
use kv_core::{AccessRequest, Error};
use kv_process::time;
use kv_proto::history::Moment;

use super::{query::Query, watch::key_or_prefix_range};
use crate::api::{
    errors::ApiError,
    history,
    request::{
        calls::{Api, Consistency},
        session::Session,
    },
    web::problem::Problem,
};

/// Default number of keys that a revision lists.
const KEYS_PER_REVISION_DEFAULT: usize = 100;

pub(super) async fn serve(State(api): State<Api>, request: Request<Body>) -> Response {
    let (head, _) = request.into_parts();
    let session = &api.session_from_parts(&head.headers, &head.extensions);
    let response = match head.uri.path() {
        "/v1/history" => get_history(session, &head).await,
        _ => get_revision(session, &head).await,
    };
    let response = response.unwrap_or_else(Problem::into_response);
    api.metrics().count_rest_response(response.status());
    response
}

async fn get_history(session: &Session, head: &Parts) -> Result<Response, Problem> {
    let parameters = &[
        "key",
        "prefix",
        "exclude",
        "since",
        "until",
        "limit",
        "keys",
        "values",
        "consistency",
    ];
    let query = Query::parse(&head.uri, parameters)?;

    let keys = match (query.key.clone(), query.prefix.clone()) {
        (Some(key), None) if key.is_empty() => return Err(ApiError::from(Error::EmptyKey).into()),
        (Some(_), Some(_)) | (None, None) => {
            return Err(Problem::bad_query("the query needs either key or prefix"));
        }
        (key, prefix) => key_or_prefix_range(key.unwrap_or_default(), prefix.unwrap_or_default()),
    };

    session
        .wait_until_readable(query.consistency(&head.headers)?)
        .await?;
    session
        .authorize_action("history", AccessRequest::Read(keys.range()))
        .await?;

    // Converts a time in `until` to a revision in `query.rev`.
    let query = query.resolve_revision(session).await?;
    // If no revision is later than `since`, the page is empty.
    let first_revision = match query.since {
        Some(since) => history::first_revision_since(session, since)
            .await?
            .unwrap_or(i64::MAX),
        None => 0,
    };
    let request = history::HistoryRequest {
        key: keys.key.clone(),
        range_end: keys.range_end.clone(),
        exclude: query.exclude.clone(),
        revisions: first_revision..=query.rev.unwrap_or(i64::MAX),
        limit: query.limit(),
        keys_per_revision: query.listed_keys_max.unwrap_or(KEYS_PER_REVISION_DEFAULT),
        with_values: query.with_values,
        // Only callers with the root role see the network addresses of authors.
        with_addresses: session.check_permission(AccessRequest::Admin).await.is_ok(),
    };

    let page = session
        .run_scan(|| history::read_page(session.node(), &request))
        .await;

    // The page must not show what was written after the permission was revoked. Unlike
    // `authorize_action`, this repeated check writes nothing to the audit log.
    session
        .check_permission(AccessRequest::Read(keys.range()))
        .await?;
    Ok(Json(page.map_err(ApiError::from)?).into_response())
}

/// Returns the revision that `?at=` names, or else the current one, with its time.
async fn get_revision(session: &Session, head: &Parts) -> Result<Response, Problem> {
    let query = Query::parse(&head.uri, &["at"])?;
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    // Every authenticated user may make this request.
    session
        .authorize_action("revision", AccessRequest::User)
        .await?;

    let query = query.resolve_revision(session).await?;
    let store = session.node().store();
    let mut moment = Moment::default();
    moment.revision = query.rev.unwrap_or_else(|| store.revision());
    if moment.revision > store.revision() {
        return Err(ApiError::from(Error::FutureRevision).into());
    }

    moment.time = session
        .run_scan(|| {
            let limit = 1;
            // The time of a revision is stored with its author. It is corrected for clocks that
            // were set back.
            let authorship = store
                .authors(moment.revision..=moment.revision, limit)?
                .pop();
            let corrected_time = history::monotonic_time_fn(session.node())?;
            let timestamp = authorship.map(|authorship| time::utc(corrected_time(&authorship)));
            Ok::<_, kv_store::StoreFault>(timestamp)
        })
        .await
        .map_err(ApiError::from)?;
    Ok(Json(moment).into_response())
}
