//! The records that members exchange for `repair`. Whole blocks cannot be sent, because each member
//! has its own block boundaries and compression dictionaries.
//!
//! ```text
//! page = checksum, { revision, bytes of the value that are left out varint, length varint, record }*
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{RecordHead, Revision};

use crate::{
    block::{Block, UnpackedBlock},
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

/// One response to a peer's request for records.
#[derive(Debug)]
pub struct Page {
    /// The encoded records, which [`RepairRecords::add`] decodes.
    pub bytes: Bytes,
    /// Where the next page begins, unless this is the last.
    pub next: Option<Revision>,
}

impl Page {
    /// Reads the first page of the records in ascending `spans`. Skips damaged blocks.
    pub(crate) fn read(
        engine: &dyn Engine,
        dictionaries: &Dictionaries,
        spans: &[Span],
        with_values: bool,
    ) -> Result<Page, StoreFault> {
        let mut payload = Vec::new();
        let mut read_bytes = 0;
        let mut extents = walk::block_extents(engine, spans, END)?.into_iter();
        while read_bytes < PAGE_BYTES
            && let Some(extent) = extents.next()
        {
            let Ok(Some(block)) = intact(unpack(engine, dictionaries, extent.span.start))? else {
                continue;
            };
            read_bytes += block.plain_bytes();
            for entry in block.records() {
                let (at, encoded) = entry?;
                if overlap(spans, &only(at)) {
                    put(at, encoded, with_values, &mut payload)?;
                }
            }
        }
        Ok(Page {
            bytes: codec::seal(SEAL, &payload),
            next: extents.next().map(|extent| extent.span.start),
        })
    }
}

/// Reads and decompresses the block that covers revision `at`.
pub(crate) fn unpack(
    engine: &dyn Engine,
    dictionaries: &Dictionaries,
    at: Revision,
) -> Result<Option<UnpackedBlock>, StoreFault> {
    let block = Block::find(engine, at)?;
    Ok(block.map(|block| block.unpack(dictionaries)).transpose()?)
}

fn put(
    at: Revision,
    encoded: &[u8],
    with_values: bool,
    payload: &mut Vec<u8>,
) -> Result<(), Damage> {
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

/// Encoded records fetched from peers, each with the number of value bytes that the peer omitted.
#[derive(Debug, Clone, Default)]
pub struct RepairRecords(BTreeMap<Revision, (Bytes, usize)>);

impl RepairRecords {
    /// Adds the records of a [`Page`].
    ///
    /// # Errors
    /// If the page is damaged or malformed.
    pub fn add(&mut self, page: &Bytes) -> Result<(), StoreFault> {
        let payload = codec::unseal(SEAL, page)?;
        let input = &mut &payload[..];
        while !input.is_empty() {
            let at = Revision::from_bytes(take_bytes(input, Revision::BYTES as u64)?);
            let at = at.ok_or(Damage("an invalid revision"))?;
            let left_out =
                u32::try_from(take_varint(input)?).map_err(|_| Damage("an impossible length"))?;
            let length = take_varint(input)?;
            let encoded = take_bytes(input, length)?;
            RecordView::decode(encoded)?;
            self.0
                .insert(at, (payload.slice_ref(encoded), left_out as usize));
        }
        Ok(())
    }

    /// The number of records.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The encoded record at a revision, unless it is absent or its value was omitted.
    pub(crate) fn whole(&self, at: Revision) -> Option<Bytes> {
        let (encoded, left_out) = self.0.get(&at)?;
        (*left_out == 0).then(|| encoded.clone())
    }

    /// The records of a span without their values, which suffices to build the key index.
    pub(crate) fn heads(&self, span: Span) -> impl Iterator<Item = (Revision, RecordHead<'_>)> {
        self.0.range(span).map(|(at, (encoded, left_out))| {
            let mut head = RecordView::decode(encoded)
                .expect("`add` has decoded it")
                .head();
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
