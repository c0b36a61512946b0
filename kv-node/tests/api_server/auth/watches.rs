//! Open watches follow changes of users and roles.
//!
//! Alice may read the keys that begin with `a` or `r`.

use futures::{SinkExt, StreamExt, TryStreamExt};
use kv_proto::v3electionpb::{LeaderRequest, election_client::ElectionClient};
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};
use tokio_tungstenite::{client_async, tungstenite::client::IntoClientRequest};
use tonic::Streaming;

use super::*;
use crate::common::TEST_TIMEOUT;

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const LOGIN_REQUIRED: &str = "quorate: authentication has changed, log in and watch again";

async fn next_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let message = timeout(TEST_TIMEOUT, stream.message()).await;
    Ok(message.expect("in time")?.expect("not the end"))
}

fn create_request(key: &'static str) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: key.into(),
            ..Default::default()
        })),
    }
}

/// Opens a stream with a watch for each key.
async fn watch(
    server: &TestServer,
    token: &str,
    keys: &[&'static str],
) -> Streaming<pb::WatchResponse> {
    let requests: Vec<_> = keys.iter().copied().map(create_request).collect();
    let request = with_token(token, tokio_stream::iter(requests));
    let mut stream = server
        .watch()
        .watch(request)
        .await
        .expect("a stream")
        .into_inner();
    for _ in keys {
        assert!(
            !next_message(&mut stream)
                .await
                .expect("a response")
                .canceled
        );
    }
    stream
}

async fn post(server: &TestServer, token: &str, path: &str, body: Value) {
    let headers = [("authorization", token)];
    let response = server
        .request("POST", &format!("/v3/{path}"), &headers, body.to_string())
        .await;
    assert_eq!(response.status, 200, "{}", response.text());
}

/// Reads a body until it contains a text. Returns `false` if it ends first.
async fn body_contains(response: &mut reqwest::Response, text: &str) -> bool {
    let read = async {
        let mut body = String::new();
        while let Some(chunk) = response.chunk().await.expect("a body") {
            body.push_str(&String::from_utf8_lossy(&chunk));
            if body.contains(text) {
                return true;
            }
        }
        false
    };
    timeout(TEST_TIMEOUT, read).await.expect("in time")
}

#[tokio::test]
async fn revocation_cancels_only_affected_watches_in_every_protocol() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let mut grpc = watch(&server, &alice, &["a", "r"]).await;

    // "cg==" is r, and "cw==" is s.
    let watch_r = r#"{"create_request": {"key": "cg=="}}"#;
    let request = server.http.post(server.url("/v3/watch")).body(watch_r);
    let mut gateway = request.bearer_auth(&alice).send().await.unwrap();
    assert!(body_contains(&mut gateway, "created").await);

    let mut request = format!("ws://{}/v3/watch", server.address)
        .into_client_request()
        .unwrap();
    request
        .headers_mut()
        .insert("authorization", alice.parse().unwrap());
    let connection = TcpStream::connect(&server.address).await.unwrap();
    let (mut socket, _) = client_async(request, connection).await.unwrap();
    socket.send(watch_r.into()).await.unwrap();
    socket.next().await.unwrap().unwrap();

    let permission = json!({"role": "app", "key": "cg==", "range_end": "cw=="});
    post(&server, &root, "auth/role/revoke", permission).await;
    let canceled = next_message(&mut grpc).await.unwrap();
    assert!(canceled.canceled);
    assert_eq!((canceled.watch_id, &*canceled.cancel_reason), (1, DENIED));
    assert!(body_contains(&mut gateway, DENIED).await);
    let message = timeout(TEST_TIMEOUT, socket.next()).await.unwrap();
    assert!(
        message
            .unwrap()
            .unwrap()
            .to_text()
            .unwrap()
            .contains(DENIED)
    );

    // Watch 1, on `r`, was cancelled. Watch 0, on `a`, still receives events.
    for key in ["r", "a"] {
        server.kv().put(with_token(&root, put(key))).await.unwrap();
    }
    let response = next_message(&mut grpc).await.unwrap();
    assert_eq!((response.watch_id, response.events.len()), (0, 1));
    drop((gateway, socket));
    server.stop().await;
}

