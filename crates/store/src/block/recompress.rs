//! Recompresses the frames of a block with another dictionary.
//!
//! A block is a stored run of records, in the order of their revisions. It consists of frames, each
//! of which is compressed separately, optionally with a shared compression dictionary. A dictionary
//! is retiring while it is being replaced, and its successor is trained on a sample of the frames.
//! A `BlockDraft` is a block that has not been written yet.

use super::{Block, BlockDraft};
use crate::{
    codec::Damage,
    compression::{Coding, Compressor, Dictionaries, TrainingSample},
};

impl Block {
    /// Adds the frames that use a dictionary to a sample, until it has grown by `bytes_to_add`.
    pub(crate) fn add_to_sample(
        &self,
        sample: &mut TrainingSample,
        bytes_to_add: usize,
        dictionaries: &Dictionaries,
    ) -> Result<(), Damage> {
        let target_bytes = sample.bytes() + bytes_to_add;
        for frame in self.frames() {
            let frame = frame?.to_frame(&self.payload);
            if sample.bytes() < target_bytes && matches!(frame.coding, Coding::Dictionary(_)) {
                sample.add(&frame.decompress(dictionaries)?.bytes);
            }
        }
        Ok(())
    }

    /// Recompresses the frames that use a retiring dictionary; `None` if there are none. The block
    /// keeps its key and all its records, even if it grows, so that no scan misses one.
    pub(crate) fn recompress(
        &self,
        compressor: &mut Compressor,
    ) -> Result<Option<BlockDraft>, Damage> {
        let mut draft = self.to_draft(self.layout)?;
        let mut has_changed = false;
        for frame in &mut draft.frames {
            if compressor.is_retiring(frame.coding) {
                let entries = frame.decompress(compressor.dictionaries())?;
                (frame.coding, frame.stored) = compressor.recompress_records(&entries.bytes);
                has_changed = true;
            }
        }

        Ok(has_changed.then_some(draft))
    }
}
