//! Compares the keys of two states, such as those of a restore and of its cluster.

use std::collections::HashMap;

use kv_core::{Record, Revision};

/// A hash of the keys that exist, with their values, revisions and leases. It does not depend on
/// compaction. It maps the hash of each key to the hash of its current state, which takes about 60
/// bytes of memory for each key.
#[derive(Debug, Default)]
pub struct Digest(HashMap<[u8; 16], u128>);

impl Digest {
    /// Builds the digest of the state that results from these records.
    ///
    /// # Errors
    /// Those of the records.
    pub fn of<E>(
        records: impl Iterator<Item = Result<(Revision, Record), E>>,
    ) -> Result<Digest, E> {
        let mut digest = Digest::default();
        for record in records {
            let (_, record) = record?;
            digest.add(&record);
        }
        Ok(digest)
    }

    /// Adds the next record.
    pub fn add(&mut self, record: &Record) {
        let truncate_hash = |hash: blake3::Hash| {
            *hash
                .as_bytes()
                .first_chunk::<16>()
                .expect("a hash has 32 bytes")
        };

        let key_hash = truncate_hash(blake3::hash(record.key()));
        let Record::Put(kv) = record else {
            self.0.remove(&key_hash);
            return;
        };

        let mut hasher = blake3::Hasher::new();
        for number in [kv.create_revision, kv.mod_revision, kv.version, kv.lease] {
            hasher.update(&number.to_le_bytes());
        }
        let hash = hasher.update(&key_hash).update(&kv.value).finalize();
        self.0
            .insert(key_hash, u128::from_le_bytes(truncate_hash(hash)));
    }

    /// The number of keys, and the sum of their hashes, which does not depend on their order.
    pub fn finish(&self) -> (usize, u128) {
        let sum = self.0.values().copied().fold(0, u128::wrapping_add);
        (self.0.len(), sum)
    }
}
