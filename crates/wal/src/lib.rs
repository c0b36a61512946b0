//! The write-ahead log of a node: Raft's entries and vote on disk.
//!
//! A [`Wal`] is a directory of segment files. One writer appends records to them in the order of
//! the requests: entries, votes, committed marks (how far the log is committed), truncations and
//! purges. Requests that arrive while the disk syncs form the next batch, which needs a single sync
//! (group commit). The file of a purged segment is recycled for a new one.
//!
//! Guarantees:
//! - Acknowledged requests survive a crash of the process or a power cut. The recovered log is
//!   exactly the result of a prefix of the requests.
//! - Damage to acknowledged records is detected, never served. `recovery` describes the one
//!   exception: the last batches before a crash, if no surviving record proves them durable.
//! - A full disk loses nothing: the writer waits for space.
//! - After a failed sync, no request is acknowledged any more.
//!
//! Callers are responsible for the meaning of entries and votes, for Raft's rules on terms, for
//! shedding load ([`Wal::queued_bytes`]), and for keeping other processes out of the directory.
//!
//! ```
//! use std::sync::{Arc, mpsc};
//! use kv_wal::{Entry, Options, Position, Wal, sim::SimDisk};
//!
//! let disk = Arc::new(SimDisk::new());
//! let (wal, _) = Wal::open(disk.clone(), Options::default())?;
//! let (sender, receiver) = mpsc::channel();
//! let entry = Entry { position: Position::new(1, 0), payload: "hello".into() };
//! wal.append(vec![entry.clone()], move |result| sender.send(result).unwrap());
//! receiver.recv()??;
//! wal.close();
//!
//! let (wal, recovery) = Wal::open(disk, Options::default())?;
//! assert_eq!(recovery.entries, 1);
//! assert_eq!(wal.read(0..10, 1 << 20)?, vec![entry]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Modules, in the order of a write: `wal` (requests) → `state` (what callers see; the queue) →
//! `writer` (batches; `shared` has its thread) → `format` (bytes) and `segment` (files) → [`Disk`].
//! When a log is opened: `recovery` → `scan` and `replay` → `index`. `read` returns entries from
//! `cache` or disk. `salvage` reads and repairs a log that does not open.
//!
//! New segments are filled with zeros ahead of time and in small steps, so that this work never
//! delays a sync for long.

#[macro_use]
mod planted;

pub mod bit_flip;
mod blocking;
mod cache;
mod correction;
mod disk;
mod error;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod incidents;
mod index;
mod names;
mod newest_segment;
mod options;
mod read;
mod real_disk;
mod recovery;
mod replay;
mod salvage;
mod scan;
mod segment;
mod shared;
pub mod sim;
mod state;
mod types;
mod wal;
mod watermark;
mod writer;

// A `BlockingHook` wraps calls that may block for a long time.
pub use blocking::{BlockingHook, run_blocking, set_blocking_hook};
pub use disk::{Disk, DiskFile};
pub use error::OpenError;
// The size limit of a vote or a committed mark.
pub use format::MAX_STATE_BYTES;
pub use newest_segment::NewestSegmentTracker;
// `Drive` selects who runs the writer: a thread of the log, or the caller. `Torn` describes an
// incomplete write that a crash left at the end of the log.
pub use options::{
    Drive, MAX_SEGMENT_BYTES, Options, Recovery, RequestObserver, Stats, SyncObserver, Torn,
};
pub use real_disk::RealDisk;
// Here, a rewrite is the repair of a damaged log without any loss.
pub use salvage::{
    SalvagedLog, log_id,
    repair::{RewriteError, RewritePlan},
    salvage, salvage_with_id,
};
pub use types::{Entry, Position};
// The watermark is a separate file that records how far the log is durable.
pub use wal::{Wal, open_with_watermark};
// The result of one step of the writer, for a caller that runs it.
pub use writer::Driven;
