//! The encoding of the store in an engine: order-preserving keys, and an envelope around every
//! value.
//!
//! Encoded keys have the same order as the enum. A value is returned only if its CRC32C matches.
//! The CRC also covers the key, so a value under the wrong key is detected. `record`, `block` and
//! `meta` define the payloads.
//!
//! The engine is the ordered key-value storage below the store. A record is a put or a deletion.

use bytes::{BufMut, Bytes};
use kv_core::Revision;

/// The version byte of an envelope. Readers reject any other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layout {
    /// The payload has no frames. Used for all values except the blocks of store format 4.
    Plain = 2,
    /// The blocks of store format 4, which consist of separately compressed frames, see `block`.
    Frames = 3,
}

/// Version byte and CRC32C.
pub(crate) const ENVELOPE_BYTES: usize = 1 + 4;

/// Every key that the store writes. The order of the variants is the order on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key<'a> {
    /// The store's own bookkeeping, such as the last applied log entry, see `meta`.
    Meta,
    /// A compression dictionary, see `compression`.
    Dictionary(u32),
    /// A part of the saved key index, see `saved_index`. Each save gets a new `copy` number.
    IndexPart { copy: u64, part: u32 },
    /// A list of revisions that were swept after the index was saved, keyed by the first of them.
    SweptRevisions(Revision),
    /// Who wrote each of a group of revisions, see `authors`.
    Authors(u64),
    /// A piece of the second copy of a dictionary, see `compression::replicas`.
    DictionaryPiece { number: u32, piece: u32 },
    /// How far compacted values have been erased from the files, see `erase_state`.
    Erasure,
    /// The revision from which no sweep has removed anything, see `history_start`.
    HistoryStart,
    /// Replicated state other than keys, such as a lease, user or role, with its key from kv-core.
    Metadata(&'a [u8]),
    /// A block of records, with the revision of the first one, see `block`.
    Block(Revision),
}

const META_PREFIX: u8 = 0x01;
const DICTIONARY_PREFIX: u8 = 0x02;
const INDEX_PART_PREFIX: u8 = 0x03;
const SWEPT_REVISIONS_PREFIX: u8 = 0x04;
const AUTHORS_PREFIX: u8 = 0x05;
// Releases 0.1.1 and 0.1.2 ignore the keys between authors and metadata.
const DICTIONARY_PIECE_PREFIX: u8 = 0x06;
const ERASURE_PREFIX: u8 = 0x07;
/// Follows [`ERASURE_PREFIX`], because no other prefix is free below that of metadata.
const HISTORY_START_SUFFIX: u8 = 0x01;
const METADATA_PREFIX: u8 = 0x08;
const BLOCK_PREFIX: u8 = 0x10;

