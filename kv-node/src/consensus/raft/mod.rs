//! Consensus with openraft: elections, the log, the state machine and snapshots.
//!
//! | module | purpose |
//! | --- | --- |
//! | `closing` | ends calls into Raft before shutdown |
//! | `forks`, `term_history` | detect members whose committed logs conflict |
//! | `guards` | works around a bug in leaders of older releases |
//! | `log_protocols` | tracks the log entries that earlier releases cannot read |
//! | `promises` | remembers what peers have acknowledged, to detect a rolled-back disk |
//! | `term_ack` | confirms leadership from a follower's read request, without heartbeats |
//!
//! # Reading openraft's metrics
//!
//! openraft publishes its metrics between two iterations of its main loop, and an iteration can
//! wait for the disk. They are therefore a consistent view of the past: an entry can be applied and
//! acknowledged before they show it, and a deposed leader can still appear to lead. Use them only
//! where an old value is safe:
//!
//! - As a lower bound: a follower's match index, the last snapshot, or the time of the last
//!   response. An old value can only delay or refuse an action.
//! - As a hint that Raft checks again: where to send a request, when to campaign, whom to transfer
//!   leadership to, or the term in which to propose.
//! - For reports to operators.
//!
//! Never use them as an upper bound on what was acknowledged, or as proof of leadership. A read
//! index gives both. Read the current vote from the log, and the applied index from the state
//! machine. To read the membership after a read barrier, first call `ReadIndex::wait_for_metrics`.

pub(crate) mod closing;
pub(crate) mod elections;
pub(crate) mod forks;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(crate) mod guards;
pub(crate) mod heartbeats;
pub(crate) mod leader;
pub(crate) mod leader_changes;
pub(crate) mod log_protocols;
pub(crate) mod log_store;
pub(crate) mod promises;
pub(crate) mod roles;
pub(crate) mod snapshot_transfer;
pub(crate) mod state_machine;
pub(crate) mod term_ack;
pub(crate) mod term_history;
pub(crate) mod transfer;

use crate::format::types::TypeConfig;

/// A node's consensus instance.
pub(crate) type Raft = openraft::Raft<TypeConfig, state_machine::StateMachine>;
