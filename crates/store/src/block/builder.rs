//! Collects records into frames, and frames into blocks.
//!
//! A *frame* is a run of records that are compressed together. A *block* is a run of frames that is
//! stored as one value, and a `BlockDraft` is a block that has not been written yet.

use std::sync::Arc;

use kv_core::{Record, Revision};

use super::{
    BlockDraft,
    frame::{Frame, put_entry},
};
use crate::{
    codec::Layout,
    compression::{Compressor, Dictionaries},
    current::StoreFormat,
    record,
};

/// Maximum size of a frame before compression. A larger record gets its own. Each read of a value
/// that is not cached decompresses a whole frame.
const FRAME_BYTES_MAX: usize = 4 << 10;

/// Turns records, in order of revision, into blocks.
pub(crate) struct BlockBuilder {
    format: StoreFormat,
    pub(crate) compressor: Compressor,
    /// The finished frames of the open block.
    open_block: Option<BlockDraft>,
    /// The first revision of the open frame.
    frame_start: Option<Revision>,
    /// The entries of the open frame.
    frame_entries: Vec<u8>,
    /// A reusable buffer for encoding one record.
    scratch: Vec<u8>,
}

impl BlockBuilder {
    /// `sample_bytes` is how much data a compression dictionary is trained on.
    pub(crate) fn new(
        format: StoreFormat,
        dictionaries: Arc<Dictionaries>,
        sample_bytes: usize,
    ) -> BlockBuilder {
        BlockBuilder {
            format,
            compressor: Compressor::new(dictionaries, sample_bytes),
            open_block: None,
            frame_start: None,
            frame_entries: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// How new blocks are stored: as compressed frames, or in the older format as one uncompressed
    /// frame.
    pub(crate) fn layout(&self) -> Layout {
        if self.format.is_newest() {
            Layout::Frames
        } else {
            Layout::Plain
        }
    }

    /// Adds a record. Returns the open block if that is full.
    pub(crate) fn push(&mut self, revision: Revision, record: &Record) -> Option<BlockDraft> {
        let mut encoded = std::mem::take(&mut self.scratch);
        encoded.clear();
        record::encode(revision, record, &mut encoded);
        let full_block = self.push_encoded(revision, &encoded);
        self.scratch = encoded;
        full_block
    }

    /// Like [`BlockBuilder::push`], for an encoded record.
    pub(crate) fn push_encoded(
        &mut self,
        revision: Revision,
        encoded: &[u8],
    ) -> Option<BlockDraft> {
        let is_frame_full = self.frame_entries.len() + encoded.len() > FRAME_BYTES_MAX;
        let full_block = if is_frame_full {
            self.finish_frame()
        } else {
            None
        };

        put_entry(
            *self.frame_start.get_or_insert(revision),
            revision,
            encoded,
            &mut self.frame_entries,
        );
        full_block
    }

    /// Adds a frame that is already compressed, which needs [`Layout::Frames`]. Returns the blocks
    /// that are full.
    pub(crate) fn push_frame(&mut self, frame: Frame) -> impl Iterator<Item = BlockDraft> + use<> {
        [self.finish_frame(), self.add_frame(frame, Layout::Frames)]
            .into_iter()
            .flatten()
    }

    /// Closes the open frame, and returns the remaining blocks. There are two if that frame does
    /// not fit into the open block.
    pub(crate) fn finish(&mut self) -> impl Iterator<Item = BlockDraft> + use<> {
        [self.finish_frame(), self.open_block.take()]
            .into_iter()
            .flatten()
    }

    /// Closes the open frame. Returns the open block if that has no room for it.
    fn finish_frame(&mut self) -> Option<BlockDraft> {
        let first_revision = self.frame_start.take()?;
        let layout = self.layout();
        let compressor = (layout == Layout::Frames).then_some(&mut self.compressor);
        let frame = Frame::new(first_revision, &self.frame_entries, compressor);
        self.frame_entries.clear();
        self.add_frame(frame, layout)
    }

    /// Adds a frame to the open block, or returns that block if the frame has to begin a new one.
    fn add_frame(&mut self, frame: Frame, layout: Layout) -> Option<BlockDraft> {
        let next_block = BlockDraft {
            first_revision: frame.first_revision,
            layout,
            frames: vec![frame],
        };

        match &mut self.open_block {
            Some(block) if block.has_room_for(&next_block) => {
                block.append(next_block);
                None
            }
            open_block => open_block.replace(next_block),
        }
    }
}
