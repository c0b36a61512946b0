//! `POST /v1/leases/prune`: previews or revokes one page of unused leases.
//!
//! To revoke, the client sends back the IDs that its preview returned. Any member can therefore
//! serve the request and revoke only those leases, although members differ in what they know about
//! which client granted a lease.
//!
//! A leaked lease looks like a healthy one until its renewal is overdue, even if the client is
//! known: programs share addresses and users. So the preview counts the selected leases that are
//! not overdue, and the revocation checks the idle times again. A new leader does not know the
//! earlier renewals and restarts all leases, which can only make them look less idle.

use std::collections::BTreeMap;

use axum::{
    Json, Router,
    body::Body,
    extract::State,
    response::{IntoResponse, Response},
    routing::post,
};
use http::Request;
use kv_core::{
    Command, Grantor, LeaseExpire, LeaseSummary, LogCommand, Response as CommandResponse,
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
/// A preview reports the prefixes of at most this many keys of one lease.
const LEASE_KEYS_COUNTED_MAX: usize = 1024;
/// Longer prefixes are truncated in a preview.
const PREFIX_BYTES_MAX: usize = 64;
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
    let request: PruneRequest =
        serde_json::from_slice(&body).map_err(|error| Problem::bad_body(error.to_string()))?;

    session
        .retry_while_leaderless(|| session.node().read_barrier(session.deadline()))
        .await?;
    session.require_primary()?;
    let Some(ids) = &request.revoke else {
        return Ok(preview(session, &request).await?);
    };

    let has_preview_fields =
        request.granted_by.is_some() || request.ttl_s.is_some() || request.from.is_some();
    if ids.len() > PRUNE_LEASES_MAX || has_preview_fields {
        let message = format!(
            "revoke takes at most {PRUNE_LEASES_MAX} leases, and none of granted_by, ttl_s and from"
        );
        return Err(Problem::bad_body(message));
    }
    // All members must support the feature. If they seem not to, they are polled again first.
    if !session
        .node()
        .may_use_after_poll(Feature::BulkRevocation)
        .await
    {
        let message = format!("{NOT_UPGRADED}, or uses --compatible-with");
        return Err(Problem::not_upgraded(message));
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
    let idle_times = read_idle_times(session, &ids).await?;

    let mut not_overdue_count = 0;
    for (lease, idle_time) in candidates.iter().zip(idle_times) {
        let Some(idle_time) = idle_time else { continue };
        if !idle_time.satisfies(request) {
            report.recent += 1;
            *report.recent_by_ttl.entry(idle_time.ttl_s).or_default() += 1;
            continue;
        }

        let client = ClientId::from(&*lease.grantor).to_string();
        report.ids.push(lease.id);
        report.keys += lease.keys;
        *report.granted_by.entry(client).or_default() += 1;
        *report.by_ttl.entry(idle_time.ttl_s).or_default() += 1;
        not_overdue_count += u64::from(!idle_time.is_renewal_overdue());
    }

    report.not_overdue = Some(not_overdue_count);
    report.keys_by_prefix = store.with_state(|state| count_keys_by_prefix(state, &report.ids));
    Ok(report)
}

/// Returns the leases of a page that match the request's `with_keys`, `ttl_s` and `granted_by`, and
/// a report in which only `revision`, `next` and `unattributed` are set.
fn scan_page(state: &kv_core::State, request: &PruneRequest) -> (PruneReport, Vec<LeaseSummary>) {
    let mut report = PruneReport {
        revision: state.revision(),
        ..PruneReport::default()
    };
    let mut candidates = Vec::new();
    let mut key_count = 0;

    for (scanned_count, lease) in state
        .leases_from(request.from.unwrap_or(i64::MIN))
        .enumerate()
    {
        if scanned_count == PRUNE_LEASES_MAX || key_count >= PAGE_KEYS_THRESHOLD {
            report.next = Some(lease.id);
            break;
        }
        let ttl_s = state.lease(lease.id).map(|timing| timing.ttl_s);
        let has_other_ttl = request.ttl_s.is_some() && request.ttl_s != ttl_s;
        if has_other_ttl || (lease.keys > 0 && !request.with_keys) {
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

/// Counts the keys of these leases by their first path segment.
fn count_keys_by_prefix(state: &kv_core::State, ids: &[i64]) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for &id in ids {
        for key in state.lease_keys(id).take(LEASE_KEYS_COUNTED_MAX) {
            let prefix = String::from_utf8_lossy(first_segment(key)).into_owned();
            *counts.entry(prefix).or_default() += 1;
        }
    }
    counts
}

/// The key up to and including its first slash. A slash at the very beginning does not count.
fn first_segment(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let slash = (1..key.len()).find(|&index| key[index] == b'/');
    slash.map_or(key, |index| &key[..=index])
}

/// The time since a lease was last granted or renewed.
#[derive(Clone, Copy)]
struct IdleTime {
    idle_ms: u64,
    ttl_s: i64,
}

impl IdleTime {
    /// Whether two thirds of the TTL have passed. Clients renew after a third or half of it, and
    /// the difference allows for delays and retries.
    fn is_renewal_overdue(self) -> bool {
        self.idle_ms >= self.ttl_s.unsigned_abs() * 1000 / 3 * 2
    }

    fn satisfies(self, request: &PruneRequest) -> bool {
        let must_be_overdue = request.idle_for_half_ttl;
        test_only_bug!("prune-ignores-renewal-schedule" => let must_be_overdue = false);
        self.idle_ms >= request.idle_ms && (self.is_renewal_overdue() || !must_be_overdue)
    }
}

/// Returns the idle time of each lease, or `None` for one that no longer exists.
async fn read_idle_times(
    session: &Session,
    ids: &[i64],
) -> Result<Vec<Option<IdleTime>>, ApiError> {
    // Only the leader knows about renewals.
    let node = session.node();
    let remaining_ms = session
        .retry_while_leaderless(|| node.leases_left_ms(ids))
        .await?;

    Ok(node.store().with_state(|state| {
        let idle_times = ids.iter().zip(remaining_ms).map(|(&id, remaining_ms)| {
            // A grant or a renewal resets the time left to the TTL, so the difference is the idle
            // time.
            let ttl_s = state.lease(id)?.ttl_s;
            let idle_ms = (ttl_s.unsigned_abs() * 1000).saturating_sub(remaining_ms?);
            Some(IdleTime { idle_ms, ttl_s })
        });
        idle_times.collect()
    }))
}

/// Returns the IDs of the leases that have been idle for as long as the request demands.
async fn select_idle(
    session: &Session,
    ids: &[i64],
    request: &PruneRequest,
) -> Result<Vec<i64>, ApiError> {
    let idle_times = read_idle_times(session, ids).await?;
    let idle_ids = ids
        .iter()
        .zip(idle_times)
        .filter_map(|(&id, idle_time)| idle_time?.satisfies(request).then_some(id));
    Ok(idle_ids.collect())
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
