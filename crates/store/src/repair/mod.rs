//! Repairs the damaged pieces of a store while it serves. The caller brings the records that only other members have.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | what a node asks of a store |
//! | `blocks` | writes a block again, with exactly the records that the index has for it |
//! | `others` | everything else, which is in memory or dispensable |
//! | `unloaded` | a store whose damage hides which keys it has |

mod blocks;
mod others;
#[cfg(test)]
mod tests;
mod unloaded;

use bytes::Bytes;
use kv_core::{Command, Revision};

pub(crate) use self::unloaded::open;
pub use self::unloaded::{Loading, keep_replaced, load, unloaded, was_distrusted};
use crate::{
    Store, StoreFault,
    compression::Dictionaries,
    prefetch::{check_readable, planned_up_to},
};
pub use crate::{
    copies::{Copies, Page},
    scrub::{search, wants_search},
    upkeep::save_index_if_cheap,
    walk::Span,
};

/// The result of a [`step`].
#[derive(Debug, Default)]
pub struct Progress {
    /// The number of pieces that were written again or dropped.
    pub repaired: usize,
    /// Ascending spans with the records that are still missing.
    pub wanted: Vec<Span>,
    /// Some of their keys, unless all are garbage, which the sweep will take care of.
    pub keys: Vec<Bytes>,
    /// Where the blocks begin that the step has left for another one.
    pub next: Option<Revision>,
}

/// Repairs what it can with these copies: a limited number of blocks from a revision on, and all other pieces. Pieces that read well
/// again are forgotten. If a block stays damaged, the saved index is made to cover it, so that the store can still be opened.
///
/// # Errors
/// If the store cannot write.
pub fn step(store: &Store, from: Revision, copies: &Copies) -> Result<Progress, StoreFault> {
    let live = store.live();
    let mut progress = Progress::default();
    others::repair(store, &live, &mut progress)?;
    blocks::repair(&live, from, copies, store.format_is_current(), &mut progress)?;
    if progress.repaired > 0 {
        live.sync_engine()?;
    }
    Ok(progress)
}

/// The number of pieces that are known to be damaged. Never blocks on the disk.
pub fn pieces(store: &Store) -> usize {
    store.live().findings.lock().count()
}

/// The last error of the disk from which the engine has recovered by itself, once. Never blocks on the disk.
pub fn take_absorbed_error(store: &Store) -> Option<String> {
    let error = store.live().engine.take_absorbed_error()?;
    Some(format!("the index of the store: {error}"))
}

/// A log index that the store is known to have applied, even if it is [`unloaded()`].
pub fn reached_index(store: &Store) -> u64 {
    let durable = store.inner.home.current().durable_index;
    store.live().applied_index().max(durable)
}

/// The first page of the records in ascending spans, for another member. Also works on a store that is [`unloaded()`].
///
/// # Errors
/// If nothing can be read. Damaged blocks are left out.
pub fn lend(store: &Store, spans: &[Span], with_values: bool) -> Result<Page, StoreFault> {
    if unloaded(store).is_some() {
        return unloaded::inspect(store, |engine| {
            Page::read(engine, &Dictionaries::load(engine)?, spans, with_values)
        });
    }
    let live = store.live();
    Page::read(&*live.engine, &live.dictionaries, spans, with_values)
}

/// Where the values are that a command would read if it were applied now. Never blocks on the disk.
pub fn needed_by(store: &Store, command: &Command) -> Vec<Revision> {
    store.with_state(|state| planned_up_to(state, [command].into_iter(), usize::MAX))
}

/// Reads the values of [`needed_by`] into the cache.
///
/// # Errors
/// If one is damaged.
pub fn check(store: &Store, needed: &[Revision]) -> Result<(), StoreFault> {
    check_readable(&store.live(), needed)
}
