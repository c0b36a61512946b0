//! Large reads wait until there is memory for their responses.
//!
//! Reads of single values and of lists wait in separate queues, called *lanes*. An `Attacker` is a
//! raw HTTP/2 client that can leave responses unread, and `grpc_frame` adds gRPC's length prefix to
//! a message.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select_all};
use h2::{Reason, RecvStream, client::SendRequest};
use http::Method;
use kv_client::{Client, Config};
use kv_proto::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op,
};
use quorate_harness::{Attacker, Cluster, Launcher, eventually_within, grpc_frame, http_client};
use tokio::{net::TcpStream, time::timeout};

use super::{NO_METADATA, RANGE, assert_served, put_of_size};

const TXN: &str = "/etcdserverpb.KV/Txn";
const WAITING_METRIC: &str = "quorate_requests_waiting_for_memory";
/// Memory for reads, in bytes. Two single-value responses fill their lane, and two responses with
/// all values fill the lane for lists.
const READ_MEMORY_BYTES: usize = 2_000_000;
/// An HTTP/2 flow control window that no response in these tests can fill.
const LARGE_WINDOW_BYTES: u32 = 1 << 30;
const VALUE_BYTES: usize = 800_000;
const VALUE_COUNT: usize = 3;
const LIST_BYTES: usize = VALUE_COUNT * VALUE_BYTES;
/// No longer than the node's `--request-timeout`, which would end a stuck read and so hide it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A node with little memory for reads.
struct TestNode {
    address: String,
    client: Client,
    _cluster: Cluster,
}

impl TestNode {
    async fn start(memory_bytes: usize) -> TestNode {
        let cluster = Launcher::new(1)
            .environment([(
                "QUORATE_READ_MEMORY_BYTES".to_owned(),
                memory_bytes.to_string(),
            )])
            .flags(["--request-timeout=60000"])
            .start()
            .await;

        let mut config = Config::new(cluster.urls());
        config.request_timeout = REQUEST_TIMEOUT;
        let client = Client::new(config).unwrap();
        client.put(put_of_size("first", 1)).await.unwrap();

        let node = TestNode {
            address: cluster.addresses(),
            client,
            _cluster: cluster,
        };
        node.put_large_values().await;
        node
    }

    async fn put_large_values(&self) {
        for number in 0..VALUE_COUNT {
            let value = put_of_size(&format!("big/{number}"), VALUE_BYTES);
            self.client.put(value).await.unwrap();
        }
    }

    /// Opens an HTTP/2 connection that accepts at most `window_bytes` of each unread response.
    async fn connect(&self, window_bytes: u32) -> SendRequest<Bytes> {
        let stream = TcpStream::connect(&self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(window_bytes)
            .initial_connection_window_size(LARGE_WINDOW_BYTES);
        let (sender, connection) = builder.handshake(stream).await.unwrap();
        tokio::spawn(connection);
        sender
    }

    /// The sum of the metrics whose lines contain this text.
    async fn sum_metrics(&self, text: &str) -> f64 {
        let http = http_client();
        let page = http.get(format!("http://{}/metrics", self.address)).send();
        let page = page.await.unwrap().text().await.unwrap();
        let lines = page
            .lines()
            .filter(|line| line.contains(text) && !line.starts_with('#'));
        let values = lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
        values.reduce(|sum, value| sum + value).unwrap()
    }

    async fn wait_for_queue_length(&self, description: &str, condition: impl Fn(f64) -> bool) {
        eventually_within(description, REQUEST_TIMEOUT, || async {
            let waiting = self.sum_metrics(WAITING_METRIC).await;
            if condition(waiting) {
                Ok(())
            } else {
                Err(format!("{waiting} wait"))
            }
        })
        .await;
    }
}

/// A request with a large response.
struct LargeRead {
    path: &'static str,
    headers: Vec<(&'static str, &'static str)>,
    body: Bytes,
    /// The size of the values in the response.
    expected_bytes: usize,
}

impl LargeRead {
    fn grpc(path: &'static str, message: &impl prost::Message) -> LargeRead {
        LargeRead {
            headers: vec![("content-type", "application/grpc"), ("te", "trailers")],
            body: grpc_frame(message),
            ..LargeRead::http(path, "")
        }
    }

