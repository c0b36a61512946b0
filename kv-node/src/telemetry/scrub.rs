//! Metrics of the scrub.

use std::time::Duration;

use super::catalog;

/// Sets initial values, so that `/metrics` shows these series before their first event.
pub(crate) fn register_metrics() {
    record_verified_bytes(0);
    catalog::STORE_SCRUB_FAILURES.handle().increment(0);
    record_success(Duration::ZERO);
}

/// Counts the bytes that one step of the scrub has verified.
pub(crate) fn record_verified_bytes(bytes: u64) {
    catalog::STORE_SCRUB_BYTES.handle().increment(bytes);
}

/// Counts a pass over the store that has found damage or could not read a value.
pub(crate) fn record_failure() {
    catalog::STORE_SCRUB_FAILURES.handle().increment(1);
}

/// Records when a pass has found the whole store intact, as time since 1970.
pub(crate) fn record_success(unix_time: Duration) {
    catalog::STORE_SCRUB_LAST_SUCCESS_TIMESTAMP
        .handle()
        .set(unix_time.as_secs() as f64);
}
