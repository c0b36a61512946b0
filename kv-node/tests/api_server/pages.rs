//! Requests that web pages of other origins make a browser send, to every port and in every
//! protocol.

use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use prost::Message;

use crate::api_server::harness::Server;

const EVIL: (&str, &str) = ("origin", "http://evil.example");
/// A content type that a page may send without a preflight request.
const PLAIN: (&str, &str) = ("content-type", "text/plain");

/// A malicious request: deletes all keys.
fn everything() -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_page_from_elsewhere_changes_nothing() {
    let server = Server::start().await;
    let put = PutRequest {
        key: "precious".into(),
        ..Default::default()
    };
    server.kv().put(put).await.unwrap();
    let all = r#"{"key": "AA==", "range_end": "AA=="}"#;
    // Repeat the request as gRPC over HTTP/1.1.
    let mut grpc = vec![0; 5];
    everything().encode(&mut grpc).unwrap();
    grpc[4] = u8::try_from(grpc.len() - 5).unwrap();
    let rebound = [
        ("host", "evil.example"),
        ("origin", "http://evil.example"),
        PLAIN,
    ];
    for (headers, status, error) in [
        (&[EVIL, PLAIN][..], 403, "another_origin"),
        (
            &[("sec-fetch-site", "same-site"), PLAIN],
            403,
            "another_origin",
        ),
        (&rebound, 421, "unknown_host"),
    ] {
        for (path, body) in [
            ("/v3/kv/deleterange", all.as_bytes()),
            ("/etcdserverpb.KV/DeleteRange", &grpc),
        ] {
            let answer = server.ask("POST", path, headers, body.to_vec()).await;
            assert_eq!(
                answer.problem(),
                (status, error.into()),
                "{path} {headers:?}"
            );
        }
        let answer = server.ask("DELETE", "/v1/kv/precious", headers, "").await;
        assert_eq!(answer.status, status, "{headers:?}");
    }
    let found = server
        .kv()
        .range(RangeRequest {
            key: "precious".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    assert_eq!(found.into_inner().count, 1);

    let peers = &server.node.members()[0].peer_urls[0];
    let asked = server.http.post(format!("{peers}/quorate/look-again"));
    let refused = asked.header(EVIL.0, EVIL.1).send().await.unwrap();
    assert_eq!(refused.status(), 403);

    // Other clients send no such headers and are not restricted, whatever the content type of the
    // body.
    let answer = server
        .ask("POST", "/v3/kv/deleterange", &[PLAIN], all)
        .await;
    assert_eq!(answer.status, 200, "{answer:?}");
    server.stop().await;
}
