//! Restorable points of an archive.

use std::fmt;

use kv_process::time;

use crate::Header;

/// A point that a restore has reached or can reach: a revision, and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reached {
    /// The revision of the point.
    pub revision: i64,
    /// A time at which that revision was current, in milliseconds since 1970.
    pub unix_ms: u64,
}

impl fmt::Display for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "revision {} of {}",
            self.revision,
            time::local(self.unix_ms)
        )
    }
}

impl Header {
    /// The point at the end of the archived segment that has this header.
    pub(crate) fn restore_point(&self) -> Reached {
        Reached {
            revision: self.to.revision,
            unix_ms: self.unix_ms,
        }
    }
}
