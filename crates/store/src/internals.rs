//! Internal API for the other crates of Quorate. It can change in any release.
//!
//! `erase` removes compacted values from all files of a store. A *block* is a group of records
//! under one key of the storage engine.

use std::path::Path;

use bytes::Bytes;
use kv_core::internals::LogCommand;

pub use crate::apply::LogEntry;
pub use crate::disk_space::free_bytes;
pub use crate::erase::{EraseStep, erase, erase_step, reclaim_disk_space};
pub use crate::times::{AmbiguousTime, TimeResolver};
use crate::{
    Applied, Drive, OpenError, Options, Store, StoreFault, apply::commands, directory::StoreDir,
    sim::SimDir,
};

/// Extracts the readable data from a damaged store.
pub mod salvage {
    // A `Candidate` is a state of a damaged store from which a `Salvage` can start.
    pub use crate::salvage::{Candidate, CandidateSearch, LossReport, Salvage, SalvageError};
}

/// Like [`Store::open`]. If there is no store yet, it is created with the on-disk format version
/// `new_format`, which must be at least 3.
pub fn open(dir: &Path, options: Options, new_format: u32) -> Result<Store, OpenError> {
    Store::open_dir(
        StoreDir::open(dir, options.sled.clone(), new_format)?,
        options,
        dir,
    )
}

/// Keeps compacted revisions readable for the archive.
pub mod retained {
    pub use crate::retained::*;
}

/// Recognizes the revisions that a restore has skipped.
pub mod skipped {
    pub use crate::skipped::*;
}

/// Repairs a damaged store.
pub mod repair {
    pub use crate::repair::*;
}

/// Like [`open`], but a store that is too damaged to load opens empty instead of failing.
/// [`repair::load_error`] then returns the reason.
pub fn open_for_repair(dir: &Path, options: Options, new_format: u32) -> Result<Store, OpenError> {
    crate::repair::open(
        StoreDir::open(dir, options.sled.clone(), new_format)?,
        options,
        dir,
    )
}

/// Flips a bit in an intact block of a simulated directory. `choice` selects the block, and may be
/// any number. Returns false if there is no intact block.
pub fn damage_simulated_block(dir: &SimDir, choice: usize) -> bool {
    let blocks = dir.intact_block_keys();
    if blocks.is_empty() {
        return false;
    }

    dir.flip_bit(&blocks[choice % blocks.len()]);
    true
}

/// Whether a simulated directory has a damaged block.
pub fn has_simulated_damage(dir: &SimDir) -> bool {
    !dir.damaged_block_keys().is_empty()
}

/// Like [`open_for_repair`], in a simulated directory.
pub fn open_simulated(dir: &SimDir, options: Options, new_format: u32) -> Result<Store, OpenError> {
    dir.set_initial_format(new_format);
    crate::repair::open(
        StoreDir::Simulated(dir.mount()),
        options,
        Path::new("simulated"),
    )
}

/// The version of a store's format. Never blocks on the disk.
pub fn format(store: &Store) -> u32 {
    store.inner.dir.format().version()
}

/// A counter that changes whenever the store has written something, and whether more writes are
/// queued. Never blocks on the disk.
pub fn write_progress(store: &Store) -> (u64, bool) {
    store.live().queue.write_progress()
}

/// Whether all work on a store must happen on the caller's thread, as in a simulation.
pub fn is_driven_by_caller(store: &Store) -> bool {
    store.inner.options.drive == Drive::Caller
}

/// Like [`Store::apply`], but also accepts the internal commands that the public `Command` type
/// lacks. `raft` is Raft's encoded state after these entries.
pub fn apply(store: &Store, entries: &[LogEntry<'_>], raft: Bytes) -> Result<Applied, StoreFault> {
    store.apply_entries(entries, raft)
}

/// Whether [`apply`] may take long for these entries, and so must not run on an async worker
/// thread. See [`Store::apply_may_block`].
pub fn apply_may_block(store: &Store, entries: &[LogEntry<'_>]) -> bool {
    // `commands` yields only the public `Command`s of the entries, so it omits `CopyLarge`. That
    // carries a large revision that a standby replicates from its primary, and always takes long.
    let has_large_copy = entries
        .iter()
        .any(|(_, command)| matches!(command, Some(LogCommand::CopyLarge { .. })));
    has_large_copy || store.may_block(commands(entries))
}
