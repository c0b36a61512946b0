//! Consensus with openraft: elections, the log, the state machine and snapshots.

pub(crate) mod closing;
pub(crate) mod elections;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(crate) mod guards;
pub(crate) mod handover;
pub(crate) mod heartbeats;
pub(crate) mod leader;
pub(crate) mod leader_changes;
pub(crate) mod log_store;
pub(crate) mod member;
pub(crate) mod operations;
pub(crate) mod promises;
pub(crate) mod snapshot_transfer;
pub(crate) mod state_machine;
pub(crate) mod types;
