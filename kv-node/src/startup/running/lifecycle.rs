//! Runs a node until it is asked to stop, and starts it again after the faults that a restart
//! repairs.

use std::time::Duration;

use futures::future::BoxFuture;
use kv_process::{stop::Deadline, words::format_with_causes};
use kv_store::{EngineError, StoreFault};
use openraft::{async_runtime::watch::WatchReceiver, errors::Fatal};
use tokio::time::Instant;

use super::{REPAIR_INTERVAL_MIN, RunError, Running, service_manager};
use crate::{
    cli::settings::Settings,
    data_dir::storage::SALVAGE_HINT,
    node::{Node, env::Env},
    runtime::blocking::block_in_place,
};

/// Runs a node in this environment until `shutdown` resolves or it must stop. Unlike
/// [`run`](crate::run), it does not set up the process.
///
/// # Errors
/// When it cannot start, or its log or store failed.
pub async fn run_node(
    settings: Settings,
    env: Env,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    boxed_run(settings, env, Box::pin(shutdown)).await
}

/// A future is compiled in the crate that polls it. Without the box, each program would compile the
/// node again.
fn boxed_run(
    settings: Settings,
    env: Env,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), RunError>> {
    Box::pin(run_with_restarts(settings, env, shutdown))
}

async fn run_with_restarts(
    settings: Settings,
    env: Env,
    mut shutdown: BoxFuture<'_, ()>,
) -> Result<(), RunError> {
    kv_wal::set_blocking_hook(crate::runtime::blocking::block_on_any_thread);

    let mut is_restart = false;
    let mut last_repair_at: Option<Instant> = None;
    loop {
        match Box::pin(run_once(settings.clone(), env.clone(), &mut shutdown)).await {
            Ok(StopReason::ShutdownRequested) => return Ok(()),
            Ok(StopReason::RestartNeeded(reason)) => {
                tracing::warn!("restarting from the data directory: {reason}");
                is_restart = true;
            }
            Ok(StopReason::StoreDamaged(fault)) => {
                // Repeated damage ends the process, so that restarts do not hide a failing disk.
                if last_repair_at.is_some_and(|at| at.elapsed() < REPAIR_INTERVAL_MIN) {
                    // The hint points to `quorate salvage`, which saves what is still readable.
                    return Err(RunError::Failed(format!("{fault}. {SALVAGE_HINT}")));
                }
                tracing::error!(
                    "restarting to verify the store, and to repair it if necessary: {fault}"
                );
                is_restart = true;
                last_repair_at = Some(Instant::now());
            }
            // During an automatic restart, the node waits for space. At the first start of the
            // process, a full disk is an error like any other.
            Err(error) if is_restart && error.is_disk_full() => {
                tracing::warn!("waiting for disk space: {}", format_with_causes(&error));
                service_manager::ping_watchdog();
                tokio::select! {
                    () = tokio::time::sleep(DISK_FULL_RETRY_INTERVAL) => {}
                    () = shutdown.as_mut() => return Ok(()),
                }
            }
            Err(error) => return Err(error),
        }
    }
}

/// Time limit for stopping, even if something hangs. It is shorter than the timeouts after which
/// systemd and Docker, as configured, kill the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// How often a node whose disk was full tries to start again.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a node stopped without an error.
enum StopReason {
    ShutdownRequested,
    /// The node starts again for this reason, for example to reopen its store, or to join as a new
    /// member.
    RestartNeeded(String),
    /// The next start verifies the whole store.
    StoreDamaged(StoreFault),
}

async fn run_once(
    settings: Settings,
    env: Env,
    shutdown: &mut BoxFuture<'_, ()>,
) -> Result<StopReason, RunError> {
    Box::pin(start_and_run(Running::open(settings).await?, env, shutdown)).await
}

async fn start_and_run(
    mut running: Running,
    env: Env,
    shutdown: &mut BoxFuture<'_, ()>,
) -> Result<StopReason, RunError> {
    let start_result = tokio::select! {
        start_result = running.start(env.clone()) => Some(start_result),
        () = shutdown.as_mut() => None,
    };
    let outcome = match start_result {
        Some(Ok(node)) => return run_until_stopped(running, node, env, shutdown).await,
        Some(Err(error)) => handle_start_error(&running, error, &env).await,
        None => Ok(StopReason::ShutdownRequested),
    };

    running.close_ports().await;
    // The task of a request can outlive its connection, and would keep the directory locked until
    // it ends.
    block_in_place(|| running.local_node.lock().unlock_dir());
    outcome
}

/// Turns a failed start into a restart if the node can join its cluster as a new member. Otherwise
/// returns the error, and saves that of a failing disk for later status reports.
async fn handle_start_error(
    running: &Running,
    error: RunError,
    env: &Env,
) -> Result<StopReason, RunError> {
    if !error.requires_member_replacement() {
        if error.is_disk_failure() {
            block_in_place(|| {
                running
                    .last_error
                    .save(format_with_causes(&error), (env.unix_time)())
            });
        }
        return Err(error);
    }

    let should_rejoin = running.give_up_membership(env).await?;
    let reason = "the data directory is an older copy or its log is damaged, so this node joins as a new member";
    if should_rejoin {
        Ok(StopReason::RestartNeeded(reason.to_owned()))
    } else {
        Err(error)
    }
}

