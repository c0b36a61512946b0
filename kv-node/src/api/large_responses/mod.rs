//! Fairness between clients that request large responses.
//!
//! Encoding megabytes of JSON occupies a core for tens of milliseconds. Each client gets one permit
//! at a time, so a client that requests many large responses only delays itself. Clients also take
//! turns when they wait for memory: see [`admission`], and [`returned_keys`] for writes.
//!
//! A request's `Source` has two addresses: the `peer` at the other end of the connection, and the
//! `client` for which that peer claims to be a proxy.

pub(super) mod admission;
pub(super) mod returned_keys;

use std::{collections::HashMap, hash::Hash, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{runtime::blocking::worker_threads, security::auth::Source};

/// Responses beyond this are large.
const LARGE_RESPONSE_BYTES: usize = 256 << 10;
/// Beyond this number of clients, idle ones are forgotten.
const CLIENTS_MAX: usize = 1024;

/// A semaphore that gives each client at most one permit at a time. All clients behind one proxy
/// share a single permit, because the addresses that a proxy reports cannot be verified.
pub(super) struct FairSemaphore {
    global: Arc<Semaphore>,
    by_peer: KeyedQueues<Source>,
    by_client: KeyedQueues<Source>,
}

/// A response extension with the size of a message that the JSON gateway has yet to convert.
#[derive(Clone, Copy)]
pub(super) struct ResponseBytes(pub(super) usize);

/// A permit of a [`FairSemaphore`], which is released on drop.
pub(super) struct FairPermit {
    _permits: [OwnedSemaphorePermit; 3],
}

impl FairSemaphore {
    /// Allows one permit at a time per worker thread, which by default leaves half of the cores to
    /// everything else.
    pub(super) fn new() -> FairSemaphore {
        FairSemaphore::with_permits(worker_threads())
    }

    fn with_permits(permits: usize) -> FairSemaphore {
        FairSemaphore {
            global: Arc::new(Semaphore::new(permits)),
            by_peer: KeyedQueues::default(),
            by_client: KeyedQueues::default(),
        }
    }

    /// Acquires a permit if a response is large. The request waits for earlier requests of the same
    /// client, and then for at most one request of each other client.
    pub(super) async fn acquire_for_large_response(
        &self,
        source: Source,
        bytes: usize,
    ) -> Option<FairPermit> {
        if bytes > LARGE_RESPONSE_BYTES {
            Some(self.acquire(source).await)
        } else {
            None
        }
    }

    async fn acquire(&self, source: Source) -> FairPermit {
        // All IPv6 addresses in one /64 network count as one host.
        let client = source.normalized();
        let peer = Source {
            client: None,
            ..client
        };

        // Always in this order, to avoid deadlocks. The semaphore that all clients share comes
        // last, so that no request holds it while waiting.
        let client_permit = acquire_permit(self.by_client.get_or_create(client)).await;
        let peer_permit = acquire_permit(self.by_peer.get_or_create(peer)).await;
        FairPermit {
            _permits: [
                client_permit,
                peer_permit,
                acquire_permit(self.global.clone()).await,
            ],
        }
    }
}

async fn acquire_permit(queue: Arc<Semaphore>) -> OwnedSemaphorePermit {
    queue
        .acquire_owned()
        .await
        .expect("the queue is never closed")
}

/// A first-come, first-served queue for each key.
pub(super) struct KeyedQueues<K>(Mutex<HashMap<K, Arc<Semaphore>>>);

impl<K> Default for KeyedQueues<K> {
    fn default() -> KeyedQueues<K> {
        KeyedQueues(Mutex::default())
    }
}

impl<K: Eq + Hash> KeyedQueues<K> {
    fn get_or_create(&self, key: K) -> Arc<Semaphore> {
        let permits = 1;
        self.get_or_create_with_permits(key, permits)
    }

    pub(super) fn get_or_create_with_permits(&self, key: K, permits: usize) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if queues.len() >= CLIENTS_MAX {
            // A queue that only this map refers to has no holders and no waiters.
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }

        queues
            .entry(key)
            .or_insert_with(|| Arc::new(Semaphore::new(permits)))
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::{IpAddr, Ipv4Addr},
        time::Duration,
    };

    use futures::FutureExt;

    use super::*;

    /// The arguments are the last bytes of the addresses. `client` is `None` without a proxy.
    fn source(peer: u8, client: Option<u8>) -> Source {
        let address = |last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
        Source {
            peer: Some(address(peer)),
            client: client.map(address),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn greedy_client_delays_others_by_at_most_one_permit() {
        let semaphore = FairSemaphore::with_permits(1);
        let first = semaphore.acquire(source(1, None)).await;
        let mut greedy: Vec<_> = (0..100)
            .map(|_| Box::pin(semaphore.acquire(source(1, None))))
            .collect();
        // Claiming to be many clients gains nothing.
        greedy.extend((0..100).map(|client| Box::pin(semaphore.acquire(source(1, Some(client))))));
        for waiting in &mut greedy {
            assert!(waiting.now_or_never().is_none());
        }

        // Another client waits only for the permit that is in use.
        let mut next = Box::pin(semaphore.acquire(source(2, None)));
        assert!((&mut next).now_or_never().is_none());
        drop(first);
        drop(
            next.now_or_never()
                .expect("the other client has waited for one turn"),
        );

        // The same holds after the greedy client has received its next permit.
        let (permit, ..) =
            tokio::time::timeout(Duration::from_secs(5), futures::future::select_all(greedy))
                .await
                .unwrap();
        let mut next = Box::pin(semaphore.acquire(source(3, None)));
        assert!((&mut next).now_or_never().is_none());
        drop(permit);
        assert!(next.now_or_never().is_some());
    }
}
