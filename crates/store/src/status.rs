//! Questions about a store itself. None of them blocks on the disk.

use crate::{Drive, Store};

impl Store {
    /// The version of the store's format.
    pub fn format(&self) -> u32 {
        self.inner.dir.format().version()
    }

    /// A counter that changes whenever the store has written something, and whether more writes are
    /// queued.
    pub fn write_progress(&self) -> (u64, bool) {
        self.live().queue.write_progress()
    }

    /// Whether all work on the store must happen on the caller's thread, as in a simulation.
    pub fn is_driven_by_caller(&self) -> bool {
        self.inner.options.drive == Drive::Caller
    }
}
