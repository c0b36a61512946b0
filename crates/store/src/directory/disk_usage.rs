//! Disk usage around a store: generations other than the live one, and the free space of the file
//! system.
//!
//! A generation is a subdirectory with a whole copy of the store's data. Installing a Raft snapshot
//! creates a new one.

use std::io;

use super::{StoreDir, list_generations};
use crate::disk_space;

impl StoreDir {
    /// Whether a snapshot is being received, or a reader still holds a generation that a snapshot
    /// has replaced.
    pub(crate) fn has_other_generations(&self) -> io::Result<bool> {
        match self {
            StoreDir::Memory | StoreDir::Simulated(_) => Ok(false),
            StoreDir::Disk(disk) => Ok(list_generations(&disk.dir)?.len() > 1),
        }
    }

    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        match self {
            StoreDir::Memory | StoreDir::Simulated(_) => Ok(u64::MAX),
            StoreDir::Disk(disk) => disk_space::free_bytes(&disk.dir),
        }
    }
}
