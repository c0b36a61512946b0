//! More concurrent writes than a node proposes at a time.

use futures::future::join_all;
use kv_proto::etcdserverpb::PutRequest;

use super::harness::TestServer;

#[tokio::test]
async fn burst_of_large_writes_waits_instead_of_failing() {
    let server = TestServer::start().await;
    // A node proposes about 12 MiB at a time, so half of these writes have to wait.
    let puts = (0..24).map(|number| {
        let mut kv = server.kv();
        let request = PutRequest {
            key: format!("burst/{number}").into(),
            value: vec![b'x'; 1 << 20].into(),
            ..PutRequest::default()
        };
        async move { kv.put(request).await }
    });

    for result in join_all(puts).await {
        result.unwrap();
    }
    server.stop().await;
}
