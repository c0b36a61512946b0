//! A simulated process, from the start of its node to its exit.

use std::sync::Arc;

use kv_node::{Env, Node, Running, internals::prepare_rejoin};
use kv_process::words::with_causes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::disks::{DiskPace, bring_into_engine};
use crate::{
    net::{Net, Process},
    verdict::Verdict,
};

/// Parts of the messages of a running node after which the program restarts it instead of exiting.
const RESTARTS_AFTER: [&str; 2] = ["the history of this member has forked", "older copy"];

/// Why a process on a supervised machine has ended by itself.
pub(crate) enum Exit {
    /// The program would start its node again at once.
    Restart(String),
    /// The program would exit with this message.
    Error(String),
}

pub(super) type ExitSlot = Arc<Mutex<Option<Exit>>>;

/// How a process is asked to end.
pub(super) enum How {
    Abruptly,
    Orderly,
}

/// The life of a process.
pub(super) struct Life {
    pub(super) running: Running,
    pub(super) env: Env,
    pub(super) node: Arc<Mutex<Option<Node>>>,
    pub(super) stopped: oneshot::Receiver<How>,
    pub(super) verdict: Arc<Verdict>,
    pub(super) net: Arc<Net>,
    pub(super) disk: Arc<DiskPace>,
    pub(super) process: Process,
    pub(super) exit: Option<ExitSlot>,
}

impl Life {
    pub(super) async fn run(self) {
        let slot = self.exit.clone();
        let exit = Box::pin(self.until_exit()).await;
        if let Some(slot) = slot {
            *slot.lock() = exit;
        }
    }

    /// Returns `None` if the process was stopped or killed.
    async fn until_exit(mut self) -> Option<Exit> {
        let is_supervised = self.exit.is_some();
        let host = self.process.host;
        let started = tokio::select! {
            biased;
            _ = &mut self.stopped => Err(None),
            started = start(&mut self.running, &self.env, is_supervised) => started.map_err(Some),
        };
        let node = match started {
            Ok(node) => node,
            Err(exit) => {
                if !is_supervised && let Some(Exit::Error(why)) = &exit {
                    self.verdict
                        .node_failed(host, &format!("it does not start: {why}"));
                }
                self.net.detach(self.process, true);
                self.running.abandon(None).await;
                return exit;
            }
        };
        *self.node.lock() = Some(node.clone());
        let (how, failure) = tokio::select! {
            biased;
            how = &mut self.stopped => (how, None),
            () = bring_into_engine(node.store().clone(), &self.disk) => (Ok(How::Abruptly), None),
            // The program shuts down in this case as well.
            why = node.failed() => (Ok(How::Orderly), Some(why)),
        };
        if !is_supervised && let Some(why) = &failure {
            self.verdict.node_failed(host, why);
        }
        *self.node.lock() = None;
        match how {
            Ok(How::Orderly) => {
                self.running.stop(&node).await;
                self.net.detach(self.process, true);
            }
            Ok(How::Abruptly) | Err(_) => self.running.abandon(Some(node)).await,
        }
        let why = failure?;
        let restarts = RESTARTS_AFTER.iter().any(|part| why.contains(part));
        Some(if restarts {
            Exit::Restart(why)
        } else {
            Exit::Error(why)
        })
    }
}

/// Starts a node. If that fails and it `may_rejoin`, it decides as the program does whether it
/// gives up its membership.
async fn start(running: &mut Running, env: &Env, may_rejoin: bool) -> Result<Node, Exit> {
    let error = match running.start(env.clone()).await {
        Ok(node) => return Ok(node),
        Err(error) if may_rejoin => error,
        Err(error) => return Err(Exit::Error(with_causes(&error))),
    };
    Err(match prepare_rejoin(running, &error, env).await {
        Ok(true) => Exit::Restart("it joins as a new member".to_owned()),
        Ok(false) => Exit::Error(with_causes(&error)),
        Err(later) => Exit::Error(with_causes(&later)),
    })
}
