//! Blocks: neighbouring records stored under one engine key.
//!
//! In sled a key costs about 20 µs, and its bytes cost little. So records that are written together
//! share a block, whose key is the revision of the first one. The record of a revision, if it
//! exists, is in the last block at or before that revision. A sweep removes records from a block
//! without changing its key, and adds what is left of a small block to the previous one.
//!
//! A block consists of frames, which are compressed separately, so that reading a value
//! decompresses little else. In format 3, a block is the plain entries of one frame. Both kinds can
//! be in one store.

mod builder;
mod draft;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(crate) mod packed;
mod recompress;
#[cfg(test)]
mod tests;

use std::ops::Bound;

use bytes::Bytes;
use kv_core::{KeyValue, Revision};

use self::frame::{Entries, FrameView, take_all};
pub(crate) use self::{
    builder::Builder,
    draft::Draft,
    frame::{Frame, put_revision, take_revision},
};
use crate::{
    codec::{self, Damage, Key, Layout},
    compression::{Coding, Dictionaries},
    engine::Engine,
    error::StoreFault,
    record::RecordView,
};

/// A block read from the engine, with a valid checksum.
#[derive(Debug, Clone)]
pub(crate) struct Block {
    first: Revision,
    layout: Layout,
    payload: Bytes,
}

impl Block {
    /// Decodes a key and value of the engine.
    pub(crate) fn decode(key: &[u8], value: &Bytes) -> Result<Block, Damage> {
        let Key::Block(first) = Key::from_bytes(key)? else {
            return Err(Damage("an invalid block key"));
        };
        let (layout, payload) = codec::unseal_any(key, value)?;
        Ok(Block {
            first,
            layout,
            payload,
        })
    }

    /// The last block at or before a revision. If the revision has a record, it is in this block.
    pub(crate) fn find(engine: &dyn Engine, at: Revision) -> Result<Option<Block>, StoreFault> {
        Block::last(engine, Bound::Included(at))
    }

    /// The last block up to a bound.
    pub(crate) fn last(
        engine: &dyn Engine,
        to: Bound<Revision>,
    ) -> Result<Option<Block>, StoreFault> {
        let from = Key::block_bytes(Revision::default());
        let to = to.map(Key::block_bytes);
        match engine.last((Bound::Included(&from), to.as_ref().map(|key| &key[..])))? {
            Some((key, value)) => Ok(Some(Block::decode(&key, &value)?)),
            None => Ok(None),
        }
    }

    /// The revision in its key.
    pub(crate) fn first(&self) -> Revision {
        self.first
    }

    /// The length of its value in the engine.
    pub(crate) fn stored_bytes(&self) -> u64 {
        (codec::ENVELOPE_BYTES + self.payload.len()) as u64
    }

    /// The size of its records. Damage is left for [`Block::unpack`] to report.
    pub(crate) fn plain_bytes(&self) -> usize {
        self.frames().flatten().map(|frame| frame.plain_bytes).sum()
    }

