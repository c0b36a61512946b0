//! A semaphore at which a client with many requests mostly delays itself.
//!
//! While permits are free, anybody takes them without further bookkeeping. Otherwise requests wait
//! in one shared queue, in which each peer has a limited share. Its other requests wait outside, so
//! that other peers overtake them. A client behind a proxy gets half of the proxy's share. A peer
//! therefore gains nothing by claiming to be a proxy.
//!
//! The peer is the host at the other end of the connection, not a member of the cluster.

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::{api::large_responses::KeyedQueues, security::auth::Source};

/// Permits that clients share. A request for more than all of them takes all.
pub(super) struct FairQueue {
    capacity: u32,
    permits: Semaphore,
    shares: KeyedQueues<Source>,
}

impl FairQueue {
    pub(super) fn new(capacity: u32) -> FairQueue {
        FairQueue {
            capacity,
            permits: Semaphore::new(capacity as usize),
            shares: KeyedQueues::default(),
        }
    }

    /// Takes permits if they are free, which they are not while the shared queue has requests.
    pub(super) fn try_acquire(&self, count: u32) -> Option<SemaphorePermit<'_>> {
        self.permits.try_acquire_many(count.min(self.capacity)).ok()
    }

    /// Waits for permits.
    pub(super) async fn acquire(&self, source: Source, count: u32) -> SemaphorePermit<'_> {
        let client = source.normalized();
        let peer = Source {
            client: None,
            ..client
        };

        let _client_share = if client == peer {
            None
        } else {
            Some(self.acquire_share(client, self.capacity / 2, count).await)
        };
        let _peer_share = self.acquire_share(peer, self.capacity, count).await;

        let permit = self.permits.acquire_many(count.min(self.capacity)).await;
        permit.expect("the semaphore is never closed")
    }

    async fn acquire_share(&self, owner: Source, size: u32, count: u32) -> OwnedSemaphorePermit {
        let share = self.shares.get_or_create_with_permits(owner, size as usize);
        let permit = share.acquire_many_owned(count.min(size)).await;
        permit.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use parking_lot::Mutex;

    use super::*;

    const CAPACITY: u32 = 4;

    pub(in crate::api::request) fn source(peer: u8, client: Option<u8>) -> Source {
        Source {
            peer: Some([10, 0, 0, peer].into()),
            client: client.map(|client| [10, 0, 1, client].into()),
        }
    }

    /// How many of 25 earlier requests are served before one of another client.
    async fn served_before(other: Source, flood: fn(u8) -> Source) -> usize {
        let queue = &FairQueue::new(CAPACITY);
        let served = &Mutex::new(Vec::new());
        let requests = (0..25).map(flood).chain([other]).map(|source| async move {
            let _permit = queue.acquire(source, 1).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            served.lock().push(source);
        });
        join_all(requests).await;

        let position = served.lock().iter().position(|source| *source == other);
        position.expect("all requests are served")
    }

    #[tokio::test(start_paused = true)]
    async fn other_clients_overtake_a_flood_even_if_it_forges_addresses() {
        let direct = served_before(source(2, None), |_| source(1, None)).await;
        let proxied = served_before(source(1, Some(2)), |_| source(1, Some(1))).await;
        let forged = served_before(source(2, None), |client| source(1, Some(client))).await;

        // Three groups of at most `CAPACITY` requests can finish first: those in progress, the
        // flood's share of the queue, and those that run together with the other client's.
        for count in [direct, proxied, forged] {
            assert!(count < 3 * CAPACITY as usize, "{direct} {proxied} {forged}");
        }
    }

    #[tokio::test]
    async fn oversized_request_takes_all_permits() {
        let queue = FairQueue::new(CAPACITY);
        let permit = queue.acquire(source(1, Some(1)), u32::MAX).await;
        assert!(queue.try_acquire(1).is_none());

        drop(permit);
        assert!(queue.try_acquire(u32::MAX).is_some());
    }
}
