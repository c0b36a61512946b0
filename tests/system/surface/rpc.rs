//! The gRPC methods that a node serves, directly and through the JSON gateway.
//!
//! Each method is probed with a request that cannot be decoded, and therefore changes nothing. An
//! existing method rejects it as invalid, while a missing one is reported as unimplemented.

use bytes::Bytes;
use http::{Request, StatusCode};
use kv_proto::Method;
use quorate_harness::surface::Entries;
use tokio::net::TcpStream;

use super::servers::Server;

const HEALTH_METHODS: [&str; 2] = [
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/Watch",
];
/// An uncompressed gRPC frame of length 1, whose payload is not a valid protobuf message.
const INVALID_FRAME: &[u8] = &[0, 0, 0, 0, 1, 0xff];
const STATUS_UNIMPLEMENTED: &str = "12";

/// One line of text for each gRPC method that the node serves.
pub(super) async fn served_methods(node: &Server) -> Entries {
    let mut entries = Entries::new();
    for path in Method::ALL
        .iter()
        .map(|method| method.path())
        .chain(HEALTH_METHODS)
    {
        if is_method_served(node, path).await {
            entries.insert(format!("node gRPC {path}"));
        }
    }

    assert!(
        !is_method_served(node, "/etcdserverpb.KV/Missing").await,
        "any method seems to exist"
    );
    entries
}

async fn is_method_served(node: &Server, path: &str) -> bool {
    let stream = TcpStream::connect(&node.address).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    let request = Request::post(node.url(path)).header("content-type", "application/grpc");
    let mut client = client.ready().await.unwrap();
    let end_of_stream = false;
    let (response, mut body) = client
        .send_request(request.body(()).unwrap(), end_of_stream)
        .unwrap();
    let end_of_stream = true;
    body.send_data(Bytes::from_static(INVALID_FRAME), end_of_stream)
        .unwrap();

    let response = response.await.unwrap();
    // A streaming response has its status in the trailers, so a missing header also shows that the
    // method exists.
    let status = response.headers().get("grpc-status");
    response.status() == StatusCode::OK
        && status.is_none_or(|status| status != STATUS_UNIMPLEMENTED)
}

pub(super) async fn served_gateway_paths(node: &Server) -> Entries {
    let mut entries = Entries::new();
    for path in Method::ALL.iter().flat_map(|method| method.gateway_paths()) {
        for path in [format!("/v3/{path}"), format!("/v3beta/{path}")] {
            if is_path_served(node, &path).await {
                entries.insert(format!("node gateway {path}"));
            }
        }
    }

    assert!(
        !is_path_served(node, "/v3/kv/missing").await,
        "any path seems to exist"
    );
    entries
}

async fn is_path_served(node: &Server, path: &str) -> bool {
    let response = node.http.post(node.url(path)).body("invalid").send().await;
    // A stream may have begun its response before it reads a request.
    matches!(
        response.unwrap().status(),
        StatusCode::BAD_REQUEST | StatusCode::OK
    )
}
