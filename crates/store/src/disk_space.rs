//! The free space of a file system.

use std::{io, path::Path};

/// The number of bytes that this process can still write in a directory. It is `u64::MAX` if the
/// file system reports no size, as ramfs and some FUSE servers do.
///
/// # Errors
/// If `statvfs` fails.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stats = rustix::fs::statvfs(dir)?;
    Ok(match stats.f_blocks {
        0 => u64::MAX,
        _ => stats.f_bavail.saturating_mul(stats.f_frsize),
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(free_bytes(Path::new("/proc")).unwrap(), u64::MAX);
    }
}
