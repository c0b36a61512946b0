//! For the other crates of Quorate. It changes without notice.

use std::path::Path;

use bytes::Bytes;

pub use crate::apply::LogEntry;
use crate::{
    Applied, Drive, OpenError, Options, Store, StoreFault, apply::commands, home::Home, sim::SimDir,
};

/// Like [`Store::open`]. If there is no store yet, it is created in `new_format`, which is 3 or later.
pub fn open(dir: &Path, options: Options, new_format: u32) -> Result<Store, OpenError> {
    Store::open_in(Home::open(dir, options.sled.clone(), new_format)?, options, dir)
}

/// Like [`open`], in a simulated directory.
pub fn open_simulated(dir: &SimDir, options: Options, new_format: u32) -> Result<Store, OpenError> {
    dir.create_in(new_format);
    Store::open_simulated(dir, options)
}

/// The version of a store's format. Never blocks on the disk.
pub fn format(store: &Store) -> u32 {
    store.inner.home.format().version()
}

/// Whether all work on a store must happen on the caller's thread, as in a simulation.
pub fn is_driven_by_caller(store: &Store) -> bool {
    store.inner.options.drive == Drive::Caller
}

/// [`Store::apply`] for every kind of command.
pub fn apply(store: &Store, entries: &[LogEntry<'_>], raft: Bytes) -> Result<Applied, StoreFault> {
    store.apply_entries(entries, raft)
}

/// [`Store::apply_may_block`] for every kind of command.
pub fn apply_may_block(store: &Store, entries: &[LogEntry<'_>]) -> bool {
    store.may_block(commands(entries))
}
