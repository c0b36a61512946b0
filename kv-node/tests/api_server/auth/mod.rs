//! Users, roles, tokens and permissions, in every protocol.

mod accounts;
mod data;
mod quotas;
mod rewrite;
mod services;
mod watches;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_node::Env;
use kv_proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        self as pb, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGetRequest,
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest,
        AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
        AuthUserRevokeRoleRequest, AuthenticateRequest, DeleteRangeRequest, PutRequest,
        RangeRequest, TxnRequest, lease_client::LeaseClient, request_op::Request as Op,
        watch_request::RequestUnion,
    },
};
use tonic::{Code, Request, Status};

use crate::api_server::harness::TestServer;

/// Wraps a message in a request that carries an auth token.
fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}

/// The code and message of a call that must have failed.
fn grpc_error<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

fn etcd_error(code: Code, message: &str) -> (Code, String) {
    (code, format!("etcdserver: {message}"))
}

fn permission_denied() -> (Code, String) {
    etcd_error(Code::PermissionDenied, "permission denied")
}

fn empty_user_name() -> (Code, String) {
    etcd_error(Code::InvalidArgument, "user name is empty")
}

fn invalid_token() -> (Code, String) {
    etcd_error(Code::Unauthenticated, "invalid auth token")
}

fn add_user_request(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        ..Default::default()
    }
}

fn grant_role_request(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest {
        user: user.into(),
        role: role.into(),
    }
}

fn grant_permission_request(
    role: &str,
    kind: Type,
    key: &'static str,
    range_end: &'static str,
) -> AuthRoleGrantPermissionRequest {
    AuthRoleGrantPermissionRequest {
        name: role.into(),
        perm: Some(Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: range_end.into(),
        }),
    }
}

async fn login(server: &TestServer, name: &str, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: name.into(),
        password: password.into(),
    };
    let response = server.auth().authenticate(request).await?;
    Ok(response.into_inner().token)
}

/// Enables authentication with the users `root` and `alice`. Alice may read and write the range
/// [`a`, `b`), and read [`r`, `s`). Returns the tokens of root and alice.
async fn enable_auth(server: &TestServer) -> (String, String) {
    let mut auth = server.auth();
    auth.user_add(add_user_request("root", "root's"))
        .await
        .unwrap();
    auth.user_grant_role(grant_role_request("root", "root"))
        .await
        .unwrap();

    auth.user_add(add_user_request("alice", "alice's"))
        .await
        .unwrap();
    let role = AuthRoleAddRequest { name: "app".into() };
    auth.role_add(role).await.unwrap();
    auth.user_grant_role(grant_role_request("alice", "app"))
        .await
        .unwrap();
    auth.role_grant_permission(grant_permission_request("app", Type::Readwrite, "a", "b"))
        .await
        .unwrap();
    auth.role_grant_permission(grant_permission_request("app", Type::Read, "r", "s"))
        .await
        .unwrap();

    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let root = login(server, "root", "root's").await.unwrap();
    let alice = login(server, "alice", "alice's").await.unwrap();
    (root, alice)
}

fn put(key: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: "v".into(),
        ..Default::default()
    }
}

fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    }
}

fn txn(op: Op) -> TxnRequest {
    TxnRequest {
        success: vec![pb::RequestOp { request: Some(op) }],
        ..Default::default()
    }
}
