//! Verifies the whole store slowly, after the start and then daily.
//!
//! The store remembers the damage that it finds, and `node::maintenance::repair` repairs it.

use std::time::Duration;

use kv_store::{Scrub, Store, StoreFault};
use tokio::{task::JoinError, time::sleep};

use crate::{
    runtime::{blocking::spawn_blocking, wall_clock::UnixClock},
    telemetry::scrub as metrics,
};

/// Bytes verified in one slice.
const SCRUB_SLICE_BYTES: u64 = 1 << 20;
/// Pause before each slice, which limits the scrub to 3.5 GiB an hour.
const SCRUB_PAUSE: Duration = Duration::from_secs(1);
/// Time from the end of one pass to the next.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// Time from a failed pass to the next. It is shorter, so that the log keeps reporting the failure.
const SCRUB_RETRY_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Scrubs the store until the node stops.
pub(crate) async fn run(store: Store, unix_time: UnixClock) {
    while let Ok(result) = scrub_store(&store).await {
        match result {
            Ok(bytes) => {
                tracing::debug!(bytes, "verified the store");
                metrics::record_success(unix_time());
                sleep(SCRUB_INTERVAL).await;
            }
            Err(fault) => {
                tracing::error!(%fault, "the scrub of the store has failed: check the disk");
                metrics::record_failure();
                sleep(SCRUB_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Verifies every value, and returns the number of bytes verified, or the first damage. Continues
/// after damage, so that the store records all of it. The outer error means that the blocking
/// thread has failed.
async fn scrub_store(store: &Store) -> Result<Result<u64, StoreFault>, JoinError> {
    let mut scrub = Scrub::default();
    let mut first_damage = None;
    loop {
        sleep(SCRUB_PAUSE).await;

        let store = store.clone();
        let bytes_before = scrub.bytes();
        // `scrub` holds the position of the scan, so the blocking thread hands it back.
        let has_more;
        (has_more, scrub) =
            spawn_blocking(move || (store.scrub_step(&mut scrub, SCRUB_SLICE_BYTES), scrub))
                .await?;
        metrics::record_verified_bytes(scrub.bytes() - bytes_before);

        match has_more {
            Ok(true) => {}
            Ok(false) => return Ok(first_damage.map_or(Ok(scrub.bytes()), Err)),
            Err(StoreFault::Damaged(_)) if first_damage.is_some() => {}
            Err(fault @ StoreFault::Damaged(_)) => first_damage = Some(fault),
            Err(fault) => return Ok(Err(fault)),
        }
    }
}
