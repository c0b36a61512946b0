//! The replicated log, and its application to the store. docs/internals/consensus.md explains the
//! design.
//!
//! May import `watch`, `security`, `data_dir` and the layers below them. It follows the membership,
//! but does not decide it.
//!
//! | module | contents |
//! | --- | --- |
//! | `write` | puts a command into the log, on the leader or through it |
//! | `read_index` | makes reads linearizable |
//! | `raft` | openraft's log and state machine, and the parts of it that we replace |
//! | `peer` | Raft's messages between nodes, sent and received |
//! | `health` | whether this node and its followers make progress |
//! | `clock` | the cluster clock, which advances with the log |
//! | `reconcile` | makes the store fit the log before Raft starts |

pub(crate) mod clock;
pub(crate) mod health;
pub(crate) mod peer;
pub(crate) mod raft;
pub(crate) mod read_index;
pub(crate) mod reconcile;
pub(crate) mod write;
