//! The client library's watches and leases, while leaders are killed.

use std::time::Duration;

use kv_client::{Client, Error, Watch, WatchItem, prefix_end};
use kv_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use quorate_harness::{System, put_request};

const WRITES: usize = 60;
const KILL_LEADER_AFTER_WRITES: [usize; 2] = [20, 40];
/// Timeout for the next event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// TTL of the lease in seconds. Longer than an election takes in this test.
const TTL_S: i64 = 15;

async fn watch_from(client: &Client, start_revision: i64) -> Watch {
    let request = WatchCreateRequest {
        key: "follow/".into(),
        range_end: prefix_end(b"follow/"),
        start_revision,
        ..Default::default()
    };
    client.watch(request).await.unwrap()
}

/// Receives events up to the last write, and returns their revisions and values.
async fn collect_events(mut watch: Watch) -> Vec<(i64, String)> {
    let mut received = Vec::new();
    let last_value = format!("{}", WRITES - 1);
    while received
        .last()
        .is_none_or(|(_, value)| *value != last_value)
    {
        let item = tokio::time::timeout(EVENT_TIMEOUT, watch.next()).await;
        match item.expect("the watch is silent").unwrap().unwrap() {
            WatchItem::Events { events, .. } => received.extend(events.into_iter().map(|event| {
                let kv = event.kv.unwrap();
                (
                    kv.mod_revision,
                    String::from_utf8(kv.value.to_vec()).unwrap(),
                )
            })),
            other => println!("{other:?}"),
        }
    }
    received
}

/// Repeats a write until it is acknowledged.
async fn write_with_retries(client: &Client, value: usize) {
    let request = put_request("follow/k", value.to_string());
    loop {
        match client.put(request.clone()).await {
            Ok(_) => return,
            Err(Error::OutcomeUnknown { message } | Error::NoQuorum { message }) => {
                println!("{value}: {message}")
            }
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_and_a_lock_survive_the_loss_of_leaders() {
    let node_count = 3;
    let mut system = System::start(node_count).await;
    let client = system.client().clone();
    let mutex = client.mutex("only-one").with_ttl(TTL_S);
    let lock = mutex.lock().await.unwrap();

    let from_now = 0;
    let watch = watch_from(&client, from_now).await;
    let start_revision = watch.next_revision();
    let watcher = tokio::spawn(collect_events(watch));
    for value in 0..WRITES {
        write_with_retries(&client, value).await;
        if KILL_LEADER_AFTER_WRITES.contains(&(value + 1)) {
            let leader = system.cluster.leader().await;
            system.cluster.nodes[leader].kill();
            // Repeat the write, to wait for a new leader before the old one is restarted.
            write_with_retries(&client, value).await;
            system.cluster.nodes[leader].start_or_restart();
            system.ready().await;
        }
    }

    let received = watcher.await.unwrap();
    let history = collect_events(watch_from(&client, start_revision).await).await;
    assert_eq!(
        received, history,
        "every event must arrive once and in order"
    );

    let mut values: Vec<usize> = received
        .iter()
        .map(|(_, value)| value.parse().unwrap())
        .collect();
    assert!(values.is_sorted());
    // A repeated write may have been applied more than once.
    values.dedup();
    assert_eq!(
        values,
        (0..WRITES).collect::<Vec<_>>(),
        "no acknowledged write is lost"
    );

    assert!(!lock.is_lost());
    let request = RangeRequest {
        key: lock.key().clone(),
        ..Default::default()
    };
    let lock_key = client.range(request).await.unwrap();
    assert_eq!(
        lock_key.kvs[0].create_revision,
        lock.revision(),
        "the lock was never lost"
    );

    lock.unlock().await.unwrap();
}
