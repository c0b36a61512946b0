//! The threads of a node's runtime, and work that would block them.
//!
//! A runtime with one thread runs such work inline, which makes the simulation possible.

use std::any::Any;

use kv_process::panics::as_here;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::JoinError,
};

/// Number of worker threads for a node's runtime: half of the cores. The log and the store have threads of their own, and
/// more workers only cause more wake-ups. With three nodes on two cores, one worker each serves a third more than two.
pub fn worker_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).max(1)
}

/// Whether this is the only thread of its runtime.
pub(crate) fn is_alone() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `work` that may block this thread, after another thread has taken over its other tasks, such as heartbeats.
/// This costs a thread wake-up, so call work that rarely blocks directly. On a runtime with one thread, as in
/// tests, the other tasks wait.
pub(crate) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_alone() {
        work()
    } else {
        tokio::task::block_in_place(work)
    }
}

/// Runs `work` that may take long on a thread without other tasks. On a runtime with one thread, the other tasks
/// wait, as in [`block_in_place`]: a simulation runs everything on that thread, in a reproducible order.
///
/// # Errors
/// When `work` panics.
pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_alone() {
        return Ok(work());
    }
    // With one type for all work, tokio's code for a task is compiled only once.
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = tokio::task::spawn_blocking(as_here(work)).await?;
    Ok(*result.downcast().expect("the result of `work`"))
}
