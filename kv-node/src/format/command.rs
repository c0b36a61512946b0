//! Records without a separate form: commands, their results, and the header of a snapshot, which
//! contains its own version.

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
                frame::seal(1, self)
            }

            fn from_body(version: u8, body: &[u8]) -> Result<Self, FormatError> {
                match version {
                    1 => frame::read(body),
                    _ => Err(FormatError::Version(version)),
                }
            }
        }
    )+};
}

impl_plain_record!(Command, Attempt, SnapshotHeader);
