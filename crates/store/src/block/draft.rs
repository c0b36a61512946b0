//! A block that is being written, or rewritten by a sweep.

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

/// The frames of a block.
#[derive(Debug, Clone)]
pub(crate) struct Draft {
    pub(super) first: Revision,
    pub(super) layout: Layout,
    pub(super) frames: Vec<Frame>,
}

impl Draft {
    pub(crate) fn first(&self) -> Revision {
        self.first
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    fn bytes(&self) -> (usize, usize) {
        let sum = |of: fn(&Frame) -> usize| self.frames.iter().map(of).sum();
        (
            sum(|frame| frame.stored.len()),
            sum(|frame| frame.plain_bytes),
        )
    }

    /// Whether it is less than half full.
    pub(crate) fn is_small(&self) -> bool {
        let (stored, plain) = self.bytes();
        stored < STORED_BYTES_MAX / 2 && plain < PLAIN_BYTES_MAX / 2
    }

    /// Whether the frames of the next block can be added.
    pub(crate) fn has_room_for(&self, next: &Draft) -> bool {
        let (stored, plain) = self.bytes();
        let (more_stored, more_plain) = next.bytes();
        self.layout == Layout::Frames
            && stored + more_stored <= STORED_BYTES_MAX
            && plain + more_plain <= PLAIN_BYTES_MAX
    }

    pub(crate) fn append(&mut self, next: Draft) {
        self.frames.extend(next.frames);
    }

    /// The revision of the last record.
    pub(crate) fn last(&self, dictionaries: &Dictionaries) -> Result<Option<Revision>, Damage> {
        match self.frames.last() {
            None => Ok(None),
            Some(frame) => Ok(frame.revisions(dictionaries)?.pop()),
        }
    }

    /// Removes the records of the first revisions in `dropped`, which is sorted, as long as they
    /// are in this block. Returns their number.
    pub(crate) fn remove(
        &mut self,
        dropped: &[Revision],
        compressor: &mut Compressor,
    ) -> Result<usize, Damage> {
        let mut rest = dropped;
        let mut frames = std::mem::take(&mut self.frames).into_iter().peekable();
        while let Some(frame) = frames.next() {
            let is_here = |at: &Revision| frames.peek().is_none_or(|next| *at < next.first);
            if !rest.first().is_some_and(is_here) || frame.is_single && rest[0] != frame.first {
                self.frames.push(frame);
            } else if frame.is_single {
                rest = &rest[1..];
            } else {
                self.frames
                    .extend(self.without(frame, &mut rest, compressor)?);
            }
        }
        Ok(dropped.len() - rest.len())
    }

    /// What is left of a frame without the records at the front of `dropped`, which are taken from
    /// it.
    fn without(
        &self,
        frame: Frame,
        dropped: &mut &[Revision],
        compressor: &mut Compressor,
    ) -> Result<Option<Frame>, Damage> {
        let entries = frame.decompress(compressor.dictionaries())?;
        let mut left = Vec::with_capacity(entries.bytes.len());
        for entry in entries.iter() {
            let (at, encoded) = entry?;
            match dropped.split_first() {
                Some((first, rest)) if *first == at => *dropped = rest,
                _ => put_entry(frame.first, at, encoded, &mut left),
            }
        }
        Ok(match left.len() {
            0 => None,
            length if length == entries.bytes.len() => Some(frame),
            _ => {
                let compressor = (self.layout == Layout::Frames).then_some(compressor);
                Some(Frame::new(frame.first, &left, compressor))
            }
        })
    }

    /// The key and value for the engine.
    pub(crate) fn seal(&self) -> (Bytes, Bytes) {
        let key = Key::Block(self.first).to_bytes();
        let value = match (self.layout, &self.frames[..]) {
            (Layout::Plain, [frame])
                if frame.coding == Coding::Plain && frame.first == self.first =>
            {
                codec::seal(&key, &frame.stored)
            }
            (Layout::Plain, _) => unreachable!("a block of format 3 is one plain frame"),
            (Layout::Frames, frames) => {
                let mut payload = Vec::with_capacity(self.bytes().0 + 16 * frames.len());
                frames
                    .iter()
                    .for_each(|frame| frame.put(self.first, &mut payload));
                codec::seal_as(Layout::Frames, &key, &payload)
            }
        };
        (key, value)
    }
}
