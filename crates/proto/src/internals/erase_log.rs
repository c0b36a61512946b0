//! The metadata with which `defrag --erase-log` extends etcd's `Defragment` call.

/// In a request: the member is to erase its log as well.
pub const ERASE_LOG_HEADER: &str = "quorate-erase-log";

/// In a response: the log is erased. etcd and releases up to 0.1.5 ignore the request's metadata,
/// so their success does not mean that.
pub const LOG_ERASED_HEADER: &str = "quorate-log-erased";

/// The value of both.
pub const ENABLED: &str = "true";
