//! Metrics of the scrub.

use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};

const VERIFIED_BYTES: &str = "quorate_store_scrub_bytes_total";
const FAILURES: &str = "quorate_store_scrub_failures_total";
const LAST_SUCCESS_TIME: &str = "quorate_store_scrub_last_success_timestamp_seconds";

/// Registers the metrics and their descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_counter!(
        VERIFIED_BYTES,
        "Bytes of the store whose checksums the scrub has verified."
    );
    describe_counter!(FAILURES, "Scrubs that found a damaged or unreadable value.");
    describe_gauge!(
        LAST_SUCCESS_TIME,
        "When a scrub last found the whole store intact; 0 if none has since the start."
    );

    // Initial values make the metrics appear before the first pass.
    record_verified_bytes(0);
    counter!(FAILURES).increment(0);
    record_success(Duration::ZERO);
}

/// Counts the bytes that one step of the scrub has verified.
pub(crate) fn record_verified_bytes(bytes: u64) {
    counter!(VERIFIED_BYTES).increment(bytes);
}

/// Counts a pass over the store that has found damage or could not read a value.
pub(crate) fn record_failure() {
    counter!(FAILURES).increment(1);
}

/// Records when a pass has found the whole store intact, as time since 1970.
pub(crate) fn record_success(unix_time: Duration) {
    gauge!(LAST_SUCCESS_TIME).set(unix_time.as_secs() as f64);
}
