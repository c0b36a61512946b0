//! The addresses of the names that a pool uses. If a name cannot be resolved, its previous
//! addresses remain in use.
//!
//! A `Seed` is a host and port. It is announced if a service has registered it in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt;

use crate::upstream::resolve::Resolve;
use crate::upstream::seed::Seed;

/// Number of names that are resolved at the same time, so that those without an answer do not add
/// up their timeouts.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

pub(super) struct NameCache {
    resolver: Arc<dyn Resolve>,
    /// The last successful result for each name.
    resolved: BTreeMap<Seed, Vec<SocketAddr>>,
    /// The errors of the names whose last lookup failed.
    errors: BTreeMap<Seed, String>,
}

impl NameCache {
    pub(super) fn new(resolver: Arc<dyn Resolve>) -> NameCache {
        NameCache {
            resolver,
            resolved: BTreeMap::new(),
            errors: BTreeMap::new(),
        }
    }

    /// Resolves names again, and logs each new failure. Failures of `announced_names` that have
    /// never been resolved are not logged, because the caller reports those as rejected
    /// announcements.
    pub(super) async fn resolve(
        &mut self,
        names: BTreeSet<Seed>,
        announced_names: &BTreeSet<Seed>,
    ) {
        let resolver = Arc::clone(&self.resolver);
        let lookups = futures::stream::iter(names).map(move |seed| {
            let resolver = Arc::clone(&resolver);
            async move { (resolver.resolve(&seed.host, seed.port).await, seed) }
        });

        let mut results = lookups.buffer_unordered(CONCURRENT_LOOKUPS_MAX);
        while let Some((result, seed)) = results.next().await {
            match result {
                Ok(addrs) => {
                    if self.errors.remove(&seed).is_some() {
                        tracing::info!(%seed, "name resolved again");
                    }
                    self.resolved.insert(seed, addrs);
                }
                Err(error) => {
                    let is_reported_by_caller =
                        announced_names.contains(&seed) && !self.resolved.contains_key(&seed);
                    if !is_reported_by_caller && !self.errors.contains_key(&seed) {
                        tracing::warn!(%seed, %error, "cannot resolve the name");
                    }
                    self.errors.insert(seed, error.to_string());
                }
            }
        }
    }

    /// The addresses of a name, or the error if it has never been resolved.
    pub(super) fn addresses(&self, seed: &Seed) -> Result<&[SocketAddr], &str> {
        match (self.resolved.get(seed), self.errors.get(seed)) {
            (Some(addrs), _) => Ok(addrs),
            (None, Some(error)) => Err(error),
            (None, None) => Ok(&[]),
        }
    }

    /// Forgets the names that are no longer in use.
    pub(super) fn retain(&mut self, used: &BTreeSet<&Seed>) {
        self.resolved.retain(|seed, _| used.contains(seed));
        self.errors.retain(|seed, _| used.contains(seed));
    }
}