    fn frames<'a>(&'a self) -> impl Iterator<Item = Result<FrameView<'a>, Damage>> {
        take_all(&self.payload, |rest: &mut &'a [u8]| match self.layout {
            Layout::Plain => Ok(FrameView::plain(self.first, std::mem::take(rest))),
            Layout::Frames => FrameView::take(self.first, rest),
        })
    }

    /// The last frame at or before a revision.
    fn frame_of(&self, at: Revision) -> Result<Option<Frame>, Damage> {
        let mut last = None;
        for frame in self.frames() {
            let frame = frame?;
            if frame.first > at {
                break;
            }
            last = Some(frame);
        }
        Ok(last.map(|frame| frame.within(&self.payload)))
    }

    /// The put at a revision, if it is in this block.
    pub(crate) fn value(
        &self,
        at: Revision,
        dictionaries: &Dictionaries,
    ) -> Result<Option<KeyValue>, Damage> {
        let Some(frame) = self.frame_of(at)? else {
            return Ok(None);
        };
        let entries = frame.decompress(dictionaries)?;
        for entry in entries.iter() {
            let (revision, encoded) = entry?;
            if revision == at {
                let record = RecordView::decode(encoded)?;
                let has_own_memory = frame.is_single && frame.coding != Coding::Plain;
                return Ok(if has_own_memory {
                    record.share_key_value(at, &entries.bytes)
                } else {
                    record.to_key_value(at)
                });
            }
        }
        Ok(None)
    }

    /// The puts at the first of these ascending revisions, as far as one frame has them without a
    /// gap.
    pub(crate) fn values(
        &self,
        wanted: &[Revision],
        dictionaries: &Dictionaries,
    ) -> Result<Vec<KeyValue>, Damage> {
        let mut found = Vec::new();
        let frame = wanted
            .first()
            .map(|first| self.frame_of(*first))
            .transpose()?;
        let Some(frame) = frame.flatten() else {
            return Ok(found);
        };
        for entry in frame.decompress(dictionaries)?.iter() {
            let (at, encoded) = entry?;
            if wanted.get(found.len()) == Some(&at) {
                found.extend(RecordView::decode(encoded)?.to_key_value(at));
            }
        }
        Ok(found)
    }

    /// All its records.
    pub(crate) fn unpack(&self, dictionaries: &Dictionaries) -> Result<Unpacked, Damage> {
        let entries =
            |frame: Result<FrameView<'_>, _>| frame?.within(&self.payload).decompress(dictionaries);
        self.frames()
            .map(entries)
            .collect::<Result<_, _>>()
            .map(Unpacked)
    }

    /// Like [`Block::unpack`], if every record is after `last` and where a search would look for
    /// it. Advances `last`.
    pub(crate) fn verify(
        &self,
        last: &mut Revision,
        dictionaries: &Dictionaries,
    ) -> Result<Unpacked, Damage> {
        if self.first <= *last {
            return Err(Damage(
                "a block that starts before the end of the previous one",
            ));
        }
        let unpacked = self.unpack(dictionaries)?;
        for (frame, entries) in self.frames().zip(&unpacked.0) {
            let frame = frame?.within(&self.payload);
            if frame.first <= *last {
                return Err(Damage(
                    "a frame that starts before the end of the previous one",
                ));
            }
            let count = entries.iter().try_fold(0, |count, entry| {
                let (at, _) = entry?;
                if at <= *last {
                    return Err(Damage("records that are out of order"));
                }
                *last = at;
                Ok(count + 1)
            })?;
            if count == 0
                || entries.bytes.len() != frame.plain_bytes
                || frame.is_single && (count, *last) != (1, frame.first)
            {
                return Err(Damage("a frame without the records that it announces"));
            }
        }
        if unpacked.0.is_empty() {
            return Err(Damage("a block without records"));
        }
        Ok(unpacked)
    }

    /// The block's frames, for rewriting. A block of format 3 can take either layout.
    pub(crate) fn to_draft(&self, layout: Layout) -> Result<Draft, Damage> {
        let frames = self.frames().map(|frame| Ok(frame?.within(&self.payload)));
        Ok(Draft {
            first: self.first,
            layout: self.layout.max(layout),
            frames: frames.collect::<Result<_, Damage>>()?,
        })
    }
}

/// The decompressed records of a block.
#[derive(Debug, Clone)]
pub(crate) struct Unpacked(Vec<Entries>);

impl Unpacked {
    /// Reads a pair of the engine.
    pub(crate) fn of(
        key: &[u8],
        value: &Bytes,
        dictionaries: &Dictionaries,
    ) -> Result<Unpacked, Damage> {
        Block::decode(key, value)?.unpack(dictionaries)
    }

    /// The revisions and encoded records, in order.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<(Revision, &[u8]), Damage>> {
        self.0.iter().flat_map(Entries::iter)
    }

    /// The size of the records.
    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(|entries| entries.bytes.len()).sum()
    }
}