impl<'a> Key<'a> {
    /// The lowest key of authors, which follow the keys of the saved index.
    pub(crate) const FIRST_AUTHORS: Key<'static> = Key::Authors(0);
    /// The lowest key of metadata. The keys of blocks are higher than those of all metadata.
    pub(crate) const FIRST_METADATA: Key<'static> = Key::Metadata(&[]);
    /// The lowest and highest keys of blocks.
    pub(crate) const FIRST_BLOCK: Key<'static> = Key::Block(Revision { main: 0, sub: 0 });
    pub(crate) const LAST_BLOCK: Key<'static> = Key::Block(Revision {
        main: i64::MAX,
        sub: i64::MAX,
    });

    pub(crate) fn to_bytes(self) -> Bytes {
        match self {
            Key::Meta => Bytes::from_static(&[META_PREFIX]),
            Key::Dictionary(number) => [&[DICTIONARY_PREFIX][..], &number.to_be_bytes()]
                .concat()
                .into(),
            Key::IndexPart { copy, part } => [
                &[INDEX_PART_PREFIX][..],
                &copy.to_be_bytes(),
                &part.to_be_bytes(),
            ]
            .concat()
            .into(),
            Key::SweptRevisions(revision) => [&[SWEPT_REVISIONS_PREFIX][..], &revision.to_bytes()]
                .concat()
                .into(),
            Key::Authors(group) => [&[AUTHORS_PREFIX][..], &group.to_be_bytes()]
                .concat()
                .into(),
            Key::DictionaryPiece { number, piece } => [
                &[DICTIONARY_PIECE_PREFIX][..],
                &number.to_be_bytes(),
                &piece.to_be_bytes(),
            ]
            .concat()
            .into(),
            Key::Erasure => Bytes::from_static(&[ERASURE_PREFIX]),
            Key::HistoryStart => Bytes::from_static(&[ERASURE_PREFIX, HISTORY_START_SUFFIX]),
            Key::Metadata(key) => [&[METADATA_PREFIX], key].concat().into(),
            Key::Block(revision) => Bytes::copy_from_slice(&Key::encode_block_key(revision)),
        }
    }

    /// The bytes of [`Key::Block`], without an allocation.
    pub(crate) fn encode_block_key(revision: Revision) -> [u8; 1 + Revision::BYTES] {
        let mut bytes = [BLOCK_PREFIX; 1 + Revision::BYTES];
        bytes[1..].copy_from_slice(&revision.to_bytes());
        bytes
    }

    pub(crate) fn from_bytes(bytes: &'a [u8]) -> Result<Key<'a>, Damage> {
        let decode_revision =
            |bytes| Revision::from_bytes(bytes).ok_or(Damage("a key that is not a revision"));
        let decode_u32 = |bytes: &[u8]| {
            let bytes = bytes
                .try_into()
                .map_err(|_| Damage("a key that is not a number"))?;
            Ok(u32::from_be_bytes(bytes))
        };

        match bytes.split_first() {
            Some((&META_PREFIX, [])) => Ok(Key::Meta),
            Some((&DICTIONARY_PREFIX, rest)) => decode_u32(rest).map(Key::Dictionary),
            Some((&INDEX_PART_PREFIX, rest)) => {
                let (copy, part) = rest
                    .split_first_chunk()
                    .ok_or(Damage("a key that is too short"))?;
                let copy = u64::from_be_bytes(*copy);
                let part = decode_u32(part)?;
                Ok(Key::IndexPart { copy, part })
            }
            Some((&SWEPT_REVISIONS_PREFIX, rest)) => decode_revision(rest).map(Key::SweptRevisions),
            Some((&AUTHORS_PREFIX, rest)) => {
                let group = rest
                    .try_into()
                    .map_err(|_| Damage("a key that is not a number"))?;
                Ok(Key::Authors(u64::from_be_bytes(group)))
            }
            Some((&DICTIONARY_PIECE_PREFIX, rest)) => {
                // Both numbers have the same width.
                let (dictionary, piece) = rest.split_at(rest.len() / 2);
                Ok(Key::DictionaryPiece {
                    number: decode_u32(dictionary)?,
                    piece: decode_u32(piece)?,
                })
            }
            Some((&ERASURE_PREFIX, [])) => Ok(Key::Erasure),
            Some((&ERASURE_PREFIX, [HISTORY_START_SUFFIX])) => Ok(Key::HistoryStart),
            Some((&METADATA_PREFIX, key)) => Ok(Key::Metadata(key)),
            Some((&BLOCK_PREFIX, rest)) => decode_revision(rest).map(Key::Block),
            _ => Err(Damage("an unknown key")),
        }
    }
}

/// Describes damage in stored bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Damage(pub(crate) &'static str);

/// Wraps a payload in an envelope (version and checksum), for storing under `key`.
pub(crate) fn seal(key: &[u8], payload: &[u8]) -> Bytes {
    seal_with_layout(Layout::Plain, key, payload)
}

/// Like [`seal`], with any layout.
pub(crate) fn seal_with_layout(layout: Layout, key: &[u8], payload: &[u8]) -> Bytes {
    seal_in_place(layout, key, payload.len(), |value| value.put_slice(payload))
}

/// Like [`seal_with_layout`], for a payload of about `payload_bytes` that `put_payload` appends.
pub(crate) fn seal_in_place(
    layout: Layout,
    key: &[u8],
    payload_bytes: usize,
    put_payload: impl FnOnce(&mut Vec<u8>),
) -> Bytes {
    let mut value = Vec::with_capacity(ENVELOPE_BYTES + payload_bytes);
    value.resize(ENVELOPE_BYTES, 0);
    put_payload(&mut value);

    let (mut envelope, payload) = value.split_at_mut(ENVELOPE_BYTES);
    envelope.put_u8(layout as u8);
    envelope.put_u32_le(checksum(layout, key, payload));
    value.into()
}

/// Verifies the envelope of a value found under `key`, and returns its payload.
pub(crate) fn unseal(key: &[u8], value: &Bytes) -> Result<Bytes, Damage> {
    unseal_with_layout(key, value).map(|(_, payload)| payload)
}

/// Like [`unseal`], with the layout.
pub(crate) fn unseal_with_layout(key: &[u8], value: &Bytes) -> Result<(Layout, Bytes), Damage> {
    let Some((envelope, payload)) = value.split_first_chunk::<ENVELOPE_BYTES>() else {
        return Err(Damage("a value that is too short"));
    };

    let [version, crc @ ..] = *envelope;
    let layout = [Layout::Plain, Layout::Frames]
        .into_iter()
        .find(|layout| *layout as u8 == version);
    let layout = layout.ok_or(Damage("a value of an unknown version"))?;

    if u32::from_le_bytes(crc) != checksum(layout, key, payload) {
        return Err(Damage("a value whose checksum does not match"));
    }
    Ok((layout, value.slice(ENVELOPE_BYTES..)))
}

