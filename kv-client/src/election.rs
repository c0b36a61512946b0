//! Leader elections.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest,
    WatchCreateRequest,
};
use kv_proto::mvccpb::event::EventType;
use kv_proto::mvccpb::{Event, KeyValue};

use crate::cursor::event_revision;
use crate::lock_queue::{self, QueueEntry};
use crate::{Client, Error, Lease, LeaseLoss, Watch, WatchItem, prefix_end};

/// The leadership in an election. It lasts until [`Leadership::resign`] or until the lease ends.
/// Prefer [`Election`](crate::Election): dropping a `Leadership` does not end it, and it neither
/// keeps its lease alive nor reports its loss.
#[derive(Debug)]
#[must_use = "the leadership lasts until it is resigned or the lease ends"]
pub struct Leadership {
    client: Client,
    entry: QueueEntry,
    lease: i64,
}

impl Client {
    /// Enters the named election under a lease, waits to become its leader, and publishes `value`.
    /// Compatible with `etcdctl elect` and etcd's Election service. If the future is dropped while
    /// it waits, it remains a candidate until the lease ends, and tasks that share a lease lead
    /// together. Prefer [`Client::election`], which has neither pitfall.
    ///
    /// # Errors
    /// As [`Client::lock`].
    pub async fn campaign(
        &self,
        lease: &Lease,
        name: &[u8],
        value: Bytes,
    ) -> Result<Leadership, Error> {
        let entry = lock_queue::acquire(self, lease, name, value.clone()).await?;
        let leadership = Leadership {
            client: self.clone(),
            entry,
            lease: lease.id(),
        };

        let request = RangeRequest {
            key: leadership.entry.key.clone(),
            ..Default::default()
        };
        // The entry may be from an earlier campaign with the same lease, and contain another value.
        let response = self.range(request).await?;
        if response.kvs.first().is_some_and(|kv| kv.value != value) {
            leadership.proclaim(value).await?;
        }

        Ok(leadership)
    }

    /// Observes the current leader of the election with this name, and every later one.
    pub fn observe(&self, name: &[u8]) -> Observe {
        Observe {
            client: self.clone(),
            prefix: lock_queue::queue_prefix(name),
            candidates: BTreeMap::new(),
            watch: None,
            unapplied_events: VecDeque::new(),
            last_returned_leader: None,
            header: ResponseHeader::default(),
        }
    }
}

impl Leadership {
    /// The key of the leader.
    pub fn key(&self) -> &Bytes {
        &self.entry.key
    }

    /// The fencing token: larger than that of every earlier leader.
    pub fn revision(&self) -> i64 {
        self.entry.create_revision
    }

    /// Builds a transaction condition that holds as long as this is the leader. It keeps a leader
    /// that was paused from writing after its successor has taken over.
    pub fn is_current(&self) -> Compare {
        lock_queue::compare_entry_exists(&self.entry)
    }

    /// Publishes another value.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if it is no longer the leader; otherwise those of [`Client::put`].
    pub async fn proclaim(&self, value: Bytes) -> Result<(), Error> {
        let put = PutRequest {
            key: self.entry.key.clone(),
            value,
            lease: self.lease,
            ..Default::default()
        };
        if self.execute_if_leader(Request::RequestPut(put)).await? {
            Ok(())
        } else {
            Err(Error::LeaseLost(LeaseLoss::Ended))
        }
    }

    /// Gives up the leadership.
    ///
    /// # Errors
    /// Those of [`Client::delete_range`].
    pub async fn resign(self) -> Result<(), Error> {
        let delete = DeleteRangeRequest {
            key: self.entry.key.clone(),
            ..Default::default()
        };
        self.execute_if_leader(Request::RequestDeleteRange(delete))
            .await
            .map(drop)
    }

    /// Returns false, and executes nothing, if this is no longer the leader.
    async fn execute_if_leader(&self, request: Request) -> Result<bool, Error> {
        let request = TxnRequest {
            compare: vec![self.is_current()],
            success: vec![lock_queue::request_op(request)],
            failure: vec![],
        };
        Ok(self.client.txn(request).await?.succeeded)
    }
}

/// The successive leaders of an election, with the values that they publish.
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
