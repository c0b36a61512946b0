//! Metrics of damage, repairs, and errors of the disk. Damage is counted in pieces: a piece is a
//! block of values, or another part of the store that is repaired as a unit.

use metrics::{counter, describe_counter, describe_gauge, gauge};

const DAMAGED_PIECES: &str = "quorate_store_damaged_pieces";
const REPAIRED_PIECES: &str = "quorate_store_repaired_pieces_total";
const FETCHED_BYTES: &str = "quorate_store_repair_received_bytes_total";
const LAST_ERROR_TIME: &str = "quorate_disk_last_error_timestamp_seconds";

/// Registers the metrics and their descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_gauge!(
        DAMAGED_PIECES,
        "Blocks and other pieces of the store that wait for a repair."
    );
    describe_counter!(
        REPAIRED_PIECES,
        "Damaged pieces of the store that were written again or dropped."
    );
    describe_counter!(
        FETCHED_BYTES,
        "Bytes of records that other members have sent for repairs."
    );
    describe_gauge!(
        LAST_ERROR_TIME,
        "When the store or the log last failed or was found damaged, also in an earlier process; 0 if never."
    );

    // Initial values make the metrics appear before the first damage.
    set_damaged_pieces(0);
    record_repaired_pieces(0);
    record_fetched_bytes(0);
    set_last_error_time(0);
}

pub(crate) fn set_damaged_pieces(count: usize) {
    gauge!(DAMAGED_PIECES).set(count as f64);
}

pub(crate) fn record_repaired_pieces(pieces: usize) {
    counter!(REPAIRED_PIECES).increment(pieces as u64);
}

pub(crate) fn record_fetched_bytes(bytes: usize) {
    counter!(FETCHED_BYTES).increment(bytes as u64);
}

pub(crate) fn set_last_error_time(unix_s: u64) {
    gauge!(LAST_ERROR_TIME).set(unix_s as f64);
}
