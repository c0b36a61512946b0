//! The meta record: the applied point, and tallies of the records and metadata. Every batch that
//! changes these also writes the meta record.

use bytes::{BufMut, Bytes};
use kv_core::{Revision, State};

use crate::codec::{self, Damage, Key, put_varint, take_bytes, take_i64, take_varint};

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
pub(crate) struct Tally {
    pub(crate) records: u64,
    sum: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, at: Revision) {
        self.records += 1;
        self.sum = self.sum.wrapping_add(spread(at));
    }

    pub(crate) fn remove(&mut self, at: Revision) {
        assert!(self.records > 0, "a record was removed from an empty store");
        self.records -= 1;
        self.sum = self.sum.wrapping_sub(spread(at));
    }
}

/// A sum over the keys and lengths of all blocks. It detects missing and outdated ones without
/// reading any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BlockTally(u64);

impl BlockTally {
    pub(crate) fn add(&mut self, first: Revision, bytes: u64) {
        self.0 = self.0.wrapping_add(BlockTally::term(first, bytes));
    }

    pub(crate) fn remove(&mut self, first: Revision, bytes: u64) {
        self.0 = self.0.wrapping_sub(BlockTally::term(first, bytes));
    }

    fn term(first: Revision, bytes: u64) -> u64 {
        (spread(first) | 1).wrapping_mul(bytes)
    }
}

/// Names the saved index, see `saved_index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SavedIndex {
    pub(crate) copy: u64,
    pub(crate) parts: u32,
    /// The last revision that it contains.
    pub(crate) through: i64,
}

/// Hashes a revision to 64 bits (with the finalizer of splitmix64), so that different sets have
/// different sums.
fn spread(at: Revision) -> u64 {
    let mut x = at.main.cast_unsigned().wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ^ at.sub.cast_unsigned().rotate_left(32);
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
        self.sum = self.sum.wrapping_add(digest(key, value));
    }

    pub(crate) fn remove(&mut self, key: &[u8], value: &[u8]) {
        assert!(
            self.entries > 0,
            "a metadata entry was removed from an empty store"
        );
        self.entries -= 1;
        self.sum = self.sum.wrapping_sub(digest(key, value));
    }
}

fn digest(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(key.len() as u64).to_le_bytes());
    hasher.update(key).update(value);
    let hash = hasher.finalize();
    let first = hash.as_bytes().first_chunk::<8>();
    u64::from_le_bytes(*first.expect("a hash has 32 bytes"))
}

/// The meta record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The cluster that the data belongs to, once known.
    pub(crate) cluster_id: Option<u64>,
    /// The last applied entry, if there was one.
    pub(crate) applied: Option<AppliedPoint>,
    /// The state's revision and compacted revision at that index.
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    /// The compacted revision up to which garbage has been removed.
    pub(crate) swept: i64,
    pub(crate) tally: Tally,
    pub(crate) metadata: MetadataTally,
    /// Only in format 4.
    pub(crate) saved: Option<SavedIndex>,
    /// Stored only with `saved`. Without it, a start reads all blocks anyway.
    pub(crate) blocks: BlockTally,
}

