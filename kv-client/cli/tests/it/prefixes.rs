//! An empty prefix selects all keys, although servers reject an empty key.
//!
//! `Documents` reads JSON values under a prefix, and `follow` reads and then watches a prefix.

use kv_client::Documents;
use tonic::Code;

use crate::support::{ScriptStep, ScriptedServer, client_of_endpoints};

#[tokio::test]
async fn documents_with_an_empty_prefix_request_all_keys() {
    let server = ScriptedServer::start([]).await;
    let documents: Documents<String> =
        Documents::new(&client_of_endpoints([server.endpoint()]), "");

    let start_after_id = None;
    let limit = 1;
    documents.list(start_after_id, limit).await.unwrap();
    assert_last_range_covers_all_keys(&server);

    documents.newest(limit).await.unwrap();
    assert_last_range_covers_all_keys(&server);
}

#[tokio::test]
async fn following_an_empty_prefix_requests_all_keys() {
    // The server has no watch service, so it rejects the range request before a watch can start.
    let rejection = ScriptStep::Fail(Code::InvalidArgument, "etcdserver: request is too large");
    let server = ScriptedServer::start([rejection]).await;
    let mut follow = client_of_endpoints([server.endpoint()]).follow("");

    follow.next().await.unwrap_err();
    assert_last_range_covers_all_keys(&server);
}

#[track_caller]
fn assert_last_range_covers_all_keys(server: &ScriptedServer) {
    let range = server.range_requests().pop().unwrap();
    // In etcd, `\0` as both the key and the range end selects all keys.
    assert_eq!(&range.key[..], b"\0");
    assert_eq!(&range.range_end[..], b"\0");
}
