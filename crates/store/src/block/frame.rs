//! Frames: the records of a block that are compressed together.
//!
//! ```text
//! frame   = main varint, sub varint, coding and flag varint, plain length varint,
//!           length varint, entries as stored
//! entries = { main varint, sub varint, length varint, record }*
//! ```
//!
//! The frame's main revision is relative to that of the block, and an entry's to that of the frame.
//!
//! A block is a run of records that the engine stores as one value. `Coding` says how a frame is
//! compressed, if at all.

use bytes::Bytes;
use kv_core::Revision;

use crate::{
    codec::{Damage, put_varint, take_bytes, take_i64, take_varint},
    compression::{Coding, Compressor, Dictionaries},
};

/// A frame as it is stored.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    /// A lower bound for the revisions in this frame, and greater than all in the previous frame.
    /// The record at this revision may have been removed.
    pub(crate) first_revision: Revision,
    /// Set only if the one record is that at `first_revision`. A sweep then need not decompress the
    /// frame to remove it.
    pub(super) has_single_record: bool,
    pub(crate) coding: Coding,
    /// The size of the entries before compression.
    pub(super) plain_bytes: usize,
    /// The entries, compressed as `coding` says.
    pub(super) stored: Bytes,
    /// The rest of `stored`, which shares the memory of a log entry. Empty unless the frame comes
    /// from [`Frame::with_shared_value`].
    shared_value: Bytes,
}

/// A [`Frame`] that borrows its bytes, which avoids the cost of reference counting.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameView<'a> {
    pub(super) first_revision: Revision,
    has_single_record: bool,
    coding: Coding,
    pub(super) plain_bytes: usize,
    stored: &'a [u8],
}

impl<'a> FrameView<'a> {
    /// Entries that are not compressed.
    pub(super) fn from_plain_entries(first_revision: Revision, entries: &'a [u8]) -> FrameView<'a> {
        FrameView {
            first_revision,
            has_single_record: false,
            coding: Coding::Plain,
            plain_bytes: entries.len(),
            stored: entries,
        }
    }

    /// Takes a frame off the front of the payload of the block at `block_revision`.
    pub(super) fn take(
        block_revision: Revision,
        input: &mut &'a [u8],
    ) -> Result<FrameView<'a>, Damage> {
        let first_revision = take_revision(block_revision, input)?;
        // The lowest bit is `has_single_record`, and the other bits are the coding.
        let coding_and_flag = take_varint(input)?;
        let plain_bytes = take_varint(input)?;
        let length = take_varint(input)?;

        Ok(FrameView {
            first_revision,
            has_single_record: coding_and_flag & 1 == 1,
            coding: Coding::from_number(coding_and_flag >> 1)?,
            plain_bytes: u32::try_from(plain_bytes).map_err(|_| Damage("a frame beyond 4 GiB"))?
                as usize,
            stored: take_bytes(input, length)?,
        })
    }

    /// The frame, which shares the payload that it was taken from.
    pub(super) fn to_frame(self, payload: &Bytes) -> Frame {
        Frame {
            first_revision: self.first_revision,
            has_single_record: self.has_single_record,
            coding: self.coding,
            plain_bytes: self.plain_bytes,
            stored: payload.slice_ref(self.stored),
            shared_value: Bytes::new(),
        }
    }
}

impl Frame {
    /// Builds a frame from encoded entries. Without a compressor they stay uncompressed, as the
    /// older store format 3 requires.
    pub(super) fn new(
        first_revision: Revision,
        entries: &[u8],
        compressor: Option<&mut Compressor>,
    ) -> Frame {
        let mut rest = entries;
        let has_single_record = take_entry(first_revision, &mut rest)
            .is_ok_and(|(revision, _)| revision == first_revision && rest.is_empty());

        let (coding, stored) = match compressor {
            Some(compressor) => compressor.compress_records(entries),
            None => (Coding::Plain, Bytes::copy_from_slice(entries)),
        };

        Frame {
            first_revision,
            has_single_record,
            coding,
            plain_bytes: entries.len(),
            stored,
            shared_value: Bytes::new(),
        }
    }

    /// An uncompressed frame of one entry, which consists of `head` and `value`. The value is not
    /// copied until the frame is encoded.
    pub(super) fn with_shared_value(revision: Revision, head: &[u8], value: Bytes) -> Frame {
        Frame {
            first_revision: revision,
            has_single_record: true,
            coding: Coding::Plain,
            plain_bytes: head.len() + value.len(),
            stored: Bytes::copy_from_slice(head),
            shared_value: value,
        }
    }

