//! Permissions for everything but keys: the cluster, leases, watches, locks.
//!
//! `enable_auth` returns the tokens of root and alice. Alice's role `app` may read and write the
//! keys that begin with `a`, and read those that begin with `r`.

use kv_proto::{
    v3electionpb::{
        CampaignRequest, LeaderRequest, ProclaimRequest, election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};

use super::*;

#[tokio::test]
async fn cluster_administration_requires_root() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut cluster = server.cluster();
    let mut maintenance = server.maintenance();
    let mut kv = server.kv();

    // Any user who is logged in may read the state of the cluster.
    let list_request = pb::MemberListRequest::default;
    assert_eq!(
        grpc_error(cluster.member_list(list_request()).await),
        empty_user_name()
    );
    cluster
        .member_list(with_token(&alice, list_request()))
        .await
        .unwrap();
    maintenance
        .alarm(with_token(&alice, pb::AlarmRequest::default()))
        .await
        .unwrap();

    let autopilot_status = async |headers: &[(&str, &str)]| {
        let response = server
            .request("GET", "/v1/cluster/autopilot", headers, "")
            .await;
        response.status
    };
    assert_eq!(autopilot_status(&[]).await, 401);
    assert_eq!(autopilot_status(&[("authorization", &alice)]).await, 200);

    let as_alice = [("authorization", &*alice)];
    for (method, path, headers, status) in [
        ("GET", "/v1/cluster", &as_alice[..], 200),
        ("POST", "/v1/cluster/trace", &as_alice, 403),
        ("POST", "/v1/cluster/leader/1", &as_alice, 403),
        ("POST", "/v1/cluster/priority/1/1", &as_alice, 403),
        ("GET", "/v1/cluster", &[], 401),
        ("GET", "/v1/cluster/events", &[], 401),
        ("GET", "/v1/cluster/revisions", &[], 401),
        ("GET", "/v1/cluster/evidence", &[], 401),
        ("GET", "/v1/cluster/load", &[], 401),
    ] {
        let response = server.request(method, path, headers, "").await;
        assert_eq!(response.status, status, "{method} {path}");
    }

    let disarm = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        alarm: pb::AlarmType::Nospace.into(),
        ..Default::default()
    };
    assert_eq!(
        grpc_error(maintenance.alarm(with_token(&alice, disarm)).await),
        permission_denied()
    );

    // The administrative calls fail without a token, with an invalid one, and with that of a user
    // other than root.
    for (token, expected) in [
        (None, empty_user_name()),
        (Some("x"), invalid_token()),
        (Some(&*alice), permission_denied()),
    ] {
        macro_rules! assert_rejected {
            ($client:ident.$method:ident($message:expr)) => {
                let request = match token {
                    None => Request::new($message),
                    Some(token) => with_token(token, $message),
                };
                assert_eq!(
                    grpc_error($client.$method(request).await),
                    expected,
                    stringify!($method)
                );
            };
        }
        assert_rejected!(cluster.member_add(pb::MemberAddRequest::default()));
        assert_rejected!(cluster.member_remove(pb::MemberRemoveRequest::default()));
        assert_rejected!(cluster.member_update(pb::MemberUpdateRequest::default()));
        assert_rejected!(cluster.member_promote(pb::MemberPromoteRequest::default()));
        assert_rejected!(kv.compact(pb::CompactionRequest::default()));
        assert_rejected!(maintenance.defragment(pb::DefragmentRequest {}));
        assert_rejected!(maintenance.hash(pb::HashRequest {}));
        assert_rejected!(maintenance.hash_kv(pb::HashKvRequest::default()));
        assert_rejected!(maintenance.snapshot(pb::SnapshotRequest {}));
        assert_rejected!(maintenance.move_leader(pb::MoveLeaderRequest::default()));
        assert_rejected!(maintenance.downgrade(pb::DowngradeRequest::default()));
    }

    let hash_request = pb::HashKvRequest::default();
    maintenance
        .hash_kv(with_token(&root, hash_request))
        .await
        .unwrap();
    assert_eq!(
        grpc_error(maintenance.status(pb::StatusRequest {}).await),
        empty_user_name()
    );
    maintenance
        .status(with_token(&alice, pb::StatusRequest {}))
        .await
        .unwrap();

    let compaction = pb::CompactionRequest {
        revision: 1,
        physical: false,
    };
    kv.compact(with_token(&root, compaction)).await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn lease_requests_require_permission_for_attached_keys() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut lease = LeaseClient::new(server.channel());

    let grant = |id| pb::LeaseGrantRequest { id, ttl: 600 };
    assert_eq!(
        grpc_error(lease.lease_grant(grant(1)).await),
        empty_user_name()
    );
    lease
        .lease_grant(with_token(&alice, grant(1)))
        .await
        .unwrap();
    lease
        .lease_grant(with_token(&alice, grant(2)))
        .await
        .unwrap();

    // Lease 1 gets a key that Alice may write. Lease 2 gets `r`, which she may only read, and `z`,
    // which she may not access. It does not matter that she granted both leases.
    let put_with_lease = |key, lease| PutRequest { lease, ..put(key) };
    server
        .kv()
        .put(with_token(&alice, put_with_lease("a", 1)))
        .await
        .unwrap();
    server
        .kv()
        .put(with_token(&root, put_with_lease("r", 2)))
        .await
        .unwrap();
    server
        .kv()
        .put(with_token(&root, put_with_lease("z", 2)))
        .await
        .unwrap();

    // Her key would be deleted together with keys of others.
    assert_eq!(
        grpc_error(
            server
                .kv()
                .put(with_token(&alice, put_with_lease("a", 2)))
                .await
        ),
        permission_denied()
    );
    let nested = txn(Op::RequestTxn(txn(Op::RequestPut(put_with_lease("a", 2)))));
    assert_eq!(
        grpc_error(server.kv().txn(with_token(&alice, nested)).await),
        permission_denied()
    );

    let revoke = |id| pb::LeaseRevokeRequest { id };
    assert_eq!(
        grpc_error(lease.lease_revoke(revoke(1)).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(lease.lease_revoke(with_token(&alice, revoke(2))).await),
        permission_denied()
    );

    // She may read the TTL of lease 2, but not the list of its keys.
    let ttl_request = || pb::LeaseTimeToLiveRequest { id: 2, keys: false };
    let ttl_and_keys_request = pb::LeaseTimeToLiveRequest { id: 2, keys: true };
    assert_eq!(
        grpc_error(lease.lease_time_to_live(ttl_request()).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(
            lease
                .lease_time_to_live(with_token(&alice, ttl_and_keys_request))
                .await
        ),
        permission_denied()
    );
    lease
        .lease_time_to_live(with_token(&alice, ttl_request()))
        .await
        .unwrap();

    // Listing the leases requires permission to read the keys of all of them.
    let list_request = || pb::LeaseLeasesRequest {};
    assert_eq!(
        grpc_error(lease.lease_leases(list_request()).await),
        empty_user_name()
    );
    assert_eq!(
        grpc_error(lease.lease_leases(with_token(&alice, list_request())).await),
        permission_denied()
    );
    let listing = lease
        .lease_leases(with_token(&root, list_request()))
        .await
        .unwrap();
    assert_eq!(listing.into_inner().leases.len(), 2);

    // She may renew lease 1, but not lease 2, because of its keys.
    let renew = |id| tokio_stream::once(pb::LeaseKeepAliveRequest { id });
    let mut responses = lease
        .lease_keep_alive(with_token(&alice, renew(1)))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 600);
    let mut responses = lease
        .lease_keep_alive(with_token(&alice, renew(2)))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(grpc_error(responses.message().await), permission_denied());
    assert_eq!(
        grpc_error(lease.lease_keep_alive(renew(1)).await),
        empty_user_name()
    );

    lease
        .lease_revoke(with_token(&alice, revoke(1)))
        .await
        .unwrap();
    // Once only her own keys have leases, she may list the leases.
    lease
        .lease_revoke(with_token(&root, revoke(2)))
        .await
        .unwrap();
    lease
        .lease_grant(with_token(&alice, grant(3)))
        .await
        .unwrap();
    server
        .kv()
        .put(with_token(&alice, put_with_lease("a", 3)))
        .await
        .unwrap();
    let listing = lease
        .lease_leases(with_token(&alice, list_request()))
        .await
        .unwrap();
    assert_eq!(listing.into_inner().leases, [pb::LeaseStatus { id: 3 }]);
    server.stop().await;
}

