//! Spawns the named background tasks of a node, and logs those that end early.
//!
//! Every task is dropped just before Raft shuts down, and `Running::stop` waits for that. A task
//! that ends early is not restarted. Panics are reported by the panic hook instead.

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use crate::{consensus::raft::closing, node::Node, runtime::blocking::run_on_dedicated_thread};

/// How long a task is meant to run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskLifetime {
    UntilShutdown,
    Finite,
}

/// Spawns a task that is meant to run until the node stops.
pub(super) fn spawn(
    node: &Node,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let task = wrap_in_supervisor(node, name, TaskLifetime::UntilShutdown, Box::pin(task));
    node.inner.background.spawn(task);
}

/// Spawns a task that may finish while the node runs.
pub(super) fn spawn_finite(
    node: &Node,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let task = wrap_in_supervisor(node, name, TaskLifetime::Finite, Box::pin(task));
    node.inner.background.spawn(task);
}

/// Like [`spawn`], for a CPU-bound task that would delay requests on a worker thread.
pub(super) fn spawn_on_own_thread(
    node: &Node,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let task = wrap_in_supervisor(node, name, TaskLifetime::UntilShutdown, Box::pin(task));
    node.inner.background.spawn(run_on_dedicated_thread(task));
}

/// Takes a boxed task, so that tokio's code for a task is compiled once and not for each caller.
fn wrap_in_supervisor(
    node: &Node,
    name: &'static str,
    lifetime: TaskLifetime,
    task: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let shutdown = closing::shutdown_token(&node.inner.raft);
    let node = node.clone();
    Box::pin(supervise(name, task, shutdown, move || {
        lifetime == TaskLifetime::Finite || is_stopping_or_failed(&node)
    }))
}

/// Whether the node is in a state in which tasks are expected to end. The causes are logged
/// elsewhere.
fn is_stopping_or_failed(node: &Node) -> bool {
    let metrics = node.inner.raft.metrics();
    let has_raft_stopped = metrics.borrow_watched().running_state.is_err();
    has_raft_stopped
        // The node has begun to stop. This is not the token that is cancelled at Raft's shutdown.
        || node.shutdown_token().is_cancelled()
        || node.inner.restart_reason.get().is_some()
        // The store cannot write, because its disk is full or has failed.
        || node.store().trouble().is_some()
}

/// Runs `task` until `shutdown` is cancelled. Warns if the task returns first, unless `may_end` is
/// true at that time.
async fn supervise(
    name: &'static str,
    task: BoxFuture<'static, ()>,
    shutdown: CancellationToken,
    may_end: impl FnOnce() -> bool,
) {
    tracing::trace!(task = name, "starting a background task");
    tokio::select! {
        biased;
        () = shutdown.cancelled() => return,
        () = task => {}
    }

    if !may_end() {
        tracing::warn!(
            task = name,
            "a background task ended early: restart this node"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fmt::Debug,
        future::{pending, ready},
        sync::Arc,
    };

    use futures::FutureExt;
    use parking_lot::Mutex;
    use tracing::{Event, Level, Metadata, Subscriber, field::Field, span};

    use super::*;

    /// Collects the field `task` of warnings.
    #[derive(Clone, Default)]
    struct WarningCollector(Arc<Mutex<Vec<String>>>);

    impl Subscriber for WarningCollector {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() == Level::WARN
        }

        fn event(&self, event: &Event<'_>) {
            event.record(&mut |field: &Field, value: &dyn Debug| {
                if field.name() == "task" {
                    self.0.lock().push(format!("{value:?}"));
                }
            });
        }

        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }

        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    #[tokio::test]
    async fn only_a_task_that_ends_early_is_logged() {
        let warnings = WarningCollector::default();
        let _guard = tracing::subscriber::set_default(warnings.clone());
        let shutdown = CancellationToken::new();
        let may_end = || true;
        let must_not_end = || false;
        supervise("early", ready(()).boxed(), shutdown.clone(), must_not_end).await;
        supervise("finite", ready(()).boxed(), shutdown.clone(), may_end).await;

        let mut running =
            supervise("running", pending().boxed(), shutdown.clone(), must_not_end).boxed();
        assert!(running.as_mut().now_or_never().is_none());
        shutdown.cancel();
        running.await;
        supervise(
            "ends at shutdown",
            ready(()).boxed(),
            shutdown,
            must_not_end,
        )
        .await;

        assert_eq!(*warnings.0.lock(), ["\"early\""]);
    }
}
