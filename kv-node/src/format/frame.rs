//! Frames: a version, a checksum, and a body in bincode.
//!
//! A frame is `[version: u8][crc32c: u32 LE][body]` in every version. A frame is rejected if its
//! checksum is wrong, if it exceeds [`MAX_FRAME_BYTES`], or if there are trailing bytes. Nothing is
//! decoded before the checksum has been verified. bincode is pinned to 1.3.3, which is no longer
//! developed, so its encoding is stable. Integers have variable length and are little endian.

use bincode::Options;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

const HEADER_BYTES: usize = 5;

/// The maximum size of a frame. Batches of log entries are kept well below it (see
/// `raft::log_store`).
pub(crate) const MAX_FRAME_BYTES: usize = 64 << 20;

/// Why a frame could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// Fewer bytes than a header.
    #[error("frame of {0} bytes is shorter than its header")]
    TooShort(usize),
    /// A later release wrote it.
    #[error(
        "a newer release wrote this, in version {0} of its format: upgrade this node, and run only consecutive releases together"
    )]
    UnknownVersion(u8),
    /// The checksum is wrong: the frame was damaged after it had been written.
    #[error("frame is damaged: checksum {found:08x}, expected {expected:08x}")]
    Checksum {
        /// Computed from the frame.
        found: u32,
        /// Stated in the header.
        expected: u32,
    },
    /// The value does not fit into a frame.
    #[error("larger than the maximum frame size of {MAX_FRAME_BYTES} bytes")]
    TooLarge,
    /// The checksum is correct, but this release cannot decode the body.
    #[error(
        "cannot decode this data ({0}): upgrade this node, and run only consecutive releases together"
    )]
    Body(#[source] bincode::Error),
    /// The fields contradict each other.
    #[error("frame is inconsistent: {0}")]
    InvalidValue(String),
}

impl From<FormatError> for std::io::Error {
    fn from(error: FormatError) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

fn bincode_options() -> impl Options {
    bincode::DefaultOptions::new()
        .with_limit(MAX_FRAME_BYTES as u64)
        .reject_trailing_bytes()
}

/// The checksum of version 1 does not include the version byte.
fn checksum(version: u8, body: &[u8]) -> u32 {
    match version {
        1 => crc32c::crc32c(body),
        _ => crc32c::crc32c_append(crc32c::crc32c(&[version]), body),
    }
}

/// Creates a frame with this body.
///
/// # Errors
/// If it is larger than [`MAX_FRAME_BYTES`].
pub(super) fn encode<T: Serialize + ?Sized>(version: u8, body: &T) -> Result<Bytes, FormatError> {
    encode_with_suffix(version, body, &[])
}

/// Like [`encode`], for a body whose `last_fields` are already encoded.
pub(super) fn encode_with_suffix<T: Serialize + ?Sized>(
    version: u8,
    first_fields: &T,
    last_fields: &[u8],
) -> Result<Bytes, FormatError> {
    let too_large = |_| FormatError::TooLarge;
    let size = bincode_options()
        .serialized_size(first_fields)
        .map_err(too_large)? as usize
        + last_fields.len();
    if size > MAX_FRAME_BYTES {
        return Err(FormatError::TooLarge);
    }

    let mut frame = Vec::with_capacity(HEADER_BYTES + size);
    // The checksum is filled in once the body is written.
    frame.extend([version, 0, 0, 0, 0]);
    // The size has been checked above. With a limit, bincode would compute it a second time.
    let unlimited = bincode_options().with_no_limit();
    unlimited
        .serialize_into(&mut frame, first_fields)
        .map_err(too_large)?;
    frame.extend_from_slice(last_fields);

    let checksum = checksum(version, &frame[HEADER_BYTES..]);
    frame[1..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(frame.into())
}

/// Verifies the checksum of a frame and returns its version and body.
///
/// # Errors
/// If the frame is too short or damaged.
pub(super) fn verify_and_split(frame: &[u8]) -> Result<(u8, &[u8]), FormatError> {
    let Some((&[version, stated_checksum @ ..], body)) = frame.split_first_chunk::<HEADER_BYTES>()
    else {
        return Err(FormatError::TooShort(frame.len()));
    };

    let found = checksum(version, body);
    let expected = u32::from_le_bytes(stated_checksum);
    if found != expected {
        return Err(FormatError::Checksum { found, expected });
    }
    Ok((version, body))
}

/// Decodes a body.
///
/// # Errors
/// If it cannot be decoded as this type.
#[expect(clippy::disallowed_methods, reason = "the length is checked first")]
pub(super) fn deserialize<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, FormatError> {
    // bincode ignores its limit when it reads from a slice.
    if body.len() > MAX_FRAME_BYTES {
        return Err(FormatError::TooLarge);
    }
    bincode_options()
        .deserialize(body)
        .map_err(FormatError::Body)
}

/// The frame with a corrected checksum.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn with_fixed_checksum(frame: &[u8]) -> Vec<u8> {
    let Some((&[version, ..], body)) = frame.split_first_chunk::<HEADER_BYTES>() else {
        return frame.to_owned();
    };
    [&[version], &checksum(version, body).to_le_bytes()[..], body].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Value = (u64, String, Vec<u8>, Option<i64>);

    #[test]
    fn oversized_body_is_rejected() {
        let body = vec![0; MAX_FRAME_BYTES + 1];
        assert!(matches!(
            deserialize::<u64>(&body),
            Err(FormatError::TooLarge)
        ));
    }

    proptest! {
        #[test]
        fn frame_round_trips(version: u8, value: Value) {
            let frame = encode(version, &value).unwrap();
            let (decoded_version, body) = verify_and_split(&frame).unwrap();
            prop_assert_eq!(decoded_version, version);
            prop_assert_eq!(deserialize::<Value>(body).unwrap(), value);
            prop_assert_eq!(with_fixed_checksum(&frame), &frame[..]);
        }

        #[test]
        fn refuses_any_flipped_bit(version: u8, value: Value, bit: prop::sample::Index) {
            let mut frame = encode(version, &value).unwrap().to_vec();
            let bit = bit.index(frame.len() * 8);
            frame[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(verify_and_split(&frame).is_err());
        }

        #[test]
        fn never_panics_on_garbage(bytes: Vec<u8>) {
            let _ = verify_and_split(&bytes);
            let _ = deserialize::<Value>(&bytes);
        }

        #[test]
        fn trailing_bytes_are_rejected(value: u64, extra_bytes in 1usize..9) {
            let body: Vec<u8> = [bincode_options().serialize(&value).unwrap(), vec![0; extra_bytes]].concat();
            prop_assert!(matches!(deserialize::<u64>(&body), Err(FormatError::Body(_))));
        }
    }
}
