//! Snapshots: the store as of one applied log entry, as a stream of chunks.
//!
//! Records are immutable and carry their revision, so a snapshot is a scan that skips later
//! revisions, while writes continue. It contains garbage that has not been swept yet; the receiver
//! sweeps it. Metadata is mutable, so it is copied from the state when the view is created.
//!
//! While a view exists, nothing in it is swept or recompressed, so its chunks are always the same.
//! An interrupted transfer continues after the chunks that the receiver has, which it describes by
//! their number and hash.
//!
//! ```text
//! chunk    = kind u8, number u64 LE, envelope(payload)
//!            (envelope: version, CRC32C over all of it)
//! metadata = { length varint, key, length varint, value }*    these chunks come first
//! records  = { main varint, sub varint, length varint, record }*
//! packed   = item*                                  instead of records, see `block::packed`
//! authors  = { length varint, group of authors }*   after the packed ones; not in plain snapshots
//! trailer  = number of metadata entries varint, number of records or items varint,
//!            blake3 over header and all chunks before it
//! ```
//!
//! An author is the user and client address that made a revision. A generation is one complete copy
//! of the store's data, and a `GenerationPin` keeps it open and prevents sweeps in it.

use std::{
    iter::Peekable,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kv_core::{Authorship, MetadataEntry, Record, Revision};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    Store, authors,
    block::{Block, packed::BlockPacker},
    codec::{self, Damage, Key, put_varint},
    compression::{Dictionaries, DictionaryPin},
    error::{SnapshotError, StoreFault},
    live::{GenerationPin, LiveGeneration},
    record::RecordView,
};

/// Blocks with their keys, in order.
type BlockIter<'a> = Box<dyn Iterator<Item = Result<(Bytes, Block), StoreFault>> + Send + 'a>;

/// The versions of the stream, for [`SnapshotEncoding::Plain`] and [`SnapshotEncoding::Packed`].
pub(crate) const PLAIN_FORMAT: u32 = 2;
pub(crate) const PACKED_FORMAT: u32 = 3;

pub(crate) const RECORDS_CHUNK: u8 = 1;
pub(crate) const TRAILER_CHUNK: u8 = 2;
pub(crate) const METADATA_CHUNK: u8 = 3;
pub(crate) const PACKED_CHUNK: u8 = 4;
pub(crate) const AUTHORS_CHUNK: u8 = 5;

/// Bytes of the kind and number.
pub(crate) const CHUNK_HEADER_BYTES: usize = 1 + 8;
/// Chunks between two positions that a view remembers. Resuming a transfer reads at most this many
/// again.
const CHUNKS_PER_CHECKPOINT: u64 = 64;

/// How a snapshot carries its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SnapshotEncoding {
    /// Uncompressed and without authors, which release 0.1.1 can read.
    Plain,
    /// Compressed as they are in the store.
    Packed,
}

/// Describes a snapshot. The receiver gets it before the chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The version of the stream.
    pub format: u32,
    /// The cluster, if known.
    pub cluster_id: Option<u64>,
    /// The applied index.
    pub index: u64,
    /// The data that the Raft layer stores with that index.
    pub raft: Bytes,
    /// The revision.
    pub revision: i64,
    /// The compacted revision, -1 for none.
    pub compacted: i64,
    /// Approximate bytes of keys and values, for a progress bar. Not covered by the hash.
    pub bytes_estimate: u64,
}

impl SnapshotHeader {
    /// A hasher that has processed the header.
    pub(crate) fn hasher(&self) -> blake3::Hasher {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.format.to_le_bytes());
        hasher.update(&[u8::from(self.cluster_id.is_some())]);
        hasher.update(&self.cluster_id.unwrap_or(0).to_le_bytes());
        hasher.update(&self.index.to_le_bytes());
        hasher.update(&self.revision.to_le_bytes());
        hasher.update(&self.compacted.to_le_bytes());
        hasher.update(&(self.raft.len() as u64).to_le_bytes());
        hasher.update(&self.raft);
        hasher
    }
}

/// How much of a snapshot has been received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// Number of chunks.
    pub chunks: u64,
    /// Hash of the header and these chunks.
    pub hash: [u8; blake3::OUT_LEN],
}

