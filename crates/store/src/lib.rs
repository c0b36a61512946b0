//! The applied state of a node: kv-core's state machine on an ordered engine, with snapshots.
//!
//! ```text
//! apply ─→ kv_core::State ─→ queue ─→ writer thread ─→ engine (value files and sled, or memory)
//!            │ plan            │ records              │ compressed blocks of records
//! range ─────┴─ values: queue, then cache, then engine, with no lock held
//! ```
//!
//! The log is authoritative; the store is derived from it. After a crash the store contains the
//! state at some applied point, at or after the last durable one, and the remaining entries are
//! replayed from the log. Damage is detected: every value has a checksum, and records and metadata
//! have a tally. Damaged data is never served; a node repairs it with records from other members,
//! as `repair` describes.
//!
//! Not part of this crate: the log, Raft's own state and the meaning of metadata (both are stored
//! as opaque bytes), watches, and deciding when to sync, sweep, scrub or take snapshots.
//!
//! The store saves its key index from time to time, so that a start does not have to read the
//! values. sled's index and the dictionaries each have a second copy.
//!
//! A tally is a running total against which stored data are checked. Dictionaries are for
//! compression.

#[macro_use]
mod planted;

mod age;
mod apply;
mod authors;
mod block;
mod bulk;
mod changes;
mod codec;
mod compression;
mod current;
mod damage;
mod directory;
mod disk_space;
mod engine;
mod erase;
mod erase_state;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod hash;
mod history;
mod history_start;
mod install;
mod job;
mod journal;
mod leftover;
mod live;
mod load;
mod maintenance;
mod meta;
mod options;
mod pieces;
mod prefetch;
mod queue;
mod record;
mod removal;
pub mod repair;
mod repair_records;
pub mod retained;
pub mod salvage;
mod saved_index;
mod scrub;
pub mod sim;
mod skipped;
mod snapshot;
mod state_lock;
mod status;
mod store;
mod sweep;
mod times;
mod walk;
mod writer;

// Log entries, and their effects.
pub use apply::{Applied, Entry, LogEntry};
pub use disk_space::free_bytes;
// The name of the metric for the duration of a commit.
pub use engine::COMMIT_DURATION;
pub use engine::{
    Batch, Engine, EngineError, KeyRange, MemEngine, Scan, Size, SledEngine, SledOptions, ValueLog,
};
pub use erase::EraseStep;
pub use error::{OpenError, ReadError, SnapshotError, StoreFault};
pub use hash::HashKv;
pub use history::{History, HistoryError, HistoryLimits};
// An `Install` is a snapshot that is being received.
pub use install::{Install, PreparedSnapshot};
// What was found when the store was opened.
pub use load::Loaded;
pub use meta::AppliedPoint;
// `Drive` selects who writes applied entries to the engine: a thread of the store, or the caller.
pub use options::{Drive, Options};
// Reads a range piece by piece, all at one revision.
pub use pieces::RangePieces;
pub use queue::Records;
pub use scrub::Scrub;
pub use snapshot::{
    Chunks, SnapshotEncoding, SnapshotHeader, SnapshotProgress, SnapshotView, chunk_number,
};
pub use store::{RangeRead, Store};
pub use sweep::SweepStep;
// `Around` holds the revisions immediately before and after a point in time.
pub use times::{AmbiguousTime, Around, TimeResolver};
