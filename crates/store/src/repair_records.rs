//! The records that members exchange for `repair`. Whole blocks cannot be sent, because each member
//! has its own block boundaries and compression dictionaries.
//!
//! ```text
//! page = checksum, { revision, omitted value bytes varint, length varint, record }*
//! ```
//!
//! A block is an engine value with the records of a range of revisions. `codec::seal` adds a
//! checksum, and `codec::unseal` verifies and removes it.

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
    walk::{self, REVISION_END, RevisionSpan, catch_damage, overlaps_any, span_of_revision},
};

/// A page ends once the blocks that were read for it have this many bytes of records.
const PAGE_BYTES: usize = 2 << 20;
/// `codec::seal` includes an engine key in its checksum. A page has no key, so it uses this one.
const CHECKSUM_KEY: &[u8] = b"records";

/// One response to a peer's request for records.
#[derive(Debug)]
pub struct RepairPage {
    /// The encoded records, which [`RepairRecords::add`] decodes.
    pub bytes: Bytes,
    /// Where the next page begins, unless this is the last.
    pub next: Option<Revision>,
}

impl RepairPage {
    /// Reads the first page of the records in ascending `spans`. Skips damaged blocks. Without
    /// `with_values`, a put carries only the length of its value.
    pub(crate) fn read(
        engine: &dyn Engine,
        dictionaries: &Dictionaries,
        spans: &[RevisionSpan],
        with_values: bool,
    ) -> Result<RepairPage, StoreFault> {
        let mut payload = Vec::new();
        let mut read_bytes = 0;
        // The store's last block is taken to end at `REVISION_END`, which is above all records.
        let mut extents = walk::block_extents(engine, spans, REVISION_END)?.into_iter();
        while read_bytes < PAGE_BYTES
            && let Some(extent) = extents.next()
        {
            // `catch_damage` turns damage into the inner error, and propagates all other faults.
            let Ok(Some(block)) =
                catch_damage(read_block(engine, dictionaries, extent.span.start))?
            else {
                continue;
            };

            read_bytes += block.plain_bytes();
            for entry in block.records() {
                let (revision, encoded) = entry?;
                let is_requested = overlaps_any(spans, &span_of_revision(revision));
                if is_requested {
                    append_record(revision, encoded, with_values, &mut payload)?;
                }
            }
        }

        Ok(RepairPage {
            bytes: codec::seal(CHECKSUM_KEY, &payload),
            next: extents.next().map(|extent| extent.span.start),
        })
    }
}

/// Reads and decompresses the block that covers revision `revision`.
pub(crate) fn read_block(
    engine: &dyn Engine,
    dictionaries: &Dictionaries,
    revision: Revision,
) -> Result<Option<UnpackedBlock>, StoreFault> {
    let block = Block::find(engine, revision)?;
    Ok(block.map(|block| block.unpack(dictionaries)).transpose()?)
}

fn append_record(
    revision: Revision,
    encoded: &[u8],
    with_values: bool,
    payload: &mut Vec<u8>,
) -> Result<(), Damage> {
    let omitted_bytes = match RecordView::decode(encoded)? {
        RecordView::Put { value, .. } if !with_values => value.len(),
        _ => 0,
    };
    // A record ends with its value.
    let sent = &encoded[..encoded.len() - omitted_bytes];

    payload.extend_from_slice(&revision.to_bytes());
    put_varint(payload, omitted_bytes as u64);
    put_varint(payload, sent.len() as u64);
    payload.extend_from_slice(sent);
    Ok(())
}

/// Encoded records fetched from peers, each with the number of value bytes that the peer omitted.
#[derive(Debug, Clone, Default)]
pub struct RepairRecords(BTreeMap<Revision, (Bytes, usize)>);

impl RepairRecords {
    /// Adds the records of a [`RepairPage`].
    ///
    /// # Errors
    /// If the page is damaged or malformed.
    pub fn add(&mut self, page: &Bytes) -> Result<(), StoreFault> {
        let payload = codec::unseal(CHECKSUM_KEY, page)?;
        let input = &mut &payload[..];
        while !input.is_empty() {
            let revision = Revision::from_bytes(take_bytes(input, Revision::BYTES as u64)?);
            let revision = revision.ok_or(Damage("an invalid revision"))?;
            let omitted_bytes =
                u32::try_from(take_varint(input)?).map_err(|_| Damage("an impossible length"))?;
            let length = take_varint(input)?;
            let encoded = take_bytes(input, length)?;
            // Validate the record now, so that `record_heads` cannot fail.
            RecordView::decode(encoded)?;

            self.0.insert(
                revision,
                (payload.slice_ref(encoded), omitted_bytes as usize),
            );
        }
        Ok(())
    }

    /// The number of records.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The encoded record at a revision, unless it is absent or its value was omitted.
    pub(crate) fn complete_record(&self, revision: Revision) -> Option<Bytes> {
        let (encoded, omitted_bytes) = self.0.get(&revision)?;
        (*omitted_bytes == 0).then(|| encoded.clone())
    }

    /// The records of a span without their values, which suffices to build the key index.
    pub(crate) fn record_heads(
        &self,
        span: RevisionSpan,
    ) -> impl Iterator<Item = (Revision, RecordHead<'_>)> {
        self.0
            .range(span)
            .map(|(revision, (encoded, omitted_bytes))| {
                let mut head = RecordView::decode(encoded)
                    .expect("`add` has decoded it")
                    .head();
                if let RecordHead::Put { value_bytes, .. } = &mut head {
                    *value_bytes += omitted_bytes;
                }
                (*revision, head)
            })
    }

    pub(crate) fn remove(&mut self, revision: Revision) {
        self.0.remove(&revision);
    }
}
