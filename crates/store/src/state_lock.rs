//! The lock around the state in memory.
//!
//! Async tasks read the state directly, because it is normally locked for microseconds. But one
//! entry with 100,000 writes locks it for about a second. A worker thread that waited so long would
//! send no heartbeats, and its node would lose the leadership in the middle of that write.

use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// How long a reader keeps its thread. Ordinary batches are applied within this time, and so cost
/// no thread wake-up.
const SHORT_WAIT: Duration = Duration::from_millis(10);

/// A lock whose readers let another thread take over their runtime's tasks before a long wait.
#[derive(Debug)]
pub(crate) struct StateLock<T>(RwLock<T>);

impl<T> StateLock<T> {
    pub(crate) fn new(state: T) -> StateLock<T> {
        StateLock(RwLock::new(state))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        let guard = self.0.try_read_for(SHORT_WAIT);
        guard.unwrap_or_else(|| kv_wal::run_blocking(|| self.0.read()))
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write()
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, sync::mpsc, thread};

    use super::*;

    /// Only a failing test waits this long.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    thread_local!(static ANNOUNCEMENT: Cell<Option<mpsc::Sender<()>>> = const { Cell::new(None) });

    #[test]
    fn a_reader_announces_a_long_wait_before_it_blocks() {
        kv_wal::set_blocking_hook(|work| {
            if let Some(announcement) = ANNOUNCEMENT.take() {
                announcement.send(()).unwrap();
            }
            work();
        });
        let lock = StateLock::new(1);
        let (announcement, announced) = mpsc::channel();

        thread::scope(|scope| {
            let mut state = lock.write();
            let reader = scope.spawn(|| {
                ANNOUNCEMENT.set(Some(announcement));
                *lock.read()
            });

            announced.recv_timeout(TEST_TIMEOUT).unwrap();
            *state = 2;
            drop(state);
            assert_eq!(reader.join().unwrap(), 2);
        });
    }
}
