//! Reads what is left of a store without changing it, applies entries of the log on top, and keeps
//! track of what cannot be trusted.
//!
//! ```text
//! CandidateSearch ─→ Candidate (one per index copy) ─→ Salvage ─→ apply, mark_log_gap
//!                                                              ─→ losses, records, authors
//! ```
//!
//! The rule: a key that is not reported has its right value. Only the index of keys is in memory.
//! `authors` returns who wrote each revision.
//!
//! Without any index, value files are useless. A block stores neither its length nor its revision.
//! The revision could be derived from the checksum, but then nothing would be left to verify the
//! block. Small blocks, such as most deletions, are only in the index, like leases and users.

mod base_state;
mod candidates;
mod correction;
mod dependencies;
mod error;
mod output;
mod reader;
mod replay;
mod spill;

pub use candidates::{Candidate, CandidateSearch};
pub use error::SalvageError;
pub use output::LossReport;
pub use replay::Salvage;
