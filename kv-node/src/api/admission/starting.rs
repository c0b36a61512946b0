//! Responses of the client port before the node serves clients: errors in each protocol's own form,
//! which say that nothing was executed and that the request can be retried.
//!
//! `HoldPolicy` says which kind of client sent a request, and whether the request can wait or be
//! retried.

use axum::{
    Router,
    response::{IntoResponse, Response},
    routing::get,
};
use http::{HeaderValue, StatusCode, header};
use kv_proto::{
    Method,
    internals::hold::{Client, HoldPolicy},
};
use tokio::sync::watch;
use tonic::{Status, metadata::MetadataValue};

use crate::{
    api::{admin::console, errors::ApiError, gateway, web::problem::Problem},
    consensus::read_index::ReadBarrierError,
};

const STARTING_MESSAGE: &str = "the node is starting, see /readyz";

/// Why the node does not serve clients yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NotReadyReason {
    /// Raft does not run yet.
    Starting,
    /// The node has found no leader.
    NoLeader,
    /// The node has a leader, but has not caught up.
    CatchingUp,
}

/// The routes until Raft runs. `progress` describes what the node is waiting for.
pub(super) fn router(progress: watch::Receiver<String>) -> Router {
    let status_progress = progress.clone();
    // `quorate status` prints this message, which is its only information until the cluster has
    // formed.
    let status_handler = move || {
        std::future::ready(starting_problem(format!(
            "{STARTING_MESSAGE}: {}",
            *status_progress.borrow()
        )))
    };

    let readyz_handler = move || {
        let reason = progress.borrow().clone();
        async move {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("[-]starting failed: {reason}\n"),
            )
        }
    };

    let is_demo = false;
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz_handler))
        .route("/v1/cluster", get(status_handler))
        .merge(console::router(is_demo))
        .fallback(async || default_starting_problem().into_response())
}

/// The response to a request for `path` that is turned away.
pub(super) fn rejection_response(
    policy: HoldPolicy,
    path: &str,
    reason: NotReadyReason,
) -> Response {
    let error = match reason {
        NotReadyReason::Starting | NotReadyReason::NoLeader => no_leader_error(path),
        NotReadyReason::CatchingUp => ApiError::CatchingUp,
    };

    match policy.client {
        _ if gateway::is_gateway_path(path) => gateway::error_response(&error.into()),
        _ if !policy.is_grpc && reason == NotReadyReason::Starting => {
            default_starting_problem().into_response()
        }
        _ if !policy.is_grpc => Problem::from(error).into_response(),
        // For some methods, this is the only error after which etcd's Go client tries again.
        _ if policy.needs_no_connection_error() => Status::from(ApiError::NoConnection).into_http(),
        // Respond with "no leader": after any other error, earlier releases of Quorate's client
        // would not know that their write was not executed.
        Client::Quorate if reason == NotReadyReason::CatchingUp => {
            reject_with_reason(no_leader_error(path), error.info().message)
        }
        _ => Status::from(error).into_http(),
    }
}

/// Refuses the login of `quorate status --user`, and gives the startup progress as the reason.
/// `/v1/cluster` shows the same text without a login.
pub(super) fn reject_login(progress: &str) -> Response {
    reject_with_reason(
        ReadBarrierError::NoLeader.into(),
        &format!("{STARTING_MESSAGE}: {progress}"),
    )
}

/// Refuses a call of Quorate's client with an error that every release retries, and adds the real
/// reason.
pub(super) fn reject_with_reason(error: ApiError, reason: &str) -> Response {
    let mut status = Status::from(error);
    // Clients ignore a header that is not printable ASCII.
    let reason = reason.replace(|c: char| !c.is_ascii_graphic(), " ");
    if let Ok(reason) = MetadataValue::try_from(reason) {
        status.metadata_mut().insert("quorate-reason", reason);
    }
    status.into_http()
}

/// The error of a node that knows no leader yet. Logins, watches and lease renewals do not get
/// the message "no leader", because the other members may have one. On that message, etcd's client
/// libraries report their leases as lost and end a watch permanently, even if only the login that
/// precedes the watch fails.
pub(super) fn no_leader_error(path: &str) -> ApiError {
    match Method::of_path(path) {
        Some(Method::Authenticate) => ApiError::LoginWithoutLeader(ReadBarrierError::NoLeader),
        Some(Method::LeaseKeepAlive | Method::Watch) => ReadBarrierError::TimedOut.into(),
        _ => ReadBarrierError::NoLeader.into(),
    }
}

fn default_starting_problem() -> Problem {
    starting_problem(STARTING_MESSAGE.to_owned())
}

fn starting_problem(message: String) -> Problem {
    Problem::starting(message).header(header::RETRY_AFTER, HeaderValue::from_static("1"))
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, extract::Request};
    use http_body_util::BodyExt;
    use serde_json::{Value, json};
    use tower::ServiceExt;

    use super::*;
    use crate::api::StartupAdmission;

    async fn send_request(path: &str, content_type: &str) -> Response {
        let progress = watch::Sender::new("waiting for peers".to_owned());
        let request = Request::builder()
            .uri(path)
            .header("content-type", content_type);
        let request = request.body(Body::empty()).unwrap();

        let router = StartupAdmission::new(progress.subscribe(), Default::default()).router();
        router.oneshot(request).await.unwrap()
    }

    async fn json_error_body(response: Response) -> Value {
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["content-type"], "application/json");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&body).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn each_protocol_gets_an_error_in_its_own_form() {
        let rest = json_error_body(send_request("/v1/kv/a", "").await).await;
        assert_eq!(
            (&rest["error"], &rest["outcome"]),
            (&json!("starting"), &json!("not executed"))
        );

        for path in ["/v3/kv/range", "/v3beta/kv/range"] {
            let gateway = json_error_body(send_request(path, "application/json").await).await;
            let expected = json!({"error": "etcdserver: no leader", "message": "etcdserver: no leader", "code": 14});
            assert_eq!(gateway, expected);
        }

        let grpc = send_request("/etcdserverpb.KV/Range", "application/grpc").await;
        assert_eq!(
            (grpc.status().as_u16(), &grpc.headers()["grpc-status"]),
            (200, &HeaderValue::from_static("14"))
        );

        let watch = send_request("/etcdserverpb.Watch/Watch", "application/grpc").await;
        let status = Status::from_header_map(watch.headers()).unwrap();
        assert_eq!(status.message(), "etcdserver: request timed out");

        let lease = send_request("/etcdserverpb.Lease/LeaseKeepAlive", "application/grpc").await;
        let status = Status::from_header_map(lease.headers()).unwrap();
        assert_eq!(status.message(), "etcdserver: request timed out");

        let login = send_request("/etcdserverpb.Auth/Authenticate", "application/grpc").await;
        let status = Status::from_header_map(login.headers()).unwrap();
        assert!(status.message().starts_with("quorate: "), "{status:?}");

        let ready = send_request("/readyz", "").await;
        assert_eq!(ready.status(), 503);
        let reason = ready.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(reason, "[-]starting failed: waiting for peers\n");
    }
}
