//! How far compacted values have been erased, and when to continue. `erase` does the work.
//!
//! ```text
//! Key::Erasure   erased varint, pending since varint, [ compacted varint, { dictionary varint }* ]
//! ```
//!
//! This record is the [`EraseLedger`]. If it is missing or damaged, nothing counts as erased. That
//! is correct for a store of an earlier release, and for a snapshot, whose dictionaries may be old.
//! An earlier release does not update the ledger, but cannot invalidate it either, because it never
//! restores compacted values.
//!
//! To *erase* is to remove every trace of those values from the files. Records are stored in
//! *blocks* of compressed *frames*. The compression dictionaries are trained on values and can
//! contain parts of them, so they are replaced (*retired*) as well. `codec::seal` adds a checksum
//! to a value, and `codec::unseal` verifies and removes it.

use std::collections::BTreeSet;

use kv_core::{Revision, State};

use crate::{
    codec::{self, Damage, Key, put_varint, take_varint},
    engine::{Batch, Engine},
    error::StoreFault,
};

/// The in-memory state of erasure.
#[derive(Debug, Default)]
pub(crate) struct EraseState {
    pub(crate) pass: Option<ErasePass>,
    /// Whether the dictionaries are known to have their second copy, which release 0.1.2 does not
    /// write.
    pub(crate) has_dictionary_replicas: bool,
}

/// One erasure in progress, which runs through the [`EraseStage`]s in order.
#[derive(Debug)]
pub(crate) struct ErasePass {
    /// The revision of the compaction whose removed values this pass erases.
    pub(crate) compacted: i64,
    pub(crate) stage: EraseStage,
    /// The first failure, which made the pass skip stages.
    pub(crate) fault: Option<StoreFault>,
}

/// What a pass does next, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EraseStage {
    /// Removes the compacted records from their blocks.
    Sweep,
    /// Trains a new dictionary on the remaining values.
    TrainDictionary,
    /// Recompresses the frames from `from` to `last_revision`, the last revision that may use a
    /// retiring dictionary.
    Recompress {
        from: Revision,
        last_revision: i64,
    },
    /// Deletes the old dictionaries.
    RetireDictionaries,
    /// Starts to save the key index again, because the old copy may contain compacted keys.
    BeginIndexSave,
    SaveIndex,
    /// Starts to rewrite the engine's files, which still contain deleted data.
    BeginFileRewrite,
    RewriteFiles,
    Finished,
}

impl ErasePass {
    pub(crate) fn new(compacted: i64) -> ErasePass {
        ErasePass {
            compacted,
            stage: EraseStage::Sweep,
            fault: None,
        }
    }

    /// Skips what depends on the stage that has failed. The files are still rewritten, which erases
    /// most values and frees space.
    pub(crate) fn fail(&mut self, fault: StoreFault) {
        self.fault.get_or_insert(fault);
        self.stage = if self.stage < EraseStage::BeginFileRewrite {
            EraseStage::BeginFileRewrite
        } else {
            EraseStage::Finished
        };
    }
}

/// The persistent state of erasure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EraseLedger {
    /// The revision of the last compaction whose removed values are completely erased.
    pub(crate) erased_revision: i64,
    /// When a later compaction was first noticed, in seconds since 1970; `None` if the delay before
    /// the next pass has not begun.
    pub(crate) pending_since_s: Option<u64>,
    /// The retirement of an unfinished pass. The next pass continues it, so that failed attempts do
    /// not accumulate dictionaries.
    pub(crate) retirement: Option<DictionaryRetirement>,
}

/// The dictionaries that may contain parts of the values that a compaction removed. All others were
/// trained after those values were swept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DictionaryRetirement {
    /// The revision of the compaction.
    pub(crate) compacted: i64,
    pub(crate) dictionaries: BTreeSet<u32>,
}

/// What to do about a pass that is pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScheduleAction {
    StartDelay,
    Wait,
    BeginPass,
}

