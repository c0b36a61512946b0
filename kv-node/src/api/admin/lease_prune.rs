//! `POST /v1/leases/prune`: previews or revokes one page of unused leases.
//!
//! To revoke, the client sends back the IDs that its preview returned. Any member can therefore
//! serve the request and revoke only those leases, although members differ in what they know about
//! which client granted a lease.

use axum::{
    Json, Router,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
    routing::post,
};
use http::{Request, StatusCode};
use kv_core::{
    Command, LeaseExpire, Response as CommandResponse,
    internals::{Grantor, LeaseSummary, LogCommand, leases_from},
};
use kv_proto::internals::lease_prune::{PruneReport, PruneRequest};

use crate::{
    api::{
        errors::ApiError,
        request::{accounting::TxnPurpose, calls::Api, session::Session},
        web::{body, problem::Problem},
    },
    format::protocol::Feature,
    node::features::NOT_UPGRADED,
    telemetry::client_id::ClientId,
};

/// The action in the audit log.
const ACTION: &str = "lease_prune";
/// Maximum number of leases that one request examines or revokes.
const PRUNE_LEASES_MAX: usize = 1024;
/// A page ends once its leases have this many keys, because other writes wait for their deletion.
const PAGE_KEYS_THRESHOLD: u64 = 1024;
/// Maximum size of a request to prune leases.
const PRUNE_BODY_BYTES_MAX: usize = 64 << 10;

/// The route.
pub(in crate::api) fn router() -> Router<Api> {
    Router::new().route("/v1/leases/prune", post(serve))
}

async fn serve(State(api): State<Api>, request: Request<Body>) -> Response {
    let session = api.session_from_parts(request.headers(), request.extensions());
    let result = Box::pin(prune(&session, request.into_body())).await;

    let response = result.map(Json).into_response();
    api.metrics().count_rest_response(response.status());
    response
}

async fn prune(session: &Session, body: Body) -> Result<PruneReport, Problem> {
    let body = body::read_to_end(body, PRUNE_BODY_BYTES_MAX, session.deadline()).await?;
    session.authorize_admin(ACTION).await?;
    let request: PruneRequest = serde_json::from_slice(&body)
        .map_err(|error| Problem::bad_request("bad_body", error.to_string()))?;

    session
        .retry_while_leaderless(|| session.node().read_barrier(session.deadline()))
        .await?;
    session.require_primary()?;
    let Some(ids) = &request.revoke else {
        return Ok(preview(session, &request).await?);
    };

    if ids.len() > PRUNE_LEASES_MAX || request.granted_by.is_some() || request.from.is_some() {
        let message = format!(
            "revoke takes at most {PRUNE_LEASES_MAX} leases, and neither granted_by nor from"
        );
        return Err(Problem::bad_request("bad_body", message));
    }
    // All members must support the feature. If they seem not to, they are polled again first.
    if !session
        .node()
        .may_use_after_poll(Feature::BulkRevocation)
        .await
    {
        let message = format!("{NOT_UPGRADED}, uses --compatible-with, or is down");
        return Err(Problem::new(StatusCode::CONFLICT, "not_upgraded", message));
    }

    let idle_ids = select_idle(session, ids, &request).await?;
    let preview_revision = request.previewed;
    let key_revision_max = request.with_keys.then_some(preview_revision);
    Ok(Box::pin(revoke(session, idle_ids, key_revision_max)).await?)
}

async fn preview(session: &Session, request: &PruneRequest) -> Result<PruneReport, ApiError> {
    let store = session.node().store();
    let (mut report, candidates) = store.with_state(|state| scan_page(state, request));

    let ids: Vec<i64> = candidates.iter().map(|lease| lease.id).collect();
    report.ids = select_idle(session, &ids, request).await?;

    for lease in candidates {
        if report.ids.binary_search(&lease.id).is_ok() {
            let client = ClientId::from(&*lease.grantor).to_string();
            *report.granted_by.entry(client).or_default() += 1;
            report.keys += lease.keys;
        } else {
            // The lease was granted or renewed too recently to count as idle.
            report.recent += 1;
        }
    }
    Ok(report)
}

