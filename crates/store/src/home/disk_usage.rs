//! Disk usage around a store: generations other than the live one, and the free space of the file
//! system.

use std::io;

use super::{Home, generations};
use crate::disk_space;

impl Home {
    /// Whether a snapshot is being received, or a reader still holds a generation that a snapshot
    /// has replaced.
    pub(crate) fn has_other_generations(&self) -> io::Result<bool> {
        match self {
            Home::Memory | Home::Simulated(_) => Ok(false),
            Home::Disk(home) => Ok(generations(&home.dir)?.len() > 1),
        }
    }

    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        match self {
            Home::Memory | Home::Simulated(_) => Ok(u64::MAX),
            Home::Disk(home) => disk_space::free_bytes(&home.dir),
        }
    }
}
