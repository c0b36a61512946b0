//! The threads of a node's runtime, and work that would block them.
//!
//! A runtime with one thread runs such work inline, which makes the simulation possible.

use std::{any::Any, future::poll_fn, pin::Pin};

use futures::future::BoxFuture;
use kv_process::{configured_threads, panics::inherit_panic_handling};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::JoinError,
};
use tokio_util::sync::CancellationToken;

/// Number of worker threads for a node's runtime: half of the cores. The log and the store have
/// threads of their own, and more workers only cause more wake-ups. With three nodes on two cores,
/// one worker each serves a third more than two.
///
/// A number from 1 to 1024 in the variable `TOKIO_WORKER_THREADS` takes precedence. Any other value
/// is ignored.
pub fn worker_threads() -> usize {
    if let Ok(Some(threads)) = configured_threads() {
        return threads;
    }
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).max(1)
}

/// Whether this is the only thread of its runtime.
pub(crate) fn is_single_threaded() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `work` that may block this thread, after another thread has taken over its other tasks,
/// such as heartbeats. This costs a thread wake-up, so call work that rarely blocks directly. On a
/// runtime with one thread, as in tests, the other tasks wait.
pub(crate) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_single_threaded() {
        work()
    } else {
        tokio::task::block_in_place(work)
    }
}

/// Awaits `work`. If it `may_take_long` between two of its waits, it runs in [`block_in_place`].
pub(crate) fn poll_in_place<F: Future>(
    may_take_long: bool,
    mut work: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        if may_take_long {
            block_in_place(|| work.as_mut().poll(context))
        } else {
            work.as_mut().poll(context)
        }
    })
}

/// Like [`block_in_place`], but may also be called on a thread outside the runtime.
pub(crate) fn block_on_any_thread(work: &mut dyn FnMut()) {
    if Handle::try_current().is_ok() {
        block_in_place(work);
    } else {
        work();
    }
}

/// Runs `work` that may take long on a thread without other tasks. On a runtime with one thread,
/// the other tasks wait, as in [`block_in_place`]: a simulation runs everything on that thread, in
/// a reproducible order.
///
/// # Errors
/// When `work` panics.
pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_single_threaded() {
        return Ok(work());
    }

    // With one type for all work, tokio's code for a task is compiled only once.
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    // A panic in `work` ends the process only if one on this thread would.
    let result = tokio::task::spawn_blocking(inherit_panic_handling(work)).await?;
    Ok(*result.downcast().expect("the result of `work`"))
}

/// Runs a task that mixes waiting with long computations on a thread of its own, which uses the
/// timers and sockets of this runtime. Dropping the result ends the task the next time it waits. On
/// a runtime with one thread, it is an ordinary task.
pub(crate) async fn run_on_dedicated_thread(task: BoxFuture<'static, ()>) {
    if is_single_threaded() {
        return task.await;
    }

    let runtime = Handle::current();
    let dropped = CancellationToken::new();
    // A runtime that shuts down drops its tasks, and then waits for this thread.
    let _guard = dropped.clone().drop_guard();
    let until_dropped = async move {
        tokio::select! {
            biased;
            () = dropped.cancelled() => {}
            () = task => {}
        }
    };

    // The only possible error is a panic, which the panic hook has already reported.
    let _ = spawn_blocking(move || runtime.block_on(until_dropped)).await;
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[test]
    fn long_work_between_two_waits_does_not_block_the_worker() {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).build().unwrap();
        let (ping_sender, ping_receiver) = mpsc::channel();

        let work = async move {
            tokio::task::yield_now().await;
            tokio::spawn(async move { ping_sender.send(()) });
            // Blocks until the only worker has run the other task.
            ping_receiver.recv_timeout(Duration::from_secs(60))
        };
        let task = runtime.spawn(async { poll_in_place(true, std::pin::pin!(work)).await });
        assert_eq!(runtime.block_on(task).unwrap(), Ok(()));
    }

    #[test]
    fn dedicated_thread_blocks_neither_the_worker_nor_shutdown() {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).build().unwrap();
        let (ping_sender, ping_receiver) = mpsc::channel();
        let (result_sender, result_receiver) = mpsc::channel();

        runtime.spawn(run_on_dedicated_thread(Box::pin(async move {
            tokio::spawn(async move { ping_sender.send(()) });
            // Blocks until the only worker has run the other task.
            result_sender
                .send(ping_receiver.recv_timeout(Duration::from_secs(60)))
                .unwrap();
            std::future::pending::<()>().await;
        })));
        assert_eq!(result_receiver.recv(), Ok(Ok(())));

        drop(runtime);
        assert_eq!(
            result_receiver.try_recv(),
            Err(mpsc::TryRecvError::Disconnected)
        );
    }
}
