//! The meta record summarizes a store: the last applied log entry, and tallies of the records and
//! of the metadata (leases, users and so on). Every batch that changes these also writes it.
//!
//! A record is a stored put or deletion, and a block has consecutive records. `codec::seal` adds a
//! checksum, and `codec::unseal` verifies it.

use bytes::{BufMut, Bytes};
use kv_core::{Revision, State};

use crate::codec::{self, Damage, Key, put_varint, take_bytes, take_i64, take_varint};

// The bits of the flags byte, which tell which optional fields of the meta record are present.
const HAS_CLUSTER_ID: u8 = 1;
const HAS_APPLIED_POINT: u8 = 2;
const HAS_SAVED_INDEX: u8 = 4;

/// The last log entry that the store has applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedPoint {
    /// The entry's log index.
    pub index: u64,
    /// Opaque data that the Raft layer stores with it: its log ID and the membership.
    pub raft: Bytes,
}

/// The number of records, and a sum over their revisions.
///
/// Checksums detect changed records, but not missing or extra ones. The tally does: the writer
/// maintains it, and it is compared with all records when the store opens. Revisions suffice,
/// because the checksum of a block also covers its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RecordTally {
    pub(crate) records: u64,
    sum: u64,
}

impl RecordTally {
    pub(crate) fn add(&mut self, revision: Revision) {
        self.records += 1;
        self.sum = self.sum.wrapping_add(hash_revision(revision));
    }

    pub(crate) fn remove(&mut self, revision: Revision) {
        assert!(self.records > 0, "a record was removed from an empty store");
        self.records -= 1;
        self.sum = self.sum.wrapping_sub(hash_revision(revision));
    }
}

/// A sum over the keys and lengths of all blocks. It detects missing and outdated ones without
/// reading any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BlockTally(u64);

impl BlockTally {
    pub(crate) fn add(&mut self, first_revision: Revision, bytes: u64) {
        self.0 = self
            .0
            .wrapping_add(BlockTally::hash_block(first_revision, bytes));
    }

    pub(crate) fn remove(&mut self, first_revision: Revision, bytes: u64) {
        self.0 = self
            .0
            .wrapping_sub(BlockTally::hash_block(first_revision, bytes));
    }

    fn hash_block(first_revision: Revision, bytes: u64) -> u64 {
        // An odd factor is invertible modulo 2^64, so different lengths give different products.
        (hash_revision(first_revision) | 1).wrapping_mul(bytes)
    }
}

/// Identifies the copy of the key index on disk, see `saved_index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SavedIndex {
    /// Incremented each time the index is saved.
    pub(crate) copy_number: u64,
    /// The number of entries of the engine over which the copy is split.
    pub(crate) part_count: u32,
    /// The last revision that it contains.
    pub(crate) last_revision: i64,
}

/// Hashes a revision to 64 bits (with the finalizer of splitmix64), so that different sets have
/// different sums.
fn hash_revision(revision: Revision) -> u64 {
    let mut x = revision
        .main
        .cast_unsigned()
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ^ revision.sub.cast_unsigned().rotate_left(32);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The number of metadata entries, and a sum over their keys and values. Values are included to
/// detect outdated entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MetadataTally {
    pub(crate) entries: u64,
    sum: u64,
}

impl MetadataTally {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.entries += 1;
        self.sum = self.sum.wrapping_add(hash_entry(key, value));
    }

    pub(crate) fn remove(&mut self, key: &[u8], value: &[u8]) {
        assert!(
            self.entries > 0,
            "a metadata entry was removed from an empty store"
        );
        self.entries -= 1;
        self.sum = self.sum.wrapping_sub(hash_entry(key, value));
    }
}

fn hash_entry(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key).update(value);
    let hash = hasher.finalize();
    let prefix = hash.as_bytes().first_chunk::<8>();
    u64::from_le_bytes(*prefix.expect("a hash has 32 bytes"))
}

/// The meta record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MetaRecord {
    /// The cluster that the data belongs to, once known.
    pub(crate) cluster_id: Option<u64>,
    /// The last applied entry, if there was one.
    pub(crate) applied: Option<AppliedPoint>,
    /// The state's revision and compacted revision at that index.
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// The last compacted revision whose obsolete records have all been deleted from the blocks.
    pub(crate) swept_revision: i64,
    pub(crate) record_tally: RecordTally,
    pub(crate) metadata_tally: MetadataTally,
    /// `None` if the key index has not been saved, which is always the case before format 4.
    pub(crate) saved_index: Option<SavedIndex>,
    /// Stored only with `saved_index`. Without it, a start reads all blocks anyway.
    pub(crate) block_tally: BlockTally,
}

impl MetaRecord {
    /// The meta record of a store to which nothing was applied.
    pub(crate) fn empty(cluster_id: Option<u64>) -> MetaRecord {
        MetaRecord {
            cluster_id,
            applied: None,
            revision: State::FIRST_REVISION,
            compacted: State::NEVER_COMPACTED,
            swept_revision: State::NEVER_COMPACTED,
            record_tally: RecordTally::default(),
            metadata_tally: MetadataTally::default(),
            saved_index: None,
            block_tally: BlockTally::default(),
        }
    }

    /// A hash that changes whenever an entry is applied, or a sweep removes records or authors.
    pub(crate) fn history_fingerprint(&self) -> u64 {
        let numbers = [
            self.applied.as_ref().map_or(0, |point| point.index),
            self.compacted.cast_unsigned(),
            self.swept_revision.cast_unsigned(),
            self.record_tally.records,
            self.record_tally.sum,
        ];
        hash_entry(b"history", numbers.map(u64::to_le_bytes).as_flattened())
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        if self.cluster_id.is_some() {
            flags |= HAS_CLUSTER_ID;
        }
        if self.applied.is_some() {
            flags |= HAS_APPLIED_POINT;
        }
        if self.saved_index.is_some() {
            flags |= HAS_SAVED_INDEX;
        }
        flags
    }

