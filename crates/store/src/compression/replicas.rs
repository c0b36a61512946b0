//! Stores each dictionary twice. With a single replica, one flipped bit would lose every value
//! compressed with the dictionary.
//!
//! The first replica is one value in a value file. The second is that value and its checksum, split
//! into pieces small enough for the engine to store them inline, in its index and its manifest.
//!
//! The dictionaries are those of the value compression. `codec::seal` wraps a value in an
//! *envelope* of version and checksum, which `codec::unseal` verifies and removes.

use std::ops::{Bound, RangeInclusive};

use bytes::Bytes;

use crate::{
    codec::{self, Damage, ENVELOPE_BYTES, Key},
    engine::{Batch, Engine},
    error::StoreFault,
};

/// With its envelope, a piece has 256 bytes, up to which the engine stores any value inline.
const PIECE_BYTES: usize = 256 - ENVELOPE_BYTES;
/// Upper bound on dictionary numbers, far above real use. Keeps a damaged key from causing a large
/// allocation.
const DICTIONARY_COUNT_MAX: u32 = 1 << 16;

/// The engine keys and values of both replicas. A dictionary that fits into one piece needs only
/// the first.
fn encode_replicas(number: u32, dictionary: &[u8]) -> Vec<(Bytes, Bytes)> {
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

/// Writes the parts of both replicas that are missing or damaged.
pub(super) fn write_if_different(
    engine: &dyn Engine,
    number: u32,
    dictionary: &[u8],
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    let pairs = encode_replicas(number, dictionary);

    // Remove pieces that are left from a longer dictionary with this number.
    for key in list_keys(engine, piece_key_range(number..=number))? {
        let is_needed = pairs
            .binary_search_by(|(expected_key, _)| expected_key.cmp(&key))
            .is_ok();
        if !is_needed {
            batch.delete(key);
        }
    }

    for (key, value) in pairs {
        let stored_value = none_if_damaged(get_required(engine, &key))?;
        if stored_value.as_ref() != Some(&value) {
            batch.put(key, value);
        }
    }
    Ok(())
}

/// Removes both replicas.
pub(super) fn delete(
    engine: &dyn Engine,
    number: u32,
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    batch.delete(Key::Dictionary(number).to_bytes());
    for key in list_keys(engine, piece_key_range(number..=number))? {
        batch.delete(key);
    }
    Ok(())
}

/// One more than the highest dictionary number in any engine key. Lower numbers may be unused.
pub(super) fn count(engine: &dyn Engine) -> Result<u32, StoreFault> {
    let mut count = 0;
    for range in [
        Key::Dictionary(0)..=Key::Dictionary(u32::MAX),
        piece_key_range(0..=u32::MAX),
    ] {
        for key in list_keys(engine, range)? {
            match Key::from_bytes(&key)? {
                Key::Dictionary(number) | Key::DictionaryPiece { number, .. }
                    if number < DICTIONARY_COUNT_MAX =>
                {
                    count = count.max(number + 1);
                }
                _ => return Err(Damage("an invalid key of a dictionary").into()),
            }
        }
    }
    Ok(count)
}

/// Reads a dictionary from either replica; `None` if both are damaged or missing.
pub(super) fn read(engine: &dyn Engine, number: u32) -> Result<Option<Bytes>, StoreFault> {
    let key = Key::Dictionary(number).to_bytes();
    let unseal = |sealed: Bytes| Ok(codec::unseal(&key, &sealed)?);
    match none_if_damaged(get_required(engine, &key).and_then(unseal))? {
        None => none_if_damaged(join_pieces(engine, number).and_then(unseal)),
        first_replica => Ok(first_replica),
    }
}

fn join_pieces(engine: &dyn Engine, number: u32) -> Result<Bytes, StoreFault> {
    let mut sealed = Vec::new();
    for key in list_keys(engine, piece_key_range(number..=number))? {
        sealed.extend_from_slice(&codec::unseal(&key, &get_required(engine, &key)?)?);
    }
    Ok(sealed.into())
}

fn get_required(engine: &dyn Engine, key: &[u8]) -> Result<Bytes, StoreFault> {
    Ok(engine.get(key)?.ok_or(Damage("a dictionary is missing"))?)
}

fn none_if_damaged(result: Result<Bytes, StoreFault>) -> Result<Option<Bytes>, StoreFault> {
    match result {
        Err(StoreFault::Damaged(_)) => Ok(None),
        result => result.map(Some),
    }
}

fn piece_key_range(numbers: RangeInclusive<u32>) -> RangeInclusive<Key<'static>> {
    let key = |number, piece| Key::DictionaryPiece { number, piece };
    key(*numbers.start(), 0)..=key(*numbers.end(), u32::MAX)
}

fn list_keys(
    engine: &dyn Engine,
    range: RangeInclusive<Key<'_>>,
) -> Result<Vec<Bytes>, StoreFault> {
    let from = range.start().to_bytes();
    let to = range.end().to_bytes();

    let mut keys = Vec::new();
    // Visits each key with the length of its value, without reading the value.
    engine.lengths(
        (Bound::Included(&from), Bound::Included(&to)),
        &mut |key, _| {
            keys.push(Bytes::copy_from_slice(key));
        },
    )?;
    Ok(keys)
}
