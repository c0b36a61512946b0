//! A block that is being written, or rewritten by a sweep.
//!
//! A block stores consecutive records under one key of the engine. It consists of frames, whose
//! records are compressed together.

use bytes::Bytes;
use kv_core::Revision;

use super::frame::{Frame, put_entry};
use crate::{
    codec::{self, Damage, Key, Layout},
    compression::{Coding, Compressor, Dictionaries},
};

/// Maximum size of a block as it is stored, unless it has one frame. Each read of a value that is
/// not cached reads a whole block, and each removal writes one.
const STORED_BYTES_MAX: usize = 8 << 10;
/// Maximum size of a block before compression, unless it has one frame. Scans decompress a block at
/// a time.
const PLAIN_BYTES_MAX: usize = 64 << 10;
/// Capacity that is reserved for the header of each frame.
const FRAME_HEADER_BYTES_ESTIMATE: usize = 16;

/// The frames of a block.
#[derive(Debug, Clone)]
pub(crate) struct BlockDraft {
    pub(super) first_revision: Revision,
    pub(super) layout: Layout,
    pub(super) frames: Vec<Frame>,
}

impl BlockDraft {
    pub(crate) fn first_revision(&self) -> Revision {
        self.first_revision
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    fn stored_bytes(&self) -> usize {
        self.frames.iter().map(Frame::stored_bytes).sum()
    }

    fn plain_bytes(&self) -> usize {
        self.frames.iter().map(|frame| frame.plain_bytes).sum()
    }

    pub(crate) fn is_under_half_full(&self) -> bool {
        self.stored_bytes() < STORED_BYTES_MAX / 2 && self.plain_bytes() < PLAIN_BYTES_MAX / 2
    }

    /// Whether the frames of the next block can be added. A plain block holds only one frame.
    pub(crate) fn has_room_for(&self, next: &BlockDraft) -> bool {
        self.layout == Layout::Frames
            && self.stored_bytes() + next.stored_bytes() <= STORED_BYTES_MAX
            && self.plain_bytes() + next.plain_bytes() <= PLAIN_BYTES_MAX
    }

    pub(crate) fn append(&mut self, next: BlockDraft) {
        self.frames.extend(next.frames);
    }

    /// The revision of the last record.
    pub(crate) fn last_revision(
        &self,
        dictionaries: &Dictionaries,
    ) -> Result<Option<Revision>, Damage> {
        match self.frames.last() {
            None => Ok(None),
            Some(frame) => Ok(frame.revisions(dictionaries)?.pop()),
        }
    }

    /// Removes the records of the sorted revisions in `to_remove`, and stops at the first one that
    /// this block does not have. Returns the number of removed records.
    pub(crate) fn remove(
        &mut self,
        to_remove: &[Revision],
        compressor: &mut Compressor,
    ) -> Result<usize, Damage> {
        let mut remaining = to_remove;
        let mut frames = std::mem::take(&mut self.frames).into_iter().peekable();
        while let Some(frame) = frames.next() {
            // Whether the next revision to remove lies before the start of the following frame.
            let may_be_in_frame = remaining.first().is_some_and(|revision| {
                frames
                    .peek()
                    .is_none_or(|next| *revision < next.first_revision)
            });
            if !may_be_in_frame {
                self.frames.push(frame);
            } else if frame.has_single_record {
                // Such a frame is kept or removed without decompressing it.
                if remaining[0] == frame.first_revision {
                    remaining = &remaining[1..];
                } else {
                    self.frames.push(frame);
                }
            } else {
                self.frames
                    .extend(self.remove_from_frame(frame, &mut remaining, compressor)?);
            }
        }

        Ok(to_remove.len() - remaining.len())
    }

    /// Removes the records at the front of `to_remove` from a frame, and advances `to_remove` past
    /// them. Returns the frame with its remaining records; `None` if it has none.
    fn remove_from_frame(
        &self,
        frame: Frame,
        to_remove: &mut &[Revision],
        compressor: &mut Compressor,
    ) -> Result<Option<Frame>, Damage> {
        let entries = frame.decompress(compressor.dictionaries())?;
        let mut kept_entries = Vec::with_capacity(entries.bytes.len());
        for entry in entries.iter() {
            let (revision, encoded) = entry?;
            match to_remove.split_first() {
                Some((first, remaining)) if *first == revision => *to_remove = remaining,
                _ => put_entry(frame.first_revision, revision, encoded, &mut kept_entries),
            }
        }

        Ok(match kept_entries.len() {
            0 => None,
            length if length == entries.bytes.len() => Some(frame),
            _ => {
                let compressor = (self.layout == Layout::Frames).then_some(compressor);
                Some(Frame::new(frame.first_revision, &kept_entries, compressor))
            }
        })
    }

    /// The key and value for the engine. The `codec::seal` functions add the value's checksum.
    pub(crate) fn encode(&self) -> (Bytes, Bytes) {
        let key = Key::Block(self.first_revision).to_bytes();
        // `Layout::Plain` is a block without frame headers. `Coding::Plain` means uncompressed.
        let value = match (self.layout, &self.frames[..]) {
            (Layout::Plain, [frame])
                if frame.coding == Coding::Plain && frame.first_revision == self.first_revision =>
            {
                codec::seal(&key, &frame.stored)
            }
            (Layout::Plain, _) => unreachable!("a block of format 3 is one plain frame"),
            (Layout::Frames, frames) => {
                let capacity = self.stored_bytes() + FRAME_HEADER_BYTES_ESTIMATE * frames.len();
                codec::seal_in_place(Layout::Frames, &key, capacity, |payload| {
                    for frame in frames {
                        frame.encode(self.first_revision, payload);
                    }
                })
            }
        };
        (key, value)
    }
}
