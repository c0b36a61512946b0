//! Only users with permission can read and write keys, in every protocol.
//!
//! `enable_auth` returns the tokens of root and alice. Alice may read and write the range from `a`
//! to `b`, and read that from `r` to `s`.

use super::*;

#[tokio::test]
async fn key_access_requires_valid_token_and_permission() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut kv = server.kv();

    assert_eq!(grpc_error(kv.put(put("a")).await), empty_user_name());
    assert_eq!(
        grpc_error(kv.range(range("a", "")).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(kv.txn(TxnRequest::default()).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(kv.put(with_token("no token", put("a"))).await),
        invalid_token()
    );
    assert_eq!(
        grpc_error(kv.range(with_token("no token", range("a", ""))).await),
        invalid_token()
    );

    kv.put(with_token(&alice, put("a1"))).await.unwrap();
    kv.range(with_token(&alice, range("a", "b"))).await.unwrap();
    kv.range(with_token(&alice, range("r", "s"))).await.unwrap();
    assert_eq!(
        grpc_error(kv.put(with_token(&alice, put("r"))).await),
        permission_denied()
    );
    assert_eq!(
        grpc_error(kv.range(with_token(&alice, range("a", "c"))).await),
        permission_denied()
    );
    assert_eq!(
        grpc_error(kv.range(with_token(&alice, range("a", "\0"))).await),
        permission_denied()
    );

    kv.put(with_token(&root, put("z"))).await.unwrap();
    kv.range(with_token(&root, range("\0", "\0")))
        .await
        .unwrap();

    // As in etcd, the token can be in `authorization` metadata instead of `token`.
    let mut request = Request::new(range("a", "b"));
    request
        .metadata_mut()
        .insert("authorization", alice.parse().unwrap());
    kv.range(request).await.unwrap();

    // Malformed requests are rejected before the user is checked.
    assert_eq!(
        grpc_error(kv.put(put("")).await),
        etcd_error(Code::InvalidArgument, "key is not provided")
    );
    server.stop().await;
}

#[tokio::test]
async fn transaction_operations_need_the_same_permissions_as_single_requests() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut kv = server.kv();

    // Alice may write `w`, but not read it. She has no permission for `z`.
    let role = AuthRoleAddRequest {
        name: "writer".into(),
    };
    server
        .auth()
        .role_add(with_token(&root, role))
        .await
        .unwrap();
    server
        .auth()
        .role_grant_permission(with_token(
            &root,
            grant_permission_request("writer", Type::Write, "w", "x"),
        ))
        .await
        .unwrap();
    server
        .auth()
        .user_grant_role(with_token(&root, grant_role_request("alice", "writer")))
        .await
        .unwrap();
    kv.put(with_token(&alice, put("w"))).await.unwrap();

    // Returning the previous value also requires permission to read it.
    let put_with_prev_kv = || PutRequest {
        prev_kv: true,
        ..put("w")
    };
    let delete_with_prev_kv = || DeleteRangeRequest {
        key: "w".into(),
        prev_kv: true,
        ..Default::default()
    };
    assert_eq!(
        grpc_error(kv.put(with_token(&alice, put_with_prev_kv())).await),
        permission_denied()
    );
    assert_eq!(
        grpc_error(
            kv.delete_range(with_token(&alice, delete_with_prev_kv()))
                .await
        ),
        permission_denied()
    );

    for op in [
        Op::RequestPut(put("z")),
        Op::RequestRange(range("z", "")),
        Op::RequestRange(range("w", "")),
        Op::RequestPut(put_with_prev_kv()),
        Op::RequestDeleteRange(delete_with_prev_kv()),
    ] {
        let nested_txn =
            |depth: u32| (0..depth).fold(txn(op.clone()), |inner, _| txn(Op::RequestTxn(inner)));
        for depth in 0..3 {
            assert_eq!(
                grpc_error(kv.txn(with_token(&alice, nested_txn(depth))).await),
                permission_denied(),
                "{op:?}, {depth} deep"
            );

            let in_failure_branch = TxnRequest {
                failure: nested_txn(depth).success,
                ..Default::default()
            };
            assert_eq!(
                grpc_error(kv.txn(with_token(&alice, in_failure_branch)).await),
                permission_denied()
            );
        }
    }

    // A compare reads its key.
    let compare = TxnRequest {
        compare: vec![pb::Compare {
            key: "w".into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    assert_eq!(
        grpc_error(kv.txn(with_token(&alice, compare)).await),
        permission_denied()
    );
    kv.txn(with_token(&alice, txn(Op::RequestPut(put("w")))))
        .await
        .unwrap();
    server.stop().await;
}

#[tokio::test]
async fn rest_and_gateway_check_permissions() {
    let server = TestServer::start().await;
    // Alice may read and write `a`, but not `z`.
    let (_, alice) = enable_auth(&server).await;

    let error = server
        .request("PUT", "/v1/kv/a", &[], "1")
        .await
        .status_and_error();
    assert_eq!(error, (401, "user_empty".into()));
    let token = [("authorization", &*alice)];
    let error = server
        .request("PUT", "/v1/kv/z", &token, "1")
        .await
        .status_and_error();
    assert_eq!(error, (403, "permission_denied".into()));
    assert_eq!(
        server.request("PUT", "/v1/kv/a", &token, "1").await.status,
        200
    );
    let error = server
        .request("GET", "/v1/kv/?prefix=z", &token, "")
        .await
        .status_and_error();
    assert_eq!(error, (403, "permission_denied".into()));
    let error = server
        .request("GET", "/v1/kv/a", &[("authorization", "x")], "")
        .await
        .status_and_error();
    assert_eq!(error, (401, "invalid_auth_token".into()));
    assert_eq!(
        server.request("GET", "/v1/kv/a", &token, "").await.text(),
        "1"
    );

    // The gateway takes keys in base64: "YQ==" is `a`.
    let response = server
        .request("POST", "/v3/kv/range", &[], r#"{"key":"YQ=="}"#)
        .await;
    assert_eq!(response.json()["message"], "etcdserver: user name is empty");
    let response = server
        .request("POST", "/v3/kv/range", &token, r#"{"key":"YQ=="}"#)
        .await;
    assert_eq!(response.json()["count"], "1");
    let response = server
        .request("POST", "/v3/maintenance/snapshot", &token, "{}")
        .await;
    assert!(
        response.text().contains("etcdserver: permission denied"),
        "{response:?}"
    );

    // Health probes need no authentication.
    assert_eq!(server.get("/health").await.status, 200);
    assert_eq!(server.get("/readyz").await.status, 200);
    server.stop().await;
}
