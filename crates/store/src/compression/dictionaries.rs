//! The dictionaries of a store, and decompression.
//!
//! Release 0.1.2 needs a dictionary for every number up to the highest, and compresses with the
//! highest. So a retired dictionary leaves a placeholder until its number is used again. The
//! highest number is never a placeholder, or that release would compress frames with it.
//!
//! A *frame* is one unit of zstd-compressed data in a block of records. Each dictionary is stored
//! twice in the local storage engine, as two *replicas*. It is *retired* once no frame needs it.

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

/// Stored in place of a retired dictionary. zstd accepts any text as a dictionary.
const PLACEHOLDER: &[u8] = b"a retired dictionary";
/// A reader may have fetched a block just before it was recompressed, so dictionaries stay in
/// memory for this many retirements. Each takes a compaction and several syncs. A reader that is
/// delayed for longer gets an error, not a wrong value.
const RETIREMENTS_KEPT: usize = 8;
const MISSING_DICTIONARY: Damage = Damage("a dictionary is missing");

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
    table: RwLock<DictionaryTable>,
    /// Each [`DictionaryPin`] owns one reference.
    pins: Arc<()>,
}

/// While a pin exists, no frame is recompressed and no dictionary retired. An open snapshot holds
/// one, because its contents must not change.
pub(crate) struct DictionaryPin {
    _reference: Arc<()>,
}

#[derive(Default)]
struct DictionaryTable {
    slots: Vec<DictionarySlot>,
    /// The dictionaries that each recent retirement removed, with their numbers, the latest first.
    retired: VecDeque<Vec<(u32, DDict<'static>)>>,
}

/// The state of one dictionary number.
enum DictionarySlot {
    Free,
    /// Neither replica could be read, and frames may still refer to the dictionary.
    Lost,
    /// The dictionary as it is stored, and as zstd has prepared it for decompression.
    Used(Bytes, DDict<'static>),
}

impl DictionarySlot {
    fn from_dictionary(dictionary: Bytes) -> Result<DictionarySlot, Damage> {
        match DDict::try_create(&dictionary) {
            Some(prepared) if dictionary != PLACEHOLDER => {
                Ok(DictionarySlot::Used(dictionary, prepared))
            }
            _ => Err(Damage("an invalid dictionary")),
        }
    }

    fn read(engine: &dyn Engine, number: u32) -> Result<DictionarySlot, StoreFault> {
        Ok(match replicas::read(engine, number)? {
            Some(dictionary) if dictionary == PLACEHOLDER => DictionarySlot::Free,
            Some(dictionary) => {
                DictionarySlot::from_dictionary(dictionary).unwrap_or(DictionarySlot::Lost)
            }
            None => DictionarySlot::Lost,
        })
    }

    /// What the engine should have under this number; `None` if that is unknown.
    fn stored_value(&self) -> Option<Bytes> {
        match self {
            DictionarySlot::Free => Some(Bytes::from_static(PLACEHOLDER)),
            DictionarySlot::Lost => None,
            DictionarySlot::Used(dictionary, _) => Some(dictionary.clone()),
        }
    }
}

impl DictionaryTable {
    /// The dictionary that has a number, and those that had it before.
    fn current_and_retired(&self, number: u32) -> impl Iterator<Item = &DDict<'static>> {
        let current = match self.slots.get(number as usize) {
            Some(DictionarySlot::Used(_, prepared)) => Some(prepared),
            _ => None,
        };

        let retired = self.retired.iter().flatten();
        let earlier = retired
            .filter_map(move |(old_number, prepared)| (*old_number == number).then_some(prepared));
        current.into_iter().chain(earlier)
    }
}

impl Dictionaries {
    /// Reads an engine's dictionaries without writing. A lost dictionary makes only its own frames
    /// unreadable.
    pub(crate) fn load(engine: &dyn Engine) -> Result<Dictionaries, StoreFault> {
        let slots =
            (0..replicas::count(engine)?).map(|number| DictionarySlot::read(engine, number));
        let mut dictionaries = Dictionaries::default();
        dictionaries.table.get_mut().slots = slots.collect::<Result<_, _>>()?;
        Ok(dictionaries)
    }

