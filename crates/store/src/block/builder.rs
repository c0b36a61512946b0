//! Collects records into frames, and frames into blocks.

use std::sync::Arc;

use kv_core::{Record, Revision};

use super::{
    Draft,
    frame::{Frame, put_entry},
};
use crate::{
    codec::Layout,
    compression::{Compressor, Dictionaries},
    current::Format,
    record,
};

/// Maximum size of a frame before compression. A larger record gets its own. Each read of a value
/// that is not cached decompresses a whole frame.
const FRAME_BYTES_MAX: usize = 4 << 10;

/// Turns records, in order of revision, into blocks.
pub(crate) struct Builder {
    format: Format,
    pub(crate) compressor: Compressor,
    /// The frames of the open block, and the beginning and entries of its open frame.
    draft: Option<Draft>,
    first: Option<Revision>,
    entries: Vec<u8>,
    scratch: Vec<u8>,
}

impl Builder {
    pub(crate) fn new(
        format: Format,
        dictionaries: Arc<Dictionaries>,
        sample_bytes: usize,
    ) -> Builder {
        Builder {
            format,
            compressor: Compressor::new(dictionaries, sample_bytes),
            draft: None,
            first: None,
            entries: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// How new blocks are stored.
    pub(crate) fn layout(&self) -> Layout {
        if self.format.is_current() {
            Layout::Frames
        } else {
            Layout::Plain
        }
    }

    /// Adds a record. Returns the open block if that is full.
    pub(crate) fn push(&mut self, at: Revision, record: &Record) -> Option<Draft> {
        let mut encoded = std::mem::take(&mut self.scratch);
        encoded.clear();
        record::encode(at, record, &mut encoded);
        let full = self.push_encoded(at, &encoded);
        self.scratch = encoded;
        full
    }

    /// Like [`Builder::push`], for an encoded record.
    pub(crate) fn push_encoded(&mut self, at: Revision, encoded: &[u8]) -> Option<Draft> {
        let crowded = self.entries.len() + encoded.len() > FRAME_BYTES_MAX;
        let full = if crowded { self.end_frame() } else { None };
        put_entry(
            *self.first.get_or_insert(at),
            at,
            encoded,
            &mut self.entries,
        );
        full
    }

    /// Adds a frame that is already compressed, which needs [`Layout::Frames`]. Returns the blocks
    /// that are full.
    pub(crate) fn push_frame(&mut self, frame: Frame) -> impl Iterator<Item = Draft> + use<> {
        [self.end_frame(), self.add(frame, Layout::Frames)]
            .into_iter()
            .flatten()
    }

    /// Ends the open blocks.
    pub(crate) fn finish(&mut self) -> impl Iterator<Item = Draft> + use<> {
        [self.end_frame(), self.draft.take()].into_iter().flatten()
    }

    fn end_frame(&mut self) -> Option<Draft> {
        let first = self.first.take()?;
        let layout = self.layout();
        let compressor = (layout == Layout::Frames).then_some(&mut self.compressor);
        let frame = Frame::new(first, &self.entries, compressor);
        self.entries.clear();
        self.add(frame, layout)
    }

    /// Adds a frame to the open block, or returns that block if the frame has to begin a new one.
    fn add(&mut self, frame: Frame, layout: Layout) -> Option<Draft> {
        let next = Draft {
            first: frame.first,
            layout,
            frames: vec![frame],
        };
        match &mut self.draft {
            Some(draft) if draft.has_room_for(&next) => {
                draft.append(next);
                None
            }
            draft => draft.replace(next),
        }
    }
}
