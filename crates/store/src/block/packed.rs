//! Encodes blocks for a *packed* snapshot, which contains compressed frames as they are stored.
//! Neither side compresses them again, and the network carries a fraction of the bytes.
//!
//! ```text
//! item = 0, main varint, sub varint, length varint, record
//!      | 1, length varint, dictionary
//!      | 2, frame
//! ```
//!
//! Dictionaries are numbered in the order of the snapshot. Each precedes the first frame that needs
//! it.
//!
//! A block is a stored run of records, in the order of their revisions. It consists of frames, each
//! of which is compressed separately, optionally with a shared compression dictionary.

use bytes::Bytes;
use kv_core::Revision;

use super::{
    Block,
    frame::{Frame, FrameView, put_entry, take_all, take_entry},
};
use crate::{
    codec::{Damage, put_varint, take_bytes, take_varint},
    compression::{Coding, Dictionaries},
    error::StoreFault,
};

const RECORD_TAG: u8 = 0;
const DICTIONARY_TAG: u8 = 1;
const FRAME_TAG: u8 = 2;

/// Records and frames encode their revisions relative to a base. In a snapshot they are absolute.
const BASE_REVISION: Revision = Revision { main: 0, sub: 0 };

/// A part of a packed snapshot.
pub(crate) enum PackedItem<'a> {
    Record(Revision, &'a [u8]),
    Dictionary(&'a [u8]),
    Frame(Frame),
}

/// Decodes the items in one chunk of a snapshot, up to and including the first error.
pub(crate) fn decode_items<'a>(
    payload: &'a Bytes,
) -> impl Iterator<Item = Result<PackedItem<'a>, Damage>> {
    take_all(payload, |rest: &mut &'a [u8]| match take_bytes(rest, 1)? {
        [RECORD_TAG] => take_entry(BASE_REVISION, rest)
            .map(|(revision, encoded)| PackedItem::Record(revision, encoded)),
        [DICTIONARY_TAG] => {
            let length = take_varint(rest)?;
            take_bytes(rest, length).map(PackedItem::Dictionary)
        }
        // A `FrameView` only borrows its bytes, whereas a `Frame` shares ownership of `payload`.
        [FRAME_TAG] => FrameView::take(BASE_REVISION, rest)
            .map(|frame| PackedItem::Frame(frame.to_frame(payload))),
        _ => Err(Damage("an item of an unknown kind")),
    })
}

/// Turns the blocks of one snapshot into items.
#[derive(Clone, Default)]
pub(crate) struct BlockPacker {
    /// The store's numbers of the dictionaries that were sent.
    sent_dictionaries: Vec<u32>,
}

impl BlockPacker {
    /// Appends the items of a block, and returns their number. With `last_revision`, later
    /// revisions are left out.
    pub(crate) fn pack_block(
        &mut self,
        block: &Block,
        last_revision: Option<i64>,
        dictionaries: &Dictionaries,
        payload: &mut Vec<u8>,
    ) -> Result<u64, StoreFault> {
        let mut item_count = 0;
        for frame in block.frames() {
            let mut frame = frame?.to_frame(&block.payload);

            // A frame is sent as separate records if some may have to be left out. So is a plain
            // frame, such as one of format 3, because the receiver may be able to compress it.
            if last_revision.is_some() || frame.coding == Coding::Plain {
                for entry in frame.decompress(dictionaries)?.iter() {
                    let (revision, encoded) = entry?;
                    if last_revision.is_none_or(|last| revision.main <= last) {
                        payload.push(RECORD_TAG);
                        put_entry(BASE_REVISION, revision, encoded, payload);
                        item_count += 1;
                    }
                }
                continue;
            }

            if let Coding::Dictionary(number) = frame.coding {
                // In the snapshot, a dictionary's number is its position among those sent.
                let sent_position = self
                    .sent_dictionaries
                    .iter()
                    .position(|sent| *sent == number);
                let snapshot_number = sent_position.unwrap_or(self.sent_dictionaries.len());
                if sent_position.is_none() {
                    let dictionary = dictionaries.get(number)?;
                    payload.push(DICTIONARY_TAG);
                    put_varint(payload, dictionary.len() as u64);
                    payload.extend_from_slice(&dictionary);
                    self.sent_dictionaries.push(number);
                    item_count += 1;
                }
                frame.coding = Coding::Dictionary(snapshot_number as u32);
            }

            payload.push(FRAME_TAG);
            frame.encode(BASE_REVISION, payload);
            item_count += 1;
        }
        Ok(item_count)
    }
}
