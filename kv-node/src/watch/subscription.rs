//! Watching keys from inside the node.

use std::sync::Arc;

use super::{Event, Feed, Notification};

/// Watches the keys of a range until it is dropped.
pub struct Subscription {
    /// The stream of notifications, which has only this watch.
    feed: Feed,
}

/// Why a subscription has ended.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SubscriptionError {
    /// Events that were not delivered yet have been compacted: the reader was too slow, or the
    /// start revision too old.
    #[error("compacted up to revision {0}")]
    Compacted(
        /// The oldest revision that can be read.
        i64,
    ),
    /// This node cannot read its store.
    #[error(transparent)]
    StoreFault(#[from] kv_store::StoreFault),
}

impl Subscription {
    pub(super) fn new(feed: Feed) -> Subscription {
        Subscription { feed }
    }

    /// Waits for the next events: one or more, in order, with all events of a revision together. If
    /// the call is cancelled, the next one returns the events.
    ///
    /// # Errors
    /// [`SubscriptionError`]. There are no more events after an error.
    pub async fn next(&mut self) -> Result<Vec<Arc<Event>>, SubscriptionError> {
        loop {
            // The feed can return no notification, for example when the watch has just caught up.
            match self.feed.next().await?.pop() {
                Some(Notification::Events { events, .. }) => return Ok(events),
                Some(Notification::Compacted { compacted, .. }) => {
                    return Err(SubscriptionError::Compacted(compacted));
                }
                None => {}
            }
        }
    }
}
