//! A hook that lets the async runtime move other tasks off a thread before a read blocks on the
//! disk, or on a long write to the store.
//!
//! Calling the hook for every read would cost a thread wake-up each time, so a read first tries the
//! page cache.

use std::fs::File;
use std::sync::OnceLock;

/// A function that must call the closure that it is given. The closure may block for a long time.
pub type BlockingHook = fn(&mut dyn FnMut());

static BLOCKING_HOOK: OnceLock<BlockingHook> = OnceLock::new();

/// Installs the hook through which reads of real files run if they may block. Later calls have no
/// effect.
pub fn set_blocking_hook(hook: BlockingHook) {
    BLOCKING_HOOK.get_or_init(|| hook);
}

/// Runs `work`, which may block for long, through the hook if one is installed.
pub fn run_blocking<T>(mut work: impl FnMut() -> T) -> T {
    let Some(wait) = BLOCKING_HOOK.get() else {
        return work();
    };
    let mut result = None;
    wait(&mut || result = Some(work()));
    result.expect("`wait` calls its argument")
}

/// Fills `buffer` from the page cache without blocking. Returns `false` if any part is not cached,
/// or if the file system does not support such reads.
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

    thread_local!(static HOOK_CALLS: Cell<u32> = const { Cell::new(0) });

    #[test]
    fn uncached_read_calls_the_blocking_hook() {
        set_blocking_hook(|work| {
            HOOK_CALLS.set(HOOK_CALLS.get() + 1);
            work();
        });
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk::new(dir.path()).unwrap().create("values").unwrap();
        let bytes = b"0123456".repeat(4 << 20);
        file.write_all_at(&bytes, 0).unwrap();
        file.sync_data().unwrap();

        // `evict_from(0)` drops the whole file from the page cache. But `read_cached` starts
        // readahead, and may find all pages cached again if the disk is quick or this thread is
        // preempted. So the test tries several times.
        let has_missed_cache = (0..100).any(|_| {
            file.evict_from(0);
            let (length, offset) = (bytes.len() - 3, 3);
            assert!(file.read_vec_at(length, offset).unwrap() == bytes[3..]);
            HOOK_CALLS.get() > 0
        });

        assert!(has_missed_cache, "no read was announced");
        assert_eq!(HOOK_CALLS.get(), 1);

        // A cached read returns the right bytes, and one that passes the end of the file fails.
        let (length, offset) = (4, 8);
        assert_eq!(file.read_vec_at(length, offset).unwrap(), b"1234");
        assert!(file.read_vec_at(length, bytes.len() as u64 - 3).is_err());
    }
}
