//! `/v1/quotas`: lists, sets and removes prefix quotas. A `Problem` is an error response.

use axum::{
    Json,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::{Method, Request, Uri};
use kv_core::{
    AccessRequest, AuthError, Error, KeyRange, PREFIX_BYTES_MAX, QUOTAS_MAX, Quota, QuotaChange,
    QuotaChangeError, QuotaStatus, prefix_end,
};
use kv_proto::internals::quotas::{QuotaEntry, QuotaLimits, QuotaList};
use serde_json::{Value, json};

use super::query::Query;
use crate::{
    api::{
        errors::ApiError,
        request::{
            accounting::quota_action_name,
            calls::{Api, Consistency},
            session::Session,
        },
        web::{body::read_to_end, problem::Problem, write_guard},
    },
    format::protocol::Feature,
    node::features::NOT_UPGRADED,
};

/// Maximum size of the body of a PUT, which only contains the two limits.
const LIMITS_BODY_BYTES_MAX: usize = 1 << 10;

pub(super) async fn serve(State(api): State<Api>, request: Request<Body>) -> Response {
    let (head, body) = request.into_parts();
    let session = api.session_from_parts(&head.headers, &head.extensions);
    let result = match head.method {
        Method::PUT => set(&session, &head.uri, body).await,
        Method::DELETE => remove(&session, &head.uri, body).await,
        _ => list(&session, &head.uri).await,
    };

    let response = result.unwrap_or_else(Problem::into_response);
    api.metrics().count_rest_response(response.status());
    response
}

/// Lists the quotas whose whole prefix the caller may read. Like the list of roles, this also works
/// on a standby cluster.
async fn list(session: &Session, uri: &Uri) -> Result<Response, Problem> {
    // Rejects any query parameter.
    Query::parse(uri, &[])?;
    session
        .retry_while_leaderless(|| session.read_barrier())
        .await?;
    // Any authenticated user may ask.
    session
        .authorize_action("quota_list", AccessRequest::User)
        .await?;
    let caller = session.caller().await?;

    let node = session.node();
    // `run_scan` runs a read of many keys once it is this client's turn.
    let mut statuses = session
        .run_scan(|| node.store().with_state(kv_core::State::quota_statuses))
        .await;
    statuses.retain(|status| {
        let end = prefix_end(&status.quota.prefix);
        let read = AccessRequest::Read(KeyRange::new(&status.quota.prefix, &end));
        node.store().authorize(&caller, read).is_ok()
    });

    let list = QuotaList {
        quotas: statuses.iter().map(to_list_entry).collect(),
        // Quotas are suspended while a member runs a release without them.
        enforced: !node.inner.space.are_prefix_quotas_suspended(),
    };
    Ok(Json(list).into_response())
}

async fn set(session: &Session, uri: &Uri, body: Body) -> Result<Response, Problem> {
    let body = read_to_end(body, LIMITS_BODY_BYTES_MAX, session.deadline()).await?;
    let limits = parse_limits(&body)?;
    let mut quota = Quota {
        prefix: parse_prefix(uri)?,
        bytes_max: limits.bytes_max,
        keys_max: limits.keys_max,
    };
    if str::from_utf8(&quota.prefix).is_err() {
        return Err(to_problem(QuotaChangeError::InvalidPrefix));
    }

    Box::pin(keep_omitted_limits(session, &body, &mut quota)).await?;
    Box::pin(propose_change(session, &QuotaChange::Set(quota.clone()))).await?;

    let store = session.node().store();
    let status = session
        .run_scan(|| store.with_state(|state| current_status(state, quota)))
        .await;
    Ok(Json(to_list_entry(&status)).into_response())
}

/// Copies the limits that `body` does not mention from the prefix's current quota. Only `null`
/// removes a limit.
async fn keep_omitted_limits(
    session: &Session,
    body: &[u8],
    quota: &mut Quota,
) -> Result<(), Problem> {
    let fields: Value = serde_json::from_slice(body).unwrap_or_default();
    let is_omitted = |name: &str| fields.get(name).is_none();
    if !is_omitted("bytes_max") && !is_omitted("keys_max") {
        return Ok(());
    }

    authorize_change(session, &QuotaChange::Set(quota.clone())).await?;
    let store = session.node().store();
    let statuses = session
        .run_scan(|| store.with_state(kv_core::State::quota_statuses))
        .await;
    let mut quotas = statuses.into_iter().map(|status| status.quota);
    if let Some(current) = quotas.find(|current| current.prefix == quota.prefix) {
        if is_omitted("bytes_max") {
            quota.bytes_max = current.bytes_max;
        }
        if is_omitted("keys_max") {
            quota.keys_max = current.keys_max;
        }
    }
    Ok(())
}

async fn remove(session: &Session, uri: &Uri, body: Body) -> Result<Response, Problem> {
    write_guard::require_empty_body(body, session.deadline()).await?;
    let change = QuotaChange::Remove(parse_prefix(uri)?);

    Box::pin(propose_change(session, &change)).await?;
    Ok(Json(json!({"prefix": String::from_utf8_lossy(change.prefix())})).into_response())
}

fn parse_prefix(uri: &Uri) -> Result<Bytes, Problem> {
    let prefix = Query::parse(uri, &["prefix"])?.prefix;
    prefix.ok_or_else(|| Problem::bad_query("the query needs a prefix"))
}

pub(super) fn parse_limits(body: &[u8]) -> Result<QuotaLimits, Problem> {
    // serde would also accept an array of the two limits.
    let limits = serde_json::from_slice(body)
        .and_then(|fields| serde_json::from_value(Value::Object(fields)));

    limits.map_err(|error| {
        let message = format!("expected a JSON object with bytes_max, keys_max or both: {error}");
        Problem::bad_quota(message)
    })
}

async fn propose_change(session: &Session, change: &QuotaChange) -> Result<(), Problem> {
    check_change(session, change).await?;

    let result = session.propose(change.to_command()).await;
    if let Err(ApiError::Refused(Error::Auth(AuthError::InvalidManagement))) = result {
        // A concurrent change came first. The state machine's generic error does not name the
        // conflict, so repeat the check to get a precise one.
        check_change(session, change).await?;
    }
    result?;
    Ok(())
}

/// Catches up with the cluster, and checks that the caller may make a change.
async fn authorize_change(session: &Session, change: &QuotaChange) -> Result<(), Problem> {
    session
        .retry_while_leaderless(|| session.wait_until_readable(Consistency::Linearizable))
        .await?;
    session
        .authorize_action(quota_action_name(change), AccessRequest::Admin)
        .await?;
    Ok(())
}

/// Checks a change against the current state of the cluster. The permission comes first, because
/// the other errors reveal which quotas exist.
async fn check_change(session: &Session, change: &QuotaChange) -> Result<(), Problem> {
    authorize_change(session, change).await?;

    let node = session.node();
    node.store()
        .with_state(|state| state.check_quota_change(change))
        .map_err(to_problem)?;

    if !node.may_use_after_poll(Feature::PrefixQuotas).await {
        let message = format!(
            "{NOT_UPGRADED}, or uses --compatible-with: all members must support prefix quotas"
        );
        return Err(Problem::not_upgraded(message));
    }
    Ok(())
}

fn to_problem(error: QuotaChangeError) -> Problem {
    match error {
        QuotaChangeError::InvalidPrefix => Problem::bad_quota(format!(
            "the prefix of a quota must be 1 to {PREFIX_BYTES_MAX} bytes of UTF-8"
        )),
        QuotaChangeError::NoLimit => {
            Problem::bad_quota("a quota needs bytes_max, keys_max or both")
        }
        QuotaChangeError::Nested(other) => {
            let other = String::from_utf8_lossy(&other);
            let message = format!("quotas cannot be nested, and {other:?} already has one");
            Problem::nested_quota(message)
        }
        QuotaChangeError::TooMany => Problem::too_many_quotas(format!(
            "a cluster can have at most {QUOTAS_MAX} prefix quotas"
        )),
        // Clients take a 404 to mean that the server lacks the route.
        QuotaChangeError::NotFound => Problem::quota_not_found("no quota has exactly this prefix"),
    }
}

/// The status of a quota that was just set, even if another request has already replaced it.
fn current_status(state: &kv_core::State, quota: Quota) -> QuotaStatus {
    let stored = state
        .quota_statuses()
        .into_iter()
        .find(|status| status.quota == quota);

    stored.unwrap_or_else(|| QuotaStatus {
        usage: state.prefix_usage(&quota.prefix),
        quota,
        rejected_writes: 0,
    })
}

fn to_list_entry(status: &QuotaStatus) -> QuotaEntry {
    QuotaEntry {
        prefix: String::from_utf8_lossy(&status.quota.prefix).into_owned(),
        bytes: status.usage.bytes,
        keys: status.usage.keys,
        bytes_max: status.quota.bytes_max,
        keys_max: status.quota.keys_max,
        rejected_writes: status.rejected_writes,
    }
}
