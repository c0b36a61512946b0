//! Blocks: neighbouring records stored under one engine key.
//!
//! In sled a key costs about 20 µs, and its bytes cost little. With eight records of 256 B per key it wrote 5
//! to 7 times as many records per second as with one, and used half the memory (1 M records, batches of 64).
//! So records that are written together share a block, whose key is the revision of the first one. Records
//! never move between blocks: the record of a revision, if it exists, is in the last block at or before that
//! revision. Compaction removes records from a block, but does not change its key.

use bytes::Bytes;
use kv_core::{Record, Revision};

use crate::{
    codec::{self, Damage, Key, put_varint, take_bytes, take_i64, take_varint},
    record::{self, RecordView},
};

/// Maximum size of a block in bytes. A larger record gets its own block. Each read of a value that is not cached reads a
/// whole block, and each removal writes one.
const BYTES_MAX: usize = 4 << 10;

/// Collects records, in order of revision, into blocks.
#[derive(Debug, Default)]
pub(crate) struct Builder {
    first: Option<Revision>,
    payload: Vec<u8>,
    scratch: Vec<u8>,
}

impl Builder {
    /// Adds a record. If the current block is full, returns its key and value, and starts a new one.
    pub(crate) fn push(&mut self, at: Revision, record: &Record) -> Option<(Bytes, Bytes)> {
        let mut encoded = std::mem::take(&mut self.scratch);
        encoded.clear();
        record::encode(at, record, &mut encoded);
        let full = self.push_encoded(at, &encoded);
        self.scratch = encoded;
        full
    }

    /// Like [`Builder::push`], for an encoded record.
    pub(crate) fn push_encoded(&mut self, at: Revision, encoded: &[u8]) -> Option<(Bytes, Bytes)> {
        let crowded = self.payload.len() + encoded.len() > BYTES_MAX;
        let full = if crowded { self.finish() } else { None };
        let first = *self.first.get_or_insert(at);
        put_entry(first, at, encoded, &mut self.payload);
        full
    }

    /// Ends the current block, if there is one.
    pub(crate) fn finish(&mut self) -> Option<(Bytes, Bytes)> {
        let key = Key::Block(self.first.take()?).to_bytes();
        let value = codec::seal(&key, &self.payload);
        self.payload.clear();
        Some((key, value))
    }
}

fn put_entry(first: Revision, at: Revision, encoded: &[u8], payload: &mut Vec<u8>) {
    assert!(at >= first, "records are added in order of revision");
    put_varint(payload, at.main.abs_diff(first.main));
    put_varint(payload, at.sub.cast_unsigned());
    put_varint(payload, encoded.len() as u64);
    payload.extend_from_slice(encoded);
}

/// A block read from the engine, with a valid checksum.
#[derive(Debug, Clone)]
pub(crate) struct Block {
    first: Revision,
    payload: Bytes,
}

impl Block {
    /// Decodes a key and value of the engine.
    pub(crate) fn decode(key: &[u8], value: &Bytes) -> Result<Block, Damage> {
        let Key::Block(first) = Key::from_bytes(key)? else {
            return Err(Damage("an invalid block key"));
        };
        Ok(Block {
            first,
            payload: codec::unseal(key, value)?,
        })
    }

