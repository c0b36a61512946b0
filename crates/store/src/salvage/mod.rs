//! Reads what is left of a store without changing it, applies entries of the log on top, and keeps
//! track of what cannot be trusted.
//!
//! ```text
//! Remains ─→ Candidate, one for each copy of the index ─→ Salvage ─→ apply, skip ─→ losses, records, authors
//! ```
//!
//! The rule: a key that is not reported has its right value. Only the index of keys is in memory.
//!
//! Without any index, value files are useless. A block has neither its length nor its revision, its
//! checksum cannot both find that revision and verify it, and small blocks, such as most deletions,
//! are only in the index, like leases and users.

mod base;
mod correction;
mod dependence;
mod error;
mod output;
mod remains;
mod replay;
mod spill;
mod stored;

pub use error::SalvageError;
pub use output::Losses;
pub use remains::{Candidate, Remains};
pub use replay::Salvage;
