//! Transfers snapshots between nodes, and limits the transfer rate.
//!
//! A snapshot is not a file, but a pinned view of the store that is streamed.

pub(crate) mod pace;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod transfers;
