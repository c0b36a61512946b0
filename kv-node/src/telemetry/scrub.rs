//! Metrics of the scrub, which verifies the store in the background.

use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};

const VERIFIED: &str = "quorate_store_scrub_bytes_total";
const FAILURES: &str = "quorate_store_scrub_failures_total";
const COMPLETED: &str = "quorate_store_scrub_last_success_timestamp_seconds";

/// Registers the metrics and their descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_counter!(
        VERIFIED,
        "Bytes of the store whose checksums the scrub has verified."
    );
    describe_counter!(FAILURES, "Scrubs that found a damaged or unreadable value.");
    describe_gauge!(
        COMPLETED,
        "When a scrub last found the whole store intact; 0 if none has since the start."
    );
    verified(0);
    counter!(FAILURES).increment(0);
    completed(Duration::ZERO);
}

/// Counts a slice.
pub(crate) fn verified(bytes: u64) {
    counter!(VERIFIED).increment(bytes);
}

/// Counts a pass that has failed.
pub(crate) fn failed() {
    counter!(FAILURES).increment(1);
}

/// Records the end of a pass, as time since 1970.
pub(crate) fn completed(at: Duration) {
    gauge!(COMPLETED).set(at.as_secs() as f64);
}