/// The store at one applied point. While the view exists, nothing in it is removed from disk, so
/// drop it as soon as it has been read.
pub struct SnapshotView {
    pin: GenerationPin,
    /// Prevents recompression while the view exists.
    _dictionary_guard: DictionaryPin,
    header: SnapshotHeader,
    metadata: Vec<MetadataEntry>,
    /// Cursors saved every [`CHUNKS_PER_CHECKPOINT`] chunks, from which a transfer can resume.
    checkpoints: Mutex<Vec<ChunkCursor>>,
    chunks_read: AtomicU64,
}

impl Store {
    /// Returns a view of the store at its applied point. Waits until the engine has everything that
    /// is applied.
    ///
    /// # Errors
    /// [`StoreFault`] if the engine cannot write it.
    pub fn snapshot(&self) -> Result<SnapshotView, StoreFault> {
        let live: Arc<LiveGeneration> = self.live();
        // A recompression that began before this guard was taken is still in the write queue, so
        // `wait_written` below waits for it.
        let dictionary_guard = live.dictionaries.pin();

        let (pin, (header, metadata, pushed_count)) = GenerationPin::new(live.clone(), |core| {
            let (index, raft) = match &core.applied {
                Some(point) => (point.index, point.raft.clone()),
                None => (0, Bytes::new()),
            };
            let header = SnapshotHeader {
                format: PLAIN_FORMAT,
                cluster_id: live.cluster_id,
                index,
                raft,
                revision: core.state.revision(),
                compacted: core.state.compacted(),
                bytes_estimate: core.state.live_bytes(),
            };
            let metadata = core.state.metadata().collect();
            (header, metadata, live.queue.pushed_count())
        });

        live.wait_written(pushed_count)?;
        Ok(SnapshotView {
            pin,
            _dictionary_guard: dictionary_guard,
            header,
            metadata,
            checkpoints: Mutex::default(),
            chunks_read: AtomicU64::new(0),
        })
    }
}

impl SnapshotView {
    /// The header of the plain snapshot.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The header of the snapshot in an encoding.
    pub fn header_in(&self, encoding: SnapshotEncoding) -> SnapshotHeader {
        let format = match encoding {
            SnapshotEncoding::Plain => PLAIN_FORMAT,
            SnapshotEncoding::Packed => PACKED_FORMAT,
        };
        SnapshotHeader {
            format,
            ..self.header.clone()
        }
    }

    /// The metadata, in the order of their keys.
    pub fn metadata(&self) -> &[MetadataEntry] {
        &self.metadata
    }

    /// The records, in the order of their revisions. They are the same every time. Ends at the
    /// first error.
    pub fn records(&self) -> impl Iterator<Item = Result<(Revision, Record), StoreFault>> {
        let last_revision = self.header.revision;
        let blocks = self.blocks(Bound::Included(&Key::FIRST_BLOCK.to_bytes()));

        // Known damage is reported before any record.
        let known_damage = self.pin.live().check_intact().err();
        let blocks = known_damage.map(Err).into_iter().chain(blocks);

        let records =
            blocks.flat_map(
                |pair| match decode_records(pair, &self.pin.live().dictionaries) {
                    Ok(records) => records.into_iter().map(Ok).collect(),
                    Err(fault) => vec![Err(self.pin.live().record_damage(fault))],
                },
            );
        // The last block can have records that were written after the view was created.
        records.filter(
            move |record| !matches!(record, Ok((revision, _)) if revision.main > last_revision),
        )
    }

    /// The authors of the revisions that are not compacted, in groups as [`Authorship::encode`]
    /// takes them. They are the same every time. Ends at the first error.
    pub fn authors(&self) -> impl Iterator<Item = Result<Vec<Authorship>, StoreFault>> {
        let live = self.pin.live();
        let groups =
            authors::scan_groups(&*live.engine, self.header.compacted..=self.header.revision);
        groups.map(|group| group.map_err(|fault| live.record_damage(fault)))
    }

