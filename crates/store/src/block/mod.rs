//! Blocks: neighbouring records stored under one engine key.
//!
//! In sled a key costs about 20 µs, and its bytes cost little. So records that are written together
//! share a block, whose key is the revision of the first one. The record of a revision, if it
//! exists, is in the last block at or before that revision. A sweep removes records from a block
//! without changing its key, and merges a block that has become small into the previous one.
//!
//! A block consists of frames, which are compressed separately, so that reading a value
//! decompresses little else. In format 3, a block is the plain entries of one frame. Both kinds can
//! be in one store.
//!
//! A *record* is a put or a deletion. *Plain* means uncompressed. Each engine value has an
//! *envelope* with a checksum, which *unsealing* verifies and removes. `Damage` is the error for
//! corrupt data.

mod builder;
mod draft;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
// Encodes blocks for snapshots without decompressing them.
pub(crate) mod packed;
mod recompress;
#[cfg(test)]
mod tests;

use std::ops::Bound;

use bytes::Bytes;
use kv_core::{KeyValue, Revision};

use self::frame::{FrameEntries, FrameView, take_all};
pub(crate) use self::{
    builder::BlockBuilder,
    draft::BlockDraft,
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
    first_revision: Revision,
    layout: Layout,
    payload: Bytes,
}

impl Block {
    /// Decodes a key and value of the engine.
    pub(crate) fn decode(key: &[u8], value: &Bytes) -> Result<Block, Damage> {
        let Key::Block(first_revision) = Key::from_bytes(key)? else {
            return Err(Damage("an invalid block key"));
        };

        let (layout, payload) = codec::unseal_with_layout(key, value)?;
        Ok(Block {
            first_revision,
            layout,
            payload,
        })
    }

    /// The last block at or before a revision. If the revision has a record, it is in this block.
    pub(crate) fn find(
        engine: &dyn Engine,
        revision: Revision,
    ) -> Result<Option<Block>, StoreFault> {
        Block::find_last(engine, Bound::Included(revision))
    }

    /// The last block up to a bound.
    pub(crate) fn find_last(
        engine: &dyn Engine,
        to: Bound<Revision>,
    ) -> Result<Option<Block>, StoreFault> {
        let from = Key::encode_block_key(Revision::default());
        let to = to.map(Key::encode_block_key);
        match engine.last((Bound::Included(&from), to.as_ref().map(|key| &key[..])))? {
            Some((key, value)) => Ok(Some(Block::decode(&key, &value)?)),
            None => Ok(None),
        }
    }

