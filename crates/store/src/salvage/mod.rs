//! A *salvage* makes a backup from a damaged store. It reads the intact parts without changing the
//! store, applies entries of the log on top, and keeps track of what cannot be trusted.
//!
//! ```text
//! CandidateSearch ─→ Candidate (one per index copy) ─→ Salvage ─→ apply, mark_log_gap
//!                                                              ─→ losses, records, authors
//! ```
//!
//! Every key that the [`LossReport`] does not list has its correct value. Values are not kept in
//! memory. `authors` returns who wrote each revision.
//!
//! A salvage needs a copy of the index that locates the blocks of records in the value files: sled
//! or a manifest. The files alone are useless, because a block stores neither its length nor its
//! revision. The revision could be derived from the checksum, but the block could then not be
//! verified. Small blocks, such as most deletions, are only in that index, like leases and users.

mod base_state;
mod candidates;
mod correction;
mod dependencies;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod output;
mod reader;
mod replay;
mod spill;

pub use candidates::{Candidate, CandidateSearch};
pub use error::SalvageError;
pub use output::LossReport;
pub use replay::Salvage;
