//! A hook that lets the async runtime move other tasks off a thread before a read blocks on the
//! disk.
//!
//! Calling the hook for every read would cost a thread wake-up each time, so a read first tries the
//! page cache.

use std::fs::File;
use std::sync::OnceLock;

/// Calls its argument, which may block for a long time.
pub type BlockingHook = fn(&mut dyn FnMut());

static BLOCKING_HOOK: OnceLock<BlockingHook> = OnceLock::new();

/// From now on, reads of real files that may have to wait go through `wait`. Only the first call
/// counts.
pub fn set_blocking_hook(wait: BlockingHook) {
    BLOCKING_HOOK.get_or_init(|| wait);
}

/// Calls `work`, which may wait for the disk.
pub(crate) fn run_blocking<T>(mut work: impl FnMut() -> T) -> T {
    let Some(wait) = BLOCKING_HOOK.get() else {
        return work();
    };
    let mut result = None;
    wait(&mut || result = Some(work()));
    result.expect("`wait` calls its argument")
}

/// Fills `buffer` from the kernel's cache. Returns `false` if that lacks a part, and on file
/// systems that cannot tell.
#[cfg(target_os = "linux")]
pub(crate) fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    use rustix::io::{IoSliceMut, ReadWriteFlags, preadv2};
    let bytes = buffer.len();
    preadv2(
        file,
        &mut [IoSliceMut::new(buffer)],
        offset,
        ReadWriteFlags::NOWAIT,
    ) == Ok(bytes)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn read_cached(_: &File, _: &mut [u8], _: u64) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::{Disk, RealDisk};

    thread_local!(static WAITS: Cell<u32> = const { Cell::new(0) });

    #[test]
    fn uncached_read_calls_the_blocking_hook() {
        set_blocking_hook(|work| {
            WAITS.set(WAITS.get() + 1);
            work();
        });
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk::new(dir.path()).unwrap().create("values").unwrap();
        let bytes = b"0123456".repeat(4 << 20);
        file.write_all_at(&bytes, 0).unwrap();
        file.sync_data().unwrap();

        // Asking the cache starts readahead. If the disk is quick, or this thread is preempted,
        // that read finds all pages cached. So the test tries several times.
        let has_missed_cache = (0..100).any(|_| {
            file.evict_from(0);
            assert!(file.read_vec_at(bytes.len() - 3, 3).unwrap() == bytes[3..]);
            WAITS.get() > 0
        });

        assert!(has_missed_cache, "no read was announced");
        assert_eq!(WAITS.get(), 1);
        assert_eq!(file.read_vec_at(4, 8).unwrap(), b"1234");
        assert!(file.read_vec_at(4, bytes.len() as u64 - 3).is_err());
    }
}
