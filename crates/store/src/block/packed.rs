//! Blocks in a packed snapshot. Compressed frames travel as they are stored, so neither side
//! compresses them again, and the network carries a fraction of the bytes.
//!
//! ```text
//! item = 0, main varint, sub varint, length varint, record
//!      | 1, length varint, dictionary        numbered in the order of the snapshot; precedes the first frame that needs it
//!      | 2, frame
//! ```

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

const RECORD: u8 = 0;
const DICTIONARY: u8 = 1;
const FRAME: u8 = 2;

/// A part of a packed snapshot.
pub(crate) enum Item<'a> {
    Record(Revision, &'a [u8]),
    Dictionary(&'a [u8]),
    Frame(Frame),
}

/// The items of a chunk. Ends at the first error.
pub(crate) fn items<'a>(payload: &'a Bytes) -> impl Iterator<Item = Result<Item<'a>, Damage>> {
    take_all(payload, |rest: &mut &'a [u8]| match take_bytes(rest, 1)? {
        [RECORD] => {
            take_entry(Revision::default(), rest).map(|(at, encoded)| Item::Record(at, encoded))
        }
        [DICTIONARY] => {
            let length = take_varint(rest)?;
            take_bytes(rest, length).map(Item::Dictionary)
        }
        [FRAME] => FrameView::take(Revision::default(), rest)
            .map(|frame| Item::Frame(frame.within(payload))),
        _ => Err(Damage("an item of an unknown kind")),
    })
}

/// Turns the blocks of one snapshot into items.
#[derive(Clone, Default)]
pub(crate) struct Packer {
    /// The store's numbers of the dictionaries that were sent.
    sent: Vec<u32>,
}

impl Packer {
    /// Appends the items of a block, and returns their number. With `through`, later revisions are
    /// left out.
    pub(crate) fn put_block(
        &mut self,
        block: &Block,
        through: Option<i64>,
        dictionaries: &Dictionaries,
        payload: &mut Vec<u8>,
    ) -> Result<u64, StoreFault> {
        let mut count = 0;
        for frame in block.frames() {
            let mut frame = frame?.within(&block.payload);
            // The receiver may be able to compress what is plain here, such as the values of
            // format 3.
            if through.is_some() || frame.coding == Coding::Plain {
                for entry in frame.decompress(dictionaries)?.iter() {
                    let (at, encoded) = entry?;
                    if through.is_none_or(|main| at.main <= main) {
                        payload.push(RECORD);
                        put_entry(Revision::default(), at, encoded, payload);
                        count += 1;
                    }
                }
                continue;
            }
            if let Coding::Dictionary(number) = frame.coding {
                let known = self.sent.iter().position(|sent| *sent == number);
                let place = known.unwrap_or(self.sent.len());
                if known.is_none() {
                    let dictionary = dictionaries.get(number)?;
                    payload.push(DICTIONARY);
                    put_varint(payload, dictionary.len() as u64);
                    payload.extend_from_slice(&dictionary);
                    self.sent.push(number);
                    count += 1;
                }
                frame.coding = Coding::Dictionary(place as u32);
            }
            payload.push(FRAME);
            frame.put(Revision::default(), payload);
            count += 1;
        }
        Ok(count)
    }
}
