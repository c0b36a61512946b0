//! A panic ends the process, in any thread or task.
//!
//! Otherwise a task that panics would just disappear while everything else continues: leases would
//! never expire, or a follower would receive no more entries. A process that exits is restarted,
//! and loses nothing that was acknowledged.
//!
//! There are exceptions, which are *contained*: calls whose caller handles the panic, and work for
//! a single client. A request that triggers a bug must not stop one server after another.

use std::{panic, process, thread};

/// The exit code after a panic. It is the same as after a panic in the main thread.
const EXIT_CODE: i32 = 101;
/// A thread of sled that moves records within their file. No other thread waits for it. If it
/// panics because of damaged data, the damage is found again when the store is opened or the record
/// is read, where panics are contained.
const SLED_FLUSHER_THREAD: &str = "log flusher";

tokio::task_local! {
    static IS_CONTAINED: bool;
}

/// Makes every panic that is not contained end this process.
pub fn end_the_process() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        previous_hook(panic);
        if !is_contained() && thread::current().name() != Some(SLED_FLUSHER_THREAD) {
            let description = panic.to_string().replace('\n', " ");
            tracing::error!("exiting because this process {description}");
            process::exit(EXIT_CODE);
        }
    }));
}

fn is_contained() -> bool {
    IS_CONTAINED.try_get().unwrap_or(false)
}

/// Runs `work`. If it panics, the panic unwinds to the caller instead of ending the process.
pub fn contain<T>(work: impl FnOnce() -> T) -> T {
    IS_CONTAINED.sync_scope(true, work)
}

/// Like [`contain`], for a task.
pub fn contain_panics<F: Future>(task: F) -> impl Future<Output = F::Output> {
    IS_CONTAINED.scope(true, task)
}

/// Wraps `work` so that a panic in it is handled on another thread as it would be here: it is
/// contained only if panics of the calling thread or task are.
pub fn inherit_panic_handling<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let is_contained = is_contained();
    move || IS_CONTAINED.sync_scope(is_contained, work)
}
