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

/// A lookup that takes this long is reported as a [`LookupFault`].
const SLOW_LOOKUP: Duration = Duration::from_secs(3);
/// This many failed lookups in a row are reported as a [`LookupFault`].
const FAILURES_MIN: u32 = 2;

type LookupResult = Result<Vec<SocketAddr>, Arc<io::Error>>;
type LookupFn = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;

/// The resolver shared by all nodes in this process, since they use the same name servers.
pub(crate) static SYSTEM_RESOLVER: LazyLock<Arc<CachingResolver>> =
    LazyLock::new(|| CachingResolver::new(|host| system_lookup(host).boxed()));

async fn system_lookup(host: String) -> io::Result<Vec<SocketAddr>> {
    let any_port = 0_u16;
    Ok(tokio::net::lookup_host((host, any_port)).await?.collect())
}

/// A DNS resolver that falls back to the last known addresses.
pub struct CachingResolver {
    look_up: Box<LookupFn>,
    cache: Mutex<HostCache>,
}

#[derive(Default)]
struct HostCache {
    hosts: BTreeMap<String, HostEntry>,
    access_count: u64,
}

#[derive(Default)]
struct HostEntry {
    /// The result of the last lookup that succeeded.
    addresses: Option<Vec<SocketAddr>>,
    /// The latest lookup. Callers share it, because each lookup can block a thread until the name
    /// servers time out.
    latest_lookup: Option<Shared<BoxFuture<'static, LookupResult>>>,
    /// Sequence number of the last access to this name, for LRU eviction.
    last_access: u64,
    /// When the running lookup began; `None` if none is running.
    running_since: Option<Instant>,
    /// The number of lookups in a row that have failed, and why the last one did.
    failures: u32,
    error: String,
    /// Whether the last lookup that has ended took at least `SLOW_LOOKUP`.
    was_slow: bool,
}

/// Describes failing or slow lookups of a name.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LookupFault {
    pub(crate) reason: String,
    /// Whether cached addresses are available as a fallback.
    pub(crate) has_addresses: bool,
}

impl CachingResolver {
    /// Creates a resolver that calls `look_up`, with an empty cache.
    pub fn new(
        look_up: impl Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>
        + Send
        + Sync
        + 'static,
    ) -> Arc<CachingResolver> {
        Arc::new(CachingResolver {
            look_up: Box::new(look_up),
            cache: Mutex::default(),
        })
    }

    /// The addresses of a host, with port 0: its current ones or, if the lookup fails or is slow,
    /// its last ones.
    ///
    /// # Errors
    /// If the lookup fails, and none has succeeded before.
    pub async fn resolve(self: Arc<Self>, host: String) -> io::Result<Vec<SocketAddr>> {
        let (lookup, cached) = self.start_lookup(host);
        let Some(cached) = cached else {
            return lookup
                .await
                .map_err(|error| io::Error::new(error.kind(), error));
        };

        match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(addresses)) => Ok(addresses),
            Ok(Err(_)) | Err(_) => Ok(cached),
        }
    }

    /// Starts a lookup, or joins the running one. Returns it with the cached addresses.
    fn start_lookup(
        self: Arc<Self>,
        host: String,
    ) -> (
        Shared<BoxFuture<'static, LookupResult>>,
        Option<Vec<SocketAddr>>,
    ) {
        let mut cache = self.cache.lock();
        let entry = cache.entry(&host);
        let running = entry
            .latest_lookup
            .clone()
            .filter(|lookup| lookup.peek().is_none());
        let lookup =
            running.unwrap_or_else(|| self.clone().look_up_and_cache(host).boxed().shared());
        entry.latest_lookup = Some(lookup.clone());
        // A task drives the lookup, so that it finishes even if its callers stop waiting.
        kv_process::spawn(lookup.clone().map(drop));
        (lookup, entry.addresses.clone())
    }

    async fn look_up_and_cache(self: Arc<Self>, host: String) -> LookupResult {
        let started_at = Instant::now();
        self.cache.lock().entry(&host).running_since = Some(started_at);
        let result = (self.look_up)(host.clone()).await.map_err(Arc::new);

        let mut cache = self.cache.lock();
        let entry = cache.entry(&host);
        entry.running_since = None;
        entry.was_slow = started_at.elapsed() >= SLOW_LOOKUP;
        match &result {
            Ok(addresses) => {
                entry.addresses = Some(addresses.clone());
                entry.failures = 0;
            }
            Err(error) => {
                entry.error = error.to_string();
                entry.failures = entry.failures.saturating_add(1);
            }
        }
        result
    }

    /// The result of the last lookup of a host that has succeeded.
    pub(crate) fn last_addresses(&self, host: &str) -> Vec<IpAddr> {
        let cache = self.cache.lock();
        let addresses = cache
            .hosts
            .get(host)
            .and_then(|entry| entry.addresses.as_ref());
        addresses
            .into_iter()
            .flatten()
            .map(SocketAddr::ip)
            .collect()
    }

    /// What is wrong with the latest lookups of a host.
    pub(crate) fn fault(&self, host: &str) -> Option<LookupFault> {
        let cache = self.cache.lock();
        let entry = cache.hosts.get(host)?;

        let is_slow = entry.was_slow
            || entry
                .running_since
                .is_some_and(|since| since.elapsed() >= SLOW_LOOKUP);
        let reason = if entry.failures >= FAILURES_MIN {
            entry.error.clone()
        } else if is_slow {
            format!("no answer within {} s", SLOW_LOOKUP.as_secs())
        } else {
            return None;
        };

        Some(LookupFault {
            reason,
            has_addresses: entry.addresses.is_some(),
        })
    }
}

