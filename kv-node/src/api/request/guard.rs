//! Decides who may call which gRPC method, before the method runs.
//!
//! Checks that depend on the request are made later: keys when they are read or written, the keys
//! of a watch when it is created, the keys of a lease when it is renewed or listed, and users and
//! roles in their service.

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use futures::TryFutureExt;
use kv_core::Request as AccessRequest;
use kv_proto::{Method, Service, internals::hold::HoldPolicy};
use tonic::Status;

use super::{calls::Api, session::Session};
use crate::{
    api::{errors::ApiError, gateway::body_error_status, web::body::read_to_end},
    consensus::read_index::ReadBarrierError,
};

/// The prefix of gRPC's health service, which is not one of etcd's.
const HEALTH_PREFIX: &str = "/grpc.health.v1.Health/";

/// Rejects the request if the caller may not call the method.
pub(in crate::api) async fn authorize_call(
    State(api): State<Api>,
    mut request: Request,
    next: Next,
) -> Response {
    let method = Method::of_path(request.uri().path());
    // The hold policy says how long the call may wait for a leader. A call from the JSON gateway
    // already has one.
    let policy = HoldPolicy::new(method, request.headers());
    request.extensions_mut().get_or_insert(policy);

    let Some(access) = required_access(request.uri().path()) else {
        return next.run(request).await;
    };

    let session = api.session_from_parts(request.headers(), request.extensions());
    let action = method.map_or("request", Method::name);
    let (authorization, request) = if matches!(access, AccessRequest::Admin) {
        // Read the whole message before authorizing. Otherwise a client could begin a call, and
        // complete it after it has lost the role or, on a member that is still joining, after the
        // member has learned that authentication is enabled.
        let (head, body) = request.into_parts();
        let message = match read_to_end(body, api.message_bytes_max(), api.deadline()).await {
            Ok(message) => message,
            Err(error) => return body_error_status(error).into_http(),
        };

        let authorization = if Service::of_path(head.uri.path()) == Some(Service::Cluster) {
            authorize_membership_change(&session, action).await
        } else {
            // Calls such as a backup are audited here. The Cluster service audits its own calls,
            // with their outcome.
            session
                .authorize_action(action, access)
                .await
                .inspect(|()| {
                    session
                        .audit_context()
                        .log(action, None, |line| line.outcome = "allowed")
                })
        };
        (
            authorization,
            Request::from_parts(head, Body::from(message)),
        )
    } else if matches!(method, Some(Method::MemberList | Method::Status)) {
        // To let operators diagnose an outage, these calls also accept a token that a node issued
        // while it had no leader.
        (session.authorize_diagnosis_access(action).await, request)
    } else {
        (session.authorize_action(action, access).await, request)
    };

    match (authorization, method) {
        (Ok(()), _) => next.run(request).await,
        (Err(error), Some(method)) => api.metrics().count_refusal(method, error).into_http(),
        (Err(error), None) => Status::from(error).into_http(),
    }
}

/// Authorizes a membership change on an up-to-date node.
///
/// The leader trusts the member that forwards the change. That member may be far behind, for
/// example because its disk is full, and not know yet that authentication is enabled.
async fn authorize_membership_change(session: &Session, action: &str) -> Result<(), ApiError> {
    // Fail at once if the client requires a leader, and this node has long had none.
    if session.lacks_required_leader() {
        return Err(ReadBarrierError::NoLeader.into());
    }

    // Report any failure of the barrier as "no leader". Unlike a timeout, that tells the client
    // that nothing was changed.
    session
        .retry_while_leaderless(|| {
            session
                .read_barrier()
                .map_err(|_| ReadBarrierError::NoLeader)
        })
        .await?;
    session.authorize_action(action, AccessRequest::Admin).await
}

/// The permission required to call a method; `None` if the method checks it itself, or if every
/// caller may call it.
///
/// All methods that are not listed require the role root.
fn required_access(path: &str) -> Option<AccessRequest<'static>> {
    match Service::of_path(path) {
        Some(Service::Kv | Service::Auth | Service::Watch) => None,
        Some(Service::Lease | Service::Lock | Service::Election) => Some(AccessRequest::User),
        None if path.starts_with(HEALTH_PREFIX) => None,
        _ => match Method::of_path(path) {
            Some(Method::MemberList | Method::Alarm | Method::Status) => Some(AccessRequest::User),
            _ => Some(AccessRequest::Admin),
        },
    }
}
