//! Requests that web pages of other origins make a browser send, to every port and in every
//! protocol.

use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use prost::Message;

use crate::api_server::harness::TestServer;

const FOREIGN_ORIGIN: (&str, &str) = ("origin", "http://evil.example");
/// A content type that a page may send without a preflight request.
const TEXT_PLAIN: (&str, &str) = ("content-type", "text/plain");

/// A malicious request: deletes all keys.
fn delete_all_request() -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn cross_origin_requests_are_rejected() {
    let server = TestServer::start().await;
    let put = PutRequest {
        key: "precious".into(),
        ..Default::default()
    };
    server.kv().put(put).await.unwrap();

    let json_body = r#"{"key": "AA==", "range_end": "AA=="}"#;
    // The same request, which deletes all keys, as gRPC over HTTP/1.1.
    // A frame begins with a compression flag and a big-endian length of four bytes.
    let header_bytes = 5;
    let mut grpc_frame = vec![0; header_bytes];
    delete_all_request().encode(&mut grpc_frame).unwrap();
    grpc_frame[header_bytes - 1] = u8::try_from(grpc_frame.len() - header_bytes).unwrap();

    let dns_rebinding = [
        ("host", "evil.example"),
        ("origin", "http://evil.example"),
        TEXT_PLAIN,
    ];
    for (headers, status, error) in [
        (&[FOREIGN_ORIGIN, TEXT_PLAIN][..], 403, "another_origin"),
        (
            &[("sec-fetch-site", "same-site"), TEXT_PLAIN],
            403,
            "another_origin",
        ),
        (&dns_rebinding, 421, "unknown_host"),
    ] {
        for (path, body) in [
            ("/v3/kv/deleterange", json_body.as_bytes()),
            ("/etcdserverpb.KV/DeleteRange", &grpc_frame),
        ] {
            let response = server.request("POST", path, headers, body.to_vec()).await;
            assert_eq!(
                response.status_and_error(),
                (status, error.into()),
                "{path} {headers:?}"
            );
        }
        let response = server
            .request("DELETE", "/v1/kv/precious", headers, "")
            .await;
        assert_eq!(response.status, status, "{headers:?}");
    }

    let remaining = server
        .kv()
        .range(RangeRequest {
            key: "precious".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    assert_eq!(remaining.into_inner().count, 1);

    // The peer port rejects such requests too. `look-again` asks a node to recheck its membership.
    let peer_url = &server.node.members()[0].peer_urls[0];
    let request = server.http.post(format!("{peer_url}/quorate/look-again"));
    let (header_name, header_value) = FOREIGN_ORIGIN;
    let rejected = request
        .header(header_name, header_value)
        .send()
        .await
        .unwrap();
    assert_eq!(rejected.status(), 403);

    // Clients other than browsers send no such headers and are not restricted, whatever the content
    // type of the body.
    let response = server
        .request("POST", "/v3/kv/deleterange", &[TEXT_PLAIN], json_body)
        .await;
    assert_eq!(response.status, 200, "{response:?}");
    server.stop().await;
}
