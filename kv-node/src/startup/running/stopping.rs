//! Leaves the cluster and stops, in an order that completes requests in progress.
//!
//! A leader first answers what other nodes have forwarded to it, and refuses further writes.
//! Otherwise a rolling restart would leave writes with unknown outcomes.

use std::time::Duration;

use kv_store::repair::save_index_if_cheap;
use tokio::time::Instant;

use super::Running;
use crate::{
    cluster::membership::{
        changes::ChangeError,
        rules::{Change, Refusal},
    },
    consensus::health::limits::NEW_LEADER_DELAY,
    consensus::raft::closing,
    data_dir::identity::Identity,
    node::{Node, archiver, tokens},
    runtime::blocking::{block_in_place, spawn_blocking},
};

/// Timeout for stopping Raft, and then for closing the log and the store.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for answering the proposals that other nodes have forwarded to this one, before Raft
/// stops.
const FORWARDED_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node tries to leave its cluster. After that, it stops and remains a member.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A new leader has not heard from all members yet, so it counts on neither the voters nor a
/// learner that could replace this node. A leader that leaves always asks a new one.
fn may_stem_from_new_leader(refusal: &Refusal, node: &Node) -> bool {
    match refusal {
        Refusal::Unhealthy => true,
        Refusal::TooFewVoters => node.members().iter().any(|member| member.is_learner),
        _ => false,
    }
}

impl Running {
    /// Leaves the cluster permanently and returns `true`. If that would break the quorum or
    /// `--min-voters`, or fails, the node stays a member.
    pub async fn leave(&self, node: &Node) -> bool {
        if node.inner.peer_logs.may_be_duplicate() {
            tracing::warn!(
                "stopping without leaving the cluster: this member may still run at its former address"
            );
            return false;
        }

        // The history has forked if members have committed conflicting logs. A rival is such a
        // member whose side has not lost, and this node is outvoted if its own side has. Either
        // way, this node may have the only copy of some writes.
        let may_be_last_copy =
            block_in_place(|| self.local_node.lock().identity().may_be_last_copy);
        if may_be_last_copy || node.inner.peer_logs.has_rival() || self.term_history.is_outvoted() {
            tracing::warn!(
                "stopping without leaving the cluster: its history has forked, and leaving would discard this member's data"
            );
            return false;
        }

        let leave = Change::Leave {
            id: node.identity().member_id,
        };
        // The request is recorded first, because the response can be lost, or this node can crash
        // before it arrives. At its next start, the node can then tell that it has left.
        self.update_identity(|identity| identity.leaving = true);

        let deadline = Instant::now() + LEAVE_TIMEOUT;
        let mut has_retried = false;
        let failure = loop {
            match node.change_members(leave.clone(), deadline).await {
                // If it is no longer a member, an earlier attempt to leave has succeeded.
                Ok(_) | Err(ChangeError::Refused(Refusal::NotFound)) => break None,
                // The outcome is unknown, and repeating the request is harmless.
                Err(ChangeError::Unknown) if Instant::now() < deadline => {}
                Err(ChangeError::Refused(refusal))
                    if !has_retried && may_stem_from_new_leader(&refusal, node) =>
                {
                    has_retried = true;
                    tokio::time::sleep(NEW_LEADER_DELAY).await;
                }
                Err(error) => break Some(error),
            }
        };
        if let Some(reason) = failure {
            tracing::warn!(why = %reason, "stopping without leaving the cluster");
            return false;
        }

        tracing::info!("this node has left its cluster");
        node.inner.read_index.mark_removed();
        // `removed` keeps this member from starting again. `left` allows its directory to be
        // emptied for a new member.
        self.update_identity(|identity| {
            identity.removed = true;
            identity.left = true;
        });
        true
    }

    fn update_identity(&self, change: impl FnOnce(&mut Identity)) {
        if let Err(error) = block_in_place(|| self.local_node.lock().update(change)) {
            tracing::warn!(%error, "cannot record that this node has left");
        }
    }

