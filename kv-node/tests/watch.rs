//! Watches on a store and a hub, without the rest of a node: their guarantees with slow readers,
//! compactions, sweeps, and snapshots that replace the store; concurrent readers and writers;
//! limits.
//!
//! The `Hub` distributes the store's writes to watches. A `Feed` has the watches of one stream, and
//! an `Interest` is a watched key range. A watch whose inbox overflows falls behind, and catches up
//! later. A sweep removes compacted records. `planted` checks that the property test detects
//! deliberate bugs.

mod planted;
mod property;

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use kv_core::{Command, Compact, DeleteRange, Put, Record};
use kv_node::watch::{
    Event, Feed, Filter, Hub, Interest, Notification, SubscriptionError, WatchSpec,
};
use kv_store::{Options, Store};
use proptest::prelude::ProptestConfig;

use crate::common::wait_until;

#[test]
fn watches_deliver_every_event_once_and_in_order() {
    let config = ProptestConfig {
        cases: 96,
        source_file: Some(file!()),
        ..ProptestConfig::default()
    };
    if let Err(failure) = property::check(config) {
        panic!("{failure}");
    }
}

fn put_command(key: &str, value: impl Into<Bytes>) -> Command {
    Command::Put(Put {
        key: Bytes::from(key.to_owned()),
        value: value.into(),
        ..Put::default()
    })
}

fn all_keys() -> Interest {
    Interest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
    }
}

/// Readers come and go while a writer writes as fast as it can. Each lets a different number of
/// revisions pass before it continues reading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_any_speed_see_every_revision() {
    // An empty store has revision 1, so the writes get the revisions 2 to `WRITES + 1`.
    const WRITES: i64 = 6_000;
    let store = Store::in_memory(Options::default()).unwrap();
    let hub = Hub::new(store.clone());
    let start_revision = 2;
    let mut late_reader = hub.subscribe(all_keys(), start_revision).unwrap();

    let writer = hub.clone();
    let writer_task = tokio::task::spawn_blocking(move || {
        for index in 1..=WRITES {
            let entry = (
                index.cast_unsigned(),
                Some(put_command("a", vec![b'v'; 2_000])),
            );
            writer.publish(&store.apply(&[entry], Bytes::new()).unwrap().records);
        }
    });

    let readers = (0..8_i64).map(|reader| {
        let hub = hub.clone();
        tokio::spawn(async move {
            let wait_for_revision = async |revision: i64| {
                wait_until("more writes", || {
                    hub.published() >= revision.min(WRITES + 1)
                })
                .await;
            };
            wait_for_revision(reader * 200).await;
            // Half of them start at the beginning, the others at the next revision.
            let start = if reader % 2 == 0 {
                2
            } else {
                hub.published() + 1
            };

            let mut subscription = hub.subscribe(all_keys(), start).unwrap();
            let mut next_revision = start;
            while next_revision <= WRITES + 1 {
                for event in subscription.next().await.unwrap() {
                    assert_eq!(event.at.main, next_revision);
                    next_revision += 1;
                }
                wait_for_revision(next_revision - 1 + reader * 100).await;
            }
        })
    });

    for reader in readers.collect::<Vec<_>>() {
        reader.await.unwrap();
    }
    writer_task.await.unwrap();

    // This reader only begins now, with far more to read than is kept for it.
    let mut next_revision = 2;
    while next_revision <= WRITES + 1 {
        for event in late_reader.next().await.unwrap() {
            assert_eq!(event.at.main, next_revision);
            next_revision += 1;
        }
    }

    drop(late_reader);
    let stats = hub.stats();
    assert_eq!((stats.watches, stats.waiting_bytes), (0, 0));
    assert!(stats.fell_behind > 0, "no reader fell behind: {stats:?}");
}

#[tokio::test]
async fn subscription_waits_for_events_and_reports_compaction() {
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

    // This put has revision 2, so a subscription from revision 3 does not get it.
    apply(put_command("lock", "held"));
    let mut waiting = hub.subscribe(interest.clone(), 3).unwrap();
    assert!(waiting.next().now_or_never().is_none());
    apply(put_command("other", "1"));
    assert!(waiting.next().now_or_never().is_none());

    apply(Command::DeleteRange(DeleteRange {
        key: "lock".into(),
        ..DeleteRange::default()
    }));
    let events = waiting.next().await.unwrap();
    assert!(matches!(&events[0].record, Record::Delete { key } if key == "lock"));

    apply(Command::Compact(Compact { revision: 3 }));
    let mut late = hub.subscribe(interest, 2).unwrap();
    assert!(matches!(
        late.next().await,
        Err(SubscriptionError::Compacted(3))
    ));
}

#[tokio::test]
async fn watches_per_feed_are_limited() {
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

/// The events that a feed with one watch receives, up to a revision.
async fn collect_events_until(feed: &mut Feed, revision: i64) -> Vec<Arc<Event>> {
    let mut received: Vec<Arc<Event>> = Vec::new();
    while received.last().is_none_or(|last| last.at.main < revision) {
        for notification in feed.next().await.unwrap() {
            match notification {
                Notification::Events { events, .. } => received.extend(events),
                Notification::Compacted { .. } => panic!("{notification:?}"),
            }
        }
    }
    received
}

#[tokio::test]
async fn watches_share_live_and_stored_events() {
    let store = Store::in_memory(Options::default()).unwrap();
    let hub = Hub::new(store.clone());
    let apply = |index, command| {
        let applied = store.apply(&[(index, Some(command))], Bytes::new());
        hub.publish(&applied.unwrap().records);
    };
    let watch = |start_revision| {
        let mut feed = hub.feed().unwrap();
        let spec = WatchSpec {
            interest: all_keys(),
            start_revision,
            filter: Filter::default(),
            previous: true,
            tag: 0,
        };
        feed.add(spec).unwrap();
        feed
    };
    let put = |index| apply(index, put_command("a", vec![b'v'; 100_000]));

    // The write with log index `i` gets revision `i + 1`, so the last one gets revision 31.
    (1..=5).for_each(put);
    let from_now_on = 0;
    let mut live: Vec<Feed> = (0..100).map(|_| watch(from_now_on)).collect();
    // These events exceed the 1 MiB of an inbox. The 100 feeds share the events that they hold.
    (6..=30).for_each(put);
    let stats = hub.stats();
    assert!(
        stats.fell_behind == 100 && stats.waiting_bytes < 2 << 20,
        "{stats:?}"
    );

    let same_allocations = |a: &[Arc<Event>], b: &[Arc<Event>]| {
        a.iter().map(Arc::as_ptr).eq(b.iter().map(Arc::as_ptr))
    };
    let first = collect_events_until(&mut live[0], 31).await;
    assert!(same_allocations(
        &first,
        &collect_events_until(&mut live[1], 31).await
    ));
    let stored = collect_events_until(&mut watch(2), 31).await;
    assert!(same_allocations(
        &stored,
        &collect_events_until(&mut watch(2), 31).await
    ));

    // As in etcd, the event at the compacted revision no longer has a previous value. That is so
    // even though an earlier watch still holds the event with that value. `stored` begins at
    // revision 2.
    for (index, revision) in [(31, 4), (32, 30)] {
        assert!(stored[revision as usize - 2].previous().is_some());
        apply(index, Command::Compact(Compact { revision }));
        let events = collect_events_until(&mut watch(revision), 31).await;
        assert!(events[0].previous().is_none() && events[1].previous().is_some());
    }
}
