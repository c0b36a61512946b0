//! Endpoints for operators, probes and balancers: health, readiness, version and metrics.
//!
//! | path | response |
//! | --- | --- |
//! | `/health` | etcd's `{"health":"true","reason":""}`: 200 when a linearizable read succeeds, else 503; with `?serializable=true` a local read is enough |
//! | `/livez` | 200 `ok` while the process works, else 503: it needs a restart |
//! | `/readyz` | 200 `ok` if requests can be served, else 503 and the result of each check |
//! | `/version` | etcd's `etcdserver`, `etcdcluster` and `storage`, and `quorate` |
//! | `/metrics` | metrics in Prometheus text format |
//!
//! `/livez` and `/readyz` list their checks, as `[+]name ok` or `[-]name failed: why`, if one has
//! failed or with `?verbose`. As in etcd 3.6, `?exclude=NAME` leaves one out, and `/readyz/NAME` is
//! only that one.

use std::{fmt::Write, time::Duration};

use axum::{
    Json, Router,
    extract::{Path, State},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get},
};
use http::{HeaderValue, Method, StatusCode, Uri, header};
use kv_core::{AlarmKind, Caller};
use serde_json::json;
use tokio::time::Instant;

use crate::{
    api::{
        errors::{ApiError, ExecutionStatus},
        request::calls::{Api, Consistency},
        web::problem::Problem,
    },
    cluster::{control::CLIENT_PORT_ERROR, status::Check},
};

/// The paths that the response to an unknown path lists.
const KNOWN_PATHS: [&str; 21] = [
    "/console",
    "/openapi.json",
    "/v1/kv/{key}",
    "/v1/kv/?prefix=",
    "/v1/history?key=",
    "/v1/revision",
    "/v1/undo",
    "/v1/revert",
    "/v1/import",
    "/v1/quotas",
    "/v1/leases/prune",
    "/v1/cluster",
    "/v1/cluster/events",
    "/v1/cluster/autopilot",
    "/v3/kv/range",
    "/metrics",
    "/health",
    "/livez",
    "/readyz",
    "/version",
    "gRPC: etcdserverpb.{KV,Watch,Lease,Cluster,Maintenance,Auth}, v3lockpb.Lock, v3electionpb.Election",
];

/// The name of etcd's check that a member is a voter.
const NON_LEARNER_CHECK: &str = "non_learner";

/// The header of `/readyz` with the random ID of the current Raft term. Balancers use it to tell a
/// cluster from one that runs on copies of its disks. They rely on the ID being read after the
/// linearizable read.
const TERM_ID_HEADER: &str = "quorate-term-id";
/// The header of `/readyz` that only the leader sends. Balancers use it to find the leader.
const IS_LEADER_HEADER: &str = "quorate-is-leader";

/// The operational endpoints.
pub(in crate::api) fn router() -> Router<Api> {
    Router::new()
        .route("/health", get_only(get(health)))
        .route("/livez", get_only(get(livez)))
        .route("/livez/{name}", get_only(get(livez)))
        .route("/readyz", get_only(get(readyz)))
        .route("/readyz/{name}", get_only(get(readyz)))
        .route("/version", get_only(get(version)))
        .route("/metrics", get_only(get(metrics)))
}

/// Rejects methods other than GET and HEAD with a 405.
fn get_only(route: MethodRouter<Api>) -> MethodRouter<Api> {
    route
        .fallback(|method: Method| async move { Problem::unsupported_method(&method, "GET, HEAD") })
}

/// Whether a request comes from a node that mistakes this port for the peer port.
pub(in crate::api) fn is_peer_request(uri: &Uri) -> bool {
    uri.path().starts_with("/quorate.peer.")
}

/// The response to unknown paths: UNIMPLEMENTED for gRPC clients, a 404 that lists the existing
/// paths for others.
pub(in crate::api) async fn not_found(request: http::Request<axum::body::Body>) -> Response {
    let is_grpc = request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"));
    if is_grpc {
        let reason = if is_peer_request(request.uri()) {
            CLIENT_PORT_ERROR
        } else {
            ""
        };
        return tonic::Status::unimplemented(reason).into_http();
    }

    let path = request.uri().path();
    let hint = match path.split('/').nth(1) {
        Some("v2") => {
            ": Quorate does not have etcd's v2 API, even with --enable-v2. Let the client use v3, such as with ETCDCTL_API=3, or etcd3 in Patroni"
        }
        _ => "",
    };
    let body = json!({
        "error": "no_such_path",
        "message": format!("there is nothing at {path}{hint}"),
        "outcome": ExecutionStatus::NotExecuted.as_str(),
        "paths": KNOWN_PATHS,
    });
    (StatusCode::NOT_FOUND, Json(body)).into_response()
}

