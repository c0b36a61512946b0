//! Saves the index of keys in slices, so that a node need not read every record at startup.
//!
//! A slice is a sequence of keys in ascending order. It is stored on disk, so this layout never
//! changes. Numbers are unsigned LEB128.
//!
//! | a key | |
//! | --- | --- |
//! | number | how many bytes it shares with the previous key of the slice |
//! | number, bytes | the rest of it |
//! | number | twice the number of its writes, plus 1 if it has a lease |
//! | 8 bytes, little-endian | the lease, if it has one |
//! | writes | oldest first |
//!
//! | a write | |
//! | --- | --- |
//! | number | its revision, less that of the previous write of the key |
//! | number | its sub-revision |
//! | number | its version; 0 for a deletion, which ends here |
//! | number | its revision, less the revision at which the key was created |
//! | number | the length of its value |
//!
//! Compacted writes are saved too, until they are swept.

use bytes::Bytes;

use crate::history::{HistoryEntry, REVISION_MAX};
use crate::key_map::common_prefix_len;
use crate::{Revision, State};

/// A slice ends with the key that makes it this large.
const SLICE_BYTES: usize = 256 << 10;
/// No request has room for a longer key, and the 32-bit offsets in the index rely on that.
const KEY_BYTES_MAX: usize = 32 << 20;
/// The typical size of an encoded key, for the initial capacity of a slice.
const ENCODED_KEY_BYTES_ESTIMATE: usize = 32;
/// Additional initial capacity, for the last key of a slice, which extends beyond `SLICE_BYTES`.
const LAST_KEY_SLACK_BYTES: usize = 1024;
/// Nine groups of seven bits hold any non-negative `i64`.
const VARINT_BYTES_MAX: usize = 9;

/// A slice of the index, for [`crate::Restorer::push_saved`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedKeys {
    /// The encoded keys. Can be empty even if more slices follow.
    pub bytes: Vec<u8>,
    /// The cursor for the next slice; `None` if this is the last one.
    pub next: Option<Bytes>,
}

/// Why saved keys cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SavedKeysError {
    /// The bytes are not a slice of [`State::save_keys`].
    #[error("a slice of saved keys is malformed")]
    Malformed,
    /// Keys and their writes must come in order, each once, and before all records.
    #[error("saved keys are out of order")]
    OutOfOrder,
}

impl State {
    /// Encodes up to `max_keys` keys, starting at `cursor`, or fewer if they take more than
    /// 256 KiB. Each has its unswept writes up to the revision `through`, and its current lease.
    /// Keys without such writes are left out, but count towards `max_keys`.
    ///
    /// Start with `None` and continue with [`SavedKeys::next`]. Writes between the slices are
    /// possible, but no sweep. A saved lease can come from a write after `through`, so restoring
    /// the slices needs all records that were written until the last slice was saved.
    ///
    /// # Panics
    /// If `max_keys` is 0.
    pub fn save_keys(&self, cursor: Option<Bytes>, through: i64, max_keys: usize) -> SavedKeys {
        assert!(max_keys > 0, "a slice must visit at least one key");

        let first = cursor.unwrap_or_default();
        let mut leased_keys = self.leases.attached_keys_from(&first).peekable();
        let mut bytes = Vec::with_capacity(
            max_keys
                .min(self.keys())
                .saturating_mul(ENCODED_KEY_BYTES_ESTIMATE)
                .min(SLICE_BYTES + LAST_KEY_SLACK_BYTES),
        );
        let mut key = Vec::new();
        let mut previous_key = Vec::new();
        let mut visited = 0;
        let mut next = None;

        // `parts` is a key as prefix and suffix. The closure returns whether to continue.
        self.index.visit_all(&first, |parts, history| {
            if visited == max_keys || bytes.len() >= SLICE_BYTES {
                next = Some(parts.to_vec().into());
                return false;
            }
            visited += 1;

            key.clear();
            parts.append_to(&mut key);
            // Every key with a lease is in the index, and both are in key order.
            let lease = leased_keys
                .next_if(|(leased_key, _)| *leased_key == key)
                .map(|(_, lease)| lease);

            let write_count = history.count_writes_through(through);
            if write_count > 0 {
                encode_key(&mut bytes, &previous_key, &key, write_count, lease);
                encode_writes(&mut bytes, key.len(), history.iter().take(write_count));
                std::mem::swap(&mut key, &mut previous_key);
            }
            true
        });
        SavedKeys { bytes, next }
    }
}

fn encode_key(
    out: &mut Vec<u8>,
    previous: &[u8],
    key: &[u8],
    write_count: usize,
    lease: Option<i64>,
) {
    let (prefix, suffix) = key.split_at(common_prefix_len(previous, key));
    encode_varint(out, prefix.len() as u64);
    encode_varint(out, suffix.len() as u64);
    out.extend_from_slice(suffix);

    // The lowest bit tells whether a lease follows.
    encode_varint(out, 2 * write_count as u64 + u64::from(lease.is_some()));
    if let Some(lease) = lease {
        out.extend_from_slice(&lease.to_le_bytes());
    }
}

