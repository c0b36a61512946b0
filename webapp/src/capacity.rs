//! The limit on the number of names, which keeps visitors from filling the store.
//!
//! A registration counts the names before it writes. Registrations that are in progress when the
//! last place is taken can therefore exceed the limit by their number.
//!
//! An operator can also set a quota on the prefix of the names. The store enforces that one, and
//! the app learns of it only from a rejection.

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
/// How often the quota is read again.
const QUOTA_INTERVAL: Duration = Duration::from_secs(60);
/// Pause before a failed read of the quota is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a rejection by a prefix quota is remembered. The quota may be raised at any time.
const REJECTION_LIFETIME: Duration = Duration::from_secs(60);

/// The number of names at which registration closes.
#[derive(Debug)]
pub(crate) struct NameLimit(AtomicU64);

impl NameLimit {
    pub(crate) fn fixed(names_max: u64) -> NameLimit {
        NameLimit(AtomicU64::new(names_max))
    }

    /// The default of a public site, which [`NameLimit::follow_quota`] adjusts.
    pub(crate) fn for_public_site() -> NameLimit {
        NameLimit::fixed(PUBLIC_NAMES_MAX)
    }

    pub(crate) fn is_reached(&self, names: u64) -> bool {
        names >= self.0.load(Relaxed)
    }

    /// Keeps the limit in proportion to the store's quota. Never returns.
    pub(crate) async fn follow_quota(&self, client: &Client, endpoints: &[String]) {
        loop {
            let requests = endpoints.iter().map(|url| Box::pin(client.status(url)));
            let delay = match select_ok(requests).await {
                Ok((status, _)) => {
                    self.adjust_to_quota(status.db_size_quota.unsigned_abs());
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
        let names_max = match quota_bytes {
            // Earlier releases of etcd report no quota.
            0 => PUBLIC_NAMES_MAX,
            _ => PUBLIC_NAMES_MAX.min(quota_bytes / QUOTA_BYTES_PER_NAME),
        };

        if self.0.swap(names_max, Relaxed) != names_max {
            tracing::info!(
                names_max,
                "adjusted the limit on names to the store's quota"
            );
        }
    }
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