    /// Rewrites damaged or missing replicas, except those of a dictionary that is still lost. Must
    /// run on the writer's thread.
    pub(crate) fn repair(&self, engine: &dyn Engine, batch: &mut Batch) -> Result<(), StoreFault> {
        // The read error may have been transient.
        for number in self.numbers_where(|slot| matches!(slot, DictionarySlot::Lost)) {
            let slot = DictionarySlot::read(engine, number)?;
            self.table.write().slots[number as usize] = slot;
        }

        let stored: Vec<_> = self
            .table
            .read()
            .slots
            .iter()
            .map(DictionarySlot::stored_value)
            .collect();
        for (dictionary, number) in stored.into_iter().zip(0..) {
            if let Some(dictionary) = dictionary {
                replicas::write_if_different(engine, number, &dictionary, batch)?;
            }
        }
        Ok(())
    }

    pub(crate) fn has_lost_dictionary(&self) -> bool {
        self.table
            .read()
            .slots
            .iter()
            .any(|slot| matches!(slot, DictionarySlot::Lost))
    }

    /// The numbers that frames may refer to.
    pub(crate) fn numbers(&self) -> BTreeSet<u32> {
        self.numbers_where(|slot| !matches!(slot, DictionarySlot::Free))
    }

    fn numbers_where(&self, predicate: impl Fn(&DictionarySlot) -> bool) -> BTreeSet<u32> {
        let table = self.table.read();
        let numbered = table.slots.iter().zip(0..);
        numbered
            .filter_map(|(slot, number)| predicate(slot).then_some(number))
            .collect()
    }

    pub(crate) fn get(&self, number: u32) -> Result<Bytes, Damage> {
        match self.table.read().slots.get(number as usize) {
            Some(DictionarySlot::Used(dictionary, _)) => Ok(dictionary.clone()),
            _ => Err(MISSING_DICTIONARY),
        }
    }

    pub(crate) fn pin(&self) -> DictionaryPin {
        DictionaryPin {
            _reference: self.pins.clone(),
        }
    }

    pub(crate) fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.pins) > 1
    }

    /// Adds the next dictionary of a snapshot, only in memory.
    pub(crate) fn add_in_memory(&self, dictionary: Bytes) -> Result<(), Damage> {
        let slot = DictionarySlot::from_dictionary(dictionary)?;
        self.table.write().slots.push(slot);
        Ok(())
    }

    /// Adds a dictionary under the first free number that follows `after`, or under the lowest free
    /// one if that is `None`, and returns the number. The dictionary is written to the engine
    /// first, so that a crash never leaves a block without its dictionary.
    pub(super) fn persist(
        &self,
        engine: &dyn Engine,
        dictionary: &Bytes,
        after: Option<u32>,
    ) -> Result<u32, StoreFault> {
        let slot = DictionarySlot::from_dictionary(dictionary.clone())?;

        let used_numbers = self.numbers();
        let mut number = after.map_or(0, |after| after + 1);
        while used_numbers.contains(&number) {
            number += 1;
        }

        let mut batch = Batch::default();
        replicas::write_if_different(engine, number, dictionary, &mut batch)?;
        engine.batch(&batch)?;

        let slots = &mut self.table.write().slots;
        match slots.get_mut(number as usize) {
            Some(free_slot) => *free_slot = slot,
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
        // Numbers below the highest remaining one get a placeholder, and the others are deleted.
        let slot_count = (&self.numbers() - numbers)
            .last()
            .map_or(0, |last| last + 1);
        for &number in numbers.range(..slot_count) {
            replicas::write_if_different(engine, number, PLACEHOLDER, &mut batch)?;
        }
        for number in slot_count..replicas::count(engine)? {
            replicas::delete(engine, number, &mut batch)?;
        }
        engine.batch(&batch)?;

        // Readers may still need the retired dictionaries, so they stay in memory.
        let mut table = self.table.write();
        let mut retired = Vec::new();
        for &number in numbers {
            if let DictionarySlot::Used(_, prepared) =
                std::mem::replace(&mut table.slots[number as usize], DictionarySlot::Free)
            {
                retired.push((number, prepared));
            }
        }
        table.slots.truncate(slot_count as usize);

        if !retired.is_empty() {
            table.retired.push_front(retired);
            table.retired.truncate(RETIREMENTS_KEPT);
        }
        Ok(())
    }

    /// Decompresses `stored`, whose original length was `plain_bytes`. zstd detects a wrong
    /// dictionary.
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
                // Numbers are reused, and the frame may have been read before its dictionary was
                // retired. So try each dictionary that has recently had this number.
                let mut result = Err(MISSING_DICTIONARY);
                for dictionary in self.table.read().current_and_retired(number) {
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