    /// The revisions and encoded records, in order. Ends at the first error.
    pub(crate) fn records(&self) -> impl Iterator<Item = Result<(Revision, &[u8]), Damage>> {
        let mut rest = &self.payload[..];
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let entry = self.take_entry(&mut rest);
            if entry.is_err() {
                rest = &[];
            }
            Some(entry)
        })
    }

    fn take_entry<'a>(&self, rest: &mut &'a [u8]) -> Result<(Revision, &'a [u8]), Damage> {
        let main = take_i64(rest)?
            .checked_add(self.first.main)
            .ok_or(Damage("a revision beyond 63 bits"))?;
        let sub = take_i64(rest)?;
        let at = Revision { main, sub };
        // A search for it would look in the previous block.
        if at < self.first {
            return Err(Damage("a record that precedes its block"));
        }
        let length = take_varint(rest)?;
        Ok((at, take_bytes(rest, length)?))
    }

    /// The record of one revision, if it is in this block.
    pub(crate) fn find(&self, at: Revision) -> Result<Option<RecordView<'_>>, Damage> {
        for entry in self.records() {
            let (revision, encoded) = entry?;
            if revision == at {
                return RecordView::decode(encoded).map(Some);
            }
        }
        Ok(None)
    }

    /// Whether it holds no records.
    pub(crate) fn is_empty(&self) -> bool {
        self.payload.is_empty()
    }

    /// Its key.
    pub(crate) fn key(&self) -> Key<'static> {
        Key::Block(self.first)
    }

    /// The value of the block without the records selected by `dropped`; `None` if no record is left.
    pub(crate) fn without(&self, dropped: impl Fn(Revision) -> bool) -> Result<Option<Bytes>, Damage> {
        let mut payload = Vec::with_capacity(self.payload.len());
        for entry in self.records() {
            let (revision, encoded) = entry?;
            if !dropped(revision) {
                put_entry(self.first, revision, encoded, &mut payload);
            }
        }
        Ok((!payload.is_empty()).then(|| codec::seal(&self.key().to_bytes(), &payload)))
    }
}

#[cfg(test)]
mod tests {
    use kv_core::KeyValue;

    use super::*;

    fn put(main: i64, sub: i64, value_bytes: usize) -> (Revision, Record) {
        let kv = KeyValue {
            key: Bytes::from(format!("key-{main}-{sub}")),
            value: Bytes::from(vec![b'v'; value_bytes]),
            create_revision: main,
            mod_revision: main,
            version: 1,
            lease: 0,
        };
        (Revision { main, sub }, Record::Put(kv))
    }

    fn blocks(records: &[(Revision, Record)]) -> Vec<(Bytes, Bytes)> {
        let mut builder = Builder::default();
        let mut blocks: Vec<_> = records
            .iter()
            .filter_map(|(at, record)| builder.push(*at, record))
            .collect();
        blocks.extend(builder.finish());
        assert_eq!(builder.finish(), None, "a builder is empty after its last block");
        blocks
    }

    #[test]
    fn records_share_blocks_up_to_the_bounds() {
        let mut records: Vec<_> = (2..30).map(|main| put(main, 0, 200)).collect();
        records.extend([put(30, 0, 10_000), put(30, 1, 10), put(30, 2, 10)]);
        let blocks = blocks(&records);
        let sizes: Vec<_> = blocks
            .iter()
            .map(|(key, value)| Block::decode(key, value).expect("decodes").records().count())
            .collect();
        assert_eq!(sizes, [18, 10, 1, 2]);
        let read: Vec<_> = blocks
            .iter()
            .map(|(key, value)| Block::decode(key, value).expect("decodes"))
            .flat_map(|block| block.records().map(|r| r.expect("decodes").0).collect::<Vec<_>>())
            .collect();
        assert_eq!(read, records.iter().map(|(at, _)| *at).collect::<Vec<_>>());
    }

    #[test]
    fn dropping_keeps_the_rest_and_the_key() {
        let records: Vec<_> = (2..6).map(|main| put(main, 0, 10)).collect();
        let (key, value) = blocks(&records).remove(0);
        let block = Block::decode(&key, &value).expect("decodes");
        let rest = block.without(|at| at.main < 4).expect("decodes");
        let block = Block::decode(&key, &rest.expect("two are left")).expect("decodes");
        assert_eq!(block.find(Revision { main: 3, sub: 0 }), Ok(None));
        let kept = block
            .find(Revision { main: 5, sub: 0 })
            .expect("decodes")
            .expect("kept");
        assert_eq!(kept.key(), b"key-5-0");
        assert_eq!(block.without(|_| true), Ok(None));
    }

    #[test]
    fn a_cut_block_is_damage() {
        let (key, value) = blocks(&[put(2, 0, 10)]).remove(0);
        let payload = codec::unseal(&key, &value).expect("whole");
        let cut = codec::seal(&key, &payload[..payload.len() - 1]);
        let block = Block::decode(&key, &cut).expect("the checksum holds");
        assert!(block.find(Revision { main: 2, sub: 0 }).is_err());
    }
}
