//! `--max-request-bytes` and `--max-txn-ops`. etcd configurations often set them to a huge number
//! to mean "no limit", but the public fields of `Args` are only a `u32` and a `u16`.

use std::num::{IntErrorKind, ParseIntError};

use clap::{ArgMatches, Command, error::Error};

use crate::format::MAX_ENTRY_BYTES;

/// A smaller `--max-request-bytes` is probably meant in another unit.
const REQUEST_BYTES_MIN: u64 = 1024;
const TXN_OPS_MIN: u64 = 1;

/// Parses a number of at least `min`. One that overflows becomes `u64::MAX`.
fn parse_at_least(min: u64, text: &str) -> Result<u64, String> {
    let number = text
        .parse()
        .or_else(|error: ParseIntError| match error.kind() {
            IntErrorKind::PosOverflow => Ok(u64::MAX),
            _ => Err(error),
        });
    let number = number.ok().filter(|number| *number >= min);
    number.ok_or_else(|| format!("expected a whole number of at least {min}"))
}

/// Parses `--max-request-bytes`.
pub(super) fn parse_request_bytes(text: &str) -> Result<u32, String> {
    parse_at_least(REQUEST_BYTES_MIN, text).map(|bytes| bytes.try_into().unwrap_or(u32::MAX))
}

/// The limit that follows from `--max-request-bytes`. A write is one entry of the log, and no
/// release can read larger ones.
pub(super) fn effective_request_bytes(configured_bytes: u32) -> usize {
    let configured_bytes = configured_bytes as usize;
    if configured_bytes > MAX_ENTRY_BYTES {
        tracing::warn!(
            "--max-request-bytes is more than a node supports: requests of more than {} MiB are rejected",
            MAX_ENTRY_BYTES >> 20
        );
    }
    configured_bytes.min(MAX_ENTRY_BYTES)
}

/// Parses `--max-txn-ops`. A larger value is capped here, and kept in full by [`RawTxnOps`].
pub(super) fn parse_txn_ops(text: &str) -> Result<u16, String> {
    parse_at_least(TXN_OPS_MIN, text).map(|ops| ops.try_into().unwrap_or(u16::MAX))
}

/// `--max-txn-ops` as it was given, before it is capped to `u16`. It adds no flag of its own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RawTxnOps(usize);

impl RawTxnOps {
    /// The limit on operations. `capped_ops` is `Args::max_txn_ops`, which a program may have
    /// changed after parsing, so the raw value counts only if that field is at its maximum.
    pub(super) fn effective_limit(self, capped_ops: u16) -> usize {
        let RawTxnOps(raw_ops) = self;
        match capped_ops {
            u16::MAX => raw_ops.max(capped_ops.into()),
            _ => capped_ops.into(),
        }
    }
}

impl clap::Args for RawTxnOps {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl clap::FromArgMatches for RawTxnOps {
    fn from_arg_matches(matches: &ArgMatches) -> Result<RawTxnOps, Error> {
        let raw_value = matches.get_raw("max_txn_ops").into_iter().flatten().last();
        let ops = raw_value.and_then(|text| parse_at_least(TXN_OPS_MIN, text.to_str()?).ok());
        Ok(RawTxnOps(
            ops.map_or(0, |ops| ops.try_into().unwrap_or(usize::MAX)),
        ))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = RawTxnOps::from_arg_matches(matches)?;
        Ok(())
    }
}
