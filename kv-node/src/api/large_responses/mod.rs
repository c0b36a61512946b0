//! Fairness between clients that request large responses.
//!
//! Encoding megabytes of JSON occupies a core for tens of milliseconds. Each client gets one turn
//! at a time, so a client that requests many large responses only delays itself. Clients also take
//! turns when they wait for memory: see [`admission`], and [`returned`] for writes.

pub(super) mod admission;
pub(super) mod returned;

use std::{collections::HashMap, hash::Hash, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{runtime::blocking::worker_threads, security::auth::Source};

/// Responses beyond this are large.
const LARGE_BYTES: usize = 256 << 10;
/// Beyond this number of clients, idle ones are forgotten.
const CLIENTS_MAX: usize = 1024;

/// Limits who can occupy a core. All clients behind one proxy share a single turn, because their
/// addresses are only claimed.
pub(super) struct Turns {
    all: Arc<Semaphore>,
    by_peer: Queues<Source>,
    by_client: Queues<Source>,
}

/// A response extension with the size of a message that the JSON gateway has yet to convert.
#[derive(Clone, Copy)]
pub(super) struct ResponseBytes(pub(super) usize);

/// A turn ends when it is dropped.
pub(super) struct Turn {
    _permits: [OwnedSemaphorePermit; 3],
}

impl Turns {
    /// Allows one turn at a time per worker thread, which by default leaves half of the cores to
    /// everything else.
    pub(super) fn new() -> Turns {
        Turns::at_a_time(worker_threads())
    }

    fn at_a_time(turns: usize) -> Turns {
        Turns {
            all: Arc::new(Semaphore::new(turns)),
            by_peer: Queues::default(),
            by_client: Queues::default(),
        }
    }

    /// Waits for a turn if a response is large: for earlier requests of the same client, and then
    /// for at most one of each other client.
    pub(super) async fn take_for(&self, source: Source, bytes: usize) -> Option<Turn> {
        if bytes > LARGE_BYTES {
            Some(self.take(source).await)
        } else {
            None
        }
    }

    async fn take(&self, source: Source) -> Turn {
        let client = source.host();
        let peer = Source {
            client: None,
            ..client
        };
        // Always in this order, to avoid deadlocks. The semaphore that all clients share comes
        // last, so that nobody holds it while waiting.
        let of_client = wait(self.by_client.of(client)).await;
        let of_peer = wait(self.by_peer.of(peer)).await;
        Turn {
            _permits: [of_client, of_peer, wait(self.all.clone()).await],
        }
    }
}

async fn wait(queue: Arc<Semaphore>) -> OwnedSemaphorePermit {
    queue
        .acquire_owned()
        .await
        .expect("the queue is never closed")
}

/// A first-come, first-served queue for each key.
struct Queues<K>(Mutex<HashMap<K, Arc<Semaphore>>>);

impl<K> Default for Queues<K> {
    fn default() -> Queues<K> {
        Queues(Mutex::default())
    }
}

impl<K: Eq + Hash> Queues<K> {
    fn of(&self, key: K) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if queues.len() >= CLIENTS_MAX {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        queues
            .entry(key)
            .or_insert_with(|| Arc::new(Semaphore::new(1)))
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

    fn source(peer: u8, client: Option<u8>) -> Source {
        let address = |last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
        Source {
            peer: Some(address(peer)),
            client: client.map(address),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_for_itself_and_once_for_others() {
        let turns = Turns::at_a_time(1);
        let first = turns.take(source(1, None)).await;
        let mut greedy: Vec<_> = (0..100)
            .map(|_| Box::pin(turns.take(source(1, None))))
            .collect();
        // Claiming to be many clients gains nothing.
        greedy.extend((0..100).map(|client| Box::pin(turns.take(source(1, Some(client))))));
        for waiting in &mut greedy {
            assert!(waiting.now_or_never().is_none());
        }
        let mut next = Box::pin(turns.take(source(2, None)));
        assert!((&mut next).now_or_never().is_none());
        drop(first);
        drop(
            next.now_or_never()
                .expect("the other client has waited for one turn"),
        );
        let (turn, ..) =
            tokio::time::timeout(Duration::from_secs(5), futures::future::select_all(greedy))
                .await
                .unwrap();
        let mut next = Box::pin(turns.take(source(3, None)));
        assert!((&mut next).now_or_never().is_none());
        drop(turn);
        assert!(next.now_or_never().is_some());
    }
}
