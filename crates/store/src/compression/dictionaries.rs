//! The dictionaries of a store, and decompression.
//!
//! Release 0.1.2 needs a dictionary for every number up to the highest, and compresses with that
//! one. So a retired dictionary leaves a placeholder until its number is used again, and the
//! highest number is never a placeholder: no frame may depend on one.

use std::{
    cell::RefCell,
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::RwLock;
use zstd::zstd_safe::{DCtx, DDict};

use super::{INPUT_BYTES_MAX, replicas};
use crate::{
    codec::Damage,
    engine::{Batch, Engine},
    error::StoreFault,
};

/// zstd accepts any text as a dictionary.
const PLACEHOLDER: &[u8] = b"a retired dictionary";
/// A reader may have fetched a block just before it was recompressed, so dictionaries stay in
/// memory for this many retirements. Each takes a compaction and several syncs. A reader that slept
/// through them all would get an error, not a wrong value.
const RETIREMENTS_KEPT: usize = 8;
const MISSING: Damage = Damage("a dictionary is missing");

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// How bytes are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coding {
    Plain,
    Zstd,
    /// zstd with the dictionary of this number.
    Dictionary(u32),
}

impl Coding {
    pub(crate) fn to_number(self) -> u64 {
        match self {
            Coding::Plain => 0,
            Coding::Zstd => 1,
            Coding::Dictionary(number) => 2 + u64::from(number),
        }
    }

    pub(crate) fn from_number(number: u64) -> Result<Coding, Damage> {
        match number {
            0 => Ok(Coding::Plain),
            1 => Ok(Coding::Zstd),
            _ => u32::try_from(number - 2)
                .map(Coding::Dictionary)
                .map_err(|_| Damage("an unknown compression")),
        }
    }
}

/// The dictionaries of a store by number. Only the writer's thread changes them.
#[derive(Default)]
pub(crate) struct Dictionaries {
    known: RwLock<Known>,
    holds: Arc<()>,
}

/// While a hold exists, no frame is recompressed and no dictionary retired.
pub(crate) struct Hold {
    _counted: Arc<()>,
}

#[derive(Default)]
struct Known {
    slots: Vec<Slot>,
    /// What the last retirements have removed, the latest first.
    retired: VecDeque<Vec<(u32, DDict<'static>)>>,
}

enum Slot {
    Free,
    /// Neither replica could be read, and frames may still refer to the dictionary.
    Lost,
    Used(Bytes, DDict<'static>),
}

impl Slot {
    fn of(dictionary: Bytes) -> Result<Slot, Damage> {
        let prepared = DDict::try_create(&dictionary).filter(|_| dictionary != PLACEHOLDER);
        Ok(Slot::Used(
            dictionary,
            prepared.ok_or(Damage("an invalid dictionary"))?,
        ))
    }

    fn read(engine: &dyn Engine, number: u32) -> Result<Slot, StoreFault> {
        Ok(match replicas::read(engine, number)? {
            Some(dictionary) if dictionary == PLACEHOLDER => Slot::Free,
            Some(dictionary) => Slot::of(dictionary).unwrap_or(Slot::Lost),
            None => Slot::Lost,
        })
    }

    /// What the engine should have.
    fn stored(&self) -> Option<Bytes> {
        match self {
            Slot::Free => Some(Bytes::from_static(PLACEHOLDER)),
            Slot::Lost => None,
            Slot::Used(dictionary, _) => Some(dictionary.clone()),
        }
    }
}

impl Known {
    /// The dictionary that has a number, and those that had it before.
    fn candidates(&self, number: u32) -> impl Iterator<Item = &DDict<'static>> {
        let current = match self.slots.get(number as usize) {
            Some(Slot::Used(_, prepared)) => Some(prepared),
            _ => None,
        };
        let retired = self.retired.iter().flatten();
        let earlier =
            retired.filter_map(move |(had, prepared)| (*had == number).then_some(prepared));
        current.into_iter().chain(earlier)
    }
}

impl Dictionaries {
    /// Reads an engine's dictionaries without writing. A lost dictionary makes only its own frames
    /// unreadable.
    pub(crate) fn load(engine: &dyn Engine) -> Result<Dictionaries, StoreFault> {
        let slots = (0..replicas::count(engine)?).map(|number| Slot::read(engine, number));
        let mut dictionaries = Dictionaries::default();
        dictionaries.known.get_mut().slots = slots.collect::<Result<_, _>>()?;
        Ok(dictionaries)
    }

    /// Rewrites damaged or missing replicas, except those of a dictionary that is still lost. Must
    /// run on the writer's thread.
    pub(crate) fn repair(&self, engine: &dyn Engine, batch: &mut Batch) -> Result<(), StoreFault> {
        // The read error may have been transient.
        for number in self.numbers_where(|slot| matches!(slot, Slot::Lost)) {
            let slot = Slot::read(engine, number)?;
            self.known.write().slots[number as usize] = slot;
        }
        let stored: Vec<_> = self.known.read().slots.iter().map(Slot::stored).collect();
        for (dictionary, number) in stored.into_iter().zip(0..) {
            if let Some(dictionary) = dictionary {
                replicas::put(engine, number, &dictionary, batch)?;
            }
        }
        Ok(())
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.known
            .read()
            .slots
            .iter()
            .any(|slot| matches!(slot, Slot::Lost))
    }

