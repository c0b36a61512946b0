//! Waits for changes of the vote, the leader, the members, or this node's role.
//!
//! openraft's server metrics also contain the time of the last message from the leader. On a
//! follower, each request would therefore wake all tasks that watch them. With [`RoleWatcher`], it
//! wakes only `notify_role_changes`, which wakes the other tasks if another field has changed.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use openraft::{
    alias::WatchReceiverOf, async_runtime::watch::WatchReceiver, metrics::RaftServerMetrics,
};
use tokio::sync::watch::{self, error::RecvError};

use super::Raft;
use crate::format::types::TypeConfig;

type Metrics = RaftServerMetrics<TypeConfig>;

/// A receiver of one node's server metrics that ignores changes of the leader's contact time.
#[derive(Clone)]
pub(crate) struct RoleWatcher {
    metrics: WatchReceiverOf<TypeConfig, Metrics>,
    changes: watch::Receiver<()>,
}

/// Stored as an extension of the `Raft` handle, so that all watchers of a node share one
/// `notify_role_changes` task.
#[derive(Clone, Default)]
struct SharedChangeReceiver(Arc<OnceLock<watch::Receiver<()>>>);

impl RoleWatcher {
    /// Must be called inside a tokio runtime. The first report of Raft counts as a change.
    pub(crate) fn new(raft: &Raft) -> RoleWatcher {
        let shared = raft.extension::<SharedChangeReceiver>().0;
        let changes = shared.get_or_init(|| {
            let (sender, changes) = watch::channel(());
            kv_process::spawn(notify_role_changes(raft.server_metrics(), sender));
            changes
        });

        RoleWatcher {
            metrics: raft.server_metrics(),
            changes: changes.clone(),
        }
    }

    pub(crate) fn borrow_watched(&self) -> impl Deref<Target = Metrics> {
        self.metrics.borrow_watched()
    }

    /// Like [`RoleWatcher::borrow_watched`], but also marks the changes so far as seen.
    pub(crate) fn borrow_and_update(&mut self) -> impl Deref<Target = Metrics> {
        self.changes.mark_unchanged();
        self.metrics.borrow_watched()
    }

    /// Waits for a change that has not been seen.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        self.changes.changed().await
    }
}

/// Notifies `sender` whenever the vote, the role, the leader or the membership changes.
async fn notify_role_changes(
    mut metrics: WatchReceiverOf<TypeConfig, Metrics>,
    sender: watch::Sender<()>,
) {
    let mut previous = None;
    while metrics.changed().await.is_ok() {
        let current = {
            let current = metrics.borrow_watched();
            let memberships = [
                &current.membership_config,
                &current.committed_membership_config,
            ];
            (
                current.vote,
                current.state,
                current.current_leader,
                memberships.map(|members| *members.log_id()),
            )
        };
        if previous != Some(current) {
            previous = Some(current);
            sender.send_replace(());
        }
    }
}