    pub(crate) fn encode(&self) -> Bytes {
        let (index, raft) = match &self.applied {
            Some(point) => (point.index, &point.raft[..]),
            None => (0, &[][..]),
        };

        let mut out = Vec::with_capacity(64 + raft.len());
        out.put_u8(self.flags());
        out.put_u64_le(self.cluster_id.unwrap_or(0));
        put_varint(&mut out, index);
        for number in [self.revision, self.compacted, self.swept_revision] {
            put_varint(&mut out, number.cast_unsigned());
        }

        put_varint(&mut out, self.record_tally.records);
        out.put_u64_le(self.record_tally.sum);
        put_varint(&mut out, self.metadata_tally.entries);
        out.put_u64_le(self.metadata_tally.sum);

        if let Some(saved) = self.saved_index {
            for number in [
                saved.copy_number,
                saved.part_count.into(),
                saved.last_revision.cast_unsigned(),
            ] {
                put_varint(&mut out, number);
            }
            out.put_u64_le(self.block_tally.0);
        }

        out.put_slice(raft);
        codec::seal(&Key::Meta.to_bytes(), &out)
    }

    pub(crate) fn decode(value: &Bytes) -> Result<MetaRecord, Damage> {
        let payload = codec::unseal(&Key::Meta.to_bytes(), value)?;
        let mut input = &payload[..];
        let &[flags] = take_bytes(&mut input, 1)? else {
            return Err(Damage("a meta record without flags"));
        };
        let cluster_id = take_u64(&mut input)?;
        let index = take_varint(&mut input)?;

        // Signed, because the value is -1 if the store was never compacted.
        let mut take_revision = || take_varint(&mut input).map(u64::cast_signed);
        let revision = take_revision()?;
        let compacted = take_revision()?;
        let swept_revision = take_revision()?;

        let record_tally = RecordTally {
            records: take_varint(&mut input)?,
            sum: take_u64(&mut input)?,
        };
        let metadata_tally = MetadataTally {
            entries: take_varint(&mut input)?,
            sum: take_u64(&mut input)?,
        };

        let (saved_index, block_tally) = if flags & HAS_SAVED_INDEX != 0 {
            (
                Some(take_saved_index(&mut input)?),
                BlockTally(take_u64(&mut input)?),
            )
        } else {
            (None, BlockTally::default())
        };

        let raft = payload.slice(payload.len() - input.len()..);
        Ok(MetaRecord {
            cluster_id: (flags & HAS_CLUSTER_ID != 0).then_some(cluster_id),
            applied: (flags & HAS_APPLIED_POINT != 0).then_some(AppliedPoint { index, raft }),
            revision,
            compacted,
            swept_revision,
            record_tally,
            metadata_tally,
            saved_index,
            block_tally,
        })
    }
}

fn take_saved_index(input: &mut &[u8]) -> Result<SavedIndex, Damage> {
    Ok(SavedIndex {
        copy_number: take_varint(input)?,
        part_count: u32::try_from(take_varint(input)?).map_err(|_| Damage("too many parts"))?,
        last_revision: take_i64(input)?,
    })
}

fn take_u64(input: &mut &[u8]) -> Result<u64, Damage> {
    let (number, rest) = input
        .split_first_chunk::<8>()
        .ok_or(Damage("a truncated number"))?;
    *input = rest;
    Ok(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_record_round_trips() {
        let mut record_tally = RecordTally::default();
        record_tally.add(Revision { main: 3, sub: 1 });
        let mut metadata_tally = MetadataTally::default();
        metadata_tally.add(b"key", b"value");
        let meta = MetaRecord {
            cluster_id: Some(u64::MAX),
            applied: Some(AppliedPoint {
                index: 300,
                raft: Bytes::from_static(b"log id and membership"),
            }),
            revision: 1 << 40,
            compacted: 17,
            swept_revision: 16,
            record_tally,
            metadata_tally,
            saved_index: Some(SavedIndex {
                copy_number: 3,
                part_count: 200,
                last_revision: 1 << 39,
            }),
            block_tally: BlockTally(u64::MAX),
        };

        assert_eq!(MetaRecord::decode(&meta.encode()), Ok(meta.clone()));

        let cluster_id = None;
        let empty = MetaRecord::empty(cluster_id);
        assert_eq!(MetaRecord::decode(&empty.encode()), Ok(empty));
    }

    #[test]
    fn the_tally_distinguishes_sets() {
        let record_tally = |revisions: &[(i64, i64)]| {
            let mut tally = RecordTally::default();
            for &(main, sub) in revisions {
                tally.add(Revision { main, sub });
            }
            tally
        };
        assert_eq!(
            record_tally(&[(2, 0), (3, 0)]),
            record_tally(&[(3, 0), (2, 0)])
        );
        assert_ne!(
            record_tally(&[(2, 0), (5, 0)]),
            record_tally(&[(3, 0), (4, 0)])
        );
        assert_ne!(record_tally(&[(2, 1)]), record_tally(&[(1, 2)]));

        let metadata_tally = |key: &[u8], value: &[u8]| {
            let mut tally = MetadataTally::default();
            tally.add(key, value);
            tally
        };
        assert_ne!(metadata_tally(b"a", b"bc"), metadata_tally(b"ab", b"c"));
        assert_ne!(metadata_tally(b"a", b"1"), metadata_tally(b"a", b"2"));

        let mut tally = record_tally(&[(2, 0), (3, 0)]);
        tally.remove(Revision { main: 2, sub: 0 });
        assert_eq!(tally, record_tally(&[(3, 0)]));
    }
}