fn encode_writes<'a>(
    out: &mut Vec<u8>,
    key_bytes: usize,
    entries: impl Iterator<Item = &'a HistoryEntry>,
) {
    let mut previous_main = 0;
    for entry in entries {
        let Revision { main, sub } = entry.revision();
        encode_varint(out, main.abs_diff(previous_main));
        encode_varint(out, sub.unsigned_abs());
        encode_varint(out, entry.version.unsigned_abs());
        if !entry.is_deletion() {
            encode_varint(out, main.abs_diff(entry.create_revision));
            // `entry.bytes()` is the size of the key and the value together.
            encode_varint(out, entry.bytes() - key_bytes as u64);
        }
        previous_main = main;
    }
}

fn encode_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes and checks the keys of consecutive slices.
#[derive(Debug, Default)]
pub(crate) struct SavedKeysDecoder {
    /// The key that was decoded last; `None` before the first one.
    key: Option<Vec<u8>>,
    /// The writes of that key.
    entries: Vec<HistoryEntry>,
}

/// A decoded key.
pub(crate) struct SavedKey<'a> {
    pub(crate) key: &'a [u8],
    /// The lease of the key; 0 for none.
    pub(crate) lease: i64,
    /// The writes that are kept, in order.
    pub(crate) entries: &'a [HistoryEntry],
}

impl SavedKeysDecoder {
    /// Takes a key from the front of `bytes`. Its writes are left out unless `should_keep` accepts
    /// their revision.
    pub(crate) fn decode_key(
        &mut self,
        bytes: &mut &[u8],
        mut should_keep: impl FnMut(Revision) -> bool,
    ) -> Result<SavedKey<'_>, SavedKeysError> {
        let prefix_len = decode_length(bytes)?;
        let suffix_len = decode_length(bytes)?;
        let suffix = bytes
            .split_off(..suffix_len)
            .ok_or(SavedKeysError::Malformed)?;

        let previous_key = self.key.as_deref().unwrap_or_default();
        let previous_suffix = previous_key
            .get(prefix_len..)
            .ok_or(SavedKeysError::Malformed)?;
        if prefix_len + suffix_len > KEY_BYTES_MAX {
            return Err(SavedKeysError::Malformed);
        }
        // Both keys have the same prefix, so their suffixes decide their order.
        if self.key.is_some() && suffix <= previous_suffix {
            return Err(SavedKeysError::OutOfOrder);
        }

        let key = self.key.get_or_insert_default();
        key.truncate(prefix_len);
        key.extend_from_slice(suffix);

        let count_and_flag = decode_varint(bytes)?;
        let write_count = count_and_flag / 2;
        let has_lease = count_and_flag % 2 == 1;
        let mut lease = 0;
        if has_lease {
            let (id, rest) = bytes.split_first_chunk().ok_or(SavedKeysError::Malformed)?;
            lease = i64::from_le_bytes(*id);
            *bytes = rest;
        }

        self.entries.clear();
        let mut previous = Revision::default();
        for _ in 0..write_count {
            let entry = decode_write(bytes, key.len(), previous)?;
            previous = entry.revision();
            if should_keep(previous) {
                self.entries.push(entry);
            }
        }

        Ok(SavedKey {
            key,
            lease,
            entries: &self.entries,
        })
    }
}

fn decode_write(
    bytes: &mut &[u8],
    key_bytes: usize,
    previous: Revision,
) -> Result<HistoryEntry, SavedKeysError> {
    let at = Revision {
        main: previous.main + decode_varint(bytes)?,
        sub: decode_varint(bytes)?,
    };
    // `FIRST_REVISION` is that of an empty store, so every write has a later one. The index stores
    // sub-revisions in 32 bits.
    if !(State::FIRST_REVISION + 1..=REVISION_MAX).contains(&at.main)
        || u32::try_from(at.sub).is_err()
    {
        return Err(SavedKeysError::Malformed);
    }
    if at <= previous {
        return Err(SavedKeysError::OutOfOrder);
    }

    let version = decode_varint(bytes)?;
    if version == 0 {
        return Ok(HistoryEntry::deletion(at, key_bytes));
    }

    let create_revision = at.main - decode_varint(bytes)?;
    if create_revision <= State::FIRST_REVISION {
        return Err(SavedKeysError::Malformed);
    }
    Ok(HistoryEntry::put(
        at,
        create_revision,
        version,
        key_bytes.saturating_add(decode_length(bytes)?),
    ))
}

fn decode_length(bytes: &mut &[u8]) -> Result<usize, SavedKeysError> {
    usize::try_from(decode_varint(bytes)?).map_err(|_| SavedKeysError::Malformed)
}

/// A number from 0 to [`REVISION_MAX`], so that adding two cannot overflow.
fn decode_varint(bytes: &mut &[u8]) -> Result<i64, SavedKeysError> {
    let mut number = 0;
    for (index, byte) in bytes.iter().take(VARINT_BYTES_MAX).enumerate() {
        number |= i64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 && number <= REVISION_MAX {
            *bytes = &bytes[index + 1..];
            return Ok(number);
        }
    }
    Err(SavedKeysError::Malformed)
}
