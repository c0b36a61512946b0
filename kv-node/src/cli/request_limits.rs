//! `--max-request-bytes` and `--max-txn-ops`. etcd configurations often set them to a huge number
//! to mean "no limit".

use std::num::{IntErrorKind, ParseIntError};

use crate::format::MAX_ENTRY_BYTES;

/// A smaller `--max-request-bytes` is probably meant in another unit.
const REQUEST_BYTES_MIN: usize = 1024;
const TXN_OPS_MIN: usize = 1;

/// Parses a number of at least `min`. One that overflows becomes `usize::MAX`.
fn parse_at_least(min: usize, text: &str) -> Result<usize, String> {
    let number = text
        .parse()
        .or_else(|error: ParseIntError| match error.kind() {
            IntErrorKind::PosOverflow => Ok(usize::MAX),
            _ => Err(error),
        });
    let number = number.ok().filter(|number| *number >= min);
    number.ok_or_else(|| format!("expected a whole number of at least {min}"))
}

/// Parses `--max-request-bytes`.
pub(super) fn parse_request_bytes(text: &str) -> Result<usize, String> {
    parse_at_least(REQUEST_BYTES_MIN, text)
}

/// The limit that follows from `--max-request-bytes`. A write is one entry of the log, and no
/// release can read larger ones.
pub(super) fn effective_request_bytes(configured_bytes: usize) -> usize {
    if configured_bytes > MAX_ENTRY_BYTES {
        tracing::warn!(
            "--max-request-bytes is more than a node supports: requests of more than {} MiB are rejected",
            MAX_ENTRY_BYTES >> 20
        );
    }
    configured_bytes.min(MAX_ENTRY_BYTES)
}

/// Parses `--max-txn-ops`.
pub(super) fn parse_txn_ops(text: &str) -> Result<usize, String> {
    parse_at_least(TXN_OPS_MIN, text)
}
