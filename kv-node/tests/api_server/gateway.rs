//! etcd's JSON gateway: its requests and responses, and that they match gRPC.

use std::convert::Infallible;

use bytes::Bytes;
use futures::StreamExt;
use http_body::Frame;
use http_body_util::StreamBody;
use kv_proto::etcdserverpb as pb;
use proptest::{prelude::*, strategy::ValueTree, test_runner::TestRunner};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde_json::{Value, json};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::api_server::harness::{HttpResponse, MAX_REQUEST_BYTES, TestServer};

/// The JSON of a response, without fields that depend on the node.
fn masked_response(response: &HttpResponse) -> (u16, Value) {
    let mut json = response.json();
    mask_ids(&mut json);
    (response.status, json)
}

fn mask_ids(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            for name in ["cluster_id", "member_id", "raft_term"] {
                if let Some(value) = fields.get_mut(name) {
                    assert!(value.as_str().unwrap().parse::<u64>().unwrap() > 0);
                    *value = "_".into();
                }
            }
            fields.values_mut().for_each(mask_ids);
        }
        Value::Array(items) => items.iter_mut().for_each(mask_ids),
        _ => {}
    }
}

fn masked_header(revision: &str) -> Value {
    json!({"cluster_id": "_", "member_id": "_", "raft_term": "_", "revision": revision})
}

fn error_body(code: Code, message: &str) -> Value {
    json!({"error": message, "code": code as i32, "message": message})
}

/// The HTTP status and body of an error response.
fn error_response(status: u16, code: Code, message: &str) -> (u16, Value) {
    (status, error_body(code, message))
}

impl TestServer {
    pub(crate) async fn post(&self, path: &str, json: impl Into<reqwest::Body>) -> HttpResponse {
        self.request("POST", path, &[], json).await
    }
}

