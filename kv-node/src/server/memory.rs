//! How much memory incomplete requests and unread responses may use.

use std::fs;

use sysinfo::{MemoryRefreshKind, System};

/// Files that contain the memory limit of a container, for cgroups v2 and v1.
const LIMITS: [&str; 2] = [
    "/sys/fs/cgroup/memory.max",
    "/sys/fs/cgroup/memory/memory.limit_in_bytes",
];
/// Clients may use a quarter of the available memory.
const PART: u64 = 4;
/// Clients may always use at least this much.
const BYTES_MIN: u64 = 256 << 20;

/// The limit for all clients together, in bytes.
pub(super) fn for_messages() -> usize {
    let mut system = System::new();
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    let machine = system.total_memory();
    let limits = LIMITS
        .iter()
        .filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok());
    let available = limits.chain([machine]).min().unwrap_or(machine);
    usize::try_from((available / PART).max(BYTES_MIN)).unwrap_or(usize::MAX)
}
