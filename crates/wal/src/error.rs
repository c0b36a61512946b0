//! Errors of opening a log and of writing to it.

use std::io;

use thiserror::Error;

/// Why [`Wal::open`](crate::Wal::open) failed.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The options are invalid.
    #[error("invalid log options: {0}")]
    Options(String),
    /// The disk failed.
    #[error("cannot open the log: {what}: {source}")]
    Io {
        /// The operation that failed.
        what: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// There is no log, and none was to be created.
    #[error(
        "the log of this node is missing, and with it the votes and entries that it acknowledged. If the log has a \
         disk of its own, mount that, or name it with --wal-dir. Otherwise remove the member, move its data directory aside, \
         and let it join again. If it is the last member, save what can be read: `quorate salvage DATA_DIR --to FILE`"
    )]
    Missing,
    /// Durable records are damaged or missing.
    #[error(
        "the log is damaged: segment {segment}, byte {offset}: {reason}; the log of this node cannot be \
         trusted: remove the member from the cluster, move its data directory aside, and let it join again (\"Replacing a \
         disk\" in the manual). That needs a quorum of the others: start them first, or run `quorate recover` with those that \
         are intact. If none is, save what can be read: `quorate salvage DATA_DIR --to FILE`"
    )]
    Damaged {
        /// File name of the segment.
        segment: String,
        /// Byte offset in that file.
        offset: u64,
        /// What is wrong there.
        reason: String,
    },
    /// A newer version wrote this log.
    #[error(
        "the log was written by a newer version: segment {segment} has format {found}, this binary reads \
         up to format {supported}; nothing was changed, start the newer version again"
    )]
    NewerVersion {
        /// File name of the segment.
        segment: String,
        /// Format version of the segment.
        found: u32,
        /// Newest format version that this program can read.
        supported: u32,
    },
    /// A segment belongs to the log of another node.
    #[error(
        "segment {segment} belongs to another log: its id is {found:016x}, the id of this node's log is \
         {expected:016x}; this is the data directory of another node"
    )]
    OtherLog {
        /// File name of the segment.
        segment: String,
        /// Log id in the segment.
        found: u64,
        /// [`Options::log_id`](crate::Options::log_id).
        expected: u64,
    },
}

impl OpenError {
    /// Returns a function for `map_err` that wraps an I/O error with the name of the operation.
    pub(crate) fn io(operation: impl Into<String>) -> impl FnOnce(io::Error) -> OpenError {
        let operation = operation.into();
        move |source| OpenError::Io {
            what: operation,
            source,
        }
    }

    /// Damage in `segment` at `offset`.
    pub(crate) fn damaged(segment: u32, offset: u64, reason: impl Into<String>) -> OpenError {
        OpenError::Damaged {
            segment: crate::names::file_name(segment),
            offset,
            reason: reason.into(),
        }
    }
}

/// Why a batch could not be written.
#[derive(Debug)]
pub(crate) enum WriteError {
    /// The disk is full. Nothing is lost: the same bytes can be written again later.
    Full(io::Error),
    /// The contents of the disk are unknown: the log must not be used any more.
    Fatal(io::Error),
}

impl WriteError {
    /// For a write, an allocation, or a directory operation: a full disk is not fatal.
    pub(crate) fn from_write(error: io::Error) -> WriteError {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => WriteError::Full(error),
            _ => WriteError::Fatal(error),
        }
    }

    /// For a sync: always fatal, because the kernel may have dropped the pages and report success
    /// for the next sync.
    pub(crate) fn from_sync(error: io::Error) -> WriteError {
        WriteError::Fatal(error)
    }
}

/// The error after which a log accepts no more writes. Unlike `io::Error` it can be cloned, so the
/// completion callback of every write gets a copy.
#[derive(Debug, Clone)]
pub(crate) struct LogFailure {
    kind: io::ErrorKind,
    message: String,
}

impl LogFailure {
    /// Wraps the error that made the log fail.
    pub(crate) fn new(error: &io::Error) -> LogFailure {
        LogFailure {
            kind: error.kind(),
            message: format!("the log failed and no longer accepts writes: {error}"),
        }
    }

    /// Uses `message` as it is, without the prefix that [`LogFailure::new`] adds.
    pub(crate) fn from_message(kind: io::ErrorKind, message: &str) -> LogFailure {
        LogFailure {
            kind,
            message: message.to_string(),
        }
    }

    pub(crate) fn to_io_error(&self) -> io::Error {
        io::Error::new(self.kind, self.message.clone())
    }

    /// The message.
    pub(crate) fn as_str(&self) -> &str {
        &self.message
    }
}
