//! The JSON gateway over WebSockets.

use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{SinkExt, StreamExt};
use quorate_oracle::Etcd;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Error, Message, client::IntoClientRequest, protocol::frame::coding::CloseCode},
};

use crate::api_server::harness::{MAX_REQUEST_BYTES, TestServer};
use crate::common::TEST_TIMEOUT;

/// Watches the key `a`, which is `YQ==` in base64.
const WATCH_REQUEST: &str = r#"{"create_request": {"key": "YQ=="}}"#;

struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    /// Opens a socket, or returns the status of the refusal.
    async fn try_open(
        address: &str,
        path: &str,
        headers: &[(&'static str, &str)],
    ) -> Result<Socket, u16> {
        let mut request = format!("ws://{address}{path}")
            .into_client_request()
            .unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }

        match client_async(request, TcpStream::connect(address).await.unwrap()).await {
            Ok((socket, _)) => Ok(Socket(socket)),
            Err(Error::Http(response)) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    async fn open(address: &str, path: &str) -> Socket {
        Socket::try_open(address, path, &[]).await.unwrap()
    }

    async fn send(&mut self, message: impl Into<Message>) {
        self.0.send(message.into()).await.unwrap();
    }

    async fn next(&mut self) -> Message {
        let message = tokio::time::timeout(TEST_TIMEOUT, self.0.next()).await;
        message.expect("in time").expect("not the end").unwrap()
    }

    /// The next response, without its header.
    async fn next_response(&mut self) -> Value {
        let Message::Text(text) = self.next().await else {
            panic!("expected text");
        };
        assert!(text.ends_with('}'), "{text:?}");
        let mut response: Value = serde_json::from_str(&text).unwrap();
        if let Some(Value::Object(result)) = response.get_mut("result") {
            result.remove("header");
        }
        response
    }

    async fn request(&mut self, message: impl Into<Message>) -> Value {
        self.send(message).await;
        self.next_response().await
    }

    async fn expect_close(&mut self) -> CloseCode {
        match self.next().await {
            Message::Close(Some(frame)) => frame.code,
            other => panic!("{other:?}"),
        }
    }
}

async fn post(address: &str, path: &str, request: Value) -> Value {
    let post = reqwest::Client::new().post(format!("http://{address}/v3/{path}"));
    let response = post.json(&request).send().await.unwrap();
    response.error_for_status().unwrap().json().await.unwrap()
}

async fn assert_watch_and_keepalive_streams(address: &str) {
    let created = |id: &str| json!({"result": {"watch_id": id, "created": true}});
    // The gateway ignores `?method=`.
    let mut watch = Socket::open(address, "/v3beta/watch?method=DELETE").await;
    assert_eq!(
        watch.request(WATCH_REQUEST).await,
        json!({"result": {"created": true}})
    );

    // The event is larger than 32 KiB, so the node sends it in several WebSocket frames.
    let value = BASE64_STANDARD.encode([b'v'; 40_000]);
    let put = post(address, "kv/put", json!({"key": "YQ==", "value": value})).await;
    let revision = &put["header"]["revision"];
    let kv = json!({"key": "YQ==", "create_revision": revision, "mod_revision": revision, "version": "1", "value": value});
    assert_eq!(
        watch.next_response().await,
        json!({"result": {"events": [{"kv": kv}]}})
    );

    // One message can contain two requests, and one request can span two messages.
    assert_eq!(
        watch.request(WATCH_REQUEST.repeat(2).into_bytes()).await,
        created("1")
    );
    assert_eq!(watch.next_response().await, created("2"));

    let (first_half, second_half) = WATCH_REQUEST.split_once(' ').unwrap();
    watch.send(first_half).await;
    assert_eq!(watch.request(second_half).await, created("3"));

    let canceled = json!({"result": {"watch_id": "1", "canceled": true}});
    assert_eq!(
        watch
            .request(r#"{"cancel_request": {"watch_id": 1}}"#)
            .await,
        canceled
    );

    watch.send(Message::Ping("there?".into())).await;
    assert_eq!(watch.next().await, Message::Pong("there?".into()));
    watch.send(Message::Close(None)).await;
    assert!(watch.next().await.is_close());

    // Lease 7 is renewed. Lease 8 does not exist, so its response has no TTL.
    post(address, "lease/grant", json!({"ID": 7, "TTL": 600})).await;
    let mut lease = Socket::open(address, "/v3/lease/keepalive").await;
    assert_eq!(
        lease.request(r#"{"ID": 7}"#).await,
        json!({"result": {"ID": "7", "TTL": "600"}})
    );
    assert_eq!(
        lease.request(r#"{"ID": 8}"#).await,
        json!({"result": {"ID": "8"}})
    );
}

#[tokio::test]
async fn streams_work_as_in_etcd() {
    if let Some(etcd) = Etcd::start().await {
        assert_watch_and_keepalive_streams(&etcd.address).await;
    }
    let server = TestServer::start().await;
    assert_watch_and_keepalive_streams(&server.address).await;
    server.stop().await;
}

/// As in etcd 3.5.30. etcd 3.5.1 waits for the end of the request, which a socket cannot signal.
#[tokio::test]
async fn a_single_request_gets_the_response_of_a_post() {
    let server = TestServer::start().await;
    server.post("/v3/kv/put", r#"{"key": "YQ=="}"#).await;
    for request in [r#"{"key": "YQ=="}"#, "{}", r#"{"key": 1}"#] {
        let mut socket = Socket::open(&server.address, "/v3/kv/range").await;
        assert_eq!(
            socket.request(request).await,
            server.post("/v3/kv/range", request).await.json()
        );
        assert_eq!(socket.expect_close().await, CloseCode::Normal);
    }
    server.stop().await;
}

#[tokio::test]
async fn the_token_is_in_the_subprotocols_or_a_cookie() {
    let server = TestServer::start().await;
    let address = &server.address;
    let root = json!({"name": "root", "password": "secret"});
    post(address, "auth/user/add", root.clone()).await;
    post(address, "auth/role/add", json!({"name": "root"})).await;
    post(
        address,
        "auth/user/grant",
        json!({"user": "root", "role": "root"}),
    )
    .await;
    post(address, "auth/enable", json!({})).await;
    let token = post(address, "auth/authenticate", root).await;
    let token = token["token"].as_str().unwrap();

    for (name, value, expected_error) in [
        ("sec-websocket-protocol", format!("Bearer, {token}"), ""),
        ("sec-websocket-protocol", format!("Bearer,{token}"), ""),
        ("cookie", format!("csrf_token=1; token={token}"), ""),
        ("authorization", token.to_owned(), ""),
        ("cookie", "token=wrong".to_owned(), "invalid auth token"),
        ("cookie", format!("other={token}"), "user name is empty"),
    ] {
        let mut watch = Socket::try_open(address, "/v3/watch", &[(name, &value)])
            .await
            .unwrap();
        let response = watch.request(WATCH_REQUEST).await;
        assert_eq!(response["result"]["created"], true);
        let reason = response["result"]["cancel_reason"]
            .as_str()
            .unwrap_or_default();
        // The message follows prefixes such as `etcdserver: `. The reason is empty on success.
        assert_eq!(
            reason.rsplit(": ").next(),
            Some(expected_error),
            "{name}: {value}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn sockets_enforce_origin_and_size_limits_and_close_on_shutdown() {
    let server = TestServer::start().await;
    let address = &server.address;
    let same_origin = format!("http://{address}");
    let dns_rebinding = [("host", "evil.example"), ("origin", "http://evil.example")];
    for (path, headers, rejection_status) in [
        ("/v3/watch", &[("origin", same_origin.as_str())][..], None),
        ("/v3/watch", &[("origin", "http://evil.example")], Some(403)),
        ("/v3/watch", &dns_rebinding, Some(421)),
        ("/v3/watch", &[("sec-websocket-version", "8")], Some(400)),
        ("/v3/nothing", &[], Some(404)),
    ] {
        assert_eq!(
            Socket::try_open(address, path, headers).await.err(),
            rejection_status,
            "{headers:?}"
        );
    }

    // A message may have twice the size limit of gRPC messages, which is `MAX_REQUEST_BYTES` plus
    // 512 KiB. This one is larger.
    let mut large = Socket::open(address, "/v3/kv/put").await;
    large
        .send(" ".repeat(2 * MAX_REQUEST_BYTES + (2 << 20)))
        .await;
    assert_eq!(large.expect_close().await, CloseCode::Size);

    // Between messages, the node buffers at most 32 KiB of an incomplete JSON request. This one
    // is an opening brace followed by spaces.
    let mut incomplete = Socket::open(address, "/v3/watch").await;
    let rejection = incomplete
        .request(format!("{{{}", " ".repeat(40_000)))
        .await;
    assert_eq!(
        rejection["message"],
        "grpc: received message larger than max"
    );

    // A node that stops sends an error, and then closes the socket normally.
    let mut watch = Socket::open(address, "/v3/watch").await;
    watch.request(WATCH_REQUEST).await;
    let expect_shutdown_error = async move {
        assert_eq!(watch.next_response().await["error"]["http_code"], 503);
        assert_eq!(watch.expect_close().await, CloseCode::Normal);
    };
    tokio::join!(server.stop(), expect_shutdown_error);
}
