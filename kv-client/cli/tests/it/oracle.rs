//! Tests the library against a real etcd, if it is installed (`scripts/oracle`).

use kv_client::internals::lock_with_lease;
use kv_client::{Client, Config, Credentials, Error, LeaseLoss, WatchItem, prefix_end};
use kv_proto::authpb::Permission;
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, CompactionRequest, PutRequest, RangeRequest, WatchCreateRequest,
};
use kv_proto::mvccpb::event::EventType;
use quorate_oracle::Etcd;
use tonic::Code;

fn anonymous_client(etcd: &Etcd) -> Client {
    Client::new(Config::new([&etcd.address])).unwrap()
}

fn get_request(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

fn put_request(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn watch_reports_events_progress_and_compaction() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let client = anonymous_client(&etcd);
    let prefix_request = WatchCreateRequest {
        key: "a/".into(),
        range_end: prefix_end(b"a/"),
        prev_kv: true,
        ..Default::default()
    };
    let mut watch = client.watch(prefix_request.clone()).await.unwrap();
    assert_eq!(watch.created_revision(), 1);

    for value in ["1", "2"] {
        client.put(put_request("a/k", value)).await.unwrap();
    }
    client.put(put_request("b", "elsewhere")).await.unwrap();

    let mut values = Vec::new();
    while values.len() < 2 {
        let Some(Ok(WatchItem::Events { events, .. })) = watch.next().await else {
            panic!("events")
        };
        for event in events {
            assert_eq!(event.r#type(), EventType::Put);
            let previous = event.prev_kv.map(|kv| kv.value);
            values.push((previous, event.kv.unwrap().value));
        }
    }
    assert_eq!(values, [(None, "1".into()), (Some("1".into()), "2".into())]);
    assert_eq!(watch.next_revision(), 4);

    // The put of `b` has revision 4. It is outside the prefix, so only a progress report shows it.
    watch.request_progress();
    let progress = watch.next().await.unwrap().unwrap();
    assert_eq!(progress, WatchItem::Progress { revision: 4 });

    let request = CompactionRequest {
        revision: 3,
        physical: false,
    };
    client.compact(request).await.unwrap();

    let compacted_request = WatchCreateRequest {
        start_revision: 2,
        ..prefix_request
    };
    let mut watch = client.watch(compacted_request).await.unwrap();
    let error = watch.next().await.unwrap().unwrap_err();
    assert!(
        matches!(error, Error::Compacted { revision: 3 }),
        "{error:?}"
    );
}

#[tokio::test]
async fn locks_and_elections_pass_between_lease_holders() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let client = anonymous_client(&etcd);
    let short_ttl_s = 3;
    let mut timer = client.lease(short_ttl_s).await.unwrap();
    let mutex = client.mutex("l");
    let lock = mutex.lock().await.unwrap();
    assert_eq!(lock.key(), &format!("l/{:x}", lock.lease_id()));
    assert_eq!(client.lease_leases().await.unwrap().leases.len(), 2);

    // A lock passes to the second holder only after the first has unlocked it.
    let mut second_lock_attempt = Box::pin(mutex.lock());
    tokio::select! {
        biased;
        _ = &mut second_lock_attempt => panic!("held twice"),
        // A renewal returns the TTL. Until it happens, the second lock must keep waiting.
        renewed = timer.renewed() => assert_eq!(renewed.unwrap(), 3),
    }

    let first_lock_revision = lock.revision();
    lock.unlock().await.unwrap();
    let lock = second_lock_attempt.await.unwrap();
    assert!(lock.revision() > first_lock_revision);
    lock.unlock().await.unwrap();

    // An observer sees the leader's value change, and then the next candidate take over.
    let election = client.election("e");
    let leader = election.campaign("one").await.unwrap();
    let mut observer = election.observe();
    assert_eq!(observer.next().await.unwrap().value, "one");
    leader.proclaim("uno").await.unwrap();
    assert_eq!(observer.next().await.unwrap().value, "uno");

    let (candidate, resigned) = tokio::join!(election.campaign("two"), leader.resign());
    resigned.unwrap();
    assert_eq!(observer.next().await.unwrap().value, "two");
    candidate.unwrap().resign().await.unwrap();
}

#[tokio::test]
async fn a_revoked_lease_is_lost_with_its_keys() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let client = anonymous_client(&etcd);
    let (short_ttl_s, long_ttl_s) = (3, 60);
    let short_lease = client.lease(short_ttl_s).await.unwrap();
    let long_lease = client.lease(long_ttl_s).await.unwrap();

    // After a lease is revoked by its ID, its holder notices the loss and can no longer use it.
    // etcd reports a TTL of -1 for a lease that does not exist.
    let id = short_lease.id();
    client.lease_revoke(id).await.unwrap();
    assert_eq!(short_lease.lost().await, LeaseLoss::Ended);
    let mutex = client.mutex("l");
    let error = lock_with_lease(&mutex, short_lease).await.unwrap_err();
    assert!(
        matches!(error, Error::LeaseLost(LeaseLoss::Ended)),
        "{error:?}"
    );
    assert!(client.keep_alive(id).await.is_err());
    let with_keys = true;
    assert_eq!(
        client.lease_time_to_live(id, with_keys).await.unwrap().ttl,
        -1
    );

    let leased_put = PutRequest {
        lease: long_lease.id(),
        ..put_request("k", "v")
    };
    client.put(leased_put).await.unwrap();
    long_lease.revoke().await.unwrap();
    assert_eq!(client.range(get_request("k")).await.unwrap().count, 0);
}

