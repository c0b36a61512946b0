//! Metrics of damage, repairs, and errors of the disk. Damage is counted in pieces: a piece is a
//! block of values, or another part of the store that is repaired as a unit.

use super::catalog;

/// Sets initial values, so that `/metrics` shows these series before their first event.
pub(crate) fn register_metrics() {
    set_damaged_pieces(0);
    record_repaired_pieces(0);
    record_fetched_bytes(0);
    set_last_error_time(0);
}

pub(crate) fn set_damaged_pieces(count: usize) {
    catalog::STORE_DAMAGED_PIECES.handle().set(count as f64);
}

pub(crate) fn record_repaired_pieces(pieces: usize) {
    catalog::STORE_REPAIRED_PIECES
        .handle()
        .increment(pieces as u64);
}

pub(crate) fn record_fetched_bytes(bytes: usize) {
    catalog::STORE_REPAIR_RECEIVED_BYTES
        .handle()
        .increment(bytes as u64);
}

pub(crate) fn set_last_error_time(unix_s: u64) {
    catalog::DISK_LAST_ERROR_TIMESTAMP
        .handle()
        .set(unix_s as f64);
}