impl Meta {
    /// The meta record of a store to which nothing was applied.
    pub(crate) fn empty(cluster_id: Option<u64>) -> Meta {
        Meta {
            cluster_id,
            applied: None,
            revision: State::FIRST_REVISION,
            compacted: State::NEVER_COMPACTED,
            swept: State::NEVER_COMPACTED,
            tally: Tally::default(),
            metadata: MetadataTally::default(),
            saved: None,
            blocks: BlockTally::default(),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let (index, raft) = match &self.applied {
            Some(point) => (point.index, &point.raft[..]),
            None => (0, &[][..]),
        };
        let mut out = Vec::with_capacity(64 + raft.len());
        let flags = u8::from(self.cluster_id.is_some())
            | u8::from(self.applied.is_some()) << 1
            | u8::from(self.saved.is_some()) << 2;
        out.put_u8(flags);
        out.put_u64_le(self.cluster_id.unwrap_or(0));
        put_varint(&mut out, index);
        for number in [self.revision, self.compacted, self.swept] {
            put_varint(&mut out, number.cast_unsigned());
        }
        put_varint(&mut out, self.tally.records);
        out.put_u64_le(self.tally.sum);
        put_varint(&mut out, self.metadata.entries);
        out.put_u64_le(self.metadata.sum);
        if let Some(saved) = self.saved {
            for number in [
                saved.copy,
                saved.parts.into(),
                saved.through.cast_unsigned(),
            ] {
                put_varint(&mut out, number);
            }
            out.put_u64_le(self.blocks.0);
        }
        out.put_slice(raft);
        codec::seal(&Key::Meta.to_bytes(), &out)
    }

    pub(crate) fn decode(value: &Bytes) -> Result<Meta, Damage> {
        let payload = codec::unseal(&Key::Meta.to_bytes(), value)?;
        let mut input = &payload[..];
        let &[flags] = take_bytes(&mut input, 1)? else {
            return Err(Damage("a meta record without flags"));
        };
        let cluster_id = take_u64(&mut input)?;
        let index = take_varint(&mut input)?;
        // Signed, because the value is -1 if the store was never compacted.
        let mut take = || take_varint(&mut input).map(u64::cast_signed);
        let revision = take()?;
        let compacted = take()?;
        let swept = take()?;
        let tally = Tally {
            records: take_varint(&mut input)?,
            sum: take_u64(&mut input)?,
        };
        let metadata = MetadataTally {
            entries: take_varint(&mut input)?,
            sum: take_u64(&mut input)?,
        };
        let (saved, blocks) = if flags & 4 != 0 {
            (
                Some(take_saved(&mut input)?),
                BlockTally(take_u64(&mut input)?),
            )
        } else {
            (None, BlockTally::default())
        };
        let raft = payload.slice(payload.len() - input.len()..);
        Ok(Meta {
            cluster_id: (flags & 1 != 0).then_some(cluster_id),
            applied: (flags & 2 != 0).then_some(AppliedPoint { index, raft }),
            revision,
            compacted,
            swept,
            tally,
            metadata,
            saved,
            blocks,
        })
    }
}

fn take_saved(input: &mut &[u8]) -> Result<SavedIndex, Damage> {
    Ok(SavedIndex {
        copy: take_varint(input)?,
        parts: u32::try_from(take_varint(input)?).map_err(|_| Damage("too many parts"))?,
        through: take_i64(input)?,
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
    fn meta_comes_back() {
        let mut tally = Tally::default();
        tally.add(Revision { main: 3, sub: 1 });
        let mut metadata = MetadataTally::default();
        metadata.add(b"key", b"value");
        let meta = Meta {
            cluster_id: Some(u64::MAX),
            applied: Some(AppliedPoint {
                index: 300,
                raft: Bytes::from_static(b"log id and membership"),
            }),
            revision: 1 << 40,
            compacted: 17,
            swept: 16,
            tally,
            metadata,
            saved: Some(SavedIndex {
                copy: 3,
                parts: 200,
                through: 1 << 39,
            }),
            blocks: BlockTally(u64::MAX),
        };
        assert_eq!(Meta::decode(&meta.encode()), Ok(meta.clone()));
        let empty = Meta::empty(None);
        assert_eq!(Meta::decode(&empty.encode()), Ok(empty));
    }

    #[test]
    fn the_tally_distinguishes_sets() {
        let of = |revisions: &[(i64, i64)]| {
            let mut tally = Tally::default();
            revisions
                .iter()
                .for_each(|&(main, sub)| tally.add(Revision { main, sub }));
            tally
        };
        assert_eq!(of(&[(2, 0), (3, 0)]), of(&[(3, 0), (2, 0)]));
        assert_ne!(of(&[(2, 0), (5, 0)]), of(&[(3, 0), (4, 0)]));
        assert_ne!(of(&[(2, 1)]), of(&[(1, 2)]));
        let of_entry = |key: &[u8], value: &[u8]| {
            let mut tally = MetadataTally::default();
            tally.add(key, value);
            tally
        };
        assert_ne!(of_entry(b"a", b"bc"), of_entry(b"ab", b"c"));
        assert_ne!(of_entry(b"a", b"1"), of_entry(b"a", b"2"));
        let mut tally = of(&[(2, 0), (3, 0)]);
        tally.remove(Revision { main: 2, sub: 0 });
        assert_eq!(tally, of(&[(3, 0)]));
    }
}