fn checksum(layout: Layout, key: &[u8], payload: &[u8]) -> u32 {
    [&[layout as u8], key, payload]
        .into_iter()
        .fold(0, crc32c::crc32c_append)
}

/// Writes a number in 1 to 10 bytes, seven bits each, lowest bits first.
pub(crate) fn put_varint(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// Takes a number off the front of `input`.
pub(crate) fn take_varint(input: &mut &[u8]) -> Result<u64, Damage> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let Some((&byte, rest)) = input.split_first() else {
            return Err(Damage("a truncated number"));
        };
        *input = rest;

        let bits = u64::from(byte & 0x7f);
        // Stop if the shift would lose bits.
        if (bits << shift) >> shift != bits {
            break;
        }
        number |= bits << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(Damage("a number beyond 64 bits"))
}

/// Takes a non-negative `i64` off the front of `input`.
pub(crate) fn take_i64(input: &mut &[u8]) -> Result<i64, Damage> {
    i64::try_from(take_varint(input)?).map_err(|_| Damage("a number beyond 63 bits"))
}

/// Takes `length` bytes off the front of `input`.
pub(crate) fn take_bytes<'a>(input: &mut &'a [u8], length: u64) -> Result<&'a [u8], Damage> {
    let length = usize::try_from(length).map_err(|_| Damage("a length that exceeds the value"))?;
    let (taken, rest) = input
        .split_at_checked(length)
        .ok_or(Damage("a length that exceeds the value"))?;
    *input = rest;
    Ok(taken)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn arbitrary_key() -> impl Strategy<Value = Key<'static>> {
        let number = prop_oneof![0..300_i64, 0..=i64::MAX];
        let metadata: [&[u8]; 5] = [b"", b"\0", b"a", b"ab", b"\xff"];
        prop_oneof![
            Just(Key::Meta),
            any::<u32>().prop_map(Key::Dictionary),
            (0..300_u64, any::<u32>()).prop_map(|(copy, part)| Key::IndexPart { copy, part }),
            (number.clone(), number.clone())
                .prop_map(|(main, sub)| Key::SweptRevisions(Revision { main, sub })),
            any::<u64>().prop_map(Key::Authors),
            (0..3_u32, any::<u32>())
                .prop_map(|(number, piece)| Key::DictionaryPiece { number, piece }),
            Just(Key::Erasure),
            Just(Key::HistoryStart),
            prop::sample::select(metadata.to_vec()).prop_map(Key::Metadata),
            (number.clone(), number).prop_map(|(main, sub)| Key::Block(Revision { main, sub })),
        ]
    }

    proptest! {
        #[test]
        fn keys_round_trip_and_keep_their_order(a in arbitrary_key(), b in arbitrary_key()) {
            let a_bytes = a.to_bytes();
            let b_bytes = b.to_bytes();
            prop_assert_eq!(a.cmp(&b), a_bytes.cmp(&b_bytes));
            prop_assert_eq!(Key::from_bytes(&a_bytes), Ok(a));
        }

        #[test]
        fn varints_round_trip(number: u64, tail: Vec<u8>) {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, number);
            bytes.extend_from_slice(&tail);

            let mut input = &bytes[..];
            prop_assert_eq!(take_varint(&mut input), Ok(number));
            prop_assert_eq!(input, &tail[..]);
        }

        #[test]
        fn any_flipped_bit_is_detected(
            key: Vec<u8>,
            payload: Vec<u8>,
            offset: prop::sample::Index,
            bit in 0..8_u8,
        ) {
            let sealed = seal(&key, &payload);
            prop_assert_eq!(unseal(&key, &sealed), Ok(Bytes::from(payload)));

            let mut flipped = sealed.to_vec();
            let offset = offset.index(flipped.len());
            flipped[offset] ^= 1_u8 << bit;
            prop_assert!(unseal(&key, &Bytes::from(flipped)).is_err());
        }
    }

    #[test]
    fn oversized_or_truncated_varint_is_rejected() {
        assert!(take_varint(&mut &[0xff; 11][..]).is_err());
        assert!(
            take_varint(&mut &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02][..])
                .is_err()
        );
        assert!(take_varint(&mut &[0x80][..]).is_err());
    }

    #[test]
    fn value_under_another_key_is_rejected() {
        assert!(unseal(b"b", &seal(b"a", b"payload")).is_err());
    }
}