impl EraseLedger {
    const EMPTY: EraseLedger = EraseLedger {
        erased_revision: State::NEVER_COMPACTED,
        pending_since_s: None,
        retirement: None,
    };

    /// Decides whether the delay before a pending pass begins, continues or has ended. If the clock
    /// was set back, the delay begins again, instead of lasting until the clock has caught up.
    pub(crate) fn next_action(&self, now_s: u64, delay_s: u64) -> ScheduleAction {
        match self
            .pending_since_s
            .and_then(|since_s| now_s.checked_sub(since_s))
        {
            None => ScheduleAction::StartDelay,
            Some(waited_s) if waited_s < delay_s => ScheduleAction::Wait,
            Some(_) => ScheduleAction::BeginPass,
        }
    }

    /// Reads the engine's ledger; an empty one if it is missing or damaged.
    pub(crate) fn read(engine: &dyn Engine) -> Result<EraseLedger, StoreFault> {
        match EraseLedger::try_read(engine) {
            Err(StoreFault::Damaged(_)) => Ok(EraseLedger::EMPTY),
            result => result,
        }
    }

    fn try_read(engine: &dyn Engine) -> Result<EraseLedger, StoreFault> {
        let key = Key::Erasure.to_bytes();
        match engine.get(&key)? {
            Some(value) => Ok(EraseLedger::decode(&codec::unseal(&key, &value)?)?),
            None => Ok(EraseLedger::EMPTY),
        }
    }

    fn decode(mut input: &[u8]) -> Result<EraseLedger, Damage> {
        let mut ledger = EraseLedger {
            erased_revision: take_varint(&mut input)?.cast_signed(),
            // Stored plus one, so that 0 stands for `None`.
            pending_since_s: take_varint(&mut input)?.checked_sub(1),
            retirement: None,
        };

        if !input.is_empty() {
            let compacted = take_varint(&mut input)?.cast_signed();
            let mut dictionaries = BTreeSet::new();
            while !input.is_empty() {
                let number = u32::try_from(take_varint(&mut input)?);
                dictionaries.insert(number.map_err(|_| Damage("a number beyond 32 bits"))?);
            }
            ledger.retirement = Some(DictionaryRetirement {
                compacted,
                dictionaries,
            });
        }
        Ok(ledger)
    }

    /// Adds a change of the engine's ledger to a batch.
    pub(crate) fn update<T>(
        engine: &dyn Engine,
        batch: &mut Batch,
        change: impl FnOnce(&mut EraseLedger) -> T,
    ) -> Result<T, StoreFault> {
        let mut ledger = EraseLedger::read(engine)?;
        let result = change(&mut ledger);

        let key = Key::Erasure.to_bytes();
        batch.put(key.clone(), codec::seal(&key, &ledger.encode()));
        Ok(result)
    }

    fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        put_varint(&mut payload, self.erased_revision.cast_unsigned());
        put_varint(
            &mut payload,
            self.pending_since_s
                .map_or(0, |since_s| since_s.saturating_add(1)),
        );

        if let Some(retirement) = &self.retirement {
            put_varint(&mut payload, retirement.compacted.cast_unsigned());
            for &number in &retirement.dictionaries {
                put_varint(&mut payload, number.into());
            }
        }
        payload
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ledger_encoding_is_stable() {
        let ledger = EraseLedger {
            erased_revision: 5,
            pending_since_s: Some(300),
            retirement: Some(DictionaryRetirement {
                compacted: 9,
                dictionaries: [0, 2].into(),
            }),
        };

        assert_eq!(ledger.encode(), [5, 173, 2, 9, 0, 2]);
        for ledger in [ledger, EraseLedger::EMPTY] {
            assert_eq!(EraseLedger::decode(&ledger.encode()), Ok(ledger));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..16)) {
            if let Ok(ledger) = EraseLedger::decode(&bytes) {
                prop_assert_eq!(EraseLedger::decode(&ledger.encode()), Ok(ledger));
            }
        }
    }
}
