//! Disk space that a node sets aside, because freeing space takes some: the store copies what is
//! live before it deletes a file.
//!
//! A leader stops accepting writes early enough, but another program can still fill the disk. The
//! reserve is a preallocated file, which exists only on a disk with little free space and counts as
//! free. It is released as late as possible, since that program may use the released space too.

use std::{fs, io, path::Path};

use kv_process::private;
// `record_if_failed` returns its result unchanged, and notes a disk error for the node's status.
use kv_wal::incidents::record_if_failed;
use rustix::fs::{FallocateFlags, fallocate};

/// Earlier releases accept every name that begins with `store`.
const FILE: &str = "store.reserve";
/// The size of the reserve: the margin that the store's engine leaves free, plus one of its files.
const RESERVE_BYTES: u64 = 64 << 20;
/// The reserve is allocated if less than this is free.
const ALLOCATE_BELOW_BYTES: u64 = 2 << 30;
/// The reserve is released if at least this much is free.
const RELEASE_FROM_BYTES: u64 = 2 * ALLOCATE_BELOW_BYTES;

/// The level of free space on a disk, counting the reserve as free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FreeSpace {
    /// Too little to free space without the reserve.
    Full,
    /// Writes are rejected.
    Low,
    /// Little enough to allocate the reserve.
    Tight,
    /// The reserve is neither allocated nor released.
    Enough,
    /// So much that no reserve is needed.
    Ample,
}

impl FreeSpace {
    /// Classifies `free_bytes`, which includes the reserve. Below `low_bytes`, writes are rejected.
    pub(super) fn from_bytes(free_bytes: u64, low_bytes: u64) -> FreeSpace {
        if free_bytes < 2 * RESERVE_BYTES {
            FreeSpace::Full
        } else if free_bytes < low_bytes {
            FreeSpace::Low
        } else if free_bytes < ALLOCATE_BELOW_BYTES {
            FreeSpace::Tight
        } else if free_bytes < RELEASE_FROM_BYTES {
            FreeSpace::Enough
        } else {
            FreeSpace::Ample
        }
    }
}

/// A change of the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReserveAction {
    Allocate,
    Release,
}

impl ReserveAction {
    /// The action to take, or `None` to leave the reserve as it is. `needs_space` says that the
    /// node is freeing space, or cannot continue without any.
    pub(super) fn decide(
        free_space: FreeSpace,
        reserved_bytes: u64,
        needs_space: bool,
    ) -> Option<ReserveAction> {
        match free_space {
            FreeSpace::Full if reserved_bytes > 0 && needs_space => Some(ReserveAction::Release),
            FreeSpace::Tight if reserved_bytes < RESERVE_BYTES => Some(ReserveAction::Allocate),
            FreeSpace::Ample if reserved_bytes > 0 => Some(ReserveAction::Release),
            _ => None,
        }
    }

    pub(super) fn run(self, data_dir: &Path) -> io::Result<()> {
        let path = &data_dir.join(FILE);
        match self {
            ReserveAction::Allocate => {
                let file = record_if_failed(path, "create", private::create(path))?;
                if let Err(error) = fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES) {
                    fs::remove_file(path)?;
                    return Err(error.into());
                }
                Ok(())
            }
            ReserveAction::Release => match record_if_failed(path, "remove", fs::remove_file(path))
            {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            },
        }
    }
}

/// The size of the reserve; 0 if there is none.
pub(super) fn allocated_bytes(data_dir: &Path) -> u64 {
    let path = data_dir.join(FILE);
    record_if_failed(&path, "examine", path.metadata()).map_or(0, |file| file.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_held_from_when_space_gets_tight_until_it_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        // The disk fills up and empties again. Each row starts with the reserve of the row before.
        for (free_mib, needs_space, reserved_mib) in [
            (3000, false, 0),
            (2000, false, 64),
            (150, true, 64),
            (64, false, 64),
            (64, true, 0),
            (191, false, 0),
            (192, false, 64),
            (3000, false, 64),
            (5000, false, 0),
        ] {
            let low_bytes = 192 << 20;
            let free_space = FreeSpace::from_bytes(free_mib << 20, low_bytes);
            if let Some(action) =
                ReserveAction::decide(free_space, allocated_bytes(dir.path()), needs_space)
            {
                action.run(dir.path()).unwrap();
            }
            assert_eq!(
                allocated_bytes(dir.path()) >> 20,
                reserved_mib,
                "{free_mib} {needs_space}"
            );
        }
    }
}
