//! Waits for changes of the vote, the leader, the members, or this node's role.
//!
//! openraft's server metrics also contain the time of the last message from the leader. On a
//! follower, each request would wake all tasks that wait for them. Here it wakes only one.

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

/// The server metrics of one node.
#[derive(Clone)]
pub(crate) struct Roles {
    metrics: WatchReceiverOf<TypeConfig, Metrics>,
    changes: watch::Receiver<()>,
}

/// Kept in Raft's handle.
#[derive(Clone, Default)]
struct Changes(Arc<OnceLock<watch::Receiver<()>>>);

impl Roles {
    /// Must be called inside a tokio runtime. The first report of Raft counts as a change.
    pub(crate) fn of(raft: &Raft) -> Roles {
        let shared = raft.extension::<Changes>().0;
        let changes = shared.get_or_init(|| {
            let (changed, changes) = watch::channel(());
            kv_process::spawn(filter(raft.server_metrics(), changed));
            changes
        });
        Roles {
            metrics: raft.server_metrics(),
            changes: changes.clone(),
        }
    }

    pub(crate) fn borrow_watched(&self) -> impl Deref<Target = Metrics> {
        self.metrics.borrow_watched()
    }

    /// Also marks the changes so far as seen.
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

async fn filter(mut metrics: WatchReceiverOf<TypeConfig, Metrics>, changed: watch::Sender<()>) {
    let mut known = None;
    while metrics.changed().await.is_ok() {
        let now = {
            let now = metrics.borrow_watched();
            let memberships = [&now.membership_config, &now.committed_membership_config];
            (
                now.vote,
                now.state,
                now.current_leader,
                memberships.map(|members| *members.log_id()),
            )
        };
        if known.replace(now) != Some(now) {
            changed.send_replace(());
        }
    }
}
