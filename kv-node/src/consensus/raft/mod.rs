//! Consensus with openraft: elections, the log, the state machine and snapshots.

pub(crate) mod closing;
pub(crate) mod elections;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(crate) mod guards;
pub(crate) mod handover;
pub(crate) mod heartbeats;
pub(crate) mod isolation;
pub(crate) mod lag;
pub(crate) mod leader;
pub(crate) mod leader_changes;
pub(crate) mod log_store;
pub(crate) mod promises;
pub(crate) mod roles;
pub(crate) mod snapshot_transfer;
pub(crate) mod state_machine;
pub(crate) mod witness;

use crate::format::types::TypeConfig;

/// A node's consensus instance.
pub(crate) type Raft = openraft::Raft<TypeConfig, state_machine::StateMachine>;
