//! The limit on the number of names, which keeps visitors from filling the store.
//!
//! A registration counts the names before it writes. Registrations that are in progress when the
//! last place is taken can therefore exceed the limit by their number.

use futures::future::select_ok;
use kv_client::Client;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The limit of a public site, unless the store's quota requires a lower one.
const PUBLIC_NAMES_MAX: u64 = 100_000;
/// The share of the store's quota for each name. The longest name takes less than a quarter of it.
const QUOTA_BYTES_PER_NAME: u64 = 16 << 10;
/// How often the quota is read again.
const QUOTA_INTERVAL: Duration = Duration::from_secs(60);
/// Pause before a failed read of the quota is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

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
