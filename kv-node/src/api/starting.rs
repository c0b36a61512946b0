//! Responses of the client port before the node is up: errors in each protocol's own form, which say that nothing was
//! executed and that the request can be retried.

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse, Response},
    routing::get,
};
use http::{HeaderValue, StatusCode, header};
use kv_proto::Method;
use tokio::sync::watch;
use tonic::Status;

use super::{console, errors::ApiError, gateway, problem::Problem};
use crate::read_index::ReadBarrierError;

/// The routes. `progress` describes what the node is waiting for.
pub(super) fn router(progress: watch::Receiver<String>) -> Router {
    let readyz = move || {
        let what = progress.borrow().clone();
        async move {
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("[-]starting failed: {what}\n"),
            )
        }
    };
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .merge(console::router(false))
        .fallback(unavailable)
}

/// The error of a gRPC call. At "no leader", etcd's client libraries end a watch for good, also if only the login before it fails, and tell their
/// program that its leases are lost. But the other members may well have a leader.
fn refusal(path: &str) -> ApiError {
    match Method::of_path(path) {
        Some(Method::Authenticate) => ApiError::Login(ReadBarrierError::NoLeader),
        Some(Method::LeaseKeepAlive | Method::Watch) => ReadBarrierError::TimedOut.into(),
        _ => ReadBarrierError::NoLeader.into(),
    }
}

async fn unavailable(request: Request) -> Response {
    let is_grpc = |value: &HeaderValue| value.as_bytes().starts_with(b"application/grpc");
    if request.headers().get(header::CONTENT_TYPE).is_some_and(is_grpc) {
        return Status::from(refusal(request.uri().path())).into_http();
    }
    if gateway::is_path(request.uri().path()) {
        return gateway::failure(&ApiError::from(ReadBarrierError::NoLeader).into());
    }
    Problem::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "starting",
        "the node is starting, see /readyz",
    )
    .header(header::RETRY_AFTER, HeaderValue::from_static("1"))
    .into_response()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http_body_util::BodyExt;
    use serde_json::{Value, json};
    use tower::ServiceExt;

    use super::*;

    async fn asked(path: &str, content_type: &str) -> Response {
        let progress = watch::Sender::new("waiting for peers".to_owned());
        let request = Request::builder().uri(path).header("content-type", content_type);
        let request = request.body(Body::empty()).unwrap();
        router(progress.subscribe()).oneshot(request).await.unwrap()
    }

    async fn body(response: Response) -> Value {
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["content-type"], "application/json");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&body).unwrap()
    }

    #[tokio::test]
    async fn each_protocol_gets_an_error_in_its_own_form() {
        let rest = body(asked("/v1/kv/a", "").await).await;
        assert_eq!(
            (&rest["error"], &rest["outcome"]),
            (&json!("starting"), &json!("not executed"))
        );
        for path in ["/v3/kv/range", "/v3beta/kv/range"] {
            let gateway = body(asked(path, "application/json").await).await;
            let expected =
                json!({"error": "etcdserver: no leader", "message": "etcdserver: no leader", "code": 14});
            assert_eq!(gateway, expected);
        }
        let grpc = asked("/etcdserverpb.KV/Range", "application/grpc").await;
        assert_eq!(
            (grpc.status().as_u16(), &grpc.headers()["grpc-status"]),
            (200, &HeaderValue::from_static("14"))
        );
        let watch = asked("/etcdserverpb.Watch/Watch", "application/grpc").await;
        let status = Status::from_header_map(watch.headers()).unwrap();
        assert_eq!(status.message(), "etcdserver: request timed out");
        let lease = asked("/etcdserverpb.Lease/LeaseKeepAlive", "application/grpc").await;
        let status = Status::from_header_map(lease.headers()).unwrap();
        assert_eq!(status.message(), "etcdserver: request timed out");
        let login = asked("/etcdserverpb.Auth/Authenticate", "application/grpc").await;
        let status = Status::from_header_map(login.headers()).unwrap();
        assert!(status.message().starts_with("quorate: "), "{status:?}");
        let ready = asked("/readyz", "").await;
        assert_eq!(ready.status(), 503);
        let why = ready.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(why, "[-]starting failed: waiting for peers\n");
    }
}
