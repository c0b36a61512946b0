//! Standbys: clusters that copy another one until they are promoted. `quorate migrate`,
//! `quorate standby` and the standbys themselves use these calls, which require the role root.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /v1/cluster/standby` | how far the copy is, see [`kv_proto::cluster::Standby`] |
//! | `POST /v1/cluster/standby?history=&promotions=` | the same after a change: an encoded [`kv_core::StandbyChange`]. A fence with a query applies only in that primary term |
//! | `GET /v1/cluster/changes?revision=&index=` | the encoded [`kv_core::Changes`] after a position; nothing if some are compacted |
//!
//! The answers to `GET` have the cluster's history in a header, once it has an identity.
//!
//! A *primary term* is the period in which one cluster accepts its writes.

use std::time::Duration;

use axum::{
    Json, Router,
    body::Body,
    extract::{Query, State, rejection::QueryRejection},
    response::{IntoResponse, Response},
    routing::get,
};
use http::Request;
use kv_core::{
    AccessRequest, Command, KeyRange, Lineage, Position, PrimaryTerm, StandbyChange, StandbyError,
};
use kv_proto::{cluster::Standby, copies::HISTORY_HEADER};
use tokio::time::Instant;

use crate::{
    api::{
        errors::ApiError,
        request::{calls::Api, session::Session},
        web::{body::read_to_end, problem::Problem},
    },
    format::protocol::Feature,
    node::{Node, features::NOT_UPGRADED, replication::source_log::SourceHistory},
};

/// How long a request for changes waits for a new revision, and how often it polls. Changes of
/// leases and users go with the next answer.
const CHANGES_WAIT_MAX: Duration = Duration::from_millis(250);
const CHANGES_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The routes.
pub(in crate::api) fn router() -> Router<Api> {
    Router::new()
        .route("/v1/cluster/standby", get(get_status).post(post_change))
        .route("/v1/cluster/changes", get(get_changes))
}

async fn get_changes(
    State(api): State<Api>,
    from: Result<Query<Position>, QueryRejection>,
    request: Request<Body>,
) -> Response {
    let session = api.session_from_parts(request.headers(), request.extensions());
    let read = async {
        // This node may not know yet that authentication is enabled.
        session.read_barrier().await?;
        session
            .authorize_action("changes", AccessRequest::Admin)
            .await?;
        let Query(from) =
            from.map_err(|_| Problem::bad_query("the query needs the numbers revision and index"))?;

        // Long poll: wait briefly for a new revision. A standby at index 0 needs all leases, users
        // and roles, so there is already something to send.
        let node = session.node();
        let deadline = Instant::now() + CHANGES_WAIT_MAX;
        while node.store().revision() == from.revision
            && from.index > 0
            && Instant::now() < deadline
        {
            tokio::time::sleep(CHANGES_POLL_INTERVAL).await;
        }

        let conflict = |reason: String| Problem::no_changes(reason);
        node.ensure_lineage()
            .await
            .map_err(|error| conflict(error.to_string()))?;
        let changes = node.changes(from).await.map_err(conflict)?;
        let all_keys = KeyRange::From(&[0]);
        let error = None;
        session
            .audit_context()
            .record_read("changes", all_keys, error);

        // Encoding can take long, so it waits for this client's turn like a large read.
        let encoded = session
            .run_scan(|| changes.map(|changes| changes.to_bytes()))
            .await;
        Ok::<_, Problem>(with_history_header(
            node,
            from.index,
            encoded.unwrap_or_default(),
        ))
    };
    read.await.into_response()
}

/// Adds the cluster's history, if it has an ID yet, without the Raft terms that end before the log
/// index `from_index`. The history is read last, so that it is at least as new as the answer.
fn with_history_header(node: &Node, from_index: u64, response: impl IntoResponse) -> Response {
    let json = SourceHistory::from_node(node, from_index)
        .map(|history| serde_json::json!(history).to_string());
    (json.map(|json| [(HISTORY_HEADER, json)]), response).into_response()
}

