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
use kv_core::{Alarm, AlarmKind, Caller};
use serde_json::json;
use tokio::time::Instant;

use crate::{
    api::{
        errors::{ApiError, Executed},
        request::calls::{Api, Consistency},
        web::problem::Problem,
    },
    cluster::{control::CLIENT_PORT, status::Check},
};

/// The paths that the response to an unknown path lists.
const PATHS: [&str; 19] = [
    "/console",
    "/openapi.json",
    "/v1/kv/{key}",
    "/v1/kv/?prefix=",
    "/v1/history?key=",
    "/v1/revision",
    "/v1/undo",
    "/v1/revert",
    "/v1/import",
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
const NON_LEARNER: &str = "non_learner";

/// The header of `/readyz` by which balancers tell a cluster from its copies. They rely on the ID
/// being read after the linearizable read.
const TERM_ID: &str = "quorate-term-id";

/// The operational endpoints.
pub(in crate::api) fn router() -> Router<Api> {
    Router::new()
        .route("/health", reading(get(health)))
        .route("/livez", reading(get(livez)))
        .route("/livez/{name}", reading(get(livez)))
        .route("/readyz", reading(get(readyz)))
        .route("/readyz/{name}", reading(get(readyz)))
        .route("/version", reading(get(version)))
        .route("/metrics", reading(get(metrics)))
}

/// Rejects methods other than GET and HEAD with a 405.
fn reading(route: MethodRouter<Api>) -> MethodRouter<Api> {
    route
        .fallback(|method: Method| async move { Problem::method_not_allowed(&method, "GET, HEAD") })
}

/// Whether a request comes from a node that takes this port for the peer port.
pub(in crate::api) fn is_for_peers(uri: &Uri) -> bool {
    uri.path().starts_with("/quorate.peer.")
}

/// The response to unknown paths: UNIMPLEMENTED for gRPC clients, a 404 that lists the existing
/// paths for others.
pub(in crate::api) async fn not_found(request: http::Request<axum::body::Body>) -> Response {
    let is_grpc = request
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if is_grpc {
        let why = if is_for_peers(request.uri()) {
            CLIENT_PORT
        } else {
            ""
        };
        return tonic::Status::unimplemented(why).into_http();
    }
    let path = request.uri().path();
    let why = match path.split('/').nth(1) {
        Some("v2") => {
            ": Quorate does not have etcd's v2 API, even with --enable-v2. Let the client use v3, such as with ETCDCTL_API=3, or etcd3 in Patroni"
        }
        _ => "",
    };
    let body = json!({
        "error": "no_such_path",
        "message": format!("there is nothing at {path}{why}"),
        "outcome": Executed::No.as_str(),
        "paths": PATHS,
    });
    (StatusCode::NOT_FOUND, Json(body)).into_response()
}

/// Whether a flag is set in the query: `name`, `name=`, `name=1` or `name=true`.
fn flag(uri: &Uri, name: &str) -> bool {
    uri.query()
        .unwrap_or("")
        .split('&')
        .any(|pair| match pair.split_once('=') {
            None => pair == name,
            Some((key, value)) => key == name && matches!(value, "" | "1" | "true"),
        })
}

/// All values of a query parameter.
fn values(uri: &Uri, name: &str) -> Vec<String> {
    let pairs = uri.query().unwrap_or("").split('&');
    let given = pairs.filter_map(|pair| pair.split_once('=').filter(|(key, _)| *key == name));
    given.map(|(_, value)| value.to_owned()).collect()
}

async fn health(State(api): State<Api>, uri: Uri) -> Response {
    let excluded = values(&uri, "exclude");
    let reason = unhealthy(&api, flag(&uri, "serializable"), &excluded).await;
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
async fn unhealthy(api: &Api, serializable: bool, excluded: &[String]) -> Option<String> {
    if !serializable && api.node().status().leader.is_none() {
        return Some("RAFT NO LEADER".into());
    }
    let excluded = |kind: &str| excluded.iter().any(|name| name == kind);
    for alarm in api.node().alarms() {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        };
        if !excluded(kind) {
            return Some(format!("ALARM {kind}"));
        }
    }
    let read = async {
        // A serializable probe must pass on a node that was restarted without a quorum, or
        // Kubernetes would restart it again and again.
        if !serializable {
            let deadline = api.deadline();
            api.wait_until_readable(Consistency::Linearizable).await?;
            if !api.node().serves_by(deadline).await {
                return Err(ApiError::CatchingUp);
            }
        }
        api.range_by(&Caller::Node, &probe()).await
    };
    let error = read.await.err()?;
    Some(format!("RANGE ERROR:{}", error.row().message))
}

/// Whether the process works.
async fn livez(State(api): State<Api>, name: Option<Path<String>>, uri: Uri) -> Response {
    answer(live(&api).await, name, &uri)
}

/// The checks whose failure a restart can fix.
pub(in crate::api) async fn live(api: &Api) -> Vec<Check> {
    let mut checks = api.node().checks();
    checks.retain(|check| check.name == "running");
    checks.push(serializable_read(api).await);
    checks
}

/// Whether requests can be served.
async fn readyz(State(api): State<Api>, name: Option<Path<String>>, uri: Uri) -> Response {
    let checks = match name.as_deref().map(String::as_str) {
        // Unlike those of etcd, learners serve clients. So this check is only made on request.
        Some(NON_LEARNER) => vec![Check {
            name: NON_LEARNER,
            failure: api
                .node()
                .status()
                .is_learner
                .then(|| "it is a learner".to_owned()),
        }],
        _ => ready(&api).await,
    };

    let term_id = api.node().inner.peer_logs.history().followed_term_id();
    let header = (term_id != 0).then(|| [(TERM_ID, format!("{term_id:x}"))]);
    (header, answer(checks, name, &uri)).into_response()
}

/// The readiness checks: the node's own checks and test reads.
async fn ready(api: &Api) -> Vec<Check> {
    let node = api.node();
    let mut checks = node.checks();
    let own = node.identity().member_id;
    let is_corrupt = |alarm: &Alarm| alarm.kind == AlarmKind::Corrupt && alarm.member_id == own;
    checks.push(Check {
        name: "data_corruption",
        failure: node
            .alarms()
            .iter()
            .any(is_corrupt)
            .then(|| "its data differs from that of the other members".to_owned()),
    });
    checks.push(serializable_read(api).await);
    // Without a leader, fail immediately. Otherwise a probe with a short timeout would not learn
    // the reason.
    let timeout = node
        .leader()
        .map_or(Duration::ZERO, |_| node.inner.read_index.probe_timeout());
    let deadline = api.deadline().min(Instant::now() + timeout);
    let failure = match node.read_barrier(deadline).await {
        Err(error) => Some(error.to_string()),
        // A client's read may have to wait for the round before its own.
        Ok(()) if 2 * node.inner.read_index.round_time() >= node.limits().request_timeout => {
            Some("the leader takes so long to respond that reads time out".to_owned())
        }
        Ok(()) if node.serves_by(deadline).await => None,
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

async fn serializable_read(api: &Api) -> Check {
    let read = api.range_by(&Caller::Node, &probe()).await;
    Check {
        name: "serializable_read",
        failure: read.err().map(|error| error.row().message.to_string()),
    }
}

/// The response about all checks but the excluded ones, or about the one in the path.
fn answer(mut checks: Vec<Check>, name: Option<Path<String>>, uri: &Uri) -> Response {
    match name {
        Some(Path(name)) => checks.retain(|check| check.name == name),
        None => {
            let excluded = values(uri, "exclude");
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
    report(checks, flag(uri, "verbose"))
}

/// A read that finds nothing.
fn probe() -> kv_core::Range {
    kv_core::Range {
        key: "health".into(),
        count_only: true,
        ..kv_core::Range::default()
    }
}

fn report(checks: Vec<Check>, verbose: bool) -> Response {
    let failed = checks.iter().any(|check| check.failure.is_some());
    let mut text = String::new();
    if verbose || failed {
        for check in &checks {
            // Writing to a string does not fail.
            let _ = match &check.failure {
                None => writeln!(text, "[+]{} ok", check.name),
                Some(why) => writeln!(text, "[-]{} failed: {why}", check.name),
            };
        }
    }
    text.push_str(if failed { "failed\n" } else { "ok\n" });
    let status = if failed {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    (status, text).into_response()
}

async fn version(State(api): State<Api>) -> Response {
    api.version().page().into_response()
}

async fn metrics(State(api): State<Api>) -> Response {
    let page = api.metrics().render(api.node());
    let text = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    ([(header::CONTENT_TYPE, text)], page).into_response()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn shown(response: Response) -> (u16, String) {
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
        let good = || vec![check("leader", None), check("disk", None)];
        assert_eq!(shown(report(good(), false)).await, (200, "ok\n".into()));
        assert_eq!(
            shown(report(good(), true)).await,
            (200, "[+]leader ok\n[+]disk ok\nok\n".into())
        );
        let bad = || vec![check("leader", Some("no quorum")), check("disk", None)];
        let expected = (
            503,
            "[-]leader failed: no quorum\n[+]disk ok\nfailed\n".to_string(),
        );
        assert_eq!(shown(report(bad(), false)).await, expected);
        assert_eq!(shown(report(bad(), true)).await, expected);
    }

    #[test]
    fn flags_of_a_query() {
        let on = |query: &str| flag(&format!("/readyz{query}").parse().unwrap(), "verbose");
        assert!(on("?verbose") && on("?verbose=") && on("?verbose=true") && on("?a=b&verbose=1"));
        assert!(!on("") && !on("?verbose=false") && !on("?a=verbose") && !on("?verboses"));
    }
}
