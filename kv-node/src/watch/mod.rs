//! Delivers events to watches: each event once, in log order.
//!
//! May import `format`, `telemetry` and `runtime`. It knows nothing of Raft.
//!
//! ```text
//! apply ─→ Hub::publish ─→ Index ─→ inbox of each Feed ─→ Feed::next ─→ gRPC, locks, …
//!                                         │ full                ↑
//!                                         └→ fell behind ─→ Recent, or Store::history
//! ```
//!
//! A [`Feed`] holds the watches of one stream. Each watch is either *live*: the hub puts events
//! into the feed's inbox after they are applied, and before the writer gets its response. Or it is
//! *behind*, because it starts in the past, its client is slow, or a snapshot replaced the store.
//! Then the feed reads the history until it has caught up: the latest events from memory, and older
//! ones from the store. Feeds share the events, wherever they come from.
//!
//! Every watch receives all events it is interested in, once and in order, with all events of a
//! revision together, or learns that they were compacted. Writers never wait for watches: if a
//! client is too slow, its inbox is closed at a limit, and it continues from the history at its own
//! pace. Only if this node is too slow do new writes yield (`priority`).
//!
//! The protocol and permissions are in `api::etcd::watch`; which revisions are available is up to
//! `kv_store`.

mod event;
mod feed;
mod hub;
mod inbox;
mod index;
mod interned;
mod priority;
mod recent;
mod subscription;

pub use event::{Event, Filter};
pub use feed::{AddError, Feed, Notification, WatchKey, WatchSpec};
pub use hub::{Hub, HubStats};
pub use index::Interest;
pub(crate) use priority::WatchPriority;
pub use subscription::{Subscription, SubscriptionError};

/// Maximum number of watches in one feed. Further ones are refused.
pub const FEED_WATCHES_MAX: usize = 1 << 16;
/// Maximum number of watches on a node. Further ones are refused.
pub(crate) const WATCHES_MAX: usize = 1 << 18;
/// Maximum number of feeds on a node. Further ones are refused. A watch stream has one, and a call
/// that waits for a lock has two.
pub(crate) const FEEDS_MAX: usize = 1 << 15;
/// Maximum size of the events in one inbox, in bytes. Beyond it, the feed reads the history
/// instead.
const INBOX_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the events in all inboxes of a node, counting each event once. Beyond it, the
/// fullest inboxes are emptied.
const INBOXES_BYTES_MAX: usize = 64 << 20;
/// A feed that takes this many bytes of events from its inbox at once is late.
const LATE_BYTES: usize = INBOX_BYTES_MAX / 4;
/// How much history is read from the store at a time.
const HISTORY_LIMITS: kv_store::HistoryLimits = kv_store::HistoryLimits {
    bytes_max: 256 << 10,
    records_max: 8192,
};
/// Maximum number of feeds that read from the store at the same time, because each can block a
/// thread.
const READS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use kv_store::{Options, Store};

    use super::*;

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

    #[test]
    fn watches_beyond_the_limit_are_rejected() {
        let hub = hub();
        let watch = || WatchSpec {
            interest: Interest {
                key: "a".into(),
                range_end: "".into(),
            },
            start_revision: 0,
            filter: Filter::default(),
            previous: false,
            tag: 0,
        };
        let full_feed = || {
            let mut feed = hub.feed().unwrap();
            for _ in 0..FEED_WATCHES_MAX {
                feed.add(watch()).unwrap();
            }
            assert!(feed.add(watch()).is_err(), "a feed has its own limit");
            feed
        };

        let mut feeds: Vec<Feed> = (0..WATCHES_MAX / FEED_WATCHES_MAX)
            .map(|_| full_feed())
            .collect();
        assert_eq!(hub.stats().watches, WATCHES_MAX);

        let mut extra_feed = hub.feed().unwrap();
        assert!(extra_feed.add(watch()).is_err());
        let from_now = 0;
        assert!(hub.subscribe(watch().interest, from_now).is_err());

        feeds.pop();
        extra_feed.add(watch()).unwrap();
        assert_eq!(hub.stats().watches, WATCHES_MAX - FEED_WATCHES_MAX + 1);
    }
}
