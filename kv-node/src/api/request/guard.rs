//! Decides who may call which gRPC method or HTTP route, before it runs. Whatever is not listed
//! here, with a reason, requires the role root.
//!
//! Checks that depend on the request are made later: keys when they are read or written, the keys
//! of a watch when it is created, the keys of a lease when it is renewed or listed, and users and
//! roles in their service.

use axum::{
    body::Body,
    extract::{MatchedPath, Request, State},
    middleware::Next,
    response::{IntoResponse, Response},
};
use futures::TryFutureExt;
use kv_core::AccessRequest;
use kv_proto::{Method, Service, internals::hold::HoldPolicy};
use tonic::Status;

use super::{calls::Api, session::Session};
use crate::{
    api::{
        errors::ApiError,
        gateway::body_error_status,
        web::{body::read_to_end, browsers::is_probe_path, problem::Problem},
    },
    consensus::read_index::ReadBarrierError,
};

/// The prefix of gRPC's health service, which is not one of etcd's.
pub(in crate::api) const HEALTH_PREFIX: &str = "/grpc.health.v1.Health/";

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
fn required_access(path: &str) -> Option<AccessRequest<'static>> {
    use Method as M;

    let Some(method) = Method::of_path(path) else {
        // Supervisors have no credentials.
        return (!path.starts_with(HEALTH_PREFIX)).then_some(AccessRequest::Admin);
    };
    match method {
        // The permission depends on the keys.
        M::Range | M::RangeStream | M::Put | M::DeleteRange | M::Txn | M::Watch => None,
        // It checks for root itself, because gRPC calls of its service bypass this layer.
        M::Compact => None,
        // The caller has no token yet, or does not know whether it needs one.
        M::Authenticate | M::AuthStatus => None,
        // Users may read their own account, and etcd has its own errors for these calls.
        M::UserGet | M::UserList | M::RoleGet | M::RoleList => None,
        // The state machine requires root when it applies them.
        M::AuthEnable | M::AuthDisable => None,
        M::UserAdd | M::UserDelete | M::UserChangePassword => None,
        M::UserGrantRole | M::UserRevokeRole => None,
        M::RoleAdd | M::RoleDelete | M::RoleGrantPermission | M::RoleRevokePermission => None,
        // Every application needs them, and their keys are checked later.
        M::LeaseGrant
        | M::LeaseRevoke
        | M::LeaseKeepAlive
        | M::LeaseTimeToLive
        | M::LeaseLeases
        | M::Lock
        | M::Unlock
        | M::Campaign
        | M::Proclaim
        | M::Leader
        | M::Observe
        | M::Resign => Some(AccessRequest::User),
        // Clients use them to choose a member. Changing an alarm requires root when it is applied.
        M::MemberList | M::Alarm | M::Status => Some(AccessRequest::User),
        _ => Some(AccessRequest::Admin),
    }
}

/// Rejects the request if its HTTP route requires the role root, and the caller lacks it.
pub(in crate::api) async fn authorize_route(
    State(api): State<Api>,
    route: MatchedPath,
    request: Request,
    next: Next,
) -> Response {
    if !is_exempt_from_root(route.as_str()) {
        let session = api.session_from_parts(request.headers(), request.extensions());
        if let Err(error) = session.authorize(AccessRequest::Admin).await {
            return Problem::from(error).into_response();
        }
    }
    next.run(request).await
}

/// Whether an HTTP route is open to all callers, or checks their permissions itself.
fn is_exempt_from_root(route: &str) -> bool {
    match route {
        // The permission depends on the keys.
        "/v1/kv" | "/v1/kv/" | "/v1/kv/{*key}" | "/v1/history" | "/v1/revision" => true,
        "/v1/undo" | "/v1/revert" | "/v1/import" | "/v1/cluster/trace" => true,
        // Reports for every user, like the list of members.
        "/v1/cluster" | "/v1/cluster/events" | "/v1/cluster/evidence" => true,
        "/v1/cluster/load" | "/v1/cluster/revisions" | "/v1/cluster/autopilot" => true,
        // Every user may list quotas. Changes check for root.
        "/v1/quotas" => true,
        // They check for root themselves, and record their own action in the audit log.
        "/v1/leases/prune" | "/v1/cluster/usage" | "/v1/cluster/changes" => true,
        "/v1/cluster/leader/{id}" | "/v1/cluster/priority/{id}/{priority}" => true,
        // Static files, which are the same on every node.
        "/" | "/openapi.json" | "/console" | "/console/" | "/console/{name}" => true,
        // Supervisors and monitoring have no credentials.
        _ => is_probe_path(route),
    }
}