    fn http(path: &'static str, body: &'static str) -> LargeRead {
        LargeRead {
            path,
            headers: Vec::new(),
            body: body.into(),
            expected_bytes: LIST_BYTES,
        }
    }

    /// Sends the request, and waits for the headers of the response.
    async fn send(&self, connection: &SendRequest<Bytes>) -> RecvStream {
        let method = if self.body.is_empty() {
            Method::GET
        } else {
            Method::POST
        };
        let mut request = http::Request::builder()
            .method(method)
            .uri(format!("http://127.0.0.1{}", self.path));
        for (name, value) in &self.headers {
            request = request.header(*name, *value);
        }

        let mut connection = connection.clone().ready().await.unwrap();
        let end_of_stream = false;
        let (response, mut upload) = connection
            .send_request(request.body(()).unwrap(), end_of_stream)
            .unwrap();
        let end_of_stream = true;
        upload.send_data(self.body.clone(), end_of_stream).unwrap();

        let response = timeout(REQUEST_TIMEOUT, response)
            .await
            .expect(self.path)
            .unwrap();
        let has_failed = response.status() != 200 || response.headers().contains_key("grpc-status");
        assert!(!has_failed, "{}: {response:?}", self.path);
        response.into_body()
    }

    /// Sends the request on a new connection, and checks that all values arrive.
    async fn assert_succeeds(&self, node: &TestNode) {
        let mut body = self.send(&node.connect(LARGE_WINDOW_BYTES).await).await;
        let mut bytes = 0;
        while let Some(data) = body.data().await {
            bytes += data.expect(self.path).len();
        }

        assert!(bytes >= self.expected_bytes, "{}: {bytes} bytes", self.path);
        if let Some(trailers) = body.trailers().await.unwrap() {
            assert_eq!(trailers["grpc-status"], "0", "{}", self.path);
        }
    }
}

/// A range over all keys with the prefix `big/`.
fn list_request() -> RangeRequest {
    RangeRequest {
        key: "big/".into(),
        range_end: "big0".into(),
        ..Default::default()
    }
}

fn txn_request(ops: Vec<Op>) -> TxnRequest {
    TxnRequest {
        success: ops
            .into_iter()
            .map(|op| RequestOp { request: Some(op) })
            .collect(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_that_exceed_the_memory_together_all_succeed_at_the_first_attempt() {
    let memory_bytes = 16_000_000;
    let node = TestNode::start(memory_bytes).await;
    let read = LargeRead::grpc(RANGE, &list_request());
    join_all((0..30).map(|_| read.assert_succeeds(&node))).await;
    let successful_ranges = node
        .sum_metrics(r#"grpc_code="OK",grpc_method="Range","#)
        .await;
    assert_eq!(
        (successful_ranges, node.sum_metrics(WAITING_METRIC).await),
        (30.0, 0.0)
    );
}

/// Sends `read` three times. The first two responses are not read and take all memory, so the node
/// must abort one of them to serve the third.
async fn assert_evicts_unread_response(read: LargeRead, window_bytes: u32) {
    let node = TestNode::start(READ_MEMORY_BYTES).await;
    let stalled_client = node.connect(window_bytes).await;
    let mut unread = Vec::new();
    for _ in 0..2 {
        unread.push(read.send(&stalled_client).await);
        // The request has deleted the values that the next one must return.
        if read.path.ends_with("DeleteRange") {
            node.put_large_values().await;
        }
    }

    read.assert_succeeds(&node).await;
    let resets = unread
        .into_iter()
        .map(|body| Box::pin(wait_for_reset(body)));
    let (reason, ..) = timeout(REQUEST_TIMEOUT, select_all(resets))
        .await
        .expect(read.path);
    assert_eq!(reason, Some(Reason::CANCEL), "{}", read.path);
}

/// Waits until a response is aborted, without reopening its flow control window. Returns the reason
/// of the HTTP/2 reset, or `None` if the response ends in another way.
async fn wait_for_reset(mut body: RecvStream) -> Option<Reason> {
    loop {
        if let Err(error) = body.data().await? {
            return error.reason();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_large_read_waits_for_memory_and_is_evicted_when_unread() {
    let delete = DeleteRangeRequest {
        key: list_request().key,
        range_end: list_request().range_end,
        prev_kv: true,
    };
    // With a `grpc-encoding` header, a request bypasses the node's fast path for the KV service.
    let mut through_tonic = LargeRead::grpc(RANGE, &list_request());
    through_tonic.headers.push(("grpc-encoding", "identity"));
    let small_window_bytes = 1000;
    let reads = [
        (LargeRead::grpc(RANGE, &list_request()), small_window_bytes),
        // With a window of 0, the node cannot send even the first byte.
        (through_tonic, 0),
        (
            LargeRead::grpc("/etcdserverpb.KV/RangeStream", &list_request()),
            small_window_bytes,
        ),
        (
            LargeRead::grpc(TXN, &txn_request(vec![Op::RequestRange(list_request())])),
            small_window_bytes,
        ),
        (
            LargeRead::grpc(
                TXN,
                &txn_request(vec![
                    Op::RequestPut(put_of_size("other", 1)),
                    Op::RequestRange(list_request()),
                ]),
            ),
            small_window_bytes,
        ),
        (
            LargeRead::grpc("/etcdserverpb.KV/DeleteRange", &delete),
            small_window_bytes,
        ),
        (
            LargeRead::http(
                "/v3/kv/range",
                // The range from `big/` to `big0`, in base64.
                r#"{"key":"YmlnLw==","range_end":"YmlnMA=="}"#,
            ),
            small_window_bytes,
        ),
        (
            LargeRead::http("/v1/kv/?prefix=big/", ""),
            small_window_bytes,
        ),
        (
            LargeRead {
                expected_bytes: VALUE_BYTES,
                ..LargeRead::http("/v1/kv/big/1", "")
            },
            small_window_bytes,
        ),
    ];

    join_all(reads.map(|(read, window_bytes)| assert_evicts_unread_response(read, window_bytes)))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_never_reads_its_lists_does_not_block_others() {
    let node = TestNode::start(READ_MEMORY_BYTES).await;
    let mut stalled_client = Attacker::connect(&node.address).await;
    let mut unread = Vec::new();
    // Two unread lists fill their lane, and are evicted after two seconds. At that rate, a
    // request that queued behind all of these would time out.
    for _ in 0..500 {
        let mut call = stalled_client
            .call(RANGE, grpc_frame(&list_request()), NO_METADATA)
            .await;
        call.end();
        unread.push(call);
    }
    node.wait_for_queue_length("lists wait", |waiting| waiting > 400.0)
        .await;

    assert_served(&node.client, "while lists wait").await;
    let single_key = RangeRequest {
        key: "big/1".into(),
        ..Default::default()
    };
    assert_eq!(
        node.client.range(single_key).await.unwrap().kvs[0]
            .value
            .len(),
        VALUE_BYTES
    );
    LargeRead::grpc(RANGE, &list_request())
        .assert_succeeds(&node)
        .await;

    // A list that cannot get memory within its timeout of 50 ms fails with RESOURCE_EXHAUSTED (8).
    let mut short_timeout_call = stalled_client
        .call(
            RANGE,
            grpc_frame(&list_request()),
            &[("grpc-timeout", "50m")],
        )
        .await;
    short_timeout_call.end();
    let (grpc_status, _) = short_timeout_call.wait_for_status_or_data().await;
    assert_eq!(grpc_status, "8 etcdserver:%20too%20many%20requests");
    assert!(
        node.sum_metrics(WAITING_METRIC).await > 0.0,
        "the others did not have to wait for all of them"
    );

    for call in unread {
        call.cancel();
    }
    node.wait_for_queue_length("cancelled calls leave", |waiting| waiting == 0.0)
        .await;
}
