//! Users, roles and passwords.
//!
//! `enable_auth` creates the users `root` and `alice`, and returns their tokens. Alice's role `app`
//! may read and write the keys from `a` to `b`, and read those from `r` to `s`.

use kv_core::{AuthCommand, Command, PasswordHash};

use super::*;

#[tokio::test]
async fn non_admin_can_read_only_own_user_and_roles() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut auth = server.auth();
    let get_user = |name: &str| AuthUserGetRequest { name: name.into() };
    let get_role = |name: &str| AuthRoleGetRequest { role: name.into() };

    assert_eq!(
        grpc_error(auth.user_list(AuthUserListRequest {}).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(auth.user_get(get_user("alice")).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(auth.user_add(add_user_request("eve", "e")).await),
        empty_user_name()
    );

    assert_eq!(
        grpc_error(
            auth.user_list(with_token(&alice, AuthUserListRequest {}))
                .await
        ),
        permission_denied()
    );
    assert_eq!(
        grpc_error(auth.user_get(with_token(&alice, get_user("root"))).await),
        permission_denied()
    );
    assert_eq!(
        grpc_error(auth.role_get(with_token(&alice, get_role("root"))).await),
        permission_denied()
    );
    assert_eq!(
        grpc_error(
            auth.user_add(with_token(&alice, add_user_request("eve", "e")))
                .await
        ),
        permission_denied()
    );
    assert_eq!(
        grpc_error(
            auth.user_grant_role(with_token(&alice, grant_role_request("alice", "root")))
                .await
        ),
        permission_denied()
    );
    assert_eq!(
        grpc_error(
            auth.auth_disable(with_token(&alice, AuthDisableRequest {}))
                .await
        ),
        permission_denied()
    );

    let anonymous_status = auth.auth_status(AuthStatusRequest {}).await.unwrap();
    assert!(anonymous_status.into_inner().enabled);

    let own_user = auth
        .user_get(with_token(&alice, get_user("alice")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(own_user.roles, ["app"]);
    let own_role = auth
        .role_get(with_token(&alice, get_role("app")))
        .await
        .unwrap()
        .into_inner();
    let permissions: Vec<_> = own_role
        .perm
        .iter()
        .map(|perm| (perm.perm_type, &perm.key[..]))
        .collect();
    // etcd's permission types: 2 is READWRITE, and 0 is READ.
    assert_eq!(permissions, [(2, &b"a"[..]), (0, &b"r"[..])]);

    let users = auth
        .user_list(with_token(&root, AuthUserListRequest {}))
        .await
        .unwrap();
    assert_eq!(users.into_inner().users, ["alice", "root"]);
    let status = auth
        .auth_status(with_token(&root, AuthStatusRequest {}))
        .await
        .unwrap();
    let status = status.into_inner();
    // The auth revision starts at 1, and `enable_auth` makes seven changes to users and roles.
    assert_eq!((status.enabled, status.auth_revision), (true, 8));

    let not_found = etcd_error(Code::FailedPrecondition, "user name not found");
    assert_eq!(
        grpc_error(auth.user_get(with_token(&root, get_user("eve"))).await),
        not_found
    );
    let not_found = etcd_error(Code::FailedPrecondition, "role name not found");
    assert_eq!(
        grpc_error(auth.role_get(with_token(&root, get_role("none"))).await),
        not_found
    );
    server.stop().await;
}

#[tokio::test]
async fn auth_changes_apply_to_the_next_request() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut auth = server.auth();
    let mut kv = server.kv();

    let revoke = AuthRoleRevokePermissionRequest {
        role: "app".into(),
        key: "r".into(),
        range_end: "s".into(),
    };
    auth.role_revoke_permission(with_token(&root, revoke.clone()))
        .await
        .unwrap();
    assert_eq!(
        grpc_error(auth.role_revoke_permission(with_token(&root, revoke)).await),
        etcd_error(
            Code::FailedPrecondition,
            "permission is not granted to the role"
        )
    );
    assert_eq!(
        grpc_error(kv.range(with_token(&alice, range("r", ""))).await),
        permission_denied()
    );
    // Her token remains valid, because her credentials have not changed.
    kv.put(with_token(&alice, put("a"))).await.unwrap();

    let password = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "another".into(),
        ..Default::default()
    };
    auth.user_change_password(with_token(&root, password))
        .await
        .unwrap();
    assert_eq!(
        grpc_error(kv.put(with_token(&alice, put("a"))).await),
        invalid_token()
    );

    let auth_failed = etcd_error(
        Code::InvalidArgument,
        "authentication failed, invalid user ID or password",
    );
    // Her previous password, an empty password and unknown users all get the same error.
    for (name, password) in [
        ("alice", "alice's"),
        ("alice", ""),
        ("nobody", "x"),
        ("", ""),
    ] {
        assert_eq!(
            grpc_error(login(&server, name, password).await),
            auth_failed,
            "{name}"
        );
    }

    let alice = login(&server, "alice", "another").await.unwrap();
    kv.put(with_token(&alice, put("a"))).await.unwrap();

    let revoke_role = AuthUserRevokeRoleRequest {
        name: "alice".into(),
        role: "app".into(),
    };
    auth.user_revoke_role(with_token(&root, revoke_role))
        .await
        .unwrap();
    assert_eq!(
        grpc_error(kv.put(with_token(&alice, put("a"))).await),
        permission_denied()
    );

    let delete = AuthUserDeleteRequest {
        name: "alice".into(),
    };
    auth.user_delete(with_token(&root, delete)).await.unwrap();
    assert_eq!(
        grpc_error(kv.put(with_token(&alice, put("a"))).await),
        invalid_token()
    );

    auth.auth_disable(with_token(&root, AuthDisableRequest {}))
        .await
        .unwrap();
    // With authentication disabled, no token is needed, and one that is still sent is ignored.
    kv.put(put("anything")).await.unwrap();
    kv.put(with_token(&root, put("anything"))).await.unwrap();
    assert_eq!(
        grpc_error(login(&server, "root", "root's").await),
        etcd_error(Code::FailedPrecondition, "authentication is not enabled")
    );
    server.stop().await;
}

/// etcd can check only bcrypt hashes, and a cluster that came from there may have to return.
#[tokio::test]
async fn passwords_of_a_cluster_from_etcd_stay_valid_in_etcd() {
    let server = TestServer::start().await;

    // The hash of "correct horse".
    let bcrypt_hash = "$2a$04$abcdefghijklmnopqrstuujydOTSfIH/d5oUHpsygqV5X9xJLQc6e";
    let add = Command::Auth(AuthCommand::UserAdd {
        name: "root".into(),
        password: Some(PasswordHash(bcrypt_hash.into())),
        no_password: false,
    });
    let deadline = tokio::time::Instant::now() + crate::common::TEST_TIMEOUT;
    server
        .node
        .propose(add, deadline)
        .await
        .unwrap()
        .result
        .unwrap();

    let mut auth = server.auth();
    let role = grant_role_request("root", "root");
    auth.user_grant_role(role).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    assert!(login(&server, "root", "wrong").await.is_err());
    let root = login(&server, "root", "correct horse").await.unwrap();
    let add = with_token(&root, add_user_request("ann", "new"));
    auth.user_add(add).await.unwrap();
    login(&server, "ann", "new").await.unwrap();

    let stored_hash = |name: &str| {
        let store = server.node.store();
        store.auth(|auth| auth.user(name).unwrap().password.clone().unwrap().0)
    };
    assert_eq!(stored_hash("root"), bcrypt_hash);
    assert!(stored_hash("ann").starts_with("$2a$04$"));
    server.stop().await;
}

#[tokio::test]
async fn user_without_password_cannot_log_in() {
    let server = TestServer::start().await;
    let (root, _) = enable_auth(&server).await;

    // A user created with `no_password` ignores any password, whether given now or set later.
    let add = AuthUserAddRequest {
        options: Some(UserAddOptions { no_password: true }),
        ..add_user_request("machine", "ignored")
    };
    server
        .auth()
        .user_add(with_token(&root, add))
        .await
        .unwrap();
    let change = AuthUserChangePasswordRequest {
        name: "machine".into(),
        password: "ignored".into(),
        ..Default::default()
    };
    server
        .auth()
        .user_change_password(with_token(&root, change))
        .await
        .unwrap();

    // An empty password does not allow a login either.
    server
        .auth()
        .user_add(with_token(&root, add_user_request("empty", "")))
        .await
        .unwrap();

    for (name, password) in [("machine", "ignored"), ("machine", ""), ("empty", "")] {
        let (code, _) = grpc_error(login(&server, name, password).await);
        assert_eq!(code, Code::InvalidArgument, "{name}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_password_can_be_changed_to_a_hash() {
    let server = TestServer::start().await;
    let mut auth = server.auth();
    auth.user_add(add_user_request("root", "old"))
        .await
        .unwrap();
    auth.user_grant_role(grant_role_request("root", "root"))
        .await
        .unwrap();

    let change = |hashed_password: &str| AuthUserChangePasswordRequest {
        name: "root".into(),
        password: String::new(),
        hashed_password: hashed_password.into(),
    };
    // The bcrypt hash of "new", in base64.
    auth.user_change_password(change(
        "JDJiJDA0JGFiY2RlZmdoaWprbG1ub3BxcnN0dXVzZjk2ZWVVUUxnUVdSNzJSQmVzdklFOENqT0pOTTlP",
    ))
    .await
    .unwrap();

    // Neither the password itself nor its base64 is a hash.
    for invalid_hash in ["new", "bmV3"] {
        let (code, _) = grpc_error(auth.user_change_password(change(invalid_hash)).await);
        assert_eq!(code, Code::InvalidArgument);
    }

    auth.auth_enable(kv_proto::etcdserverpb::AuthEnableRequest {})
        .await
        .unwrap();
    login(&server, "root", "new").await.unwrap();
    server.stop().await;
}

/// Requests that etcd rejects, with its errors.
#[tokio::test]
async fn invalid_user_and_role_requests_return_etcd_errors() {
    let server = TestServer::start().await;
    let mut auth = server.auth();
    macro_rules! assert_rejected {
        ($call:expr, $code:ident, $message:expr) => {
            assert_eq!(grpc_error($call.await), etcd_error(Code::$code, $message));
        };
    }
    let role = |name: &str| AuthRoleAddRequest { name: name.into() };
    let revoke_role = |name: &str, role: &str| AuthUserRevokeRoleRequest {
        name: name.into(),
        role: role.into(),
    };

    assert_rejected!(
        auth.auth_enable(AuthEnableRequest {}),
        FailedPrecondition,
        "root user does not exist"
    );
    assert_rejected!(
        auth.user_add(add_user_request("", "x")),
        InvalidArgument,
        "user name is empty"
    );
    auth.user_add(add_user_request("root", "r")).await.unwrap();
    assert_rejected!(
        auth.user_add(add_user_request("root", "r")),
        FailedPrecondition,
        "user name already exists"
    );
    assert_rejected!(
        auth.auth_enable(AuthEnableRequest {}),
        FailedPrecondition,
        "root user does not have root role"
    );

    assert_rejected!(
        auth.role_add(role("")),
        InvalidArgument,
        "role name is empty"
    );
    auth.role_add(role("app")).await.unwrap();
    assert_rejected!(
        auth.role_add(role("app")),
        FailedPrecondition,
        "role name already exists"
    );
    assert_rejected!(
        auth.user_revoke_role(revoke_role("root", "app")),
        FailedPrecondition,
        "role is not granted to the user"
    );
    assert_rejected!(
        auth.user_grant_role(grant_role_request("root", "none")),
        FailedPrecondition,
        "role name not found"
    );

    let without_permission = AuthRoleGrantPermissionRequest {
        name: "app".into(),
        perm: None,
    };
    assert_rejected!(
        auth.role_grant_permission(without_permission),
        InvalidArgument,
        "permission not given"
    );

    auth.user_grant_role(grant_role_request("root", "root"))
        .await
        .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let root = login(&server, "root", "r").await.unwrap();
    assert_rejected!(
        auth.user_revoke_role(with_token(&root, revoke_role("root", "root"))),
        InvalidArgument,
        "invalid auth management"
    );
    server.stop().await;
}

/// The pause after a failed login delays only later attempts from the same host. The requests go
/// through the gateway, where the `x-forwarded-for` header can simulate different hosts.
#[tokio::test]
async fn failed_logins_delay_only_the_same_host() {
    let server = TestServer::start().await;
    enable_auth(&server).await;
    let login = async |client_address: &str, password: &str| {
        let body = serde_json::json!({"name": "root", "password": password}).to_string();
        let headers = [("x-forwarded-for", client_address)];
        let response = server
            .request("POST", "/v3/auth/authenticate", &headers, body)
            .await;
        response.status
    };

    let guesses = futures::future::join_all(
        (0..40).map(|guess| login("10.0.0.9", if guess % 2 == 0 { "x" } else { "y" })),
    );
    let valid_logins = async {
        for _ in 0..3 {
            assert_eq!(login("10.0.0.1", "root's").await, 200);
        }
    };

    tokio::select! {
        biased;
        _ = guesses => panic!("the guesses were not delayed"),
        () = valid_logins => {}
    }
    server.stop().await;
}

#[tokio::test]
async fn no_change_locks_out_the_last_administrator() {
    let server = TestServer::start().await;
    let mut auth = server.auth();
    let assert_lockout = |(code, message): (Code, String)| {
        assert_eq!(code, Code::FailedPrecondition);
        assert_eq!(
            message,
            "quorate: no administrator could log in afterwards: first add a user with a password and the role root, or start the nodes with --client-cert-auth"
        );
    };
    let add_admin = async |name, password| {
        let mut auth = server.auth();
        let user = add_user_request(name, password);
        auth.user_add(user).await.unwrap();
        let role = grant_role_request(name, "root");
        auth.user_grant_role(role).await.unwrap();
    };

    add_admin("root", "").await;
    assert_lockout(grpc_error(auth.auth_enable(AuthEnableRequest {}).await));
    add_admin("admin", "secret").await;
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    let admin = login(&server, "admin", "secret").await.unwrap();
    let name = || "admin".to_owned();
    let delete = || with_token(&admin, AuthUserDeleteRequest { name: name() });
    let revoke = AuthUserRevokeRoleRequest {
        name: name(),
        role: "root".into(),
    };
    let set_password = |name, password: &str| {
        let change = AuthUserChangePasswordRequest {
            name,
            password: password.into(),
            ..Default::default()
        };
        with_token(&admin, change)
    };
    for error in [
        grpc_error(auth.user_delete(delete()).await),
        grpc_error(auth.user_revoke_role(with_token(&admin, revoke)).await),
        grpc_error(auth.user_change_password(set_password(name(), "")).await),
    ] {
        assert_lockout(error);
    }

    let for_root = set_password("root".into(), "secret");
    auth.user_change_password(for_root).await.unwrap();
    auth.user_delete(delete()).await.unwrap();
    server.stop().await;
}
