//! Looks up the host names of peers, and keeps their last addresses, so that an election does not
//! depend on a name server.
//!
//! An address that is out of date does no harm to Raft: its calls name their cluster and their
//! target, and any other node rejects them.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long to wait for a lookup if cached addresses exist. A slower lookup continues in the
/// background and updates the cache.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum number of names that are kept. Beyond it, the least recently used name is evicted.
const NAMES_MAX: usize = 256;

/// The lookups of a name are faulty if one takes this long, or this many in a row fail.
const SLOW: Duration = Duration::from_secs(3);
const FAILURES_MIN: u32 = 2;

type Found = Result<Vec<SocketAddr>, Arc<io::Error>>;
type LookUp = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;

/// The resolver shared by all nodes in this process, since they use the same name servers.
pub(crate) static SYSTEM: LazyLock<Arc<Names>> = LazyLock::new(|| {
    let look_up =
        |host: String| async move { Ok(tokio::net::lookup_host((host, 0)).await?.collect()) };
    Names::new(move |host| look_up(host).boxed())
});

/// A DNS resolver that falls back to the last known addresses.
pub struct Names {
    look_up: Box<LookUp>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    names: BTreeMap<String, Name>,
    questions: u64,
}

#[derive(Default)]
struct Name {
    /// The result of the last lookup that succeeded.
    addresses: Option<Vec<SocketAddr>>,
    /// The latest lookup. Callers share it, because each lookup can block a thread until the name
    /// servers time out.
    latest: Option<Shared<BoxFuture<'static, Found>>>,
    /// Sequence number of the last access to this name, for LRU eviction.
    asked: u64,
    running_since: Option<Instant>,
    /// The number of lookups in a row that have failed, and why the last one did.
    failures: u32,
    error: String,
    was_slow: bool,
}

/// Describes failing or slow lookups of a name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LookupFault {
    pub(crate) why: String,
    /// Whether cached addresses are available as a fallback.
    pub(crate) has_addresses: bool,
}

impl Names {
    /// Creates a resolver that calls `look_up`, with an empty cache.
    pub fn new(
        look_up: impl Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>
        + Send
        + Sync
        + 'static,
    ) -> Arc<Names> {
        Arc::new(Names {
            look_up: Box::new(look_up),
            known: Mutex::default(),
        })
    }

    /// The addresses of a host, with port 0: its current ones or, if the lookup fails or is slow,
    /// its last ones.
    ///
    /// # Errors
    /// If the lookup fails, and none has succeeded before.
    pub async fn resolve(self: Arc<Self>, host: String) -> io::Result<Vec<SocketAddr>> {
        let (lookup, last) = self.begin(host);
        let Some(last) = last else {
            return lookup
                .await
                .map_err(|error| io::Error::new(error.kind(), error));
        };
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
        Ok(found.ok().and_then(Result::ok).unwrap_or(last))
    }

    fn begin(
        self: Arc<Self>,
        host: String,
    ) -> (Shared<BoxFuture<'static, Found>>, Option<Vec<SocketAddr>>) {
        let mut known = self.known.lock();
        let name = known.entry(&host);
        let running = name.latest.clone().filter(|lookup| lookup.peek().is_none());
        let lookup = running.unwrap_or_else(|| self.clone().ask(host).boxed().shared());
        name.latest = Some(lookup.clone());
        kv_process::spawn(lookup.clone().map(drop));
        (lookup, name.addresses.clone())
    }

    async fn ask(self: Arc<Self>, host: String) -> Found {
        let began = Instant::now();
        self.known.lock().entry(&host).running_since = Some(began);
        let found = (self.look_up)(host.clone()).await.map_err(Arc::new);
        let mut known = self.known.lock();
        let name = known.entry(&host);
        name.running_since = None;
        name.was_slow = began.elapsed() >= SLOW;
        match &found {
            Ok(addresses) => {
                name.addresses = Some(addresses.clone());
                name.failures = 0;
            }
            Err(error) => {
                name.error = error.to_string();
                name.failures = name.failures.saturating_add(1);
            }
        }
        found
    }

    /// The result of the last lookup of a host that has succeeded.
    pub(crate) fn last_addresses(&self, host: &str) -> Vec<IpAddr> {
        let known = self.known.lock();
        let addresses = known
            .names
            .get(host)
            .and_then(|name| name.addresses.as_ref());
        addresses
            .into_iter()
            .flatten()
            .map(SocketAddr::ip)
            .collect()
    }

    /// What is wrong with the latest lookups of a host.
    pub(crate) fn fault(&self, host: &str) -> Option<LookupFault> {
        let known = self.known.lock();
        let name = known.names.get(host)?;
        let is_slow = name.was_slow
            || name
                .running_since
                .is_some_and(|since| since.elapsed() >= SLOW);
        let why = if name.failures >= FAILURES_MIN {
            name.error.clone()
        } else {
            is_slow.then(|| format!("no answer within {} s", SLOW.as_secs()))?
        };
        Some(LookupFault {
            why,
            has_addresses: name.addresses.is_some(),
        })
    }
}

impl Known {
    fn entry(&mut self, host: &str) -> &mut Name {
        if self.names.len() >= NAMES_MAX && !self.names.contains_key(host) {
            let oldest = self.names.values().map(|name| name.asked).min();
            self.names.retain(|_, name| Some(name.asked) != oldest);
        }
        self.questions += 1;
        let name = self.names.entry(host.to_owned()).or_default();
        name.asked = self.questions;
        name
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, last], 0))]
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_addresses_stand_in_for_a_lookup_that_fails_or_hangs() {
        let (ask, mut questions) = mpsc::unbounded_channel();
        let names = Names::new(move |_| {
            let (answer, answered) = oneshot::channel();
            ask.send(answer).unwrap();
            answered
                .map(|found| found.map_err(io::Error::other))
                .boxed()
        });
        let resolve = || names.clone().resolve("n1".to_owned());
        for (answer, expected) in [
            (None, None),
            (Some(1), Some(1)),
            (None, Some(1)),
            (Some(2), Some(2)),
        ] {
            let server = async {
                let question = questions.recv().await.unwrap();
                answer.map(|last| question.send(at(last)))
            };
            assert_eq!(tokio::join!(resolve(), server).0.ok(), expected.map(at));
        }

        for _ in 0..3 {
            assert_eq!(resolve().await.unwrap(), at(2));
        }
        assert_eq!(questions.len(), 1, "the callers share a lookup");
        questions.recv().await.unwrap().send(at(3)).unwrap();
        tokio::time::sleep(LOOKUP_TIMEOUT).await;
        assert_eq!(resolve().await.unwrap(), at(3), "a late answer counts");
    }

    #[test]
    fn names_that_are_in_use_are_kept() {
        let mut known = Known::default();
        known.entry("member").addresses = Some(at(1));
        for other in 0..2 * NAMES_MAX {
            known.entry(&other.to_string());
            assert_eq!(known.entry("member").addresses, Some(at(1)));
        }
        assert_eq!(known.names.len(), NAMES_MAX);
    }
}