    /// Transfers leadership, lets requests finish, then stops Raft, closes the log and unlocks the
    /// data directory.
    pub async fn stop(self, node: &Node) {
        record_time_if_leader(node);
        node.inner.leader_transfer.step_down().await;

        // `stop` closes only the client ports. The peer ports have their own token, `stop_peers`.
        self.stop.cancel();
        self.client_servers.close();
        self.client_servers.wait().await;

        // Wait until the proposals that other nodes have forwarded to this one are answered. The
        // new leader may not have committed them yet.
        if tokio::time::timeout(
            FORWARDED_DRAIN_TIMEOUT,
            node.inner.proposer.drain_forwarded_proposals(),
        )
        .await
        .is_err()
        {
            tracing::warn!(
                "stopping before all proposals of other nodes are answered: their outcome is unknown"
            );
        }

        // Another stopping node may have transferred leadership to this one.
        record_time_if_leader(node);
        // Signals the shutdown to the tasks and peer streams that use Raft. The peer ports stay
        // open for now, to deliver the responses to forwarded proposals.
        closing::shutdown_token(&node.inner.raft).cancel();

        // Raft may be waiting for a full disk; closing the log then unblocks it. A separate task,
        // which is never cancelled, awaits the shutdown: openraft panics if others await it after
        // the first future has been dropped.
        let raft = node.inner.raft.clone();
        let shutdown_task = tokio::spawn(async move { raft.shutdown().await });
        match tokio::time::timeout(STOP_TIMEOUT, shutdown_task).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::error!(%error, "Raft did not stop cleanly"),
            Err(_) => tracing::warn!("timed out waiting for Raft to stop: closing the log"),
        }

        self.close_ports().await;
        node.inner.background.close();
        node.inner.background.wait().await;
        Box::pin(archiver::upload_last_changes(
            node,
            &self.settings.archive_and_standby,
        ))
        .await;

        let store = node.inner.store.clone();
        let wal = node.inner.wal.clone();
        let local = self.local_node.clone();
        let data_dir = self.settings.data_dir.clone();
        let node = node.clone();
        let close_task = spawn_blocking(move || {
            tokens::file::save(&node, &data_dir);
            let sync_result = store.sync();
            // `trouble` returns the fault, such as a full disk, that keeps the store from writing.
            let can_write = sync_result.is_ok() && store.trouble().is_none();
            if can_write && let Err(error) = save_index_if_cheap(&store) {
                tracing::warn!(%error, "cannot save the key index; the next start reads more values");
            }
            wal.close();
            local.lock().unlock_dir();
            sync_result
        });

        match tokio::time::timeout(STOP_TIMEOUT, close_task).await {
            Ok(Ok(Ok(_))) => {}
            Ok(Ok(Err(error))) => {
                tracing::warn!(%error, "cannot sync the store; the missing writes will be replayed from the log")
            }
            Ok(Err(_)) | Err(_) => {
                tracing::warn!(
                    "the disk does not respond; missing writes will be replayed from the log"
                )
            }
        }

        tracing::info!("stopped");
    }

    /// Stops everything at once, without notifying other nodes or using the disk. The simulation
    /// uses this to clean up after it has crashed a node.
    pub async fn abandon(self, node: Option<Node>) {
        self.stop.cancel();
        self.stop_peers.cancel();
        self.repair_server.stop_serving().await;
        if let Some(node) = node {
            closing::shutdown_token(&node.inner.raft).cancel();
            // If the log has failed, this returns an error, but Raft stops nevertheless.
            let _ = node.inner.raft.shutdown().await;
        }
    }

    pub(super) async fn close_ports(&self) {
        self.stop.cancel();
        self.stop_peers.cancel();
        for servers in [&self.client_servers, &self.peer_servers] {
            servers.close();
            servers.wait().await;
        }
        self.repair_server.stop_serving().await;
    }
}

/// Records the current time if this node is the leader. A node that has led recently uploads the
/// last changes to the archive before it stops.
fn record_time_if_leader(node: &Node) {
    if node.inner.leadership.leading_term().is_some() {
        *node.inner.last_led_at.lock() = Some(Instant::now());
    }
}