    /// The chunks of the plain snapshot, of about `max_bytes` each. A chunk is larger only if a
    /// single metadata entry or block of records is. The last chunk is the trailer.
    pub fn chunks(&self, max_bytes: usize) -> Chunks<'_> {
        self.chunks_at(self.initial_cursor(SnapshotEncoding::Plain), max_bytes)
    }

    /// The chunks after those that a receiver has; `None` if it has different ones. `max_bytes`
    /// must not change.
    ///
    /// # Errors
    /// [`StoreFault`] if the store cannot be read.
    pub fn chunks_after(
        &self,
        progress: &SnapshotProgress,
        max_bytes: usize,
    ) -> Result<Option<Chunks<'_>>, StoreFault> {
        self.resume(SnapshotEncoding::Plain, progress, max_bytes)
    }

    /// The chunks in an encoding: those after what the receiver has, or all if it has none or
    /// different ones. `max_bytes` must not change.
    ///
    /// # Errors
    /// [`StoreFault`] if the store cannot be read.
    pub fn chunks_in(
        &self,
        encoding: SnapshotEncoding,
        progress: Option<&SnapshotProgress>,
        max_bytes: usize,
    ) -> Result<Chunks<'_>, StoreFault> {
        if let Some(progress) = progress
            && let Some(remaining) = self.resume(encoding, progress, max_bytes)?
        {
            return Ok(remaining);
        }
        Ok(self.chunks_at(self.initial_cursor(encoding), max_bytes))
    }

    /// The chunks after those in `progress`; `None` if the receiver has different chunks, or more
    /// than this view has.
    fn resume(
        &self,
        encoding: SnapshotEncoding,
        progress: &SnapshotProgress,
        max_bytes: usize,
    ) -> Result<Option<Chunks<'_>>, StoreFault> {
        // Start at the last checkpoint that the receiver has reached.
        let checkpoint = self
            .checkpoints
            .lock()
            .iter()
            .rfind(|cursor| cursor.encoding == encoding && cursor.chunk_number <= progress.chunks)
            .cloned();
        let cursor = checkpoint.unwrap_or_else(|| self.initial_cursor(encoding));
        let mut chunks = self.chunks_at(cursor, max_bytes);

        // Produce the chunks up to the receiver's position again, only to compute their hash.
        while chunks.cursor.chunk_number < progress.chunks && !chunks.is_finished {
            chunks.next_chunk()?;
        }

        let hash_matches = !chunks.is_finished && chunks.cursor.hasher.finalize() == progress.hash;
        Ok(hash_matches.then_some(chunks))
    }

    /// The number of chunks that this view has produced so far, without the trailer. Chunks that
    /// are read again count once.
    pub fn made(&self) -> u64 {
        self.chunks_read.load(Ordering::Relaxed)
    }

    fn initial_cursor(&self, encoding: SnapshotEncoding) -> ChunkCursor {
        ChunkCursor {
            encoding,
            packer: BlockPacker::default(),
            metadata_count: 0,
            blocks_from: Bound::Included(Key::FIRST_BLOCK.to_bytes()),
            authors_from: self.header.compacted,
            chunk_number: 0,
            record_count: 0,
            hasher: self.header_in(encoding).hasher(),
        }
    }

    fn chunks_at(&self, cursor: ChunkCursor, max_bytes: usize) -> Chunks<'_> {
        let blocks = self.blocks(cursor.blocks_from.as_ref());
        Chunks {
            view: self,
            max_bytes,
            blocks: blocks.peekable(),
            cursor,
            is_finished: false,
        }
    }

    /// The blocks with records up to the revision of the view.
    fn blocks(&self, from: Bound<&Bytes>) -> BlockIter<'_> {
        let end = Key::Block(Revision {
            main: self.header.revision,
            sub: i64::MAX,
        })
        .to_bytes();

        let range = (from.map(|key| &key[..]), Bound::Included(&end[..]));
        Box::new(self.pin.live().engine.scan(range).map(|pair| {
            let (key, value) = pair?;
            let block = Block::decode(&key, &value)?;
            Ok((key, block))
        }))
    }
}

