//! An empty prefix selects all keys, although servers reject an empty key.
//!
//! `Documents` reads JSON values under a prefix, and `follow` reads and then watches a prefix.

use kv_client::Documents;
use tonic::Code;

use crate::support::{ScriptStep, ScriptedServer, client};

#[tokio::test]
async fn documents_with_an_empty_prefix_request_all_keys() {
    let server = ScriptedServer::start([]).await;
    let documents: Documents<String> = Documents::new(&client([server.endpoint()]), "");

    let after = None;
    let limit = 1;
    documents.list(after, limit).await.unwrap();
    assert_last_range_covers_all_keys(&server);

    documents.newest(limit).await.unwrap();
    assert_last_range_covers_all_keys(&server);
}

#[tokio::test]
async fn following_an_empty_prefix_requests_all_keys() {
    // This server has no watch service, so it ends the call at the range request.
    let rejection = ScriptStep::Fail(Code::InvalidArgument, "etcdserver: request is too large");
    let server = ScriptedServer::start([rejection]).await;
    let mut follow = client([server.endpoint()]).follow("");

    follow.next().await.unwrap_err();
    assert_last_range_covers_all_keys(&server);
}

#[track_caller]
fn assert_last_range_covers_all_keys(server: &ScriptedServer) {
    let range = server.ranges().pop().unwrap();
    assert_eq!(&range.key[..], b"\0");
    assert_eq!(&range.range_end[..], b"\0");
}
