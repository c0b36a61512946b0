//! Watches on a store and a hub, without the rest of a node: their guarantees with slow readers, compactions,
//! sweeps, and snapshots that replace the store; concurrent readers and writers; limits.

// Helper functions of tests may panic as well.
#![allow(clippy::unwrap_used)]

#[path = "watch/property.rs"]
mod property;

use bytes::Bytes;
use common::until;
use futures::FutureExt;
use kv_core::{Command, Compact, DeleteRange, Put, Record};
use kv_node::watch::{Filter, Hub, Interest, SubscriptionError, WatchSpec};
use kv_store::{Options, Store};
use proptest::prelude::ProptestConfig;

#[test]
fn watches_deliver_every_event_once_and_in_order() {
    let config = ProptestConfig {
        cases: 96,
        source_file: Some(file!()),
        ..ProptestConfig::default()
    };
    if let Err(broken) = property::check(config) {
        panic!("{broken}");
    }
}

fn put_of(key: &str, value: impl Into<Bytes>) -> Command {
    Command::Put(Put {
        key: Bytes::from(key.to_owned()),
        value: value.into(),
        ..Put::default()
    })
}

fn everything() -> Interest {
    Interest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
    }
}

/// Readers come and go while a writer writes as fast as it can. Each lets a different number of revisions pass
/// before it continues reading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_any_speed_see_every_revision() {
    const WRITES: i64 = 6_000;
    let store = Store::in_memory(Options::default()).unwrap();
    let hub = Hub::new(store.clone());
    let mut sleeper = hub.subscribe(everything(), 2).unwrap();
    let writer = hub.clone();
    let written = tokio::task::spawn_blocking(move || {
        for index in 1..=WRITES {
            let entry = (index.cast_unsigned(), Some(put_of("a", vec![b'v'; 2_000])));
            writer.publish(&store.apply(&[entry], Bytes::new()).unwrap().records);
        }
    });
    let readers = (0..8_i64).map(|reader| {
        let hub = hub.clone();
        tokio::spawn(async move {
            let passed = async |revision: i64| {
                until("more writes", || hub.published() >= revision.min(WRITES + 1)).await;
            };
            passed(reader * 200).await;
            // Half of them start at the beginning, the others at the next revision.
            let start = if reader % 2 == 0 { 2 } else { hub.published() + 1 };
            let mut subscription = hub.subscribe(everything(), start).unwrap();
            let mut next = start;
            while next <= WRITES + 1 {
                for event in subscription.next().await.unwrap() {
                    assert_eq!(event.at.main, next);
                    next += 1;
                }
                passed(next - 1 + reader * 100).await;
            }
        })
    });
    for reader in readers.collect::<Vec<_>>() {
        reader.await.unwrap();
    }
    written.await.unwrap();
    // This reader only begins now, with far more to read than is kept for it.
    let mut next = 2;
    while next <= WRITES + 1 {
        for event in sleeper.next().await.unwrap() {
            assert_eq!(event.at.main, next);
            next += 1;
        }
    }
    drop(sleeper);
    let stats = hub.stats();
    assert_eq!((stats.watches, stats.waiting_bytes), (0, 0));
    assert!(stats.fell_behind > 0, "no reader fell behind: {stats:?}");
}

#[tokio::test]
async fn a_subscription_waits_and_hears_of_compaction() {
    let store = Store::in_memory(Options::default()).unwrap();
    let hub = Hub::new(store.clone());
    let mut index = 0;
    let mut apply = |command| {
        index += 1;
        hub.publish(
            &store
                .apply(&[(index, Some(command))], Bytes::new())
                .unwrap()
                .records,
        );
    };
    let interest = Interest {
        key: "lock".into(),
        range_end: Bytes::new(),
    };
    apply(put_of("lock", "held"));
    let mut waiting = hub.subscribe(interest.clone(), 3).unwrap();
    assert!(waiting.next().now_or_never().is_none());
    apply(put_of("other", "1"));
    assert!(waiting.next().now_or_never().is_none());
    apply(Command::DeleteRange(DeleteRange {
        key: "lock".into(),
        ..DeleteRange::default()
    }));
    let events = waiting.next().await.unwrap();
    assert!(matches!(&events[0].record, Record::Delete { key } if key == "lock"));
    apply(Command::Compact(Compact { revision: 3 }));
    let mut late = hub.subscribe(interest, 2).unwrap();
    assert!(matches!(late.next().await, Err(SubscriptionError::Compacted(3))));
}

#[tokio::test]
async fn watches_have_a_bound() {
    let hub = Hub::new(Store::in_memory(Options::default()).unwrap());
    let mut feed = hub.feed().unwrap();
    let spec = WatchSpec {
        interest: Interest {
            key: "a".into(),
            range_end: Bytes::new(),
        },
        start_revision: 0,
        filter: Filter::default(),
        previous: false,
        tag: 0,
    };
    for _ in 0..kv_node::watch::FEED_WATCHES_MAX {
        feed.add(spec.clone()).unwrap();
    }
    assert!(feed.add(spec.clone()).is_err());
    assert!(
        hub.feed().unwrap().add(spec.clone()).is_ok(),
        "another stream is not affected"
    );
    drop(feed);
    assert_eq!(hub.stats().watches, 0);
}