/// A position between two chunks.
#[derive(Clone)]
struct ChunkCursor {
    encoding: SnapshotEncoding,
    /// Encodes the blocks of a packed snapshot, and tracks which dictionaries have been sent.
    packer: BlockPacker,
    /// Number of metadata entries before this position.
    metadata_count: usize,
    /// Number of records before this position, or of items in a packed snapshot.
    record_count: u64,
    /// Where to look for the next block.
    blocks_from: Bound<Bytes>,
    /// The first revision whose author has not been sent.
    authors_from: i64,
    /// Number of the next chunk.
    chunk_number: u64,
    /// Has processed the header and the chunks before it.
    hasher: blake3::Hasher,
}

/// The chunks of a snapshot.
pub struct Chunks<'a> {
    view: &'a SnapshotView,
    max_bytes: usize,
    blocks: Peekable<BlockIter<'a>>,
    cursor: ChunkCursor,
    is_finished: bool,
}

impl Chunks<'_> {
    /// The next metadata entries, as many as fit; empty at the end.
    fn metadata_payload(&mut self) -> Vec<u8> {
        let mut payload = Vec::new();
        while payload.len() < self.max_bytes
            && let Some(entry) = self.view.metadata.get(self.cursor.metadata_count)
        {
            for bytes in [entry.key().to_bytes(), entry.to_bytes()] {
                put_varint(&mut payload, bytes.len() as u64);
                payload.extend_from_slice(&bytes);
            }
            self.cursor.metadata_count += 1;
        }
        payload
    }

    /// The next records, as many as fit; empty at the end.
    fn records_payload(&mut self) -> Result<Vec<u8>, StoreFault> {
        let last_revision = self.view.header.revision;
        let max_bytes = self.max_bytes;
        let mut payload = Vec::new();

        // The first block is taken whatever its size. An error is taken so that it is returned.
        while let Some(pair) = self.blocks.next_if(|pair| match pair {
            Ok((_, block)) => {
                payload.is_empty() || payload.len() + block.plain_bytes() <= max_bytes
            }
            Err(_) => true,
        }) {
            let (key, block) = pair?;
            for entry in block.unpack(&self.view.pin.live().dictionaries)?.records() {
                let (revision, encoded) = entry?;
                if revision.main <= last_revision {
                    put_record(revision, encoded, &mut payload);
                    self.cursor.record_count += 1;
                }
            }
            self.cursor.blocks_from = Bound::Excluded(key);
        }
        Ok(payload)
    }

    /// The next items of a packed snapshot (compressed records and their dictionaries), until
    /// `max_bytes` is reached; empty at the end.
    fn packed_payload(&mut self) -> Result<Vec<u8>, StoreFault> {
        let live = self.view.pin.live();
        let mut payload = Vec::new();
        while payload.len() < self.max_bytes
            && let Some(pair) = self.blocks.next()
        {
            let (key, block) = pair?;
            // Only the last block can have records that were written after the view was created.
            let is_last_block = self.blocks.peek().is_none();
            let revision_limit = is_last_block.then_some(self.view.header.revision);

            self.cursor.record_count += self.cursor.packer.pack_block(
                &block,
                revision_limit,
                &live.dictionaries,
                &mut payload,
            )?;
            self.cursor.blocks_from = Bound::Excluded(key);
        }
        Ok(payload)
    }

    /// The next groups of authors, until `max_bytes` is reached; empty at the end.
    fn authors_payload(&mut self) -> Result<Vec<u8>, StoreFault> {
        let remaining = self.cursor.authors_from..=self.view.header.revision;
        let mut groups = authors::scan_groups(&*self.view.pin.live().engine, remaining);
        let mut payload = Vec::new();
        while payload.len() < self.max_bytes
            && let Some(group) = groups.next().transpose()?
        {
            let encoded = Authorship::encode(&group);
            put_varint(&mut payload, encoded.len() as u64);
            payload.extend_from_slice(&encoded);
            self.cursor.authors_from = group.last().map_or(i64::MAX, |last| last.revision + 1);
        }
        Ok(payload)
    }

    /// The next chunk of the first section that has data left: metadata, records, or authors. After
    /// those, returns the trailer.
    fn next_chunk(&mut self) -> Result<Bytes, StoreFault> {
        self.view.pin.live().check_intact()?;
        self.save_checkpoint_if_due();

        let metadata = self.metadata_payload();
        let (kind, payload) = match self.cursor.encoding {
            _ if !metadata.is_empty() => (METADATA_CHUNK, metadata),
            SnapshotEncoding::Plain => (RECORDS_CHUNK, self.records_payload()?),
            SnapshotEncoding::Packed => match self.packed_payload()? {
                packed if packed.is_empty() => (AUTHORS_CHUNK, self.authors_payload()?),
                packed => (PACKED_CHUNK, packed),
            },
        };

        if !payload.is_empty() {
            let chunk = seal_chunk(kind, self.cursor.chunk_number, &payload);
            self.cursor.chunk_number += 1;
            self.cursor.hasher.update(&chunk);
            self.view
                .chunks_read
                .fetch_max(self.cursor.chunk_number, Ordering::Relaxed);
            return Ok(chunk);
        }

        self.is_finished = true;
        let mut trailer = Vec::with_capacity(64);
        put_varint(&mut trailer, self.view.metadata.len() as u64);
        put_varint(&mut trailer, self.cursor.record_count);
        trailer.extend_from_slice(self.cursor.hasher.finalize().as_bytes());
        Ok(seal_chunk(
            TRAILER_CHUNK,
            self.cursor.chunk_number,
            &trailer,
        ))
    }

    /// Saves the cursor, if [`CHUNKS_PER_CHECKPOINT`] chunks have passed since the last checkpoint.
    fn save_checkpoint_if_due(&self) {
        let mut checkpoints = self.view.checkpoints.lock();
        let is_due = checkpoints
            .iter()
            .rfind(|checkpoint| checkpoint.encoding == self.cursor.encoding)
            .is_none_or(|last| {
                last.chunk_number + CHUNKS_PER_CHECKPOINT <= self.cursor.chunk_number
            });
        if is_due {
            checkpoints.push(self.cursor.clone());
        }
    }
}

