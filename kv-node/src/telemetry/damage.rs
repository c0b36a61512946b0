//! Metrics of damage, repairs, and errors of the disk.

use metrics::{counter, describe_counter, describe_gauge, gauge};

const PIECES: &str = "quorate_store_damaged_pieces";
const REPAIRED: &str = "quorate_store_repaired_pieces_total";
const FETCHED: &str = "quorate_store_repair_received_bytes_total";
const LAST_ERROR: &str = "quorate_disk_last_error_timestamp_seconds";

/// Registers the metrics and their descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_gauge!(
        PIECES,
        "Blocks and other pieces of the store that wait for a repair."
    );
    describe_counter!(
        REPAIRED,
        "Damaged pieces of the store that were written again or dropped."
    );
    describe_counter!(
        FETCHED,
        "Bytes of records that other members have sent for repairs."
    );
    describe_gauge!(
        LAST_ERROR,
        "When the store or the log last failed or was found damaged, also in an earlier process; 0 if never."
    );
    pieces(0);
    repaired(0);
    fetched(0);
    last_error(0);
}

pub(crate) fn pieces(count: usize) {
    gauge!(PIECES).set(count as f64);
}

pub(crate) fn repaired(pieces: usize) {
    counter!(REPAIRED).increment(pieces as u64);
}

pub(crate) fn fetched(bytes: usize) {
    counter!(FETCHED).increment(bytes as u64);
}

pub(crate) fn last_error(unix_s: u64) {
    gauge!(LAST_ERROR).set(unix_s as f64);
}
