//! Transfers snapshots between nodes, as fast as the writes of clients permit.
//!
//! A snapshot is not a file, but a pinned view of the store that is streamed.

mod rate;
pub(crate) mod rate_limiter;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod transfers;
pub(crate) mod write_stats;