    /// The numbers that frames may refer to.
    pub(crate) fn numbers(&self) -> BTreeSet<u32> {
        self.numbers_where(|slot| !matches!(slot, Slot::Free))
    }

    fn numbers_where(&self, is_wanted: impl Fn(&Slot) -> bool) -> BTreeSet<u32> {
        let known = self.known.read();
        let numbered = known.slots.iter().zip(0..);
        numbered
            .filter_map(|(slot, number)| is_wanted(slot).then_some(number))
            .collect()
    }

    pub(crate) fn get(&self, number: u32) -> Result<Bytes, Damage> {
        match self.known.read().slots.get(number as usize) {
            Some(Slot::Used(dictionary, _)) => Ok(dictionary.clone()),
            _ => Err(MISSING),
        }
    }

    pub(crate) fn hold(&self) -> Hold {
        Hold {
            _counted: self.holds.clone(),
        }
    }

    pub(crate) fn is_held(&self) -> bool {
        Arc::strong_count(&self.holds) > 1
    }

    /// Adds the next dictionary of a snapshot, only in memory.
    pub(crate) fn add(&self, dictionary: Bytes) -> Result<(), Damage> {
        let slot = Slot::of(dictionary)?;
        self.known.write().slots.push(slot);
        Ok(())
    }

    /// Adds a dictionary under the first free number that follows `after`, and returns that number.
    /// It is written to the engine first, so no crash keeps a block without it.
    pub(super) fn store(
        &self,
        engine: &dyn Engine,
        dictionary: &Bytes,
        after: Option<u32>,
    ) -> Result<u32, StoreFault> {
        let slot = Slot::of(dictionary.clone())?;
        let taken = self.numbers();
        let mut number = after.map_or(0, |after| after + 1);
        while taken.contains(&number) {
            number += 1;
        }
        let mut batch = Batch::default();
        replicas::put(engine, number, dictionary, &mut batch)?;
        engine.batch(&batch)?;
        let slots = &mut self.known.write().slots;
        match slots.get_mut(number as usize) {
            Some(free) => *free = slot,
            None => slots.push(slot),
        }
        Ok(number)
    }

    /// Removes dictionaries that no frame in the engine needs, atomically with `batch`.
    pub(super) fn retire(
        &self,
        engine: &dyn Engine,
        numbers: &BTreeSet<u32>,
        mut batch: Batch,
    ) -> Result<(), StoreFault> {
        let end = (&self.numbers() - numbers)
            .last()
            .map_or(0, |last| last + 1);
        for &number in numbers.range(..end) {
            replicas::put(engine, number, PLACEHOLDER, &mut batch)?;
        }
        for number in end..replicas::count(engine)? {
            replicas::delete(engine, number, &mut batch)?;
        }
        engine.batch(&batch)?;
        let mut known = self.known.write();
        let mut retired = Vec::new();
        for &number in numbers {
            if let Slot::Used(_, prepared) =
                std::mem::replace(&mut known.slots[number as usize], Slot::Free)
            {
                retired.push((number, prepared));
            }
        }
        known.slots.truncate(end as usize);
        if !retired.is_empty() {
            known.retired.push_front(retired);
            known.retired.truncate(RETIREMENTS_KEPT);
        }
        Ok(())
    }

    /// The original of stored bytes, which had the given length. zstd notices if it is given the
    /// wrong dictionary.
    pub(crate) fn decompress(
        &self,
        coding: Coding,
        stored: &Bytes,
        plain_bytes: usize,
    ) -> Result<Bytes, Damage> {
        match coding {
            Coding::Plain => Ok(stored.clone()),
            _ if plain_bytes > INPUT_BYTES_MAX => {
                Err(Damage("compressed data of an impossible size"))
            }
            Coding::Zstd => decompress_with(None, stored, plain_bytes),
            Coding::Dictionary(number) => {
                let mut result = Err(MISSING);
                for dictionary in self.known.read().candidates(number) {
                    result = decompress_with(Some(dictionary), stored, plain_bytes);
                    if result.is_ok() {
                        break;
                    }
                }
                result
            }
        }
    }
}

fn decompress_with(
    dictionary: Option<&DDict<'_>>,
    stored: &[u8],
    plain_bytes: usize,
) -> Result<Bytes, Damage> {
    let mut plain = Vec::with_capacity(plain_bytes);
    let length = CONTEXT.with_borrow_mut(|context| match dictionary {
        Some(dictionary) => context.decompress_using_ddict(&mut plain, stored, dictionary),
        None => context.decompress(&mut plain, stored),
    });
    if length != Ok(plain_bytes) {
        return Err(Damage("data that cannot be decompressed"));
    }
    Ok(plain.into())
}
