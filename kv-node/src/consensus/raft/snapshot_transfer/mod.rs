//! Transfers snapshots between nodes, and limits the transfer rate.

pub(crate) mod pace;
pub(crate) mod receive;
pub(crate) mod send;
pub(crate) mod transfers;
