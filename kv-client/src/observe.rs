//! Follows the leaders of an election without taking part in it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kv_proto::etcdserverpb::{RangeRequest, ResponseHeader, WatchCreateRequest};
use kv_proto::mvccpb::event::EventType;
use kv_proto::mvccpb::{Event, KeyValue};

use crate::cursor::event_revision;
use crate::lock_queue::queue_prefix;
use crate::{Client, Error, Watch, WatchItem, prefix_end};

/// The successive leaders of an election, with the values that they publish. Created by
/// [`Election::observe`](crate::Election::observe).
///
/// As in etcd, a time without a leader is not reported.
/// [`Election::leader`](crate::Election::leader) says whether there is one now.
#[derive(Debug)]
pub struct Observe {
    client: Client,
    prefix: Bytes,
    /// All candidates in the queue.
    candidates: BTreeMap<Bytes, KeyValue>,
    /// `None` until the candidates are known.
    watch: Option<Watch>,
    /// Events that have not been applied to `candidates` yet.
    unapplied_events: VecDeque<Event>,
    /// Key and revision of the leader returned last.
    last_returned_leader: Option<(Bytes, i64)>,
    header: ResponseHeader,
}

impl Observe {
    pub(crate) fn new(client: &Client, name: &[u8]) -> Observe {
        Observe {
            client: client.clone(),
            prefix: queue_prefix(name),
            candidates: BTreeMap::new(),
            watch: None,
            unapplied_events: VecDeque::new(),
            last_returned_leader: None,
            header: ResponseHeader::default(),
        }
    }

    /// The header of the response that reported the leader returned last.
    pub fn header(&self) -> ResponseHeader {
        self.header
    }

    /// The next leader, or the next value of the current one. Cancel-safe. Can be called again
    /// after an error.
    ///
    /// # Errors
    /// Those of [`Client::range`] if the candidates cannot be read, and [`Error::Rejected`].
    pub async fn next(&mut self) -> Result<KeyValue, Error> {
        loop {
            if let Some(leader) = self.take_leader_change() {
                return Ok(leader);
            }
            if self.apply_one_revision() {
                continue;
            }

            let Some(watch) = &mut self.watch else {
                self.list_and_watch().await?;
                continue;
            };
            if watch.is_ahead_of_store().await? {
                self.watch = None;
                continue;
            }
            match watch.next().await {
                Some(Ok(WatchItem::Events { events, .. })) => {
                    self.header = watch.header();
                    self.unapplied_events.extend(events);
                }
                Some(Ok(_)) => {}
                // Events may have been missed, so the next iteration reads the candidates again.
                Some(Err(Error::Compacted { .. })) | None => self.watch = None,
                Some(Err(error)) => {
                    self.watch = None;
                    return Err(error);
                }
            }
        }
    }

    /// Reads the candidates, and starts to watch from that revision.
    async fn list_and_watch(&mut self) -> Result<(), Error> {
        let key = self.prefix.clone();
        let range_end = prefix_end(&self.prefix);
        let request = RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        self.header = response.header.unwrap_or_default();

        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: self.header.revision + 1,
            ..Default::default()
        };
        self.watch = Some(self.client.watch(request).await?);

        self.candidates = response
            .kvs
            .into_iter()
            .map(|kv| (kv.key.clone(), kv))
            .collect();
        Ok(())
    }

    /// The leader, if it or its value differs from what was returned last.
    fn take_leader_change(&mut self) -> Option<KeyValue> {
        let leader = self
            .candidates
            .values()
            .min_by_key(|kv| kv.create_revision)?;
        let current_leader = Some((leader.key.clone(), leader.mod_revision));
        if current_leader == self.last_returned_leader {
            return None;
        }

        self.last_returned_leader = current_leader;
        Some(leader.clone())
    }

    /// Applies the events of the next revision. Returns false if there are none. Applying several
    /// revisions at once could skip a leader or one of its values.
    fn apply_one_revision(&mut self) -> bool {
        let Some(next_revision) = self.unapplied_events.front().map(event_revision) else {
            return false;
        };

        while self
            .unapplied_events
            .front()
            .is_some_and(|event| event_revision(event) == next_revision)
        {
            let Some(event) = self.unapplied_events.pop_front() else {
                break;
            };
            let is_delete = event.r#type() == EventType::Delete;
            let Some(kv) = event.kv else { continue };
            if is_delete {
                self.candidates.remove(&kv.key);
            } else {
                self.candidates.insert(kv.key.clone(), kv);
            }
        }

        true
    }
}
