//! Disk space that a node sets aside, because freeing space takes some: the store copies what is
//! live before it deletes a file.
//!
//! A leader stops accepting writes early enough, but another program can take the last byte. The
//! reserve is a file without contents. The file exists only on a disk with little free space,
//! counts as free, and is released as late as possible, since that program may take it too.

use std::{fs, io, path::Path};

use kv_process::private;
use kv_wal::internals::incidents::record_if_failed;
use rustix::fs::{FallocateFlags, fallocate};

/// Earlier releases accept every name that begins with `store`.
const FILE: &str = "store.reserve";
/// The size of the reserve: the margin that the store's engine leaves free, plus one of its files.
const RESERVE_BYTES: u64 = 64 << 20;
/// The reserve is taken if less than this is free, and given back at twice as much.
const TIGHT_BYTES: u64 = 2 << 30;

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
        } else if free_bytes < TIGHT_BYTES {
            FreeSpace::Tight
        } else if free_bytes < 2 * TIGHT_BYTES {
            FreeSpace::Enough
        } else {
            FreeSpace::Ample
        }
    }
}

/// A change of the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReserveAction {
    Take,
    Release,
}

impl ReserveAction {
    /// The action to take, or `None` to leave the reserve as it is. `is_needed` says that the node
    /// is freeing space, or cannot continue without any.
    pub(super) fn decide(
        free_space: FreeSpace,
        reserved_bytes: u64,
        is_needed: bool,
    ) -> Option<ReserveAction> {
        match free_space {
            FreeSpace::Full if reserved_bytes > 0 && is_needed => Some(ReserveAction::Release),
            FreeSpace::Tight if reserved_bytes < RESERVE_BYTES => Some(ReserveAction::Take),
            FreeSpace::Ample if reserved_bytes > 0 => Some(ReserveAction::Release),
            _ => None,
        }
    }

    pub(super) fn run(self, data_dir: &Path) -> io::Result<()> {
        let path = &data_dir.join(FILE);
        match self {
            ReserveAction::Take => {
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
        for (free_mib, is_needed, held_mib) in [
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
            let free_space = FreeSpace::from_bytes(free_mib << 20, 192 << 20);
            if let Some(step) =
                ReserveAction::decide(free_space, allocated_bytes(dir.path()), is_needed)
            {
                step.run(dir.path()).unwrap();
            }
            assert_eq!(
                allocated_bytes(dir.path()) >> 20,
                held_mib,
                "{free_mib} {is_needed}"
            );
        }
    }
}
