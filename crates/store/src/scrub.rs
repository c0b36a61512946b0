//! The scrub: verifies the checksums of all stored values in the background, and records damage for
//! `repair`.
//!
//! A start does not read all values, and a read verifies only those that it needs. The scrub
//! verifies all of them, a slice at a time, so that damage is found while other members still have
//! a good copy. All values have the same checksum format, so the scrub need not decode them.
//!
//! The scrub bypasses the value cache, but not the kernel's page cache. It thus verifies what a
//! client would get, and the kernel evicts pages that were read only once before those that are in
//! use.
//!
//! `codec::seal` adds a checksum, and `unseal` verifies it. `LiveGeneration` is the open store. A
//! block is a value with several records, compressed with a dictionary. A leftover is a record that
//! a sweep could not remove from a damaged block.

use std::ops::Bound;

use bytes::Bytes;

use crate::{
    Store,
    block::UnpackedBlock,
    codec::{self, Damage, Key},
    engine::Engine,
    error::StoreFault,
    leftover,
    live::LiveGeneration,
    walk::{self, catch_damage},
};

/// A key-value pair counts as at least this many bytes towards the budget of a step, because
/// finding a small one costs more than verifying it.
const PAIR_BYTES_MIN: u64 = 256;

/// The progress of one pass over a store. It covers every value that exists from its beginning to
/// its end.
#[derive(Debug, Clone, Default)]
pub struct Scrub {
    /// The last key that was verified.
    last_verified_key: Option<Bytes>,
    /// The last key of the current group (the keys with the same first byte) at the time the pass
    /// entered the group. Keys appended later are skipped, or the pass might never end. `None`
    /// between two groups.
    group_end: Option<Bytes>,
    bytes: u64,
}

impl Scrub {
    /// Bytes of the values that were verified so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Gives `verify` the next keys, each with its value or the reason why that cannot be read.
    /// Returns true if the budget has run out, and false once the pass is complete.
    fn step(
        &mut self,
        engine: &dyn Engine,
        mut budget_bytes: u64,
        mut verify: impl FnMut(&Bytes, Result<Bytes, StoreFault>) -> Result<(), StoreFault>,
    ) -> Result<bool, StoreFault> {
        while let Some(group_end) = self.find_group_end(engine)? {
            let group_prefix = group_end.slice(..1);
            let from = match &self.last_verified_key {
                Some(key) if key.starts_with(&group_prefix) => Bound::Excluded(key.clone()),
                _ => Bound::Included(group_prefix),
            };

            for pair in walk::scan_past_damage(engine, from, group_end) {
                let (key, value) = pair?;
                let bytes = value.as_ref().map_or(0, Bytes::len) as u64;
                self.bytes += bytes;
                verify(self.last_verified_key.insert(key), value)?;

                budget_bytes = budget_bytes.saturating_sub(PAIR_BYTES_MIN.max(bytes));
                if budget_bytes == 0 {
                    return Ok(true);
                }
            }
            self.last_verified_key = self.group_end.take();
        }
        Ok(false)
    }

    /// Returns the last key of the current group. Between two groups, it first enters the next one
    /// that has keys. `None` if there is no further group.
    fn find_group_end(&mut self, engine: &dyn Engine) -> Result<Option<Bytes>, StoreFault> {
        // A group is identified by the first byte of its keys, so none follows 255.
        let mut next_group = match &self.last_verified_key {
            Some(key) => key.first().ok_or(Damage("an empty key"))?.checked_add(1),
            None => Some(0),
        };

        while self.group_end.is_none()
            && let Some(group) = next_group
        {
            next_group = group.checked_add(1);
            let from = [group];
            let to = next_group.map(|next_group| [next_group]);
            let to = to
                .as_ref()
                .map_or(Bound::Unbounded, |to| Bound::Excluded(&to[..]));
            self.group_end = walk::last_key(engine, (Bound::Included(&from), to))?;
        }
        Ok(self.group_end.clone())
    }
}

impl Store {
    /// Verifies the checksums of the next values, about `bytes_max` bytes. Returns false once the
    /// pass is complete. Writes nothing, and does not delay sweeps.
    ///
    /// # Errors
    /// [`StoreFault`] if a value is damaged or cannot be read. After damage, the next step
    /// continues with the following value.
    pub fn scrub_step(&self, scrub: &mut Scrub, bytes_max: u64) -> Result<bool, StoreFault> {
        let live = self.live();
        scrub.step(&*live.engine, bytes_max, |key, value| {
            verify_checksum(key, value).inspect_err(|fault| {
                if let StoreFault::Damaged(reason) = fault {
                    live.damage.lock().record(key.clone(), reason);
                }
            })
        })
    }