/// Whether a flag is set in the query: `name`, `name=`, `name=1` or `name=true`.
fn has_query_flag(uri: &Uri, name: &str) -> bool {
    uri.query()
        .unwrap_or("")
        .split('&')
        .any(|pair| match pair.split_once('=') {
            None => pair == name,
            Some((key, value)) => key == name && matches!(value, "" | "1" | "true"),
        })
}

/// All values of a query parameter.
fn query_values(uri: &Uri, name: &str) -> Vec<String> {
    let pairs = uri.query().unwrap_or("").split('&');
    let matching = pairs.filter_map(|pair| pair.split_once('=').filter(|(key, _)| *key == name));
    matching.map(|(_, value)| value.to_owned()).collect()
}

async fn health(State(api): State<Api>, uri: Uri) -> Response {
    let excluded_alarms = query_values(&uri, "exclude");
    let serializable = has_query_flag(&uri, "serializable");
    let reason = unhealthy_reason(&api, serializable, &excluded_alarms).await;

    let (status, health) = match reason {
        None => {
            api.metrics().health_success.increment(1);
            (StatusCode::OK, "true")
        }
        Some(_) => {
            api.metrics().health_failures.increment(1);
            (StatusCode::SERVICE_UNAVAILABLE, "false")
        }
    };

    (
        status,
        Json(json!({"health": health, "reason": reason.unwrap_or_default()})),
    )
        .into_response()
}

/// Returns the reason if the node is unhealthy. As in etcd, a leader must be known, there must be
/// no alarms except the excluded ones, and a read must succeed. With `serializable`, a local read
/// is enough and no leader is needed.
async fn unhealthy_reason(
    api: &Api,
    serializable: bool,
    excluded_alarms: &[String],
) -> Option<String> {
    if !serializable && api.node().status().leader.is_none() {
        return Some("RAFT NO LEADER".into());
    }

    for alarm in api.node().alarms() {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        };
        if !excluded_alarms.iter().any(|name| name == kind) {
            return Some(format!("ALARM {kind}"));
        }
    }

    let read = async {
        // A serializable probe must pass on a node that was restarted without a quorum, or
        // Kubernetes would restart it again and again.
        if !serializable {
            let deadline = api.deadline();
            api.wait_until_readable(Consistency::Linearizable).await?;
            if !api.node().wait_until_serving(deadline).await {
                return Err(ApiError::CatchingUp);
            }
        }
        api.range_for_internal_use(&Caller::Node, &probe_range())
            .await
    };
    let error = read.await.err()?;
    Some(format!("RANGE ERROR:{}", error.info().message))
}

/// Whether the process works.
async fn livez(State(api): State<Api>, name: Option<Path<String>>, uri: Uri) -> Response {
    respond_with_checks(liveness_checks(&api).await, name, &uri)
}

/// The checks whose failure a restart can fix.
pub(in crate::api) async fn liveness_checks(api: &Api) -> Vec<Check> {
    let mut checks = api.node().checks();
    // Of the node's own checks, keep only the one that fails if Raft has stopped.
    checks.retain(|check| check.name == "running");
    checks.push(check_serializable_read(api).await);
    checks
}

/// Whether requests can be served.
async fn readyz(State(api): State<Api>, name: Option<Path<String>>, uri: Uri) -> Response {
    let checks = match name.as_deref().map(String::as_str) {
        // Unlike in etcd, learners serve clients, so this check runs only if the path names it.
        Some(NON_LEARNER_CHECK) => vec![Check {
            name: NON_LEARNER_CHECK,
            failure: api
                .node()
                .status()
                .is_learner
                .then(|| "it is a learner".to_owned()),
        }],
        _ => readiness_checks(&api).await,
    };

    // The ID is 0 while this node follows no leader whose term has an ID.
    let node = api.node();
    let term_id = node.inner.peer_logs.history().followed_term_id();
    let term_header = (term_id != 0).then(|| [(TERM_ID_HEADER, format!("{term_id:x}"))]);
    let is_leader = node.leader() == Some(node.identity().member_id);
    let leader_header = is_leader.then_some([(IS_LEADER_HEADER, "1")]);

    let response = respond_with_checks(checks, name, &uri);
    (term_header, leader_header, response).into_response()
}

