//! What a node keeps on disk: its identity, its log and its store, and whether there is space for more.
//!
//! May import `format`, `telemetry` and `runtime`. It knows nothing of the network, and does not run Raft.

pub(crate) mod allowance;
pub(crate) mod identity;
pub(crate) mod last_error;
pub(crate) mod last_start;
pub(crate) mod log_dir;
pub(crate) mod quota;
mod reserve;
pub(crate) mod shared;
pub(crate) mod storage;