    /// Describes damage that any operation has found since the store was opened or a snapshot was
    /// installed, and that has not been repaired. Other values can still be read. Entries can still
    /// be applied, unless [`Store::trouble`] reports that the damage has stopped all writes. Call
    /// [`Store::distrust`] to make the next open verify everything. Never blocks on the disk.
    pub fn damage(&self) -> Option<String> {
        let live = self.live();
        match live.queue.fault() {
            Some(StoreFault::Damaged(reason)) => Some(reason),
            _ => live.damage.lock().first_error().cloned(),
        }
    }
}

fn verify_checksum(key: &Bytes, value: Result<Bytes, StoreFault>) -> Result<(), StoreFault> {
    Ok(codec::unseal(key, &value?).map(drop)?)
}

/// Whether new damage was found, so that a [`scan_for_damage`] should determine its extent. Never
/// blocks on the disk.
pub fn needs_damage_scan(store: &Store) -> bool {
    store.live().damage.lock().needs_full_scan()
}

/// Like [`Store::scrub_step`], but records damage without failing. Also decompresses blocks, to
/// detect a lost dictionary. Returns false once the pass is complete.
///
/// # Errors
/// If the engine has failed.
pub fn scan_for_damage(
    store: &Store,
    scrub: &mut Scrub,
    bytes_max: u64,
) -> Result<bool, StoreFault> {
    let live = store.live();
    let has_more = scrub.step(&*live.engine, bytes_max, |key, value| {
        let verified = match (Key::from_bytes(key), value) {
            (Ok(Key::Block(_)), Ok(value)) => {
                UnpackedBlock::decode(key, &value, &live.dictionaries)
                    .map(drop)
                    .map_err(Into::into)
            }
            (_, value) => verify_checksum(key, value),
        };
        if let Err(reason) = catch_damage(verified)? {
            live.damage.lock().record(key.clone(), &reason);
        }
        Ok(())
    })?;

    if !has_more {
        live.damage.lock().finish_full_scan();
    }
    Ok(has_more)
}

impl LiveGeneration {
    /// Fails if a snapshot would meet a damaged block, or contain records that have been swept.
    pub(crate) fn check_intact(&self) -> Result<(), StoreFault> {
        let first_leftover = leftover::list_all(&*self.engine)?.pop_first();
        let mut damage = self.damage.lock();
        if let Some(revision) = first_leftover {
            damage.record_block(revision, leftover::DAMAGE_REASON);
        }

        let has_damaged_block = damage.block_revisions().next().is_some();
        match damage.first_error() {
            Some(reason) if has_damaged_block => Err(StoreFault::Damaged(reason.clone())),
            _ => Ok(()),
        }
    }

    /// Returns a reader's fault unchanged. If the fault is damage, records it for
    /// [`Store::damage`].
    pub(crate) fn record_damage(&self, fault: StoreFault) -> StoreFault {
        if let StoreFault::Damaged(reason) = &fault {
            self.damage.lock().record_unlocated_damage(reason);
        }
        fault
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::engine::{Batch, MemEngine};

    fn put(engine: &MemEngine, key: &[u8], value: Bytes) {
        let mut batch = Batch::default();
        batch.put(Bytes::copy_from_slice(key), value);
        engine.batch(&batch).expect("room");
    }

    proptest! {
        /// The pass ends even if values are appended faster than they are verified.
        #[test]
        fn a_pass_ends_and_finds_any_damaged_value(
            keys in prop::collection::btree_set((prop::sample::select(vec![0, 1, 16, 17, 255_u8]), 0..9_u8), 1..20),
            damaged: Option<prop::sample::Index>,
            budget_bytes in 0..1000_u64,
        ) {
            let engine = MemEngine::default();
            let damaged = damaged.map(|damaged| damaged.index(keys.len()));
            for (number, &(group, key)) in keys.iter().enumerate() {
                // A checksum over another key makes the value invalid.
                let unused_key = 99;
                let checksum_key = [group, if damaged == Some(number) { unused_key } else { key }];
                put(&engine, &[group, key], codec::seal(&checksum_key, b"value"));
            }

            let mut scrub = Scrub::default();
            let mut steps = 0_u8;
            let result = loop {
                match scrub.step(&engine, budget_bytes, verify_checksum) {
                    Ok(true) => steps += 1,
                    result => break result,
                }
                prop_assert!(steps < 150, "the pass does not end");
                // Append more keys to the group 16 than a step can verify. The second byte, 200,
                // sorts them after the initial keys.
                for key in (0..5).map(|number| [16, 200, steps, number]) {
                    put(&engine, &key, codec::seal(&key, b"value"));
                }
            };

            prop_assert_eq!(matches!(result, Err(StoreFault::Damaged(_))), damaged.is_some());
        }
    }
}