async fn run_until_stopped(
    running: Running,
    node: Node,
    env: Env,
    shutdown: &mut BoxFuture<'_, ()>,
) -> Result<StopReason, RunError> {
    // `failed` resolves when the node cannot continue. It runs in a separate task, so that its
    // regular checks do not wake this thread.
    let watched_node = node.clone();
    let failure_task = tokio::spawn(async move { watched_node.failed().await });
    // Why the node cannot continue; `None` if it was asked to shut down.
    let failure = tokio::select! {
        () = shutdown.as_mut() => None,
        failure = failure_task => Some(failure?),
    };

    // Ends the process unless it is dropped in time.
    let exit_watchdog = Deadline::new(STOP_TIMEOUT);
    if failure.is_none() && running.settings.leave_on_terminate {
        running.leave(&node).await;
    }

    let store_fault = node.store().trouble();
    let damage = match &store_fault {
        Some(fault @ StoreFault::Damaged(_)) if failure.is_some() => Some(fault.clone()),
        _ => None,
    };
    let wants_restart = node.inner.restart_reason.get().is_some();
    if failure.is_some()
        && let Some(error) = disk_error(&node)
    {
        block_in_place(|| running.last_error.save(error, (env.unix_time)()));
    }
    if damage.is_some() {
        // Makes the next start verify the whole store.
        block_in_place(|| node.store().distrust());
    }
    // Whether the data directory has turned out to be an older copy.
    let is_rolled_back = running.local_node.lock().identity().rolled_back;
    let needs_other_directory = uses_subdir_of_removed_member(&running, &node);

    running.stop(&node).await;
    // Dropping the last reference closes the store. This can hang as well, so the watchdog is
    // dropped last.
    drop(node);
    drop(exit_watchdog);

    if let Some(fault) = damage {
        return Ok(StopReason::StoreDamaged(fault));
    }
    match (failure, store_fault) {
        (None, _) => Ok(StopReason::ShutdownRequested),
        (Some(reason), _) if wants_restart => Ok(StopReason::RestartNeeded(reason)),
        (Some(_), _) if is_rolled_back => {
            Ok(StopReason::RestartNeeded("it is an older copy".to_owned()))
        }
        (Some(_), _) if needs_other_directory => Ok(StopReason::RestartNeeded(
            "this subdirectory belongs to a member that was removed while it was down".to_owned(),
        )),
        // The disk became full during a write, so the store accepts no more until it is reopened.
        (Some(_), Some(fault @ StoreFault::Engine(EngineError::SpaceRanOut(_)))) => {
            Ok(StopReason::RestartNeeded(fault.to_string()))
        }
        (Some(failure), _) => Err(RunError::Failed(failure)),
    }
}

/// Whether this node has acquired, in a data directory that several nodes share, the subdirectory
/// of a member that was removed while it was down. The next start acquires another one, or joins as
/// a new member. A node that is removed after it has begun to serve clients exits instead.
fn uses_subdir_of_removed_member(running: &Running, node: &Node) -> bool {
    let uses_discovery = running.settings.bootstrap.uses_discovery();
    let has_served = node.is_serving();
    running.settings.shares_data_dir
        && uses_discovery
        && !has_served
        && running.local_node.lock().identity().removed
}

/// The error of the store, the log or Raft's storage that has stopped a node. `None` for a store
/// whose disk is full, which is reported separately.
fn disk_error(node: &Node) -> Option<String> {
    let store_fault = node.store().trouble();
    match store_fault {
        Some(StoreFault::NoSpace { .. } | StoreFault::Engine(EngineError::SpaceRanOut(_))) => None,
        Some(fault) => Some(fault.to_string()),
        None => node.wal().stats().failed.or_else(|| {
            let metrics = node.inner.raft.metrics();
            match &metrics.borrow_watched().running_state {
                Err(Fatal::StorageError(error)) => Some(error.to_string()),
                _ => None,
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;
    use crate::{cli::Args, data_dir::identity::DataDir};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shutdown_during_the_start_unlocks_the_directory_although_a_request_is_in_progress() {
        let dir = tempfile::tempdir().unwrap();
        // The node waits for two more members, so it never finishes its start.
        let flags = [
            "node",
            "--bootstrap-expect",
            "3",
            "--join",
            "127.0.0.1:1",
            "--data-dir",
        ];
        let args = flags.into_iter().chain(dir.path().to_str());
        let matches = Args::augment_args(clap::Command::new("node")).get_matches_from(args);
        let settings = Args::from_arg_matches(&matches)
            .unwrap()
            .into_settings()
            .unwrap();
        let running = Running::without_ports(settings, DataDir::open(dir.path()).unwrap()).unwrap();
        let _held_by_a_request = running.control.clone();

        let mut shutdown: BoxFuture<'_, ()> = Box::pin(async {});
        let outcome = Box::pin(start_and_run(running, Env::real(), &mut shutdown)).await;

        assert!(matches!(outcome, Ok(StopReason::ShutdownRequested)));
        DataDir::open(dir.path()).unwrap();
    }
}