/// Returns the leases of a page that match the request's `with_keys` and `granted_by`, and a report
/// in which only `revision`, `next` and `unattributed` are set.
fn scan_page(state: &kv_core::State, request: &PruneRequest) -> (PruneReport, Vec<LeaseSummary>) {
    let mut report = PruneReport {
        revision: state.revision(),
        ..PruneReport::default()
    };
    let mut candidates = Vec::new();
    let mut key_count = 0;

    for (scanned_count, lease) in leases_from(state, request.from.unwrap_or(i64::MIN)).enumerate() {
        if scanned_count == PRUNE_LEASES_MAX || key_count >= PAGE_KEYS_THRESHOLD {
            report.next = Some(lease.id);
            break;
        }
        if lease.keys > 0 && !request.with_keys {
            continue;
        }

        let client = request.granted_by.as_deref();
        if client.is_none_or(|client| lease.grantor.matches(client)) {
            key_count += lease.keys;
            candidates.push(lease);
        } else if *lease.grantor == Grantor::Unknown {
            // This member does not know who granted the lease, so it can only report that.
            report.unattributed += 1;
        }
    }
    (report, candidates)
}

/// Returns the IDs of the leases that have been idle for as long as the request demands, in the
/// same order.
async fn select_idle(
    session: &Session,
    ids: &[i64],
    request: &PruneRequest,
) -> Result<Vec<i64>, ApiError> {
    // Only the leader knows about renewals.
    let node = session.node();
    let remaining_ms = session
        .retry_while_leaderless(|| node.leases_left_ms(ids))
        .await?;

    Ok(node.store().with_state(|state| {
        let idle = ids
            .iter()
            .zip(remaining_ms)
            .filter_map(|(&id, remaining_ms)| {
                // A grant or a renewal resets the time left to the TTL, so the difference is the
                // idle time. Leases that no longer exist are left out.
                let ttl_ms = state.lease(id)?.ttl_s.unsigned_abs() * 1000;
                let idle_ms = ttl_ms.saturating_sub(remaining_ms?);
                // etcd's clients renew a lease after a third of its TTL.
                let may_still_be_renewed = request.idle_for_half_ttl && idle_ms < ttl_ms / 2;
                (idle_ms >= request.idle_ms && !may_still_be_renewed).then_some(id)
            });
        idle.collect()
    }))
}

/// Revokes leases in one log entry. A lease is spared if one of its keys was written after the
/// revision `key_revision_max`. With `None`, any key spares it.
async fn revoke(
    session: &Session,
    ids: Vec<i64>,
    key_revision_max: Option<i64>,
) -> Result<PruneReport, ApiError> {
    let node = session.node();
    let detail = format!("up to {} leases", ids.len());
    let purpose = TxnPurpose {
        action: ACTION,
        detail: &detail,
        // The suffix marks the author of an undo, revert or import. Pruning needs no such mark.
        address_suffix: "",
    };
    // `LeaseExpire` only carries the IDs here. `RevokeLeases` ignores its timestamp.
    let command = node.attach_origin(
        Command::LeaseExpire(LeaseExpire { ids, now_ms: 0 }),
        session.caller().await?,
        session.source().to_address(),
    );

    let pending_audit = session.audit_context().begin_write(Some(purpose), &command);
    let revocation = LogCommand::RevokeLeases {
        command: command.clone(),
        key_revision_max,
    };
    let proposer = &node.inner.proposer;
    let result = session
        .retry_while_leaderless(|| proposer.propose_log_command(&revocation, session.deadline()))
        .await
        .and_then(|outcome| Ok((outcome.revision, outcome.result?)));
    pending_audit.end(result.as_ref());

    match result? {
        (revision, CommandResponse::LeaseExpire { expired }) => Ok(PruneReport {
            ids: expired,
            revision,
            ..PruneReport::default()
        }),
        _ => Err(ApiError::UnexpectedResponse),
    }
}
