//! Compression with zstd, and dictionaries that are learned from the store's own data.
//!
//! A value of a few kB contains little repetition, but shares much with other values of its kind.
//! With a dictionary, such a value shrinks several times as much as without, and can still be
//! read alone. Compressing against a key's previous value would save more, but a read would then
//! follow a chain of values, and a sweep would have to rewrite the value after each one that it
//! removes.
//!
//! A dictionary contains parts of the values that it was learned from, so `erase` retires it after
//! a compaction: it recompresses the data that use the dictionary, and then deletes it.
//!
//! Every node compresses independently. Hashes, backups and the quota use uncompressed records;
//! only snapshots carry compressed ones.

mod compressor;
mod dictionaries;
mod replicas;
mod training;

pub(crate) use compressor::Compressor;
// `Coding` says whether and how bytes are compressed. While a `DictionaryPin` exists, nothing is
// recompressed and no dictionary is retired.
pub(crate) use dictionaries::{Coding, Dictionaries, DictionaryPin};
pub(crate) use training::TrainingSample;

/// zstd's level. With a dictionary, higher ones take more time and compress no better.
const ZSTD_LEVEL: i32 = 1;
/// Larger inputs are not compressed, so that a stored length cannot make a reader allocate more.
/// No request is this large.
const INPUT_BYTES_MAX: usize = 64 << 20;
