//! The dictionaries of a store, and decompression.

use std::{cell::RefCell, ops::Bound};

use bytes::Bytes;
use parking_lot::RwLock;
use zstd::zstd_safe::{DCtx, DDict};

use super::INPUT_BYTES_MAX;
use crate::{
    codec::{self, Damage, Key},
    engine::Engine,
    error::StoreFault,
};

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

/// All dictionaries that a store has ever used, numbered from 0. None is removed: `training` keeps them few.
#[derive(Default)]
pub(crate) struct Dictionaries {
    known: RwLock<Known>,
}

#[derive(Default)]
struct Known {
    all: Vec<DDict<'static>>,
    newest: Option<Bytes>,
}

impl Dictionaries {
    /// Reads those of an engine.
    pub(crate) fn load(engine: &dyn Engine) -> Result<Dictionaries, StoreFault> {
        let dictionaries = Dictionaries::default();
        let (from, to) = (
            Key::Dictionary(0).to_bytes(),
            Key::Dictionary(u32::MAX).to_bytes(),
        );
        for pair in engine.scan((Bound::Included(&from), Bound::Included(&to))) {
            let (key, value) = pair?;
            if Key::from_bytes(&key)? != Key::Dictionary(dictionaries.count()) {
                return Err(Damage("a dictionary is missing").into());
            }
            dictionaries.add(codec::unseal(&key, &value)?)?;
        }
        Ok(dictionaries)
    }

    /// Reads one of an engine.
    pub(crate) fn read(engine: &dyn Engine, number: u32) -> Result<Bytes, StoreFault> {
        let key = Key::Dictionary(number).to_bytes();
        let value = engine.get(&key)?.ok_or(Damage("a dictionary is missing"))?;
        Ok(codec::unseal(&key, &value)?)
    }

    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.known.read().all.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn newest(&self) -> Option<Bytes> {
        self.known.read().newest.clone()
    }

    pub(crate) fn add(&self, dictionary: Bytes) -> Result<(), Damage> {
        let prepared = DDict::try_create(&dictionary).ok_or(Damage("an invalid dictionary"))?;
        let mut known = self.known.write();
        known.all.push(prepared);
        known.newest = Some(dictionary);
        Ok(())
    }

    /// The original of stored bytes, which had the given length. zstd notices if it is given the wrong dictionary.
    pub(crate) fn decompress(
        &self,
        coding: Coding,
        stored: &Bytes,
        plain_bytes: usize,
    ) -> Result<Bytes, Damage> {
        let number = match coding {
            Coding::Plain => return Ok(stored.clone()),
            _ if plain_bytes > INPUT_BYTES_MAX => {
                return Err(Damage("compressed data of an impossible size"));
            }
            Coding::Zstd => None,
            Coding::Dictionary(number) => Some(number as usize),
        };
        let known = self.known.read();
        let dictionary = number.map(|number| known.all.get(number).ok_or(Damage("a dictionary is missing")));
        let dictionary = dictionary.transpose()?;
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
}