impl HostCache {
    /// Returns the entry of `host`, and marks it as the most recently used. Creates it if
    /// necessary, which may evict the least recently used one.
    fn entry(&mut self, host: &str) -> &mut HostEntry {
        if self.hosts.len() >= NAMES_MAX && !self.hosts.contains_key(host) {
            let oldest = self.hosts.values().map(|entry| entry.last_access).min();
            self.hosts
                .retain(|_, entry| Some(entry.last_access) != oldest);
        }

        self.access_count += 1;
        let entry = self.hosts.entry(host.to_owned()).or_default();
        entry.last_access = self.access_count;
        entry
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn addresses_ending_in(last_octet: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, last_octet], 0))]
    }

    #[tokio::test(start_paused = true)]
    async fn failed_or_slow_lookup_falls_back_to_cached_addresses() {
        let (query_sender, mut queries) = mpsc::unbounded_channel();
        let resolver = CachingResolver::new(move |_| {
            let (reply, reply_receiver) = oneshot::channel();
            query_sender.send(reply).unwrap();
            reply_receiver
                .map(|result| result.map_err(io::Error::other))
                .boxed()
        });
        let resolve = || resolver.clone().resolve("n1".to_owned());

        // The last octet of the name server's reply, and of the result. `None` is a failure.
        for (reply, expected) in [
            (None, None),
            (Some(1), Some(1)),
            (None, Some(1)),
            (Some(2), Some(2)),
        ] {
            let server = async {
                let query = queries.recv().await.unwrap();
                // Without a reply, `query` is dropped, which fails the lookup.
                reply.map(|last| query.send(addresses_ending_in(last)))
            };
            let (resolved, _) = tokio::join!(resolve(), server);
            assert_eq!(resolved.ok(), expected.map(addresses_ending_in));
        }

        // The name server does not reply yet.
        for _ in 0..3 {
            assert_eq!(resolve().await.unwrap(), addresses_ending_in(2));
        }
        assert_eq!(queries.len(), 1, "the callers share a lookup");

        queries
            .recv()
            .await
            .unwrap()
            .send(addresses_ending_in(3))
            .unwrap();
        tokio::time::sleep(LOOKUP_TIMEOUT).await;
        assert_eq!(
            resolve().await.unwrap(),
            addresses_ending_in(3),
            "a late answer counts"
        );
    }

    #[test]
    fn names_that_are_in_use_are_kept() {
        let mut cache = HostCache::default();
        cache.entry("member").addresses = Some(addresses_ending_in(1));
        for other in 0..2 * NAMES_MAX {
            cache.entry(&other.to_string());
            assert_eq!(
                cache.entry("member").addresses,
                Some(addresses_ending_in(1))
            );
        }
        assert_eq!(cache.hosts.len(), NAMES_MAX);
    }
}
