//! Watches on all nodes of a cluster, while the leader changes and history is compacted.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::etcdserverpb::{
    CompactionRequest, PutRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    kv_client::KvClient, watch_request::RequestUnion,
};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, transport::Channel};

use crate::api_server::harness::TestServer;
use crate::common::TEST_TIMEOUT;

/// The key of the last put. A watcher stops when it sees it.
const LAST_KEY: &[u8] = b"end";
/// The revision of the first write to a new cluster.
const FIRST_WRITE_REVISION: i64 = 2;

/// The revision, key and value of an event.
type ReceivedEvent = (i64, Bytes, Bytes);
/// The events that a watch has received, and the error that ended it, if any.
type WatchOutcome = (Vec<ReceivedEvent>, Option<Status>);

/// Watches all keys from a revision on, until the last put or an error.
async fn spawn_watcher(server: &TestServer, start_revision: i64) -> JoinHandle<WatchOutcome> {
    let (requests, queue) = mpsc::channel(1);
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    requests.send(create).await.unwrap();

    let mut responses = server
        .watch()
        .watch(ReceiverStream::new(queue))
        .await
        .unwrap()
        .into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);

    tokio::spawn(async move {
        // Keeps the request stream open.
        let _requests = requests;
        let mut received = Vec::new();
        loop {
            let response: WatchResponse = match responses.message().await {
                Ok(response) => response.unwrap(),
                Err(status) => return (received, Some(status)),
            };
            assert!(!response.canceled, "{response:?}");
            for event in response.events {
                let kv = event.kv.unwrap();
                assert!(kv.mod_revision <= response.header.as_ref().unwrap().revision);
                received.push((kv.mod_revision, kv.key, kv.value));
            }
            if received.last().is_some_and(|(_, key, _)| key == LAST_KEY) {
                return (received, None);
            }
        }
    })
}

/// Retries a put until it succeeds, and returns the revision.
async fn put(kv: &mut KvClient<Channel>, key: &'static [u8], value: String) -> i64 {
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    loop {
        match kv.put(put.clone()).await {
            Ok(response) => return response.into_inner().header.unwrap().revision,
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_on_all_nodes_agree_while_the_leader_changes() {
    let mut servers = Box::pin(TestServer::start_three()).await;
    let mut watchers = Vec::new();
    for server in &servers {
        watchers.push(spawn_watcher(server, FIRST_WRITE_REVISION).await);
    }

    let leader_index = servers.iter().position(TestServer::is_leader).unwrap();
    let leader = servers.swap_remove(leader_index);
    let leader_watcher = watchers.swap_remove(leader_index);

    // Write through a follower, before and while the leader stops. Record each value by revision.
    let mut kv = servers[0].kv();
    let mut acknowledged = BTreeMap::new();
    for n in 0..60 {
        acknowledged.insert(put(&mut kv, b"a", n.to_string()).await, n.to_string());
    }

    let stopping = tokio::spawn(leader.stop());
    for n in 60..120 {
        acknowledged.insert(put(&mut kv, b"a", n.to_string()).await, n.to_string());
    }
    stopping.await.unwrap();

    // A late watcher starts at the oldest revision that the compaction leaves, and must get the
    // same events from there on. The write of `LAST_KEY` ends the watchers.
    let compact_revision = *acknowledged.keys().last().unwrap() - 20;
    kv.compact(CompactionRequest {
        revision: compact_revision,
        physical: true,
    })
    .await
    .unwrap();
    let late_watcher = spawn_watcher(&servers[1], compact_revision).await;
    let last_revision = put(&mut kv, LAST_KEY, String::new()).await;

    let mut received = Vec::new();
    for watcher in watchers {
        let (events, error) = tokio::time::timeout(TEST_TIMEOUT, watcher)
            .await
            .unwrap()
            .unwrap();
        assert!(error.is_none(), "{error:?}");
        received.push(events);
    }

    // Both remaining nodes have delivered the same events.
    let events = &received[0];
    assert_eq!(events, &received[1]);
    assert!(
        events
            .iter()
            .map(|(revision, ..)| *revision)
            .eq(FIRST_WRITE_REVISION..=last_revision),
        "each revision once"
    );
    for (revision, _, value) in events {
        if let Some(acknowledged_value) = acknowledged.remove(revision) {
            assert_eq!(*value, acknowledged_value);
        }
    }
    assert_eq!(
        acknowledged,
        BTreeMap::new(),
        "all acknowledged writes were seen"
    );

    // The watch on the stopped leader ended early, but has no gaps up to there.
    let (leader_events, error) = leader_watcher.await.unwrap();
    assert_eq!(error.unwrap().message(), "etcdserver: server stopped");
    assert_eq!(leader_events, events[..leader_events.len()]);

    let (late_events, _) = tokio::time::timeout(TEST_TIMEOUT, late_watcher)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(late_events, events[events.len() - late_events.len()..]);
    let (first_late_revision, ..) = late_events[0];
    assert_eq!(first_late_revision, compact_revision);
    TestServer::stop_all(servers).await;
}