impl Iterator for Chunks<'_> {
    type Item = Result<Bytes, StoreFault>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }

        let chunk = self
            .next_chunk()
            .map_err(|fault| self.view.pin.live().record_damage(fault));
        self.is_finished |= chunk.is_err();
        Some(chunk)
    }
}

fn decode_records(
    pair: Result<(Bytes, Block), StoreFault>,
    dictionaries: &Dictionaries,
) -> Result<Vec<(Revision, Record)>, StoreFault> {
    let (_, block) = pair?;
    let unpacked = block.unpack(dictionaries)?;

    let mut records = Vec::new();
    for entry in unpacked.records() {
        let (revision, encoded) = entry?;
        records.push((revision, RecordView::decode(encoded)?.to_record(revision)));
    }
    Ok(records)
}

fn put_record(revision: Revision, encoded: &[u8], payload: &mut Vec<u8>) {
    put_varint(payload, revision.main.cast_unsigned());
    put_varint(payload, revision.sub.cast_unsigned());
    put_varint(payload, encoded.len() as u64);
    payload.extend_from_slice(encoded);
}

/// Encodes a chunk. The checksum of the payload also covers the header.
pub(crate) fn seal_chunk(kind: u8, number: u64, payload: &[u8]) -> Bytes {
    let mut header = [kind; CHUNK_HEADER_BYTES];
    header[1..].copy_from_slice(&number.to_le_bytes());
    Bytes::from([&header[..], &codec::seal(&header, payload)].concat())
}

/// Kind, number and payload of a chunk.
pub(crate) fn unseal_chunk(chunk: &Bytes) -> Result<(u8, u64, Bytes), Damage> {
    let header = chunk
        .first_chunk::<CHUNK_HEADER_BYTES>()
        .ok_or(Damage("a chunk that is too short"))?;
    let payload = codec::unseal(header, &chunk.slice(CHUNK_HEADER_BYTES..))?;
    let [kind, number @ ..] = *header;
    Ok((kind, u64::from_le_bytes(number), payload))
}

/// The number of a chunk, counted from 0. Does not verify the checksum.
///
/// # Errors
/// [`SnapshotError::Damaged`] if it is too short.
pub fn chunk_number(chunk: &Bytes) -> Result<u64, SnapshotError> {
    match chunk.first_chunk::<CHUNK_HEADER_BYTES>() {
        Some([_, number @ ..]) => Ok(u64::from_le_bytes(*number)),
        None => Err(Damage("a chunk that is too short").into()),
    }
}
