//! Records that are serialized directly: commands, their results, and the header of a snapshot,
//! which contains its own version.
//!
//! A `Record` is a value that is stored or sent as a frame: a format version and a body. `Attempt`
//! is the leader's result for a forwarded command.

use bytes::Bytes;
use kv_core::Command;
use kv_store::SnapshotHeader;

use super::{FormatError, Record, frame};
use crate::format::types::Attempt;

/// Implements [`Record`] for types that are serialized directly, as version 1.
macro_rules! impl_plain_record {
    ($($record:ty),+) => {$(
        impl Record for $record {
            fn to_frame(&self) -> Result<Bytes, FormatError> {
                let version = 1;
                frame::encode(version, self)
            }

            fn from_body(version: u8, body: &[u8]) -> Result<Self, FormatError> {
                match version {
                    1 => frame::deserialize(body),
                    _ => Err(FormatError::UnknownVersion(version)),
                }
            }
        }
    )+};
}

impl_plain_record!(Attempt, SnapshotHeader);

/// The frame version of an ordinary command.
pub(super) const PLAIN_VERSION: u8 = 1;
/// The frame version of a command that prefix quotas apply to. Its body is that of version 1.
/// `log_command::mark_with_quotas` sets it on a command that is already encoded.
pub(super) const WITH_QUOTAS_VERSION: u8 = 5;

impl Record for Command {
    fn to_frame(&self) -> Result<Bytes, FormatError> {
        frame::encode(PLAIN_VERSION, self)
    }

    fn from_body(version: u8, body: &[u8]) -> Result<Self, FormatError> {
        match version {
            PLAIN_VERSION | WITH_QUOTAS_VERSION => frame::deserialize(body),
            _ => Err(FormatError::UnknownVersion(version)),
        }
    }
}