#[tokio::test]
async fn watch_creation_checks_permissions() {
    let server = TestServer::start().await;
    let (_, alice) = enable_auth(&server).await;

    let create = |key: &'static str, range_end: &'static str| pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..Default::default()
        })),
    };
    // Alice may read [a, b) and [r, s). The second range goes beyond that, as does the third, whose
    // end `\0` means all keys from `r` on. The fourth is the single key `r`.
    let requests = || {
        tokio_stream::iter([
            create("a", "b"),
            create("a", "c"),
            create("r", "\0"),
            create("r", ""),
        ])
    };

    // The request stream ends, and with it the watches, but the earlier responses arrive.
    let create_watches = async |request: Request<_>| {
        let mut responses = server.watch().watch(request).await.unwrap().into_inner();
        let mut outcomes = Vec::new();
        while outcomes.len() < 4 {
            let response = responses.message().await.unwrap().unwrap();
            assert!(response.created);
            outcomes.push((response.canceled, response.cancel_reason));
        }
        outcomes
    };

    // An outcome is the pair of `canceled` and `cancel_reason`.
    let rejection = |code: &str, message: &str| {
        let reason = format!("rpc error: code = {code} desc = etcdserver: {message}");
        (true, reason)
    };
    let denied = || rejection("PermissionDenied", "permission denied");
    let allowed = || (false, String::new());

    assert_eq!(
        create_watches(with_token(&alice, requests())).await,
        [allowed(), denied(), denied(), allowed()]
    );
    let without_token = vec![rejection("InvalidArgument", "user name is empty"); 4];
    assert_eq!(
        create_watches(Request::new(requests())).await,
        without_token
    );
    let with_invalid_token = vec![rejection("Unauthenticated", "invalid auth token"); 4];
    assert_eq!(
        create_watches(with_token("no token", requests())).await,
        with_invalid_token
    );
    server.stop().await;
}

