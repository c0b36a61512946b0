//! Follows the keys with a prefix: first all of them, then every change.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use kv_proto::mvccpb::{Event, KeyValue};

use crate::key_range::prefix_start;
use crate::{Client, Error, Watch, WatchItem, prefix_end};

const REREAD_DELAY: Duration = Duration::from_millis(100);

/// The keys with a prefix, and every change to them. Created by [`Client::follow`].
///
/// No change is missed: the watch starts right after the revision of the list.
pub struct Follow {
    client: Client,
    prefix: Bytes,
    /// The most keys that are listed; 0 for all.
    listed_keys_max: u32,
    /// Whether the keys are read again after every lost connection.
    rereads_after_interruption: bool,
    /// None until the keys have been read.
    watch: Option<Watch>,
}

/// An item of [`Follow`].
#[derive(Clone, Debug, PartialEq)]
pub enum Followed {
    /// All keys, in order. This is the first item, and comes again if the store has compacted
    /// changes before they were read, or was restored to an earlier revision.
    All(Vec<KeyValue>),
    /// Changes, in order.
    Events(Vec<Event>),
}

impl Client {
    /// Follows the keys with a prefix. Sends nothing before the first [`Follow::next`].
    pub fn follow(&self, prefix: impl Into<Bytes>) -> Follow {
        Follow {
            client: self.clone(),
            prefix: prefix.into(),
            listed_keys_max: 0,
            rereads_after_interruption: false,
            watch: None,
        }
    }
}

impl Follow {
    /// Lists only the first `listed_keys_max` keys, or all of them if it is 0. Changes are reported
    /// for all keys.
    #[must_use]
    pub fn list_at_most(self, listed_keys_max: u32) -> Follow {
        Follow {
            listed_keys_max,
            ..self
        }
    }

    /// For a copy, which needs the current state rather than every change. Revisions do not reveal
    /// a restore if the store has passed the old revision again before the watch resumes.
    pub(crate) fn reread_after_interruption(self) -> Follow {
        Follow {
            rereads_after_interruption: true,
            ..self
        }
    }

    /// Waits for the next item. Cancel-safe. After an error, the next call reads all keys again.
    ///
    /// # Errors
    /// Those of [`Client::range`] and [`Client::watch`].
    pub async fn next(&mut self) -> Result<Followed, Error> {
        while let Some(watch) = &mut self.watch {
            // If the store does not answer this, reading the keys reports the error.
            if watch.is_ahead_of_store().await.unwrap_or(true) {
                self.watch = None;
                break;
            }

            match watch.next().await {
                Some(Ok(WatchItem::Events { events, .. })) => return Ok(Followed::Events(events)),
                Some(Ok(WatchItem::Interrupted { .. })) if self.rereads_after_interruption => {
                    self.watch = None;
                    // A server that ends every watch at once must not be read without a pause.
                    tokio::time::sleep(REREAD_DELAY).await;
                }
                // Progress reports and reconnections change no keys.
                Some(Ok(_)) => {}
                // Events may have been missed, so all keys are read again.
                Some(Err(Error::Compacted { .. })) | None => self.watch = None,
                Some(Err(error)) => {
                    self.watch = None;
                    return Err(error);
                }
            }
        }

        self.list_and_watch().await
    }

    async fn list_and_watch(&mut self) -> Result<Followed, Error> {
        // The prefix itself, or `\0` if it is empty, because servers reject an empty key.
        let key = prefix_start(&self.prefix);
        let range_end = prefix_end(&self.prefix);
        let request = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            limit: self.listed_keys_max.into(),
            ..RangeRequest::default()
        };
        let response = self.client.range(request).await?;

        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: response.header.map_or(0, |header| header.revision) + 1,
            ..WatchCreateRequest::default()
        };
        self.watch = Some(self.client.watch(request).await?);

        Ok(Followed::All(response.kvs))
    }
}

impl fmt::Debug for Follow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follow")
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}
