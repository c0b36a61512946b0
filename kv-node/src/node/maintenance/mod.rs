//! What a node does besides serving requests: it limits its disk usage, compacts old revisions,
//! verifies its store, compares itself with the other members, raises alarms, and streams backups.

pub(crate) mod alarms;
pub(crate) mod allowance;
pub(crate) mod backup;
pub(crate) mod compaction;
pub(crate) mod corruption;
pub(crate) mod erase;
pub(crate) mod erase_log;
pub(crate) mod forks;
pub(crate) mod format;
pub(crate) mod log_size;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod rollback;
pub(crate) mod schedule;
pub(crate) mod scrub;
pub(crate) mod sweep;
pub(crate) mod unreadable_log;
