//! Records that one member gives to another. They travel one by one, because members differ in their blocks and dictionaries.
//!
//! ```text
//! page = checksum, { revision, bytes of the value that are left out varint, length varint, record }*
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{RecordHead, Revision};

use crate::{
    block::{Block, Unpacked},
    codec::{self, Damage, put_varint, take_bytes, take_varint},
    compression::Dictionaries,
    engine::Engine,
    error::StoreFault,
    record::RecordView,
    walk::{self, END, Span, intact, only, overlap},
};

/// A page ends once the blocks that were read for it have this many bytes of records.
const PAGE_BYTES: usize = 2 << 20;
/// Takes the place of a key in the checksum.
const SEAL: &[u8] = b"records";

/// Some of the records that a member has asked for.
#[derive(Debug)]
pub struct Page {
    /// For [`Copies::add`].
    pub bytes: Bytes,
    /// Where the next page begins, unless this is the last.
    pub next: Option<Revision>,
}

impl Page {
    /// The records of ascending spans that an engine has and can read.
    pub(crate) fn read(
        engine: &dyn Engine,
        dictionaries: &Dictionaries,
        spans: &[Span],
        with_values: bool,
    ) -> Result<Page, StoreFault> {
        let mut payload = Vec::new();
        let mut read_bytes = 0;
        let mut places = walk::places(engine, spans, END)?.into_iter();
        while read_bytes < PAGE_BYTES
            && let Some(place) = places.next()
        {
            let Ok(Some(block)) = intact(unpack(engine, dictionaries, place.span.start))? else {
                continue;
            };
            read_bytes += block.bytes();
            for entry in block.records() {
                let (at, encoded) = entry?;
                if overlap(spans, &only(at)) {
                    put(at, encoded, with_values, &mut payload)?;
                }
            }
        }
        Ok(Page {
            bytes: codec::seal(SEAL, &payload),
            next: places.next().map(|place| place.span.start),
        })
    }
}

/// The records of the block of a revision.
pub(crate) fn unpack(
    engine: &dyn Engine,
    dictionaries: &Dictionaries,
    at: Revision,
) -> Result<Option<Unpacked>, StoreFault> {
    let block = Block::find(engine, at)?;
    Ok(block.map(|block| block.unpack(dictionaries)).transpose()?)
}

fn put(at: Revision, encoded: &[u8], with_values: bool, payload: &mut Vec<u8>) -> Result<(), Damage> {
    let left_out = match RecordView::decode(encoded)? {
        RecordView::Put { value, .. } if !with_values => value.len(),
        _ => 0,
    };
    // A record ends with its value.
    let sent = &encoded[..encoded.len() - left_out];
    payload.extend_from_slice(&at.to_bytes());
    put_varint(payload, left_out as u64);
    put_varint(payload, sent.len() as u64);
    payload.extend_from_slice(sent);
    Ok(())
}

/// Records from other members, each with the number of bytes that its value lacks.
#[derive(Debug, Clone, Default)]
pub struct Copies(BTreeMap<Revision, (Bytes, usize)>);

impl Copies {
    /// Adds the records of a [`Page`].
    ///
    /// # Errors
    /// If it is not one.
    pub fn add(&mut self, page: &Bytes) -> Result<(), StoreFault> {
        let payload = codec::unseal(SEAL, page)?;
        let input = &mut &payload[..];
        while !input.is_empty() {
            let at = Revision::from_bytes(take_bytes(input, Revision::BYTES as u64)?);
            let at = at.ok_or(Damage("an invalid revision"))?;
            let left_out = u32::try_from(take_varint(input)?).map_err(|_| Damage("an impossible length"))?;
            let length = take_varint(input)?;
            let encoded = take_bytes(input, length)?;
            RecordView::decode(encoded)?;
            self.0.insert(at, (payload.slice_ref(encoded), left_out as usize));
        }
        Ok(())
    }

    /// The number of records.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// An encoded record with its whole value.
    pub(crate) fn whole(&self, at: Revision) -> Option<Bytes> {
        let (encoded, left_out) = self.0.get(&at)?;
        (*left_out == 0).then(|| encoded.clone())
    }

    /// What the index needs of the records of a span.
    pub(crate) fn heads(&self, span: Span) -> impl Iterator<Item = (Revision, RecordHead<'_>)> {
        self.0.range(span).map(|(at, (encoded, left_out))| {
            let mut head = RecordView::decode(encoded).expect("`add` has decoded it").head();
            if let RecordHead::Put { value_bytes, .. } = &mut head {
                *value_bytes += left_out;
            }
            (*at, head)
        })
    }

    pub(crate) fn remove(&mut self, at: Revision) {
        self.0.remove(&at);
    }
}
