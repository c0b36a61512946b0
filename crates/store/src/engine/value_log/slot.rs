//! The index entry of a key: its value, or the location of its value.

use std::fmt;

use bytes::{BufMut, Bytes};

use super::EngineError;
use crate::codec::{Damage, put_varint, take_varint};

const INLINE_TAG: u8 = 0;
const EXTENT_TAG: u8 = 1;

/// Approximate size of an index entry, besides its key and slot.
const ENTRY_OVERHEAD_BYTES: u64 = 8;
/// Approximate size of an encoded `Slot::Extent`: its tag and three varints.
const TYPICAL_EXTENT_BYTES: u64 = 9;

/// The index entry of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Slot {
    /// The value itself.
    Inline(Bytes),
    /// The location of the value.
    Extent(Extent),
}

/// The in-memory form of a [`Slot`]. It omits the bytes of an inline value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// In the index, or among the writes that have not reached it yet. The checksum tells whether
    /// the index returns the right value.
    Inline { bytes: u32, checksum: u32 },
    /// In a value file.
    Extent(Extent),
}

/// A byte range in a value file. Files are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) file: u32,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

impl Extent {
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes)
    }
}

impl Location {
    /// Encodes any location as an `Extent`, to save memory. An inline value becomes an extent in
    /// file 0, which does not exist, with its checksum as the offset.
    pub(super) fn to_packed(self) -> Extent {
        match self {
            Location::Extent(extent) => extent,
            Location::Inline { bytes, checksum } => Extent {
                file: 0,
                offset: checksum,
                bytes,
            },
        }
    }

    /// Reverses [`Location::to_packed`].
    pub(super) fn from_packed(extent: Extent) -> Location {
        match extent.file {
            0 => Location::Inline {
                bytes: extent.bytes,
                checksum: extent.offset,
            },
            _ => Location::Extent(extent),
        }
    }

    /// The length of the value.
    pub(super) fn value_bytes(self) -> u32 {
        match self {
            Location::Inline { bytes, .. } => bytes,
            Location::Extent(extent) => extent.bytes,
        }
    }

    /// Approximate size of the index entry of a key.
    pub(super) fn entry_bytes(self, key: &[u8]) -> u64 {
        let slot_bytes = match self {
            Location::Inline { bytes, .. } => 1 + u64::from(bytes),
            Location::Extent(_) => TYPICAL_EXTENT_BYTES,
        };
        key.len() as u64 + slot_bytes + ENTRY_OVERHEAD_BYTES
    }
}

impl fmt::Display for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "value of {} bytes at {} in file {}",
            self.bytes, self.offset, self.file
        )
    }
}

impl Slot {
    pub(super) fn location(&self) -> Location {
        match self {
            Slot::Inline(value) => Location::Inline {
                bytes: value.len() as u32,
                checksum: crc32c::crc32c(value),
            },
            Slot::Extent(extent) => Location::Extent(*extent),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        match self {
            Slot::Inline(value) => [&[INLINE_TAG], &value[..]].concat().into(),
            Slot::Extent(extent) => {
                let mut out = Vec::with_capacity(16);
                out.put_u8(EXTENT_TAG);
                for number in [extent.file, extent.offset, extent.bytes] {
                    put_varint(&mut out, number.into());
                }
                out.into()
            }
        }
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Slot, EngineError> {
        match bytes.first() {
            Some(&INLINE_TAG) => Ok(Slot::Inline(bytes.slice(1..))),
            Some(&EXTENT_TAG) => decode_extent(&bytes[1..]).map(Slot::Extent),
            _ => Err(Damage("an entry of an unknown kind")),
        }
        .map_err(|damage| EngineError::Corrupt(format!("the index has {damage}")))
    }
}

fn decode_extent(mut input: &[u8]) -> Result<Extent, Damage> {
    let mut take_u32 =
        || u32::try_from(take_varint(&mut input)?).map_err(|_| Damage("an extent beyond 32 bits"));
    let file = take_u32()?;
    let offset = take_u32()?;
    let bytes = take_u32()?;

    if !input.is_empty() {
        return Err(Damage("an extent with trailing bytes"));
    }
    if file == 0 {
        return Err(Damage("an extent without a file"));
    }

    Ok(Extent {
        file,
        offset,
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn slots_round_trip(file in 1_u32.., offset: u32, bytes: u32, value: Vec<u8>) {
            for slot in [Slot::Extent(Extent { file, offset, bytes }), Slot::Inline(value.into())] {
                prop_assert_eq!(Slot::decode(&slot.encode()).expect("whole"), slot);
            }
        }
    }

    /// Indexes of existing stores contain these bytes.
    #[test]
    fn slot_encoding_is_stable() {
        let extent = Extent {
            file: 3,
            offset: 300,
            bytes: 70_000,
        };
        assert_eq!(
            Slot::Extent(extent).encode()[..],
            [1, 3, 0xac, 0x02, 0xf0, 0xa2, 0x04]
        );
        assert_eq!(Slot::Inline("v".into()).encode()[..], *b"\0v");

        // File 0, an unknown tag, a truncated number, and a trailing byte.
        assert!(Slot::decode(&Bytes::from_static(&[1, 0, 1, 1])).is_err());
        assert!(Slot::decode(&Bytes::from_static(&[2])).is_err());
        assert!(Slot::decode(&Bytes::from_static(&[1, 3, 0xac])).is_err());
        assert!(Slot::decode(&Bytes::from_static(&[1, 3, 1, 1, 1])).is_err());
    }
}
