//! The storage engine below the store: an ordered map of bytes that survives a crash.
//!
//! An engine knows nothing of the store's keys, revisions or Raft. It guarantees that a [`Batch`]
//! is recovered completely or not at all, that scans are in key order, and that everything written
//! before a successful [`Engine::sync`] survives a power cut. The caller must ensure that there is
//! only one writer at a time, add checksums to values, and handle damage.
//!
//! Tests and simulations use [`MemEngine`]. All engines pass the same golden tests.

mod guard;
mod interface;
mod mem;
mod sled_engine;
mod sled_waker;
mod value_log;

use interface::is_empty_range;
pub use interface::{Batch, Engine, EngineError, KeyRange, Scan, Size};
pub use mem::MemEngine;
pub(crate) use sled_engine::{CLOSE_POLL_INTERVAL, CLOSE_TIMEOUT};
pub use sled_engine::{SledEngine, SledOptions};
// `EngineSchema` holds the functions with which `ValueLog` interprets opaque values.
pub(crate) use value_log::EngineSchema;
pub use value_log::ValueLog;
// `ReadOnlyLog` reads a damaged engine for `quorate salvage`. `IndexCopy` selects the copy of the
// engine's index that it uses.
pub(crate) use value_log::salvage::{IndexCopy, ReadOnlyLog};

/// The metric with the duration of making written batches durable, which has etcd's name.
pub const COMMIT_DURATION: &str = "etcd_disk_backend_commit_duration_seconds";