// The expected responses were recorded from etcd 3.5.1.
#[tokio::test]
async fn kv_responses_match_etcd() {
    let server = TestServer::start().await;
    // Keys and values are in base64: `Zm9v` is "foo", `YmFy` is "bar", and `YQ==` is "a". The
    // requests mix both spellings of field names, and give enums by name and by number.
    let put = server
        .post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#)
        .await;
    assert_eq!(
        masked_response(&put),
        (200, json!({"header": masked_header("3")}))
    );

    let kv = json!({"key": "Zm9v", "create_revision": "3", "mod_revision": "3", "version": "1", "value": "YmFy"});
    let expected_range = (
        200,
        json!({"header": masked_header("3"), "kvs": [kv], "count": "1"}),
    );
    for path in ["/v3/kv/range", "/v3beta/kv/range"] {
        let range = server
            .post(
                path,
                r#"{"key":"Zm9v","sortOrder":"DESCEND","sort_target":2}"#,
            )
            .await;
        assert_eq!(masked_response(&range), expected_range, "{path}");
    }

    let txn = server
        .post(
            "/v3/kv/txn",
            r#"{"compare":[{"key":"Zm9v","target":"MOD","mod_revision":"3","result":0}],
                "success":[{"request_put":{"key":"Zm9v"}},{"requestRange":{"key":"Zm9v"}},{"request_txn":{}},
                           {"request_delete_range":{"key":"YQ=="}}]}"#,
        )
        .await;
    let kv = json!({"key": "Zm9v", "create_revision": "3", "mod_revision": "4", "version": "2"});
    let inner_header = json!({"revision": "4"});
    let responses = json!([
        {"response_put": {"header": inner_header}},
        {"response_range": {"header": inner_header, "kvs": [kv], "count": "1"}},
        {"response_txn": {"header": {}, "succeeded": true}},
        {"response_delete_range": {"header": inner_header}},
    ]);
    let expected = json!({"header": masked_header("4"), "succeeded": true, "responses": responses});
    assert_eq!(masked_response(&txn), (200, expected));

    // `AA==` is a zero byte, so the range covers all keys: "foo" and the harness's "started".
    let delete = server
        .post(
            "/v3/kv/deleterange",
            r#"{"key":"AA==","range_end":"AA==","prev_kv":true}"#,
        )
        .await;
    assert_eq!(
        (delete.status, &delete.json()["deleted"]),
        (200, &json!("2"))
    );

    let compaction = server.post("/v3/kv/compaction", r#"{"revision":4}"#).await;
    assert_eq!(
        masked_response(&compaction),
        (200, json!({"header": masked_header("5")}))
    );
    let old_range = server
        .post("/v3/kv/range", r#"{"key":"Zm9v","revision":3}"#)
        .await;
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!(
        masked_response(&old_range),
        error_response(400, Code::OutOfRange, compacted)
    );
    server.stop().await;
}

#[tokio::test]
async fn invalid_requests_return_gateway_errors() {
    let server = TestServer::start().await;
    let no_key = error_response(
        400,
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    );
    // An empty body and `null` count as empty requests, and the unknown field `keyy` is ignored.
    for without_key in ["", "{}", "null", r#"{"keyy":"Zm9v"}"#] {
        assert_eq!(
            masked_response(&server.post("/v3/kv/range", without_key).await),
            no_key,
            "{without_key}"
        );
    }

    for (method, path, status, code) in [
        ("GET", "/v3/kv/range", 405, Code::Unimplemented),
        ("PUT", "/v3/watch", 405, Code::Unimplemented),
        ("POST", "/v3/kv/nosuch", 404, Code::NotFound),
        ("POST", "/v3/kv/range/", 404, Code::NotFound),
    ] {
        let response = server.request(method, path, &[], "{}").await;
        assert_eq!(
            (response.status, &response.json()["code"]),
            (status, &json!(code as i32)),
            "{path}"
        );
    }

    for (json, reason) in [
        ("{", "EOF"),
        (r#"{"key":"!!"}"#, "base64"),
        (r#"{"sort_order":"UP"}"#, "UP"),
    ] {
        let response = server.post("/v3/kv/range", json).await;
        let (status, response) = masked_response(&response);
        assert_eq!(
            (status, &response["code"]),
            (400, &json!(Code::InvalidArgument as i32))
        );
        assert!(
            response["error"].as_str().unwrap().contains(reason),
            "{response}"
        );
        assert_eq!(response["error"], response["message"]);
    }

    // `AAAA` is three zero bytes in base64.
    let put_with_size =
        |bytes: usize| format!(r#"{{"key":"Zm9v","value":"{}"}}"#, "AAAA".repeat(bytes / 3));
    let large = server
        .post("/v3/kv/put", put_with_size(MAX_REQUEST_BYTES + 1000))
        .await;
    let too_large = error_response(
        400,
        Code::InvalidArgument,
        "etcdserver: request is too large",
    );
    assert_eq!(masked_response(&large), too_large);

    let sizes_above_grpc_limit = [2 * MAX_REQUEST_BYTES, 20 * MAX_REQUEST_BYTES];
    for bytes in sizes_above_grpc_limit {
        let response = server.post("/v3/kv/put", put_with_size(bytes)).await;
        let expected = error_response(
            429,
            Code::ResourceExhausted,
            "grpc: received message larger than max",
        );
        assert_eq!(masked_response(&response), expected);
    }
    server.stop().await;
}

#[tokio::test]
async fn without_a_quorum_the_code_allows_failover() {
    let server = TestServer::start_without_quorum().await;
    let response = server.post("/v3/kv/put", r#"{"key":"Zm9v"}"#).await;
    let (status, response) = masked_response(&response);
    assert_eq!(
        (status, &response["code"]),
        (503, &json!(Code::Unavailable as i32)),
        "{response}"
    );
    server.stop().await;
}

#[tokio::test]
async fn streamed_requests_get_one_response_each() {
    let server = TestServer::start().await;
    let grant = server
        .post("/v3/lease/grant", r#"{"TTL":60,"ID":"77"}"#)
        .await;
    assert_eq!(grant.status, 200);

    // Each request gets one response, and then the stream ends. Lease 99 does not exist.
    let keepalive = server
        .post("/v3/lease/keepalive", r#"{"ID":77}{"ID":"99"}"#)
        .await;
    let responses: Vec<Value> = keepalive
        .text()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let results: Vec<_> = responses
        .iter()
        .map(|response| (&response["result"]["ID"], &response["result"]["TTL"]))
        .collect();
    assert_eq!(
        results,
        [(&json!("77"), &json!("60")), (&json!("99"), &Value::Null)]
    );

    // If the first request is malformed, the response has an error status.
    let malformed = server
        .post("/v3/watch", r#"{"create_request":{"key":"!!"}}"#)
        .await;
    assert_eq!(
        (malformed.status, &malformed.json()["code"]),
        (400, &json!(Code::InvalidArgument as i32))
    );

    // If a later request is malformed, the error is the last message of the stream.
    let url = server.url("/v3/watch");
    let (body_tx, body_rx) = tokio::sync::mpsc::channel::<&'static str>(1);
    body_tx
        .send(r#"{"create_request":{"key":"YQ=="}}"#)
        .await
        .unwrap();
    let frames = ReceiverStream::new(body_rx)
        .map(|text| Ok::<_, Infallible>(Frame::data(Bytes::from(text))));
    let body = reqwest::Body::wrap(StreamBody::new(frames));
    let mut stream = server.http.post(url).body(body).send().await.unwrap();
    let created: Value = serde_json::from_slice(&stream.chunk().await.unwrap().unwrap()).unwrap();
    assert_eq!(created["result"]["created"], true);

    body_tx
        .send(r#"{"create_request":{"key":"!!"}}"#)
        .await
        .unwrap();
    let error: Value = serde_json::from_slice(&stream.chunk().await.unwrap().unwrap()).unwrap();
    let error = &error["error"];
    assert_eq!(
        (&error["grpc_code"], &error["http_code"]),
        (&json!(Code::InvalidArgument as i32), &json!(400))
    );
    assert_eq!(error["http_status"], "Bad Request");
    assert_eq!(stream.chunk().await.unwrap(), None);
    server.stop().await;
}

/// The number of random transactions that are sent over both JSON and gRPC.
const CASES: usize = 200;

/// Requests that change nothing: transactions that only read or are rejected. The numbers for enums
/// include invalid ones on both sides of the valid range.
fn read_only_txns() -> impl Strategy<Value = pb::TxnRequest> {
    let key = || prop_oneof![Just(""), Just("a"), Just("b"), Just("c"), Just("\0")];
    let (revisions, limits) = (0i64..8, 0i64..3);
    let (sort_orders, sort_targets) = (-1i32..6, -1i32..6);
    let range = (
        key(),
        key(),
        any::<bool>(),
        revisions,
        limits,
        sort_orders,
        sort_targets,
    )
        .prop_map(|(key, end, serializable, revision, limit, order, target)| {
            pb::RangeRequest {
                key: key.into(),
                range_end: end.into(),
                serializable,
                revision,
                limit,
                sort_order: order,
                sort_target: target,
                ..Default::default()
            }
        });

    let (results, targets, operands) = (-1i32..5, -1i32..6, 0i64..6);
    let compare = (key(), results, targets, operands).prop_map(|(key, result, target, operand)| {
        pb::Compare {
            key: key.into(),
            result,
            target,
            target_union: Some(pb::compare::TargetUnion::ModRevision(operand)),
            ..Default::default()
        }
    });

    let op = prop_oneof![
        9 => range.prop_map(pb::request_op::Request::RequestRange).prop_map(Some),
        1 => Just(None),
    ];
    let ops = || {
        let op = op.clone().prop_map(|request| pb::RequestOp { request });
        proptest::collection::vec(op, 0..3)
    };

    (proptest::collection::vec(compare, 0..2), ops(), ops()).prop_map(
        |(compare, success, failure)| pb::TxnRequest {
            compare,
            success,
            failure,
        },
    )
}

fn to_json(pool: &DescriptorPool, name: &str, message: &impl Message) -> Value {
    let descriptor = pool
        .get_message_by_name(&format!("etcdserverpb.{name}"))
        .unwrap();
    let mut dynamic = DynamicMessage::new(descriptor);
    dynamic.transcode_from(message).unwrap();
    let options = SerializeOptions::new().use_proto_field_name(true);
    dynamic
        .serialize_with_options(serde_json::value::Serializer, &options)
        .unwrap()
}

/// Whether the gateway should succeed, and the JSON that it should return, derived from the
/// response over gRPC.
fn expected_response(response: Result<Value, tonic::Status>) -> (bool, Value) {
    match response {
        Ok(json) => (true, json),
        Err(status) => (false, error_body(status.code(), status.message())),
    }
}

#[tokio::test]
async fn json_and_grpc_return_the_same_responses() {
    let server = TestServer::start().await;
    // The keys a, b, a and c, in base64. `a` is written twice, so that the versions differ.
    for key in ["YQ==", "Yg==", "YQ==", "Yw=="] {
        let request = json!({"key": key});
        assert_eq!(
            server.post("/v3/kv/put", request.to_string()).await.status,
            200
        );
    }

    let pool = DescriptorPool::decode(kv_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut runner = TestRunner::deterministic();
    let requests = read_only_txns();
    let mut kv = server.kv();
    let mut rejections = 0;

    for _ in 0..CASES {
        let txn = requests.new_tree(&mut runner).unwrap().current();
        let text = to_json(&pool, "TxnRequest", &txn).to_string();
        let json = server.post("/v3/kv/txn", text).await;
        let grpc = kv
            .txn(txn.clone())
            .await
            .map(|response| to_json(&pool, "TxnResponse", response.get_ref()));
        if grpc.is_err() {
            rejections += 1;
        }
        assert_eq!(
            (json.status == 200, json.json()),
            expected_response(grpc),
            "{txn:?}"
        );

        // Also compare each range of the success branch as a request of its own.
        let ranges = txn.success.iter().filter_map(|op| op.request.clone());
        for op in ranges {
            let pb::request_op::Request::RequestRange(range) = op else {
                continue;
            };
            let text = to_json(&pool, "RangeRequest", &range).to_string();
            let json = server.post("/v3/kv/range", text).await;
            let grpc = kv.range(range.clone()).await;
            let grpc = grpc.map(|response| to_json(&pool, "RangeResponse", response.get_ref()));
            assert_eq!(
                (json.status == 200, json.json()),
                expected_response(grpc),
                "{range:?}"
            );
        }
    }

    // The random requests must include enough valid and enough invalid ones.
    assert!((20..CASES - 20).contains(&rejections), "{rejections}");
    server.stop().await;
}
