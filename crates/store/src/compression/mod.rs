//! Compression with zstd, and dictionaries that are learned from the store's own data.
//!
//! An object of a few kB has little in common with itself, and much with other objects of its kind.
//! With a dictionary, such an object shrinks several times as much as without, and can still be
//! read alone. Compressing against a key's previous value would save more, but a read would then
//! follow a chain of values, and a sweep would have to rewrite the value after each one that it
//! removes.
//!
//! A dictionary contains parts of the values that it was learned from, so `erase` retires it after
//! a compaction.
//!
//! Every node compresses on its own. Hashes, backups and the quota deal with the plain records;
//! only snapshots carry compressed ones.
//!
//! A sweep is the pass that removes compacted records from the disk.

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
/// Requests are smaller.
const INPUT_BYTES_MAX: usize = 64 << 20;
