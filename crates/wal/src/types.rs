//! Types of the log: positions, entries, records, callbacks.

use std::fmt;
use std::io;

use bytes::Bytes;

/// Identity of an entry. Ordered by term, then index, as Raft compares logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// Term of the leader that created the entry.
    pub term: u64,
    /// Index in the log. Consecutive entries differ by one.
    pub index: u64,
}

impl Position {
    /// The position with this term and index.
    pub fn new(term: u64, index: u64) -> Self {
        Position { term, index }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.term, self.index)
    }
}

/// An entry of the log. The log does not interpret the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Term and index.
    pub position: Position,
    /// Contents, at most [`Options::max_record_bytes`](crate::Options::max_record_bytes) long.
    pub payload: Bytes,
}

/// Called once a request is durable or has failed.
pub(crate) type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A record that the writer appends.
#[derive(Debug)]
pub(crate) enum Record {
    /// An entry. The ticket is a serial number that identifies it until it is on disk, since a
    /// truncation lets another entry reuse its index.
    Entry { ticket: u64, entry: Entry },
    /// The vote.
    Vote(Bytes),
    /// The committed mark: the caller's record of how far the log is committed.
    Committed(Bytes),
    /// Removes entries above this position. `None` removes all entries of a log that was never
    /// purged.
    Truncate(Option<Position>),
    /// Removes entries up to and including this position.
    Purge(Position),
}

/// Location of an entry on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location {
    /// Segment number.
    pub(crate) segment: u32,
    /// Byte offset of the record in the segment.
    pub(crate) offset: u32,
    /// Length of the entry's payload in bytes.
    pub(crate) payload_bytes: u32,
}
