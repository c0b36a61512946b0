//! A fair semaphore: a client that sends many requests mostly delays its own.
//!
//! While permits are free, a request takes them without any bookkeeping. Otherwise requests wait
//! in one shared queue, in which each peer has a limited share. Its other requests wait outside, so
//! that other peers overtake them. A client behind a proxy gets half of the proxy's share. A peer
//! therefore gains nothing by claiming to be a proxy.
//!
//! The peer is the host at the other end of the connection, not a member of the cluster.

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::{api::large_responses::KeyedQueues, security::auth::Source};

/// Permits that clients share. A request for more permits than `capacity` takes all of them.
pub(super) struct FairQueue {
    capacity: u32,
    permits: Semaphore,
    /// A semaphore for each peer and proxied client, which limits its share of the shared queue.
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

    /// Takes permits without waiting. Fails if too few are free, or if other requests are waiting.
    pub(super) fn try_acquire(&self, count: u32) -> Option<SemaphorePermit<'_>> {
        self.permits.try_acquire_many(count.min(self.capacity)).ok()
    }

    /// Waits for permits.
    pub(super) async fn acquire(&self, source: Source, count: u32) -> SemaphorePermit<'_> {
        // All IPv6 addresses in one /64 network count as one host.
        let client = source.normalized();
        let peer = Source {
            client: None,
            ..client
        };

        let is_direct_client = client == peer;
        let _client_share = if is_direct_client {
            None
        } else {
            Some(self.acquire_share(client, self.capacity / 2, count).await)
        };
        let _peer_share = self.acquire_share(peer, self.capacity, count).await;

        let permit = self.permits.acquire_many(count.min(self.capacity)).await;
        permit.expect("the semaphore is never closed")
    }

    async fn acquire_share(
        &self,
        owner: Source,
        share_size: u32,
        count: u32,
    ) -> OwnedSemaphorePermit {
        let share = self
            .shares
            .get_or_create_with_permits(owner, share_size as usize);
        let permit = share.acquire_many_owned(count.min(share_size)).await;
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

    /// Queues a flood of 25 requests, whose sources `flood_source` derives from their numbers, and
    /// then one from `other`. Returns how many of the flood are served before that one.
    async fn count_served_before(other: Source, flood_source: fn(u8) -> Source) -> usize {
        let queue = &FairQueue::new(CAPACITY);
        let served = &Mutex::new(Vec::new());
        let requests = (0..25)
            .map(flood_source)
            .chain([other])
            .map(|source| async move {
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
        // The flood comes from a direct client, from a client behind the same proxy as the other
        // one, and from a peer that claims to forward each request for a different client.
        let direct = count_served_before(source(2, None), |_| source(1, None)).await;
        let proxied = count_served_before(source(1, Some(2)), |_| source(1, Some(1))).await;
        let forged = count_served_before(source(2, None), |client| source(1, Some(client))).await;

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