/// An expired token only prevents new requests. An open stream ends when its user is deleted.
#[tokio::test]
async fn open_stream_survives_token_expiry() {
    let now_s = Arc::new(AtomicU64::new(1_000_000));
    let clock = now_s.clone();
    let env = Env {
        unix_time: Arc::new(move || Duration::from_secs(clock.load(Ordering::Relaxed))),
        ..Env::real()
    };
    let server = TestServer::start_with_env(env).await;
    let (root, alice) = enable_auth(&server).await;

    let mut lease = LeaseClient::new(server.channel());
    let grant = pb::LeaseGrantRequest { id: 1, ttl: 600 };
    lease.lease_grant(with_token(&alice, grant)).await.unwrap();

    let (renewal_sender, renewals) = tokio::sync::mpsc::channel(1);
    let renewals = tokio_stream::wrappers::ReceiverStream::new(renewals);
    let keepalive = pb::LeaseKeepAliveRequest { id: 1 };
    renewal_sender.send(keepalive).await.unwrap();
    let mut responses = lease
        .lease_keep_alive(with_token(&alice, renewals))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 600);

    // A token expires after 300 seconds without use, and each use restarts that time.
    for _ in 0..2 {
        now_s.fetch_add(299, Ordering::Relaxed);
        server.kv().put(with_token(&alice, put("a"))).await.unwrap();
    }

    now_s.fetch_add(400, Ordering::Relaxed);
    assert_eq!(
        grpc_error(server.kv().put(with_token(&alice, put("a"))).await),
        invalid_token()
    );
    assert_eq!(
        grpc_error(server.kv().put(with_token(&root, put("a"))).await),
        invalid_token()
    );
    renewal_sender.send(keepalive).await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().ttl, 600);

    let root = login(&server, "root", "root's").await.unwrap();
    let delete = AuthUserDeleteRequest {
        name: "alice".into(),
    };
    server
        .auth()
        .user_delete(with_token(&root, delete))
        .await
        .unwrap();
    renewal_sender.send(keepalive).await.unwrap();
    assert_eq!(grpc_error(responses.message().await), permission_denied());
    server.stop().await;
}