    /// The revision in its key.
    pub(crate) fn first_revision(&self) -> Revision {
        self.first_revision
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
            Layout::Plain => Ok(FrameView::from_plain_entries(
                self.first_revision,
                std::mem::take(rest),
            )),
            Layout::Frames => FrameView::take(self.first_revision, rest),
        })
    }

    /// The last frame at or before a revision.
    fn find_frame(&self, revision: Revision) -> Result<Option<Frame>, Damage> {
        let mut last_frame = None;
        for frame in self.frames() {
            let frame = frame?;
            if frame.first_revision > revision {
                break;
            }
            last_frame = Some(frame);
        }
        Ok(last_frame.map(|frame| frame.to_frame(&self.payload)))
    }

    /// The put at a revision, if it is in this block.
    pub(crate) fn read_value(
        &self,
        revision: Revision,
        dictionaries: &Dictionaries,
    ) -> Result<Option<KeyValue>, Damage> {
        let Some(frame) = self.find_frame(revision)? else {
            return Ok(None);
        };

        let entries = frame.decompress(dictionaries)?;
        for entry in entries.iter() {
            let (entry_revision, encoded) = entry?;
            if entry_revision == revision {
                let record = RecordView::decode(encoded)?;
                // The value may point into the buffer only if that keeps no unrelated records in
                // memory. An uncompressed frame shares the buffer of its whole block.
                let buffer_has_only_this_record =
                    frame.has_single_record && frame.coding != Coding::Plain;
                return Ok(if buffer_has_only_this_record {
                    record.to_shared_key_value(revision, &entries.bytes)
                } else {
                    record.to_key_value(revision)
                });
            }
        }
        Ok(None)
    }

    /// Reads the puts at these ascending revisions from the one frame that may have the first of
    /// them. The result ends before the first revision that has no put in that frame.
    pub(crate) fn read_values(
        &self,
        revisions: &[Revision],
        dictionaries: &Dictionaries,
    ) -> Result<Vec<KeyValue>, Damage> {
        let mut values = Vec::new();
        let Some(&first_revision) = revisions.first() else {
            return Ok(values);
        };
        let Some(frame) = self.find_frame(first_revision)? else {
            return Ok(values);
        };

        for entry in frame.decompress(dictionaries)?.iter() {
            let (revision, encoded) = entry?;
            let next_wanted = revisions.get(values.len());
            if next_wanted == Some(&revision) {
                values.extend(RecordView::decode(encoded)?.to_key_value(revision));
            }
        }
        Ok(values)
    }

    /// Decompresses all its records.
    pub(crate) fn unpack(&self, dictionaries: &Dictionaries) -> Result<UnpackedBlock, Damage> {
        self.frames()
            .map(|frame| frame?.to_frame(&self.payload).decompress(dictionaries))
            .collect::<Result<_, _>>()
            .map(UnpackedBlock)
    }

    /// Like [`Block::unpack`], but also checks that the records are in order, follow
    /// `last_revision`, and match their frames' headers. Advances `last_revision` to the last one.
    pub(crate) fn verify(
        &self,
        last_revision: &mut Revision,
        dictionaries: &Dictionaries,
    ) -> Result<UnpackedBlock, Damage> {
        if self.first_revision <= *last_revision {
            return Err(Damage(
                "a block that starts before the end of the previous one",
            ));
        }

        let unpacked = self.unpack(dictionaries)?;
        for (frame, entries) in self.frames().zip(&unpacked.0) {
            let frame = frame?.to_frame(&self.payload);
            if frame.first_revision <= *last_revision {
                return Err(Damage(
                    "a frame that starts before the end of the previous one",
                ));
            }

            let mut count = 0;
            for entry in entries.iter() {
                let (revision, _) = entry?;
                if revision <= *last_revision {
                    return Err(Damage("records that are out of order"));
                }
                *last_revision = revision;
                count += 1;
            }

            let is_single_record_flag_wrong =
                frame.has_single_record && (count != 1 || *last_revision != frame.first_revision);
            if count == 0 || entries.bytes.len() != frame.plain_bytes || is_single_record_flag_wrong
            {
                return Err(Damage("a frame without the records that it announces"));
            }
        }

        if unpacked.0.is_empty() {
            return Err(Damage("a block without records"));
        }
        Ok(unpacked)
    }

    /// The block's frames, for rewriting. A plain block takes the given layout. A block of frames
    /// keeps its own, because the plain layout cannot hold them.
    pub(crate) fn to_draft(&self, layout: Layout) -> Result<BlockDraft, Damage> {
        let frames = self
            .frames()
            .map(|frame| Ok(frame?.to_frame(&self.payload)));
        Ok(BlockDraft {
            first_revision: self.first_revision,
            // `Layout::Frames` is greater than `Layout::Plain`.
            layout: self.layout.max(layout),
            frames: frames.collect::<Result<_, Damage>>()?,
        })
    }
}

/// The decompressed records of a block.
#[derive(Debug, Clone)]
pub(crate) struct UnpackedBlock(Vec<FrameEntries>);

impl UnpackedBlock {
    /// Decodes a key and value of the engine, and decompresses the block.
    pub(crate) fn decode(
        key: &[u8],
        value: &Bytes,
        dictionaries: &Dictionaries,
    ) -> Result<UnpackedBlock, Damage> {
        Block::decode(key, value)?.unpack(dictionaries)
    }

    /// The revisions and encoded records, in order.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<(Revision, &[u8]), Damage>> {
        self.0.iter().flat_map(FrameEntries::iter)
    }

    /// The size of the records.
    pub(crate) fn plain_bytes(&self) -> usize {
        self.0.iter().map(|entries| entries.bytes.len()).sum()
    }
}
