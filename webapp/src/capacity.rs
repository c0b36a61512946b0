//! The limit on the number of names, which keeps visitors from filling the store.
//!
//! A registration counts the names before it writes. Registrations that are in progress when the
//! last place is taken can therefore exceed the limit by their number. Where the only limit is the
//! names' share of the quota, which need not be exact, most registrations save that read.
//!
//! An operator can also set a quota on the prefix of the names. The store enforces that one, and
//! the app learns of it only from a rejection.

use crate::list::read_version;
use crate::registry::Registry;
use futures::future::select_ok;
use kv_client::Client;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The limit of a public site, unless the store's quota requires a lower one.
const PUBLIC_NAMES_MAX: u64 = 100_000;
/// The share of the store's quota for each name. The longest name takes less than a quarter of it.
const QUOTA_BYTES_PER_NAME: u64 = 16 << 10;
/// etcd's default quota. It is assumed until the store reports one, which early releases never do.
const ASSUMED_QUOTA_BYTES: u64 = 2 << 30;
/// An instance fills at most one in this many free places before it counts again, because other
/// instances register names too.
const PLACES_PER_UNCOUNTED_NAME: u64 = 16;
/// How often the quota is read again.
const QUOTA_INTERVAL: Duration = Duration::from_secs(60);
/// Pause before a failed read of the quota is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a rejection by a prefix quota is remembered. The quota may be raised at any time.
const REJECTION_LIFETIME: Duration = Duration::from_secs(60);

/// The number of names at which registration closes.
#[derive(Debug)]
pub(crate) struct NameLimit {
    names_max: AtomicU64,
    /// The limit that holds however large the quota is.
    ceiling: Option<u64>,
    /// The number of names at the last count.
    counted: AtomicU64,
    registrations_since_count: AtomicU64,
}

impl NameLimit {
    pub(crate) fn fixed(names_max: u64) -> NameLimit {
        NameLimit::new(names_max, Some(names_max))
    }

    /// The default, which [`NameLimit::follow_quota`] adjusts.
    pub(crate) fn share_of_quota(is_public: bool) -> NameLimit {
        let ceiling = is_public.then_some(PUBLIC_NAMES_MAX);
        NameLimit::new(names_for_quota(ASSUMED_QUOTA_BYTES, ceiling), ceiling)
    }

    fn new(names_max: u64, ceiling: Option<u64>) -> NameLimit {
        NameLimit {
            names_max: AtomicU64::new(names_max),
            ceiling,
            // No place is known to be free.
            counted: AtomicU64::new(u64::MAX),
            registrations_since_count: AtomicU64::new(0),
        }
    }

    pub(crate) fn is_reached(&self, names: u64) -> bool {
        names >= self.names_max.load(Relaxed)
    }

    pub(crate) fn record_count(&self, names: u64) {
        self.counted.store(names, Relaxed);
        self.registrations_since_count.store(0, Relaxed);
    }

    /// Takes a place for a registration if the last count has left so many that no new one is
    /// needed.
    pub(crate) fn take_place_without_count(&self) -> bool {
        let counted = self.counted.load(Relaxed);
        let free_places = self.names_max.load(Relaxed).saturating_sub(counted);
        let taken = self.registrations_since_count.fetch_add(1, Relaxed);
        self.ceiling.is_none() && taken < free_places / PLACES_PER_UNCOUNTED_NAME
    }

    /// Keeps the limit in proportion to the store's quota. Never returns.
    pub(crate) async fn follow_quota(&self, client: &Client, endpoints: &[String]) {
        let registry = Registry::new(client.clone());
        loop {
            let requests = endpoints.iter().map(|url| Box::pin(client.status(url)));
            let delay = match select_ok(requests).await {
                Ok((status, _)) => {
                    self.adjust_to_quota(status.db_size_quota.unsigned_abs());
                    // After an error, the next registration counts if it has to.
                    if let Ok(version) = read_version(&registry).await {
                        self.record_count(version.total());
                    }
                    QUOTA_INTERVAL
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read the quota of the store");
                    RETRY_DELAY
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    fn adjust_to_quota(&self, quota_bytes: u64) {
        if quota_bytes == 0 {
            return;
        }

        let names_max = names_for_quota(quota_bytes, self.ceiling);
        if self.names_max.swap(names_max, Relaxed) != names_max {
            tracing::info!(
                names_max,
                "adjusted the limit on names to the store's quota"
            );
        }
    }
}

fn names_for_quota(quota_bytes: u64, ceiling: Option<u64>) -> u64 {
    (quota_bytes / QUOTA_BYTES_PER_NAME).min(ceiling.unwrap_or(u64::MAX))
}

/// The latest registration that a prefix quota has rejected.
#[derive(Debug, Default)]
pub(crate) struct LastRejection(Mutex<Option<Rejection>>);

#[derive(Debug, Clone, Copy)]
struct Rejection {
    /// The number of names at that time.
    names: u64,
    at: Instant,
}

impl LastRejection {
    pub(crate) fn record(&self, names: u64) {
        let at = Instant::now();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Rejection { names, at });
    }

    /// Whether the quota is probably still full. With fewer names there is room again, and with
    /// more, the store has accepted one since.
    pub(crate) fn applies_to(&self, names: u64) -> bool {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.is_some_and(|last| last.names == names && last.at.elapsed() < REJECTION_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_share_of_the_quota_needs_no_count() {
        let uncounted = |limit: &NameLimit, names| {
            limit.record_count(names);
            (0..)
                .take_while(|_| limit.take_place_without_count())
                .count()
        };

        let share = NameLimit::share_of_quota(false);
        assert!(!share.take_place_without_count());
        share.adjust_to_quota(64 * QUOTA_BYTES_PER_NAME);
        assert_eq!([0, 48, 49, 99].map(|n| uncounted(&share, n)), [4, 1, 0, 0]);

        assert_eq!(uncounted(&NameLimit::share_of_quota(true), 0), 0);
        assert_eq!(uncounted(&NameLimit::fixed(1000), 0), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejection_applies_until_the_names_change_or_it_expires() {
        let rejection = LastRejection::default();
        assert!(!rejection.applies_to(0));

        rejection.record(5);
        assert!(rejection.applies_to(5));
        assert!(!rejection.applies_to(4));
        assert!(!rejection.applies_to(6));

        tokio::time::advance(REJECTION_LIFETIME).await;
        assert!(!rejection.applies_to(5));
    }
}