#[tokio::test]
async fn watches_survive_token_expiry_but_not_a_new_password_or_deletion() {
    let now_s = Arc::new(AtomicU64::new(1_000_000));
    let clock = now_s.clone();
    let env = Env {
        unix_time: Arc::new(move || Duration::from_secs(clock.load(Ordering::Relaxed))),
        ..Env::real()
    };
    let server = TestServer::start_with_env(env).await;
    let (root, alice) = enable_auth(&server).await;
    server
        .kv()
        .put(with_token(&root, put("a/1")))
        .await
        .unwrap();

    // Opens each kind of watch: gRPC, REST, and an observer of the election `a`, whose leader is
    // the key `a/1`.
    let open_watches = async |token: &str| {
        let grpc = watch(&server, token, &["a/1"]).await;
        let request = server.http.get(server.url("/v1/kv/a/1?watch"));
        let rest = request.bearer_auth(token).send().await.unwrap();
        let request = with_token(token, LeaderRequest { name: "a".into() });
        let mut elections = ElectionClient::new(server.channel());
        let mut leaders = elections.observe(request).await.unwrap().into_inner();
        next_message(&mut leaders).await.unwrap();
        (grpc, rest, leaders)
    };
    let (mut grpc, mut rest, mut leaders) = open_watches(&alice).await;
    // "YS8x" is a/1.
    let request = server.http.post(server.url("/v3/watch"));
    let request = request.body(r#"{"create_request": {"key": "YS8x"}}"#);
    let mut gateway = request.bearer_auth(&alice).send().await.unwrap();
    assert!(body_contains(&mut gateway, "created").await);

    // Tokens expire after 300 s by default.
    now_s.fetch_add(1000, Ordering::Relaxed);
    let root = login(&server, "root", "root's").await.unwrap();
    server
        .kv()
        .put(with_token(&root, put("a/1")))
        .await
        .unwrap();
    assert_eq!(next_message(&mut grpc).await.unwrap().events.len(), 1);
    assert!(body_contains(&mut rest, "mod_revision").await);
    next_message(&mut leaders).await.unwrap();

    let password = json!({"name": "alice", "password": "new"});
    post(&server, &root, "auth/user/changepw", password).await;
    let later_write = with_token(&root, put("a/1"));
    server.kv().put(later_write).await.unwrap();
    let login_required = (Code::Unavailable, LOGIN_REQUIRED.to_owned());
    assert_eq!(grpc_error(next_message(&mut grpc).await), login_required);
    assert_eq!(grpc_error(next_message(&mut leaders).await), login_required);
    assert!(!body_contains(&mut rest, "mod_revision").await);
    assert!(body_contains(&mut gateway, LOGIN_REQUIRED).await);

    let alice = login(&server, "alice", "new").await.unwrap();
    let (mut grpc, mut rest, mut leaders) = open_watches(&alice).await;
    post(&server, &root, "auth/user/delete", json!({"name": "alice"})).await;
    assert_eq!(next_message(&mut grpc).await.unwrap().cancel_reason, DENIED);
    assert!(!body_contains(&mut rest, "mod_revision").await);
    // Only the message is compared, because the election service does not preserve status codes.
    let (_, message) = grpc_error(next_message(&mut leaders).await);
    let (_, denied_message) = permission_denied();
    assert_eq!(message, denied_message);
    server.stop().await;
}

/// Flow control blocks the stream while Alice is deleted and created again, so the user `alice`
/// exists whenever the watch checks its permission.
#[tokio::test]
async fn slow_watch_does_not_pass_to_a_new_user_of_the_same_name() {
    let server = TestServer::start().await;
    let (root, alice) = enable_auth(&server).await;
    let endpoint = tonic::transport::Endpoint::from_shared(server.url("")).unwrap();
    let channel = endpoint.initial_stream_window_size(1024_u32).connect_lazy();
    let mut client = pb::watch_client::WatchClient::new(channel);
    let request = with_token(&alice, tokio_stream::once(create_request("a")));
    let mut stream = client.watch(request).await.unwrap().into_inner();
    assert!(next_message(&mut stream).await.unwrap().created);

    // These events exceed the stream's small flow-control window.
    for _ in 0..8 {
        let large = PutRequest {
            value: vec![0; 20_000].into(),
            ..put("a")
        };
        server.kv().put(with_token(&root, large)).await.unwrap();
    }
    for (path, body) in [
        ("auth/user/delete", json!({"name": "alice"})),
        ("auth/user/add", json!({"name": "alice", "password": "new"})),
        ("auth/user/grant", json!({"user": "alice", "role": "app"})),
    ] {
        post(&server, &root, path, body).await;
    }
    server.kv().put(with_token(&root, put("a"))).await.unwrap();

    // The last put has the value "v". It follows the deletion, so it must not be delivered.
    let mut response = next_message(&mut stream).await.unwrap();
    while !response.canceled {
        for event in response.events {
            assert_ne!(event.kv.unwrap().value, "v");
        }
        response = next_message(&mut stream).await.unwrap();
    }
    assert_eq!(response.cancel_reason, DENIED);
    server.stop().await;
}

/// Flow control holds back the streams, so they are still open when the password changes.
#[tokio::test]
async fn a_new_password_ends_a_backup_and_a_large_range() {
    let server = TestServer::start().await;
    let (root, _) = enable_auth(&server).await;
    for key in ["a", "b", "c", "d", "e", "f"] {
        let large = PutRequest {
            value: vec![0; 600_000].into(),
            ..put(key)
        };
        server.kv().put(with_token(&root, large)).await.unwrap();
    }

    let endpoint = tonic::transport::Endpoint::from_shared(server.url("")).unwrap();
    let channel = endpoint.initial_stream_window_size(1024_u32).connect_lazy();
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel.clone());
    let request = with_token(&root, pb::SnapshotRequest {});
    let backup = maintenance.snapshot(request).await.unwrap().into_inner();
    let all_keys = RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        ..Default::default()
    };
    let mut kv = pb::kv_client::KvClient::new(channel);
    let range = kv.range_stream(with_token(&root, all_keys)).await;

    let password = json!({"name": "root", "password": "new"});
    post(&server, &root, "auth/user/changepw", password).await;

    let old_token = etcd_error(Code::InvalidArgument, "revision of auth store is old");
    let backup = backup.try_for_each(async |_| Ok(()));
    assert_eq!(grpc_error(backup.await), old_token);
    let range = range.unwrap().into_inner().try_for_each(async |_| Ok(()));
    assert_eq!(grpc_error(range.await), old_token);
    server.stop().await;
}

#[tokio::test]
async fn enabling_authentication_asks_open_streams_to_log_in() {
    let server = TestServer::start().await;
    let mut with_watch = watch(&server, "ignored", &["a"]).await;
    let (requests, queue) = tokio::sync::mpsc::channel(1);
    let queue = tokio_stream::wrappers::ReceiverStream::new(queue);
    let mut without_watch = server.watch().watch(queue).await.unwrap().into_inner();

    enable_auth(&server).await;
    requests.send(create_request("a")).await.unwrap();
    for stream in [&mut with_watch, &mut without_watch] {
        assert_eq!(
            grpc_error(next_message(stream).await),
            (Code::Unavailable, LOGIN_REQUIRED.to_owned())
        );
    }
    server.stop().await;
}
