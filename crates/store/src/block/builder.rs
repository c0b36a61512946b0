//! Collects records into frames, and frames into blocks.
//!
//! A *frame* is a run of records that are compressed together. A *block* is a run of frames that is
//! stored as one value, and a `BlockDraft` is a block that has not been written yet.

use std::sync::Arc;

use bytes::Bytes;
use kv_core::{Record, Revision};

use super::{
    BlockDraft,
    frame::{Frame, put_entry_header},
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
    /// The value with which the open frame ends, if it is larger than [`FRAME_BYTES_MAX`]. It is
    /// copied into `frame_entries` only for compression.
    large_value: Bytes,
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
            large_value: Bytes::new(),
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
        self.scratch.clear();
        let value = record::encode_head(revision, record, &mut self.scratch);
        let record_bytes = self.scratch.len() + value.map_or(0, Bytes::len);

        let full_block = self.begin_entry(revision, record_bytes);
        self.frame_entries.extend_from_slice(&self.scratch);
        match value {
            Some(value) if value.len() > FRAME_BYTES_MAX => self.large_value = value.clone(),
            Some(value) => self.frame_entries.extend_from_slice(value),
            None => {}
        }
        full_block
    }

    /// Like [`BlockBuilder::push`], for an encoded record.
    pub(crate) fn push_encoded(
        &mut self,
        revision: Revision,
        encoded: &[u8],
    ) -> Option<BlockDraft> {
        let full_block = self.begin_entry(revision, encoded.len());
        self.frame_entries.extend_from_slice(encoded);
        full_block
    }

    /// Writes the header of an entry, into a new frame if the record does not fit into the open
    /// one. Returns the open block if that is full.
    fn begin_entry(&mut self, revision: Revision, record_bytes: usize) -> Option<BlockDraft> {
        let is_frame_full = self.frame_bytes() + record_bytes > FRAME_BYTES_MAX;
        let full_block = if is_frame_full {
            self.finish_frame()
        } else {
            None
        };

        put_entry_header(
            *self.frame_start.get_or_insert(revision),
            revision,
            record_bytes,
            &mut self.frame_entries,
        );
        full_block
    }

    /// The size of the open frame before compression.
    fn frame_bytes(&self) -> usize {
        self.frame_entries.len() + self.large_value.len()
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
        let is_left_uncompressed = layout == Layout::Frames
            && !self.large_value.is_empty()
            && self.compressor.skip_unread(self.frame_bytes());

        let value = std::mem::take(&mut self.large_value);
        let frame = if is_left_uncompressed {
            Frame::with_shared_value(first_revision, &self.frame_entries, value)
        } else {
            self.frame_entries.extend_from_slice(&value);
            let compressor = (layout == Layout::Frames).then_some(&mut self.compressor);
            Frame::new(first_revision, &self.frame_entries, compressor)
        };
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
