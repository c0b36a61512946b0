//! Watches on a store and a hub, without the rest of a node: their guarantees with slow readers,
//! compactions, sweeps, and snapshots that replace the store; concurrent readers and writers;
//! limits.
//!
//! The `Hub` distributes the store's writes to watches. A `Feed` has the watches of one stream, and
//! an `Interest` is a watched key range. A watch whose inbox overflows falls behind, and catches up
//! later. `planted` checks that the property test detects deliberate bugs.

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

/// The revision of the first write, because an empty store has revision 1.
const FIRST_REVISION: i64 = 2;
/// The start revision of a watch that receives only future events.
const FROM_NOW_ON: i64 = 0;
/// For the identifier that a caller can attach to a watch. These tests do not use it.
const UNUSED_TAG: i64 = 0;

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

/// Applies a command as the log entry with this index, and publishes its events.
fn apply_and_publish(store: &Store, hub: &Hub, index: u64, command: Command) {
    let no_raft_state = Bytes::new();
    let applied = store.apply(&[(index, Some(command))], no_raft_state);
    hub.publish(&applied.unwrap().records);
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
    const WRITES: i64 = 6_000;
    const LAST_REVISION: i64 = FIRST_REVISION + WRITES - 1;
    let store = Store::in_memory(Options::default()).unwrap();
    let hub = Hub::new(store.clone());
    let mut late_reader = hub.subscribe(all_keys(), FIRST_REVISION).unwrap();

    let writer_hub = hub.clone();
    let writer_task = tokio::task::spawn_blocking(move || {
        for index in 1..=WRITES {
            let put = put_command("a", vec![b'v'; 2_000]);
            apply_and_publish(&store, &writer_hub, index.cast_unsigned(), put);
        }
    });

    let readers = (0..8_i64).map(|reader| {
        let hub = hub.clone();
        tokio::spawn(async move {
            let wait_for_revision = async |revision: i64| {
                wait_until("more writes", || {
                    hub.published() >= revision.min(LAST_REVISION)
                })
                .await;
            };
            let revisions_before_start = reader * 200;
            let revisions_between_reads = reader * 100;

            wait_for_revision(revisions_before_start).await;
            // Half of them start at the beginning, the others at the next revision.
            let start = if reader % 2 == 0 {
                FIRST_REVISION
            } else {
                hub.published() + 1
            };

            let mut subscription = hub.subscribe(all_keys(), start).unwrap();
            let mut next_revision = start;
            while next_revision <= LAST_REVISION {
                for event in subscription.next().await.unwrap() {
                    assert_eq!(event.at.main, next_revision);
                    next_revision += 1;
                }
                wait_for_revision(next_revision - 1 + revisions_between_reads).await;
            }
        })
    });

    for reader in readers.collect::<Vec<_>>() {
        reader.await.unwrap();
    }
    writer_task.await.unwrap();

    // This reader only begins now, and has far more to read than its inbox can hold.
    let mut next_revision = FIRST_REVISION;
    while next_revision <= LAST_REVISION {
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
        apply_and_publish(&store, &hub, index, command);
    };
    let interest = Interest {
        key: "lock".into(),
        range_end: Bytes::new(),
    };

    // This put has revision 2, so a subscription from revision 3 does not get it.
    apply(put_command("lock", "held"));
    let mut subscription = hub.subscribe(interest.clone(), 3).unwrap();
    assert!(subscription.next().now_or_never().is_none());
    apply(put_command("other", "1"));
    assert!(subscription.next().now_or_never().is_none());

    apply(Command::DeleteRange(DeleteRange {
        key: "lock".into(),
        ..DeleteRange::default()
    }));
    let events = subscription.next().await.unwrap();
    assert!(matches!(&events[0].record, Record::Delete { key } if key == "lock"));

    // A subscription that starts before the compacted revision fails.
    apply(Command::Compact(Compact { revision: 3 }));
    let mut late_subscription = hub.subscribe(interest, FIRST_REVISION).unwrap();
    assert!(matches!(
        late_subscription.next().await,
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
        start_revision: FROM_NOW_ON,
        filter: Filter::default(),
        previous: false,
        tag: UNUSED_TAG,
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
    let apply = |index, command| apply_and_publish(&store, &hub, index, command);
    let watch = |start_revision| {
        let mut feed = hub.feed().unwrap();
        let spec = WatchSpec {
            interest: all_keys(),
            start_revision,
            filter: Filter::default(),
            previous: true,
            tag: UNUSED_TAG,
        };
        feed.add(spec).unwrap();
        feed
    };
    let put = |index| apply(index, put_command("a", vec![b'v'; 100_000]));

    // There are 30 writes, and the one with log index `i` gets revision `i + 1`.
    let last_revision = 31;
    (1..=5).for_each(put);
    let mut live_feeds: Vec<Feed> = (0..100).map(|_| watch(FROM_NOW_ON)).collect();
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
    // Feeds share both the events that they receive live and those that they read from the store.
    let live_events = collect_events_until(&mut live_feeds[0], last_revision).await;
    assert!(same_allocations(
        &live_events,
        &collect_events_until(&mut live_feeds[1], last_revision).await
    ));
    let stored_events = collect_events_until(&mut watch(FIRST_REVISION), last_revision).await;
    assert!(same_allocations(
        &stored_events,
        &collect_events_until(&mut watch(FIRST_REVISION), last_revision).await
    ));

    // As in etcd, the event at the compacted revision no longer has a previous value. That is so
    // even though an earlier watch still holds the event with that value.
    for (log_index, revision) in [(31, 4), (32, 30)] {
        assert!(
            stored_events[(revision - FIRST_REVISION) as usize]
                .previous()
                .is_some()
        );
        apply(log_index, Command::Compact(Compact { revision }));
        let events = collect_events_until(&mut watch(revision), last_revision).await;
        assert!(events[0].previous().is_none() && events[1].previous().is_some());
    }
}