/// The readiness checks: the node's own checks and test reads.
async fn readiness_checks(api: &Api) -> Vec<Check> {
    let node = api.node();
    let mut checks = node.checks();

    let local_id = node.identity().member_id;
    let is_corrupt = node
        .alarms()
        .iter()
        .any(|alarm| alarm.kind == AlarmKind::Corrupt && alarm.member_id == local_id);
    checks.push(Check {
        name: "data_corruption",
        failure: is_corrupt.then(|| "its data differs from that of the other members".to_owned()),
    });
    checks.push(check_serializable_read(api).await);

    // Without a leader, fail immediately. Otherwise a probe with a short timeout would not learn
    // the reason.
    let timeout = node
        .leader()
        .map_or(Duration::ZERO, |_| node.inner.read_index.probe_timeout());
    let deadline = api.deadline().min(Instant::now() + timeout);
    let failure = match node.read_barrier(deadline).await {
        Err(error) => Some(error.to_string()),
        // A client's read can take two ReadIndex rounds: it may have to wait for the round in
        // progress before its own round begins.
        Ok(())
            if 2 * node.inner.read_index.last_round_duration() >= node.limits().request_timeout =>
        {
            Some("the leader takes so long to respond that reads time out".to_owned())
        }
        Ok(()) if node.wait_until_serving(deadline).await => None,
        Ok(()) => Some(
            "it is catching up, has no vote yet, or the list of members lacks its client URLs"
                .to_owned(),
        ),
    };

    checks.push(Check {
        name: "linearizable_read",
        failure,
    });
    checks
}

async fn check_serializable_read(api: &Api) -> Check {
    let read = api
        .range_for_internal_use(&Caller::Node, &probe_range())
        .await;
    Check {
        name: "serializable_read",
        failure: read.err().map(|error| error.info().message.to_string()),
    }
}

/// The response about all checks but the excluded ones, or about the one in the path.
fn respond_with_checks(mut checks: Vec<Check>, name: Option<Path<String>>, uri: &Uri) -> Response {
    match name {
        Some(Path(name)) => checks.retain(|check| check.name == name),
        None => {
            let excluded = query_values(uri, "exclude");
            checks.retain(|check| !excluded.iter().any(|name| name == check.name));
        }
    }

    if checks.is_empty() {
        return (
            StatusCode::NOT_FOUND,
            "there is no such check: see ?verbose\n",
        )
            .into_response();
    }
    render_checks(checks, has_query_flag(uri, "verbose"))
}

/// A cheap read that only shows that the store responds. Its result is ignored.
fn probe_range() -> kv_core::Range {
    kv_core::Range {
        key: "health".into(),
        count_only: true,
        ..kv_core::Range::default()
    }
}

fn render_checks(checks: Vec<Check>, verbose: bool) -> Response {
    let has_failure = checks.iter().any(|check| check.failure.is_some());

    let mut text = String::new();
    if verbose || has_failure {
        for check in &checks {
            // Writing to a string does not fail.
            let _ = match &check.failure {
                None => writeln!(text, "[+]{} ok", check.name),
                Some(reason) => writeln!(text, "[-]{} failed: {reason}", check.name),
            };
        }
    }
    text.push_str(if has_failure { "failed\n" } else { "ok\n" });

    let status = if has_failure {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    (status, text).into_response()
}

async fn version(State(api): State<Api>) -> Response {
    api.version().version_response().into_response()
}

async fn metrics(State(api): State<Api>) -> Response {
    let page = api.metrics().render(api.node());
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    ([(header::CONTENT_TYPE, content_type)], page).into_response()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn status_and_body(response: Response) -> (u16, String) {
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    fn check(name: &'static str, failure: Option<&str>) -> Check {
        Check {
            name,
            failure: failure.map(String::from),
        }
    }

    #[tokio::test]
    async fn failing_checks_are_always_named() {
        let passing = || vec![check("leader", None), check("disk", None)];
        assert_eq!(
            status_and_body(render_checks(passing(), false)).await,
            (200, "ok\n".into())
        );
        assert_eq!(
            status_and_body(render_checks(passing(), true)).await,
            (200, "[+]leader ok\n[+]disk ok\nok\n".into())
        );

        let failing = || vec![check("leader", Some("no quorum")), check("disk", None)];
        let expected = (
            503,
            "[-]leader failed: no quorum\n[+]disk ok\nfailed\n".to_string(),
        );
        assert_eq!(
            status_and_body(render_checks(failing(), false)).await,
            expected
        );
        assert_eq!(
            status_and_body(render_checks(failing(), true)).await,
            expected
        );
    }

    #[test]
    fn query_flag_is_set_by_its_name_or_a_true_value() {
        let is_verbose =
            |query: &str| has_query_flag(&format!("/readyz{query}").parse().unwrap(), "verbose");
        assert!(
            is_verbose("?verbose")
                && is_verbose("?verbose=")
                && is_verbose("?verbose=true")
                && is_verbose("?a=b&verbose=1")
        );
        assert!(
            !is_verbose("")
                && !is_verbose("?verbose=false")
                && !is_verbose("?a=verbose")
                && !is_verbose("?verboses")
        );
    }
}
