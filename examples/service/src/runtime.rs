//! The runtime of a program.

use anyhow::Context;

/// Runs a program to its end. Unlike `#[tokio::main]`, this does not panic if
/// `TOKIO_WORKER_THREADS` is invalid.
///
/// # Errors
/// The program's error, or why the runtime cannot be started.
pub fn block_on(program: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let worker_threads = None; // As many as the variable says, or else one per core.
    let runtime = kv_process::runtime(worker_threads);
    runtime
        .context("cannot start the runtime")?
        .block_on(program)
}
