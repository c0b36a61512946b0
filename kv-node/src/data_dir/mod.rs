//! What a node keeps on disk: its identity, its log and its store.

pub(crate) mod identity;
pub(crate) mod last_start;
pub(crate) mod log_dir;
pub(crate) mod shared;
pub(crate) mod storage;
