//! The client library's watches and leases, while leaders are killed.

use std::time::Duration;

use kv_client::{Client, Error, Watch, WatchItem, prefix_end};
use kv_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use quorate_harness::{System, put_request};

/// Number of writes, and those after which the leader is killed.
const WRITES: usize = 60;
const KILL_AFTER: [usize; 2] = [20, 40];
/// Timeout for the next event.
const SEEN_WITHIN: Duration = Duration::from_secs(30);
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
async fn follow(mut watch: Watch) -> Vec<(i64, String)> {
    let mut seen = Vec::new();
    let last = format!("{}", WRITES - 1);
    while seen.last().is_none_or(|(_, value)| *value != last) {
        let item = tokio::time::timeout(SEEN_WITHIN, watch.next()).await;
        match item.expect("the watch is silent").unwrap().unwrap() {
            WatchItem::Events { events, .. } => seen.extend(events.into_iter().map(|event| {
                let kv = event.kv.unwrap();
                (
                    kv.mod_revision,
                    String::from_utf8(kv.value.to_vec()).unwrap(),
                )
            })),
            other => println!("{other:?}"),
        }
    }
    seen
}

/// Repeats a write until it is acknowledged.
async fn write(client: &Client, value: usize) {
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
    let mut system = System::start(3).await;
    let client = system.client().clone();
    let lease = client.lease(TTL_S).await.unwrap();
    let lock = client.lock(&lease, b"only-one").await.unwrap();

    let watch = watch_from(&client, 0).await;
    let begin = watch.next_revision();
    let following = tokio::spawn(follow(watch));
    for value in 0..WRITES {
        write(&client, value).await;
        if KILL_AFTER.contains(&(value + 1)) {
            let leader = system.cluster.leader().await;
            system.cluster.nodes[leader].kill();
            write(&client, value).await;
            system.cluster.nodes[leader].start_again();
            system.ready().await;
        }
    }
    let seen = following.await.unwrap();
    let history = follow(watch_from(&client, begin).await).await;
    assert_eq!(seen, history, "every event must arrive once and in order");
    let mut values: Vec<usize> = seen
        .iter()
        .map(|(_, value)| value.parse().unwrap())
        .collect();
    assert!(values.is_sorted());
    values.dedup();
    assert_eq!(
        values,
        (0..WRITES).collect::<Vec<_>>(),
        "no acknowledged write is lost"
    );

    assert!(!lease.is_lost());
    let held = RangeRequest {
        key: lock.key().clone(),
        ..Default::default()
    };
    let held = client.range(held).await.unwrap();
    assert_eq!(
        held.kvs[0].create_revision,
        lock.revision(),
        "the lock was never lost"
    );
    lock.unlock().await.unwrap();
    lease.revoke().await.unwrap();
}
