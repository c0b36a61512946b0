//! How far compacted values have been erased, and when to continue. `erase` does the work.
//!
//! ```text
//! Key::Erasure   erased varint, owed since varint, [ compacted varint, { dictionary varint }* ]
//! ```
//!
//! If this ledger is missing or damaged, nothing counts as erased. That is right for a store of an
//! earlier release, and for a snapshot, whose dictionaries may be old. It stays true while an
//! earlier release runs, which cannot bring back what was compacted.

use std::collections::BTreeSet;

use kv_core::{Revision, State};

use crate::{
    codec::{self, Damage, Key, put_varint, take_varint},
    engine::{Batch, Engine},
    error::StoreFault,
};

/// The in-memory state of erasure.
#[derive(Debug, Default)]
pub(crate) struct Erasure {
    pub(crate) pass: Option<Pass>,
    /// Whether the dictionaries are known to have their second copy, which release 0.1.2 does not
    /// write.
    pub(crate) has_copies: bool,
}

/// One run through the stages.
#[derive(Debug)]
pub(crate) struct Pass {
    /// The compaction whose garbage it erases.
    pub(crate) compacted: i64,
    pub(crate) stage: Stage,
    /// Why it had to skip stages.
    pub(crate) obstacle: Option<StoreFault>,
}

/// What a pass does next, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Sweep,
    Learn,
    /// The frames from one revision on, up to the last that may use a retiring dictionary.
    Recompress {
        from: Revision,
        through: i64,
    },
    Retire,
    BeginIndex,
    SaveIndex,
    BeginFiles,
    RewriteFiles,
    End,
}

impl Pass {
    pub(crate) fn new(compacted: i64) -> Pass {
        Pass {
            compacted,
            stage: Stage::Sweep,
            obstacle: None,
        }
    }

    /// Skips what depends on the stage that has failed. The files are still rewritten, which erases
    /// most values and frees space.
    pub(crate) fn fail(&mut self, fault: StoreFault) {
        self.obstacle.get_or_insert(fault);
        self.stage = if self.stage < Stage::BeginFiles {
            Stage::BeginFiles
        } else {
            Stage::End
        };
    }
}

/// The persistent state of erasure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ledger {
    /// The last compaction of whose garbage nothing is left.
    pub(crate) erased: i64,
    /// When a later compaction was first noticed, in seconds since 1970.
    pub(crate) owed_since_s: Option<u64>,
    /// The retirement of an unfinished pass. The next pass continues it, so that failed attempts do
    /// not accumulate dictionaries.
    pub(crate) retirement: Option<Retirement>,
}

/// The dictionaries that may contain garbage of a compaction. All others were learned after its
/// sweep.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Retirement {
    pub(crate) compacted: i64,
    pub(crate) dictionaries: BTreeSet<u32>,
}

/// What to do about a pass that is owed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timing {
    NoteTime,
    Wait,
    Begin,
}

impl Ledger {
    const EMPTY: Ledger = Ledger {
        erased: State::NEVER_COMPACTED,
        owed_since_s: None,
        retirement: None,
    };

    /// If the clock was set back, the delay begins again, instead of lasting until the clock has
    /// caught up.
    pub(crate) fn timing(&self, now_s: u64, delay_s: u64) -> Timing {
        match self
            .owed_since_s
            .and_then(|since_s| now_s.checked_sub(since_s))
        {
            None => Timing::NoteTime,
            Some(waited_s) if waited_s < delay_s => Timing::Wait,
            Some(_) => Timing::Begin,
        }
    }

    pub(crate) fn read(engine: &dyn Engine) -> Result<Ledger, StoreFault> {
        let key = Key::Erasure.to_bytes();
        let read = || match engine.get(&key)? {
            Some(value) => Ok(Ledger::decode(&codec::unseal(&key, &value)?)?),
            None => Ok(Ledger::EMPTY),
        };
        match read() {
            Err(StoreFault::Damaged(_)) => Ok(Ledger::EMPTY),
            read => read,
        }
    }

    fn decode(mut input: &[u8]) -> Result<Ledger, Damage> {
        let mut ledger = Ledger {
            erased: take_varint(&mut input)?.cast_signed(),
            owed_since_s: take_varint(&mut input)?.checked_sub(1),
            retirement: None,
        };
        if !input.is_empty() {
            let compacted = take_varint(&mut input)?.cast_signed();
            let mut dictionaries = BTreeSet::new();
            while !input.is_empty() {
                let number = u32::try_from(take_varint(&mut input)?);
                dictionaries.insert(number.map_err(|_| Damage("a number beyond 32 bits"))?);
            }
            ledger.retirement = Some(Retirement {
                compacted,
                dictionaries,
            });
        }
        Ok(ledger)
    }

    /// Adds a change of the engine's ledger to a batch.
    pub(crate) fn change<T>(
        engine: &dyn Engine,
        batch: &mut Batch,
        change: impl FnOnce(&mut Ledger) -> T,
    ) -> Result<T, StoreFault> {
        let mut ledger = Ledger::read(engine)?;
        let result = change(&mut ledger);
        let key = Key::Erasure.to_bytes();
        batch.put(key.clone(), codec::seal(&key, &ledger.encode()));
        Ok(result)
    }

    fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        put_varint(&mut payload, self.erased.cast_unsigned());
        put_varint(
            &mut payload,
            self.owed_since_s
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
    fn the_bytes_of_a_ledger_never_change() {
        let ledger = Ledger {
            erased: 5,
            owed_since_s: Some(300),
            retirement: Some(Retirement {
                compacted: 9,
                dictionaries: [0, 2].into(),
            }),
        };
        assert_eq!(ledger.encode(), [5, 173, 2, 9, 0, 2]);
        for ledger in [ledger, Ledger::EMPTY] {
            assert_eq!(Ledger::decode(&ledger.encode()), Ok(ledger));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_rejected_or_come_back(bytes in prop::collection::vec(any::<u8>(), 0..16)) {
            if let Ok(ledger) = Ledger::decode(&bytes) {
                prop_assert_eq!(Ledger::decode(&ledger.encode()), Ok(ledger));
            }
        }
    }
}
