//! Stores a copy of the in-memory key index in the engine, so that a start need not read the
//! values.
//!
//! The copy has all writes up to a revision. It is saved in parts, while writes continue; sweeps
//! wait. A start reads it, leaves out what was swept since, and adds the records after that
//! revision from their blocks:
//!
//! ```text
//! Key::IndexPart
//!     compression varint, uncompressed length varint, keys from `State::save_keys`
//! Key::SweptRevisions
//!     { main varint, sub varint }*    the revisions that one batch of a sweep removed,
//!                                     each relative to the one before
//! Key::Meta
//!     the store's summary record, which refers to the copy once all its parts are written
//! ```
//!
//! The copy is derived data. A start checks the result against the tallies of records and blocks,
//! and reads everything if they differ.
//!
//! The *engine* is the key-value storage below the store, and holds the records in *blocks*.
//! *Tallies* are running totals of what is stored.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod read;
mod schedule;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use read::read;
pub(crate) use schedule::{IndexStaleness, estimate_replay_ns};
// `publish` switches to the newly written copy, and removes all others.
pub(crate) use write::{IndexSave, discard, publish, put_part, record_swept_revisions};