async fn get_status(State(api): State<Api>, request: Request<Body>) -> Response {
    let session = api.session_from_parts(request.headers(), request.extensions());
    let from_log_start = 0;
    match standby_status(&session).await {
        Ok(standby) => with_history_header(session.node(), from_log_start, Json(standby)),
        Err(error) => Problem::from(error).into_response(),
    }
}

async fn standby_status(session: &Session) -> Result<Standby, ApiError> {
    session.authorize(AccessRequest::Admin).await?;
    session.read_barrier().await?;
    // Only now does this node know for certain whether authentication is enabled. Unlike
    // `authorize`, this repeated check writes nothing to the audit log.
    session.check_permission(AccessRequest::Admin).await?;

    Ok(session.node().store().with_state(|state| {
        let source = state.source();
        Standby {
            source: source.map(|source| format!("{:x}", source.cluster_id)),
            backup_revision: source.map_or(0, |source| source.backup_revision),
            has_cutover: source.is_some_and(|source| source.cutover != 0),
            revision: state.revision(),
            auth_revision: state.auth().revision(),
            auth_enabled: state.auth().is_enabled(),
        }
    }))
}

async fn post_change(State(api): State<Api>, request: Request<Body>) -> Response {
    let session = api.session_from_parts(request.headers(), request.extensions());
    let primary_term = Query::<PrimaryTerm>::try_from_uri(request.uri())
        .ok()
        .map(|Query(primary_term)| primary_term);

    // Authorize before reading the body, which can be large.
    if let Err(error) = session.authorize(AccessRequest::Admin).await {
        return Problem::from(error).into_response();
    }

    let bytes_max = StandbyChange::BYTES_MAX as usize;
    let body = match read_to_end(request.into_body(), bytes_max, api.deadline()).await {
        Ok(body) => body,
        Err(error) => return Problem::from(error).into_response(),
    };
    let Some(change) = StandbyChange::from_bytes(&body) else {
        let reason =
            "the body cannot be decoded: use `quorate migrate` of the same release as the node";
        return Problem::not_understood(reason).into_response();
    };
    // All members must support fences.
    if is_fence(&change) && !session.node().may_use(Feature::Standby) {
        return Problem::not_upgraded(NOT_UPGRADED).into_response();
    }

    let result = match propose_change(&session, change, primary_term).await {
        Ok(()) => standby_status(&session).await,
        Err(error) => Err(error),
    };
    match result {
        Ok(standby) => Json(standby).into_response(),
        Err(error) => Problem::from(error).into_response(),
    }
}

/// Whether a change is a fence, which stops writes and redirects clients to another cluster.
fn is_fence(change: &StandbyChange) -> bool {
    change.redirection().is_some()
}

/// Proposes a change. A fence is rejected unless `primary_term` is absent or current.
///
/// A fence can arrive after the cluster has been promoted again, or be meant for another cluster
/// that had these URLs.
async fn propose_change(
    session: &Session,
    change: StandbyChange,
    primary_term: Option<PrimaryTerm>,
) -> Result<(), ApiError> {
    let is_fence = is_fence(&change);
    let command = Command::Standby(change);
    if !is_fence {
        return session.propose(command).await.map(drop);
    }

    session.read_barrier().await?;
    let cluster_config = session.node().cluster_config();
    test_only_bug!("stale-fence-obeyed" => let primary_term = None);
    let current_primary_term = cluster_config.history.as_ref().map(Lineage::primary_term);
    if primary_term.is_some_and(|primary_term| current_primary_term != Some(primary_term)) {
        return Err(kv_core::Error::from(StandbyError::OtherCutover).into());
    }

    // `propose_fence` fails if the configuration has changed since this check. The serial number is
    // 0 until a configuration has been stored, and there is then nothing to compare with.
    match cluster_config.serial {
        0 => session.propose(command).await.map(drop),
        _ => session.propose_fence(&cluster_config, command).await,
    }
}