#[tokio::test]
async fn locks_and_elections_require_permission_for_their_keys() {
    let server = TestServer::start().await;
    // Alice may read and write the keys that begin with `a`, but not those that begin with `z`.
    let (root, alice) = enable_auth(&server).await;
    let mut lease = LeaseClient::new(server.channel());
    let grant = |id| pb::LeaseGrantRequest { id, ttl: 600 };
    lease
        .lease_grant(with_token(&alice, grant(1)))
        .await
        .unwrap();
    lease
        .lease_grant(with_token(&root, grant(2)))
        .await
        .unwrap();

    let mut locks = LockClient::new(server.channel());
    let lock = |name: &'static str, lease| LockRequest {
        name: name.into(),
        lease,
    };
    // The keys of a lock are below its name.
    let locked = locks
        .lock(with_token(&alice, lock("a", 1)))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(locked.key, "a/1");

    // In etcd, these services are clients of the server and lose its status codes.
    let with_unknown_code = |(_, message): (Code, String)| (Code::Unknown, message);
    assert_eq!(
        grpc_error(locks.lock(with_token(&alice, lock("z", 1))).await),
        with_unknown_code(permission_denied())
    );
    assert_eq!(
        grpc_error(locks.lock(lock("a", 1)).await),
        empty_user_name()
    );
    locks.lock(with_token(&root, lock("z", 2))).await.unwrap();

    let unlock = |key: &'static str| UnlockRequest { key: key.into() };
    assert_eq!(
        grpc_error(locks.unlock(with_token(&alice, unlock("z/2"))).await),
        with_unknown_code(permission_denied())
    );
    locks
        .unlock(with_token(&alice, unlock("a/1")))
        .await
        .unwrap();

    let mut elections = ElectionClient::new(server.channel());
    let campaign = |name: &'static str| CampaignRequest {
        name: name.into(),
        lease: 1,
        value: "me".into(),
    };
    assert_eq!(
        grpc_error(elections.campaign(with_token(&alice, campaign("z"))).await),
        with_unknown_code(permission_denied())
    );
    let elected = elections
        .campaign(with_token(&alice, campaign("a")))
        .await
        .unwrap()
        .into_inner();

    let proclaim = ProclaimRequest {
        leader: elected.leader,
        value: "still me".into(),
    };
    assert_eq!(
        grpc_error(elections.proclaim(proclaim.clone()).await),
        empty_user_name()
    );
    elections
        .proclaim(with_token(&alice, proclaim))
        .await
        .unwrap();

    let leader_request = |name: &'static str| LeaderRequest { name: name.into() };
    let leader = elections
        .leader(with_token(&alice, leader_request("a")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(leader.kv.unwrap().value, "still me");
    assert_eq!(
        grpc_error(
            elections
                .leader(with_token(&alice, leader_request("z")))
                .await
        ),
        with_unknown_code(permission_denied())
    );
    server.stop().await;
}

#[tokio::test]
async fn gateway_checks_permissions_for_every_service() {
    let server = TestServer::start().await;
    let (_, alice) = enable_auth(&server).await;
    let token = [("authorization", &*alice)];

    // Each row has a request that Alice may send, and one that she may not, or "" if there is none.
    // In base64, "YQ==" is a, which she may access, and "eg==" is z, which she may not. "YS8x" and
    // "ei8x" are the lock keys a/1 and z/1.
    for (path, allowed, denied) in [
        ("lease/grant", r#"{"ID": 1, "TTL": 600}"#, ""),
        (
            "kv/put",
            r#"{"key": "YQ==", "lease": 1}"#,
            r#"{"key": "eg=="}"#,
        ),
        ("lease/keepalive", r#"{"ID": 1}"#, ""),
        ("lease/timetolive", r#"{"ID": 1, "keys": true}"#, ""),
        ("lease/leases", "{}", ""),
        (
            "lock/lock",
            r#"{"name": "YQ==", "lease": 1}"#,
            r#"{"name": "eg==", "lease": 1}"#,
        ),
        ("lock/unlock", r#"{"key": "YS8x"}"#, r#"{"key": "ei8x"}"#),
        (
            "election/campaign",
            r#"{"name": "YQ==", "lease": 1, "value": "eA=="}"#,
            r#"{"name": "eg==", "lease": 1, "value": "eA=="}"#,
        ),
        (
            "election/leader",
            r#"{"name": "YQ=="}"#,
            r#"{"name": "eg=="}"#,
        ),
        ("lease/revoke", r#"{"ID": 1}"#, ""),
        ("cluster/member/list", "{}", ""),
        ("maintenance/alarm", "{}", r#"{"action": "DEACTIVATE"}"#),
    ] {
        let error_message = async |headers: &[(&str, &str)], body: &str| {
            let response = server
                .request("POST", &format!("/v3/{path}"), headers, body.to_owned())
                .await;
            let json: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
            // An error within a stream is nested in the field `error`.
            let message = if json["error"].is_object() {
                &json["error"]["message"]
            } else {
                &json["message"]
            };
            message.as_str().unwrap_or("").to_owned()
        };

        assert_eq!(error_message(&token, allowed).await, "", "{path}");
        assert_eq!(
            error_message(&[], allowed).await,
            "etcdserver: user name is empty",
            "{path}"
        );
        let invalid_credentials = [("authorization", "x")];
        assert_eq!(
            error_message(&invalid_credentials, allowed).await,
            "etcdserver: invalid auth token",
            "{path}"
        );
        if !denied.is_empty() {
            assert_eq!(
                error_message(&token, denied).await,
                "etcdserver: permission denied",
                "{path}"
            );
        }
    }

    for path in ["kv/compaction", "maintenance/hash"] {
        let response = server
            .request("POST", &format!("/v3/{path}"), &token, "{}")
            .await;
        assert_eq!(
            response.json()["message"],
            "etcdserver: permission denied",
            "{path}"
        );
    }
    server.stop().await;
}

/// One user holds a lock and another waits for it, each in a different protocol. Users who may not
/// write the lock's keys cannot touch the lease that holds it.
#[tokio::test]
async fn lock_passes_from_grpc_user_to_gateway_user() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut auth = server.auth();

    for (name, role) in [("bob", "app"), ("carol", "none")] {
        let add = AuthRoleAddRequest { name: role.into() };
        // The error is ignored, because the role `app` exists already.
        drop(auth.role_add(with_token(&root, add)).await);
        auth.user_add(with_token(&root, add_user_request(name, "secret")))
            .await
            .unwrap();
        auth.user_grant_role(with_token(&root, grant_role_request(name, role)))
            .await
            .unwrap();
    }
    let bob = login(&server, "bob", "secret").await.unwrap();
    let carol = login(&server, "carol", "secret").await.unwrap();

    let post = async |token: &str, path: &str, body: &str| {
        let headers = [("authorization", token)];
        let response = server
            .request("POST", &format!("/v3/{path}"), &headers, body.to_owned())
            .await;
        serde_json::from_slice::<serde_json::Value>(&response.body).unwrap()
    };
    let denied = "etcdserver: permission denied";

    post(&alice, "lease/grant", r#"{"ID": 1, "TTL": 600}"#).await;
    let mut locks = LockClient::new(server.channel());
    let lock = LockRequest {
        name: "a".into(),
        lease: 1,
    };
    let alice_lock = locks
        .lock(with_token(&alice, lock))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(alice_lock.key, "a/1");

    let mut lease = LeaseClient::new(server.channel());
    let grant = pb::LeaseGrantRequest { id: 2, ttl: 600 };
    lease.lease_grant(with_token(&bob, grant)).await.unwrap();

    let bob_acquires_lock = post(&bob, "lock/lock", r#"{"name": "YQ==", "lease": "2"}"#);
    let alice_releases_lock = async {
        // Wait until both Alice and Bob have a key below `a/`.
        loop {
            let request = with_token(&root, range("a/", "a0"));
            let queue = server.kv().range(request).await.unwrap().into_inner();
            if queue.count >= 2 {
                break;
            }
        }

        // Carol, whose role has no permissions, cannot release Alice's lock a/1 ("YS8x").
        for path in ["lease/revoke", "kv/lease/revoke", "lock/unlock"] {
            let body = if path == "lock/unlock" {
                r#"{"key": "YS8x"}"#
            } else {
                r#"{"ID": 1}"#
            };
            assert_eq!(post(&carol, path, body).await["message"], denied, "{path}");
        }

        let renewed = post(&carol, "lease/keepalive", r#"{"ID": 1}"#).await;
        assert_eq!(renewed["message"], denied);
        let renewed = post(&alice, "lease/keepalive", r#"{"ID": 1}"#).await;
        assert_eq!(renewed["result"]["TTL"], "600");
        post(&alice, "lease/revoke", r#"{"ID": 1}"#).await;
    };

    let (next_owner, ()) = tokio::join!(bob_acquires_lock, alice_releases_lock);
    // The new owner has the key a/2.
    assert_eq!(next_owner["key"], "YS8y");
    let unlock = UnlockRequest { key: "a/2".into() };
    locks.unlock(with_token(&bob, unlock)).await.unwrap();
    server.stop().await;
}
