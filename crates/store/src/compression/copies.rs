//! The two copies of a dictionary in an engine. With one, a wrong bit would cost every value that was compressed with it.
//!
//! The first is one value, in a value file. The second is that value, with its checksum, in pieces so small that the engine keeps
//! them in its index and its manifest instead.

use std::ops::{Bound, RangeInclusive};

use bytes::Bytes;

use crate::{
    codec::{self, Damage, ENVELOPE_BYTES, Key},
    engine::{Batch, Engine},
    error::StoreFault,
};

const PIECE_BYTES: usize = 256 - ENVELOPE_BYTES;
/// Far more than a store has. It keeps a wrong key from making a reader allocate much.
const COUNT_MAX: u32 = 1 << 16;

/// The keys and values of both copies. A dictionary of the size of a piece needs only the first.
fn pairs(number: u32, dictionary: &[u8]) -> Vec<(Bytes, Bytes)> {
    let key = Key::Dictionary(number).to_bytes();
    let sealed = codec::seal(&key, dictionary);
    let mut pairs = vec![(key, sealed.clone())];
    if dictionary.len() > PIECE_BYTES {
        for (bytes, piece) in sealed.chunks(PIECE_BYTES).zip(0..) {
            let key = Key::DictionaryPiece { number, piece }.to_bytes();
            pairs.push((key.clone(), codec::seal(&key, bytes)));
        }
    }
    pairs
}

/// Writes those values of both copies that the engine does not have intact.
pub(super) fn put(
    engine: &dyn Engine,
    number: u32,
    dictionary: &[u8],
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    let pairs = pairs(number, dictionary);
    for key in keys(engine, pieces(number..=number))? {
        if pairs.binary_search_by(|(wanted, _)| wanted.cmp(&key)).is_err() {
            batch.delete(key);
        }
    }
    for (key, value) in pairs {
        if if_intact(get(engine, &key))?.as_ref() != Some(&value) {
            batch.put(key, value);
        }
    }
    Ok(())
}

/// Removes both copies.
pub(super) fn delete(engine: &dyn Engine, number: u32, batch: &mut Batch) -> Result<(), StoreFault> {
    batch.delete(Key::Dictionary(number).to_bytes());
    for key in keys(engine, pieces(number..=number))? {
        batch.delete(key);
    }
    Ok(())
}

/// One more than the highest number of which the engine has anything.
pub(super) fn count(engine: &dyn Engine) -> Result<u32, StoreFault> {
    let mut count = 0;
    for range in [
        Key::Dictionary(0)..=Key::Dictionary(u32::MAX),
        pieces(0..=u32::MAX),
    ] {
        for key in keys(engine, range)? {
            match Key::from_bytes(&key)? {
                Key::Dictionary(number) | Key::DictionaryPiece { number, .. } if number < COUNT_MAX => {
                    count = count.max(number + 1);
                }
                _ => return Err(Damage("an invalid key of a dictionary").into()),
            }
        }
    }
    Ok(count)
}

/// A dictionary from either copy; `None` if both are damaged or missing.
pub(super) fn read(engine: &dyn Engine, number: u32) -> Result<Option<Bytes>, StoreFault> {
    let key = Key::Dictionary(number).to_bytes();
    let unseal = |sealed: Bytes| Ok(codec::unseal(&key, &sealed)?);
    match if_intact(get(engine, &key).and_then(unseal))? {
        None => if_intact(join_pieces(engine, number).and_then(unseal)),
        first => Ok(first),
    }
}

fn join_pieces(engine: &dyn Engine, number: u32) -> Result<Bytes, StoreFault> {
    let mut sealed = Vec::new();
    for key in keys(engine, pieces(number..=number))? {
        sealed.extend_from_slice(&codec::unseal(&key, &get(engine, &key)?)?);
    }
    Ok(sealed.into())
}

fn get(engine: &dyn Engine, key: &[u8]) -> Result<Bytes, StoreFault> {
    Ok(engine.get(key)?.ok_or(Damage("a dictionary is missing"))?)
}

fn if_intact(read: Result<Bytes, StoreFault>) -> Result<Option<Bytes>, StoreFault> {
    match read {
        Err(StoreFault::Damaged(_)) => Ok(None),
        read => read.map(Some),
    }
}

fn pieces(numbers: RangeInclusive<u32>) -> RangeInclusive<Key<'static>> {
    let key = |number, piece| Key::DictionaryPiece { number, piece };
    key(*numbers.start(), 0)..=key(*numbers.end(), u32::MAX)
}

fn keys(engine: &dyn Engine, range: RangeInclusive<Key<'_>>) -> Result<Vec<Bytes>, StoreFault> {
    let from = range.start().to_bytes();
    let to = range.end().to_bytes();
    let mut keys = Vec::new();
    engine.lengths((Bound::Included(&from), Bound::Included(&to)), &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
    })?;
    Ok(keys)
}
