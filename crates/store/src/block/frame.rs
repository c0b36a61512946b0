//! Frames: the records of a block that are compressed together.
//!
//! ```text
//! frame   = main varint, sub varint, coding and flag varint, plain length varint, length varint, entries as stored
//! entries = { main varint, sub varint, length varint, record }*
//! ```
//!
//! The frame's main revision is relative to that of the block, and an entry's to that of the frame.

use bytes::Bytes;
use kv_core::Revision;

use crate::{
    codec::{Damage, put_varint, take_bytes, take_i64, take_varint},
    compression::{Coding, Compressor, Dictionaries},
};

/// A frame as it is stored.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    /// No record is before it, and no record of the previous frame is at or after it.
    pub(crate) first: Revision,
    /// Set only if the one record is that at `first`. A sweep then need not decompress the frame to
    /// remove it.
    pub(super) is_single: bool,
    pub(crate) coding: Coding,
    pub(super) plain_bytes: usize,
    pub(super) stored: Bytes,
}

/// The fields of a frame, without the cost of sharing its bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameView<'a> {
    pub(super) first: Revision,
    is_single: bool,
    coding: Coding,
    pub(super) plain_bytes: usize,
    stored: &'a [u8],
}

impl<'a> FrameView<'a> {
    /// Entries that are not compressed.
    pub(super) fn plain(first: Revision, entries: &'a [u8]) -> FrameView<'a> {
        FrameView {
            first,
            is_single: false,
            coding: Coding::Plain,
            plain_bytes: entries.len(),
            stored: entries,
        }
    }

    /// Takes a frame off the front of the payload of the block at `block`.
    pub(super) fn take(block: Revision, input: &mut &'a [u8]) -> Result<FrameView<'a>, Damage> {
        let first = take_revision(block, input)?;
        let kind = take_varint(input)?;
        let plain_bytes = take_varint(input)?;
        let length = take_varint(input)?;
        Ok(FrameView {
            first,
            is_single: kind & 1 == 1,
            coding: Coding::from_number(kind >> 1)?,
            plain_bytes: u32::try_from(plain_bytes).map_err(|_| Damage("a frame beyond 4 GiB"))?
                as usize,
            stored: take_bytes(input, length)?,
        })
    }

    /// The frame, which shares the payload that it was taken from.
    pub(super) fn within(self, payload: &Bytes) -> Frame {
        Frame {
            first: self.first,
            is_single: self.is_single,
            coding: self.coding,
            plain_bytes: self.plain_bytes,
            stored: payload.slice_ref(self.stored),
        }
    }
}

impl Frame {
    /// A frame of entries; without a compressor, one that format 3 can hold.
    pub(super) fn new(
        first: Revision,
        entries: &[u8],
        compressor: Option<&mut Compressor>,
    ) -> Frame {
        let mut rest = entries;
        let is_single =
            take_entry(first, &mut rest).is_ok_and(|(at, _)| at == first && rest.is_empty());
        let (coding, stored) = match compressor {
            Some(compressor) => compressor.compress_records(entries),
            None => (Coding::Plain, Bytes::copy_from_slice(entries)),
        };
        Frame {
            first,
            is_single,
            coding,
            plain_bytes: entries.len(),
            stored,
        }
    }

    /// Appends the frame to the payload of the block at `block`.
    pub(super) fn put(&self, block: Revision, payload: &mut Vec<u8>) {
        put_revision(block, self.first, payload);
        put_varint(
            payload,
            self.coding.to_number() << 1 | u64::from(self.is_single),
        );
        put_varint(payload, self.plain_bytes as u64);
        put_varint(payload, self.stored.len() as u64);
        payload.extend_from_slice(&self.stored);
    }

    /// The revisions of its records, at least one.
    pub(crate) fn revisions(&self, dictionaries: &Dictionaries) -> Result<Vec<Revision>, Damage> {
        if self.is_single {
            return Ok(vec![self.first]);
        }
        let entries = self.decompress(dictionaries)?;
        if entries.bytes.is_empty() {
            return Err(Damage("a frame without records"));
        }
        entries.iter().map(|entry| Ok(entry?.0)).collect()
    }

    pub(crate) fn decompress(&self, dictionaries: &Dictionaries) -> Result<Entries, Damage> {
        Ok(Entries {
            first: self.first,
            bytes: dictionaries.decompress(self.coding, &self.stored, self.plain_bytes)?,
        })
    }
}

/// The decompressed entries of a frame.
#[derive(Debug, Clone)]
pub(crate) struct Entries {
    pub(super) first: Revision,
    pub(super) bytes: Bytes,
}

impl Entries {
    /// The revisions and encoded records, in order. Ends at the first error.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Result<(Revision, &[u8]), Damage>> {
        take_all(&self.bytes, |rest| take_entry(self.first, rest))
    }
}

/// Takes items off `input` until it is empty, or until the first error.
pub(super) fn take_all<'a, T>(
    mut input: &'a [u8],
    take: impl Fn(&mut &'a [u8]) -> Result<T, Damage>,
) -> impl Iterator<Item = Result<T, Damage>> {
    std::iter::from_fn(move || {
        let item = (!input.is_empty()).then(|| take(&mut input))?;
        if item.is_err() {
            input = &[];
        }
        Some(item)
    })
}

pub(super) fn put_entry(first: Revision, at: Revision, encoded: &[u8], entries: &mut Vec<u8>) {
    put_revision(first, at, entries);
    put_varint(entries, encoded.len() as u64);
    entries.extend_from_slice(encoded);
}

pub(super) fn take_entry<'a>(
    first: Revision,
    input: &mut &'a [u8],
) -> Result<(Revision, &'a [u8]), Damage> {
    let at = take_revision(first, input)?;
    let length = take_varint(input)?;
    Ok((at, take_bytes(input, length)?))
}

/// Appends a revision that is at or after `base`.
pub(crate) fn put_revision(base: Revision, at: Revision, out: &mut Vec<u8>) {
    assert!(at >= base, "records are added in order of revision");
    put_varint(out, at.main.abs_diff(base.main));
    put_varint(out, at.sub.cast_unsigned());
}

/// Reverses [`put_revision`].
pub(crate) fn take_revision(base: Revision, input: &mut &[u8]) -> Result<Revision, Damage> {
    let main = take_i64(input)?
        .checked_add(base.main)
        .ok_or(Damage("a revision beyond 63 bits"))?;
    let at = Revision {
        main,
        sub: take_i64(input)?,
    };
    // A search for it would look in the previous block or frame.
    if at < base {
        return Err(Damage("a record that precedes its block"));
    }
    Ok(at)
}
