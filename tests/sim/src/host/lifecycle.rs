//! A simulated process, from the start of its node to its exit.
//!
//! A machine is *supervised* if it has an `ExitSlot`, through which the simulation reacts to an
//! exit. Otherwise a failure goes to the `Verdict`, which collects the violations of a run.

use std::sync::Arc;

use kv_node::{Env, Node, Running};
use kv_process::words::format_with_causes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::disks::{DiskTiming, drive_store};
use crate::{
    net::{Net, Process},
    verdict::Verdict,
};

/// If a running node fails with a message that contains one of these, the program restarts it
/// instead of exiting. Its log has then diverged from the cluster's, or its disk was rolled back.
const RESTART_REASON_SUBSTRINGS: [&str; 2] =
    ["the history of this member has forked", "older copy"];

/// Why a process on a supervised machine has exited without being stopped or killed.
pub(crate) enum Exit {
    /// The program would start its node again at once.
    Restart(String),
    /// The program would exit with this message.
    Error(String),
}

pub(super) type ExitSlot = Arc<Mutex<Option<Exit>>>;

/// How a process is asked to end.
pub(super) enum StopMode {
    Abrupt,
    Graceful,
}

/// Starts a node, runs it until it is stopped or fails, and reports its exit.
pub(super) struct ProcessLifecycle {
    /// The handle that starts and stops the node. `abandon` ends it at once, as in a crash.
    pub(super) running: Running,
    pub(super) env: Env,
    /// Shared with the machine. Holds the node from its start until it begins to stop.
    pub(super) node: Arc<Mutex<Option<Node>>>,
    pub(super) stop_receiver: oneshot::Receiver<StopMode>,
    pub(super) verdict: Arc<Verdict>,
    pub(super) net: Arc<Net>,
    pub(super) disk: Arc<DiskTiming>,
    pub(super) process: Process,
    pub(super) exit_slot: Option<ExitSlot>,
}

impl ProcessLifecycle {
    pub(super) async fn run(self) {
        let slot = self.exit_slot.clone();
        let exit = Box::pin(self.run_until_exit()).await;
        if let Some(slot) = slot {
            *slot.lock() = exit;
        }
    }

    /// Returns `None` if the process was stopped or killed.
    async fn run_until_exit(mut self) -> Option<Exit> {
        let is_supervised = self.exit_slot.is_some();
        let host = self.process.host;
        // After an exit, the kernel still runs and closes the sockets.
        let closes_connections = true;
        // `Err(None)` means that the process was stopped before its node had started.
        let started = tokio::select! {
            biased;
            _ = &mut self.stop_receiver => Err(None),
            started = start_node(&mut self.running, &self.env, is_supervised) => started.map_err(Some),
        };
        let node = match started {
            Ok(node) => node,
            Err(exit) => {
                if !is_supervised && let Some(Exit::Error(reason)) = &exit {
                    self.verdict
                        .record_node_failure(host, &format!("it does not start: {reason}"));
                }
                self.net.detach(self.process, closes_connections);
                let started_node = None;
                self.running.abandon(started_node).await;
                return exit;
            }
        };

        *self.node.lock() = Some(node.clone());
        let (stop_mode, failure) = tokio::select! {
            biased;
            stop_mode = &mut self.stop_receiver => (stop_mode, None),
            // Does the work of the store's background thread, and never completes.
            () = drive_store(node.store().clone(), &self.disk) => (Ok(StopMode::Abrupt), None),
            // The real program also shuts down gracefully when its node fails.
            reason = node.failed() => (Ok(StopMode::Graceful), Some(reason)),
        };
        if !is_supervised && let Some(reason) = &failure {
            self.verdict.record_node_failure(host, reason);
        }

        *self.node.lock() = None;
        match stop_mode {
            Ok(StopMode::Graceful) => {
                self.running.stop(&node).await;
                self.net.detach(self.process, closes_connections);
            }
            Ok(StopMode::Abrupt) | Err(_) => self.running.abandon(Some(node)).await,
        }

        let reason = failure?;
        let should_restart = RESTART_REASON_SUBSTRINGS
            .iter()
            .any(|part| reason.contains(part));
        Some(if should_restart {
            Exit::Restart(reason)
        } else {
            Exit::Error(reason)
        })
    }
}

/// Starts a node. If that fails and `may_rejoin` is set, `prepare_rejoin` decides, as in the real
/// program, whether the node gives up its membership and restarts as a new member.
async fn start_node(running: &mut Running, env: &Env, may_rejoin: bool) -> Result<Node, Exit> {
    let error = match running.start(env.clone()).await {
        Ok(node) => return Ok(node),
        Err(error) if may_rejoin => error,
        Err(error) => return Err(Exit::Error(format_with_causes(&error))),
    };

    Err(match running.prepare_rejoin(&error, env).await {
        Ok(true) => Exit::Restart("it joins as a new member".to_owned()),
        Ok(false) => Exit::Error(format_with_causes(&error)),
        Err(rejoin_error) => Exit::Error(format_with_causes(&rejoin_error)),
    })
}
