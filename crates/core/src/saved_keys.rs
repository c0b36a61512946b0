//! Saves the index of keys in slices, so that a start need not read every record.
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

use bytes::Bytes;

use crate::history::{NUMBER_MAX, Point};
use crate::key_map::shared;
use crate::{Revision, State};

/// A slice ends with the key that makes it this large.
const SLICE_BYTES: usize = 256 << 10;
/// No request has room for a longer key, and the pages of the index count on that.
const KEY_BYTES_MAX: usize = 32 << 20;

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
    /// Keys without such writes count, but are left out.
    ///
    /// Start with `None` and continue with [`SavedKeys::next`]. Writes between the slices are
    /// possible, but no sweep. Because of the leases, restoring the slices needs all records that
    /// were written until the last slice was saved.
    ///
    /// # Panics
    /// If `max_keys` is 0.
    pub fn save_keys(&self, cursor: Option<Bytes>, through: i64, max_keys: usize) -> SavedKeys {
        assert!(max_keys > 0, "a slice must visit at least one key");
        let first = cursor.unwrap_or_default();
        let mut attached = self.leases.attached_from(&first).peekable();
        let mut bytes = Vec::with_capacity(
            max_keys
                .min(self.keys())
                .saturating_mul(32)
                .min(SLICE_BYTES + 1024),
        );
        let mut key = Vec::new();
        let mut previous = Vec::new();
        let mut visited = 0;
        let mut next = None;
        self.index.visit_all(&first, |parts, history| {
            if visited == max_keys || bytes.len() >= SLICE_BYTES {
                next = Some(parts.to_vec().into());
                return false;
            }
            visited += 1;
            key.clear();
            parts.append_to(&mut key);
            // Every attached key is in the index, so the two advance together.
            let lease = attached
                .next_if(|(attached, _)| *attached == key)
                .map(|(_, lease)| lease);
            let writes = history.len_through(through);
            if writes > 0 {
                put_key(&mut bytes, &previous, &key, writes, lease);
                put_writes(&mut bytes, key.len(), history.points().take(writes));
                std::mem::swap(&mut key, &mut previous);
            }
            true
        });
        SavedKeys { bytes, next }
    }
}

fn put_key(out: &mut Vec<u8>, previous: &[u8], key: &[u8], writes: usize, lease: Option<i64>) {
    let (same, rest) = key.split_at(shared(previous, key));
    put_number(out, same.len() as u64);
    put_number(out, rest.len() as u64);
    out.extend_from_slice(rest);
    put_number(out, 2 * writes as u64 + u64::from(lease.is_some()));
    if let Some(lease) = lease {
        out.extend_from_slice(&lease.to_le_bytes());
    }
}

fn put_writes<'a>(out: &mut Vec<u8>, key_bytes: usize, points: impl Iterator<Item = &'a Point>) {
    let mut previous = 0;
    for point in points {
        let Revision { main, sub } = point.revision();
        put_number(out, main.abs_diff(previous));
        put_number(out, sub.unsigned_abs());
        put_number(out, point.version.unsigned_abs());
        if !point.is_deletion() {
            put_number(out, main.abs_diff(point.create));
            put_number(out, point.bytes() - key_bytes as u64);
        }
        previous = main;
    }
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes and checks the keys of consecutive slices.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    /// The previous key.
    key: Option<Vec<u8>>,
    points: Vec<Point>,
}

/// A decoded key.
pub(crate) struct SavedKey<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) lease: i64,
    /// The writes that are kept, in order.
    pub(crate) points: &'a [Point],
}

impl Decoder {
    /// Takes a key from the front of `bytes`.
    pub(crate) fn next(
        &mut self,
        bytes: &mut &[u8],
        mut keep: impl FnMut(Revision) -> bool,
    ) -> Result<SavedKey<'_>, SavedKeysError> {
        let same = length(bytes)?;
        let more = length(bytes)?;
        let rest = bytes.split_off(..more).ok_or(SavedKeysError::Malformed)?;
        let replaced = self.key.as_deref().unwrap_or_default().get(same..);
        let replaced = replaced
            .filter(|_| same + more <= KEY_BYTES_MAX)
            .ok_or(SavedKeysError::Malformed)?;
        if self.key.is_some() && rest <= replaced {
            return Err(SavedKeysError::OutOfOrder);
        }
        let key = self.key.get_or_insert_default();
        key.truncate(same);
        key.extend_from_slice(rest);

        let head = number(bytes)?;
        let mut lease = 0;
        if head % 2 == 1 {
            let (id, rest) = bytes.split_first_chunk().ok_or(SavedKeysError::Malformed)?;
            lease = i64::from_le_bytes(*id);
            *bytes = rest;
        }
        self.points.clear();
        let mut previous = Revision::default();
        for _ in 0..head / 2 {
            let point = point(bytes, key.len(), previous)?;
            previous = point.revision();
            if keep(previous) {
                self.points.push(point);
            }
        }
        Ok(SavedKey {
            key,
            lease,
            points: &self.points,
        })
    }
}

fn point(bytes: &mut &[u8], key_bytes: usize, previous: Revision) -> Result<Point, SavedKeysError> {
    let at = Revision {
        main: previous.main + number(bytes)?,
        sub: number(bytes)?,
    };
    if !(State::FIRST_REVISION + 1..=NUMBER_MAX).contains(&at.main)
        || u32::try_from(at.sub).is_err()
    {
        return Err(SavedKeysError::Malformed);
    }
    if at <= previous {
        return Err(SavedKeysError::OutOfOrder);
    }
    let version = number(bytes)?;
    if version == 0 {
        return Ok(Point::deletion(at, key_bytes));
    }
    let create = at.main - number(bytes)?;
    if create <= State::FIRST_REVISION {
        return Err(SavedKeysError::Malformed);
    }
    Ok(Point::put(
        at,
        create,
        version,
        key_bytes.saturating_add(length(bytes)?),
    ))
}

fn length(bytes: &mut &[u8]) -> Result<usize, SavedKeysError> {
    usize::try_from(number(bytes)?).map_err(|_| SavedKeysError::Malformed)
}

/// A number from 0 to [`NUMBER_MAX`], so that adding two cannot overflow.
fn number(bytes: &mut &[u8]) -> Result<i64, SavedKeysError> {
    let mut number = 0;
    for (place, byte) in bytes.iter().take(9).enumerate() {
        number |= i64::from(byte & 0x7f) << (7 * place);
        if *byte < 0x80 && number <= NUMBER_MAX {
            *bytes = &bytes[place + 1..];
            return Ok(number);
        }
    }
    Err(SavedKeysError::Malformed)
}