    pub(super) fn stored_bytes(&self) -> usize {
        self.stored.len() + self.shared_value.len()
    }

    /// Appends the frame to the payload of the block at `block_revision`.
    pub(super) fn encode(&self, block_revision: Revision, payload: &mut Vec<u8>) {
        put_revision(block_revision, self.first_revision, payload);
        put_varint(
            payload,
            self.coding.to_number() << 1 | u64::from(self.has_single_record),
        );
        put_varint(payload, self.plain_bytes as u64);
        put_varint(payload, self.stored_bytes() as u64);
        payload.extend_from_slice(&self.stored);
        payload.extend_from_slice(&self.shared_value);
    }

    /// The revisions of its records, at least one.
    pub(crate) fn revisions(&self, dictionaries: &Dictionaries) -> Result<Vec<Revision>, Damage> {
        if self.has_single_record {
            return Ok(vec![self.first_revision]);
        }

        let entries = self.decompress(dictionaries)?;
        if entries.bytes.is_empty() {
            return Err(Damage("a frame without records"));
        }
        entries.iter().map(|entry| Ok(entry?.0)).collect()
    }

    pub(crate) fn decompress(&self, dictionaries: &Dictionaries) -> Result<FrameEntries, Damage> {
        assert!(
            self.shared_value.is_empty(),
            "a new frame is written before it is read"
        );
        Ok(FrameEntries {
            first_revision: self.first_revision,
            bytes: dictionaries.decompress(self.coding, &self.stored, self.plain_bytes)?,
        })
    }
}

/// The decompressed entries of a frame.
#[derive(Debug, Clone)]
pub(crate) struct FrameEntries {
    pub(super) first_revision: Revision,
    pub(super) bytes: Bytes,
}

impl FrameEntries {
    /// The revisions and encoded records, in order. Ends at the first error.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Result<(Revision, &[u8]), Damage>> {
        take_all(&self.bytes, |rest| take_entry(self.first_revision, rest))
    }
}

/// Takes items off `input` until it is empty, or until the first error.
pub(super) fn take_all<'a, T>(
    mut input: &'a [u8],
    take_item: impl Fn(&mut &'a [u8]) -> Result<T, Damage>,
) -> impl Iterator<Item = Result<T, Damage>> {
    std::iter::from_fn(move || {
        if input.is_empty() {
            return None;
        }

        let item = take_item(&mut input);
        if item.is_err() {
            input = &[];
        }
        Some(item)
    })
}

/// Appends an encoded record to the entries of the frame that begins at `first_revision`.
pub(super) fn put_entry(
    first_revision: Revision,
    revision: Revision,
    encoded: &[u8],
    entries: &mut Vec<u8>,
) {
    put_entry_header(first_revision, revision, encoded.len(), entries);
    entries.extend_from_slice(encoded);
}

/// Appends what precedes a record of this length in an entry.
pub(super) fn put_entry_header(
    first_revision: Revision,
    revision: Revision,
    record_bytes: usize,
    entries: &mut Vec<u8>,
) {
    put_revision(first_revision, revision, entries);
    put_varint(entries, record_bytes as u64);
}

/// Reverses [`put_entry`].
pub(super) fn take_entry<'a>(
    first_revision: Revision,
    input: &mut &'a [u8],
) -> Result<(Revision, &'a [u8]), Damage> {
    let revision = take_revision(first_revision, input)?;
    let length = take_varint(input)?;
    Ok((revision, take_bytes(input, length)?))
}

/// Appends a revision that is at or after `base`.
pub(crate) fn put_revision(base: Revision, revision: Revision, out: &mut Vec<u8>) {
    assert!(revision >= base, "records are added in order of revision");
    put_varint(out, revision.main.abs_diff(base.main));
    put_varint(out, revision.sub.cast_unsigned());
}

/// Reverses [`put_revision`].
pub(crate) fn take_revision(base: Revision, input: &mut &[u8]) -> Result<Revision, Damage> {
    let main = take_i64(input)?
        .checked_add(base.main)
        .ok_or(Damage("a revision beyond 63 bits"))?;
    let revision = Revision {
        main,
        sub: take_i64(input)?,
    };

    // A record before `base` could never be found, because a search for its revision would look in
    // the previous block or frame.
    if revision < base {
        return Err(Damage("a record that precedes its block"));
    }
    Ok(revision)
}
