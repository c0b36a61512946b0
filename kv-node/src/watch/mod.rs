//! Delivers events to watches: each event once, in log order.
//!
//! May import `format`, `telemetry` and `runtime`. It knows nothing of Raft.
//!
//! ```text
//! apply ─→ Hub::publish ─→ Index ─→ inbox of each Feed ─→ Feed::next ─→ gRPC, locks, …
//!                                         │ full                ↑
//!                                         └→ lagging ─→ RecentEvents, or Store::history
//! ```
//!
//! A [`Feed`] holds the watches of one stream. Each watch is either *live*: the hub puts events
//! into the feed's inbox after they are applied, and before the writer gets its response. Or it is
//! *lagging*, because it starts in the past, its client is slow, or a snapshot replaced the store.
//! Then the feed reads the history until it has caught up: the latest events from memory, and older
//! ones from the store. Feeds share the events, wherever they come from.
//!
//! Every watch receives all events it is interested in, once and in order, with all events of a
//! revision together, or learns that they were compacted. Writers never wait for watches: if a
//! client is too slow, its inbox is closed at a limit, and it continues from the history at its own
//! pace. Only if this node is too slow do new writes yield (`priority`).
//!
//! The protocol is in `api::etcd::watch`, and permissions are in `api::request::watch_permit`.
//! Which revisions are available is up to `kv_store`.

mod accounts;
mod event;
mod feed;
mod holders;
mod hub;
mod inbox;
mod index;
mod interned;
mod priority;
mod recent;
mod subscription;
mod turns;

// An `Account` identifies a user from creation to deletion. `AccountEnd` says why it has ended.
pub(crate) use accounts::{Account, AccountEnd};
pub use event::{Event, Filter};
pub use feed::{AddError, Feed, Notification, WatchKey, WatchSpec};
pub use hub::{Hub, HubStats};
// The key or range of keys that a watch covers.
pub use index::Interest;
pub(crate) use priority::WatchPriority;
pub use subscription::{Subscription, SubscriptionError};
pub(crate) use turns::EncodingTurns;

/// Maximum number of watches in one feed. Further ones are refused.
pub const FEED_WATCHES_MAX: usize = 1 << 16;
/// Maximum number of feeds on a node. Further ones are refused. A watch stream has one, and a call
/// that waits for a lock has two.
pub(crate) const FEEDS_MAX: usize = 1 << 15;
/// Maximum size of the events in one inbox, in bytes. Beyond it, the feed reads the history
/// instead.
const INBOX_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the events in all inboxes of a node, counting each event once. Beyond it, the
/// fullest inboxes are emptied.
const INBOXES_BYTES_MAX: usize = 64 << 20;
/// A feed that takes this many bytes of events from its inbox at once is late: it lags behind the
/// writes, which may have to yield to it (see `priority`).
const LATE_BYTES: usize = INBOX_BYTES_MAX / 4;
/// How much history is read from the store at a time.
const HISTORY_LIMITS: kv_store::HistoryLimits = kv_store::HistoryLimits {
    bytes_max: 256 << 10,
    records_max: 8192,
};
/// Maximum number of feeds that read from the store at the same time, because each can block a
/// thread.
const CONCURRENT_READS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_core::{Command, Put};
    use kv_store::{Options, Store};

    use super::{holders::WATCHES_MAX, *};
    use crate::telemetry::client_id::ClientId;

    fn hub() -> Hub {
        Hub::new(Store::in_memory(Options::default()).unwrap())
    }

    #[test]
    fn feeds_beyond_the_limit_are_rejected() {
        let hub = hub();
        let mut feeds: Vec<Feed> = (0..FEEDS_MAX).map_while(|_| hub.feed()).collect();
        assert_eq!(feeds.len(), FEEDS_MAX);

        assert!(hub.feed().is_none());
        feeds.pop();
        assert!(hub.feed().is_some());
    }

    fn watch_spec(key: impl Into<Bytes>) -> WatchSpec {
        WatchSpec {
            interest: Interest {
                key: key.into(),
                range_end: "".into(),
            },
            start_revision: 0,
            filter: Filter::default(),
            previous: false,
            tag: 0,
        }
    }

    #[test]
    fn watches_beyond_the_limit_are_rejected_for_the_largest_holder_first() {
        let hub = hub();
        let user = |number: usize| ClientId::User(number.to_string().into());
        let fill_feed = |number| {
            let client = user(number);
            let mut feed = hub.feed().unwrap();
            while feed.add_for_client(watch_spec("a"), client.clone()).is_ok() {}
            feed
        };

        let mut feeds = vec![fill_feed(9)];
        assert_eq!(
            hub.stats().watches,
            FEED_WATCHES_MAX,
            "a feed has its own limit"
        );
        // User 9 opens more feeds than its share can fill. It gets seven eighths of all watches,
        // and user 8 gets seven eighths of the rest.
        feeds.extend([9, 9, 9, 9, 8].map(fill_feed));
        let share = WATCHES_MAX as u64 / 8 * 7;
        assert_eq!(
            hub.watch_holders(),
            [(user(9), share), (user(8), share / 8)]
        );

        // Further users take the remaining watches.
        feeds.extend((0..8).map(fill_feed));
        assert_eq!(hub.stats().watches, WATCHES_MAX);
        let mut extra_feed = hub.feed().unwrap();
        assert!(extra_feed.add(watch_spec("a")).is_err());
        let from_now = 0;
        assert!(hub.subscribe(watch_spec("a").interest, from_now).is_err());

        feeds.clear();
        extra_feed.add(watch_spec("a")).unwrap();
        assert_eq!(hub.stats().watches, 1);
        assert_eq!(hub.watch_holders(), [(ClientId::Unknown, 1)]);
    }

    #[tokio::test]
    async fn shared_queue_limit_empties_the_fullest_inboxes_first() {
        let hub = hub();
        let large = Bytes::from(vec![0; INBOX_BYTES_MAX / 2]);
        let put = Command::Put(Put {
            key: "a".into(),
            ..Put::default()
        });
        let applied = hub.store().apply(&[(1, Some(put))], Bytes::new());
        let (mut at, mut record) = applied.unwrap().records[0].clone();

        // One feed has a single small event waiting.
        let mut light_feed = hub.feed().unwrap();
        light_feed.add(watch_spec("a")).unwrap();
        hub.publish(&[(at, record.clone())]);

        // Other feeds get a large event each, until together they exceed the limit.
        let mut heavy_feeds = Vec::new();
        for number in 0..=INBOXES_BYTES_MAX / large.len() {
            let mut feed = hub.feed().unwrap();
            feed.add(watch_spec(number.to_string())).unwrap();
            heavy_feeds.push(feed);

            at.main += 1;
            if let kv_core::Record::Put(kv) = &mut record {
                kv.key = number.to_string().into();
                kv.value = large.clone();
            }
            hub.publish(&[(at, record.clone())]);
        }

        // Some inboxes were emptied, but not that of the light feed.
        assert!(hub.stats().fell_behind > 0);
        assert!(hub.stats().waiting_bytes <= INBOXES_BYTES_MAX);
        assert_eq!(light_feed.next().await.unwrap().len(), 1);
        assert!(!light_feed.is_late());
    }
}