#[tokio::test]
async fn token_is_fetched_and_refreshed_when_invalidated() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let anonymous = anonymous_client(&etcd);
    for (name, password) in [("root", "r"), ("reader", "s")] {
        let request = AuthUserAddRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            ..Default::default()
        };
        anonymous.user_add(request).await.unwrap();
        let name = name.to_owned();
        anonymous
            .role_add(AuthRoleAddRequest { name: name.clone() })
            .await
            .unwrap();
        let grant = AuthUserGrantRoleRequest {
            user: name.clone(),
            role: name,
        };
        anonymous.user_grant_role(grant).await.unwrap();
    }

    let permission = Permission {
        key: "k".into(),
        ..Default::default()
    };
    anonymous
        .role_grant_permission("reader", permission)
        .await
        .unwrap();

    let client_as = |name: &str, password: &str| {
        let credentials = Credentials {
            name: name.to_owned(),
            password: password.to_owned(),
        };
        let config = Config {
            credentials: Some(credentials),
            ..Config::new([&etcd.address])
        };
        Client::new(config).unwrap()
    };
    let root = client_as("root", "r");
    let reader = client_as("reader", "s");

    // Both connect before authentication is enabled, and need a token afterwards.
    root.put(put_request("k", "v")).await.unwrap();
    anonymous.auth_enable().await.unwrap();
    root.put(put_request("k", "w")).await.unwrap();
    assert!(root.auth_status().await.unwrap().enabled);

    let expect_rejection = |result: Result<_, Error>| match result {
        Err(Error::Rejected { code, message }) => (code, message),
        other => panic!("{other:?}"),
    };
    assert_eq!(reader.range(get_request("k")).await.unwrap().count, 1);
    assert_eq!(
        expect_rejection(reader.range(get_request("l")).await),
        (
            Code::PermissionDenied,
            "etcdserver: permission denied".to_owned()
        )
    );
    assert_eq!(
        expect_rejection(anonymous.range(get_request("k")).await),
        (
            Code::InvalidArgument,
            "etcdserver: user name is empty".to_owned()
        )
    );

    let auth_failed_message = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!(
        expect_rejection(client_as("root", "x").range(get_request("k")).await).1,
        auth_failed_message
    );

    let forbidden_watch = WatchCreateRequest {
        key: "l".into(),
        ..Default::default()
    };
    assert!(matches!(
        reader.watch(forbidden_watch).await,
        Err(Error::Rejected {
            code: Code::PermissionDenied,
            ..
        })
    ));

    // Every change to users or roles invalidates all tokens.
    let request = AuthRoleAddRequest {
        name: "another".to_owned(),
    };
    root.role_add(request).await.unwrap();
    assert_eq!(reader.range(get_request("k")).await.unwrap().count, 1);

    // A password change invalidates the user's tokens. To the client, they appear to have expired.
    let request = AuthUserChangePasswordRequest {
        name: "reader".to_owned(),
        password: "s".to_owned(),
        ..Default::default()
    };
    root.user_change_password(request).await.unwrap();
    let watch = WatchCreateRequest {
        key: "k".into(),
        ..Default::default()
    };
    let mut watch = reader.watch(watch).await.unwrap();
    root.put(put_request("k", "x")).await.unwrap();
    assert!(matches!(
        watch.next().await,
        Some(Ok(WatchItem::Events { .. }))
    ));

    root.auth_disable().await.unwrap();
    assert_eq!(anonymous.range(get_request("k")).await.unwrap().count, 1);
}
