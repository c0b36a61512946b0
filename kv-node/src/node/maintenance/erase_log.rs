//! Erases the entries of the log from this node's files, for `defrag --erase-log`.
//!
//! The log's segments are sealed, so that their files are deleted instead of recycled. Raft then
//! purges their entries as usual, after a snapshot. This happens only on request, because the
//! entries could still rebuild a damaged store, or spare a member a snapshot.
//!
//! The archive and standbys read from the store, and so need no entries.

use std::{io, time::Duration};

use kv_store::StoreFault;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::{
    task::JoinError,
    time::{Instant, sleep, timeout},
};

use super::{forks::write_terms, log_size::snapshot_index};
use crate::{
    consensus::raft::log_store::wait_until_durable,
    data_dir::identity::DirError,
    node::{Node, ReadBarrierError},
    runtime::blocking::spawn_blocking,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Enough to sync the store and to delete the largest log. A full disk or a snapshot transfer can
/// delay the purge for any time.
const ERASE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the files of the log may still contain entries.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EraseLogError {
    #[error("a member that is down or behind needs the entries")]
    MemberBehind,
    #[error("the entries have not been applied")]
    NotApplied(#[from] ReadBarrierError),
    #[error("the store is damaged, and its repair may need the entries")]
    StoreDamaged,
    #[error("cannot sync the store")]
    Store(#[from] StoreFault),
    #[error("cannot save the terms of the log")]
    Terms(#[from] DirError),
    #[error("cannot start a new segment")]
    Log(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("the node is stopping")]
    Stopped,
    #[error("the entries have not been purged in time")]
    TimedOut,
}

/// Erases all entries that this node has received before the call.
pub(crate) async fn erase(node: &Node) -> Result<(), EraseLogError> {
    timeout(ERASE_TIMEOUT, seal_and_purge(node))
        .await
        .map_err(|_| EraseLogError::TimedOut)??;

    tracing::info!("erased the log");
    Ok(())
}

async fn seal_and_purge(node: &Node) -> Result<(), EraseLogError> {
    // An entry can be applied while it is still queued, and would then reach the new segment.
    let wal = node.wal().clone();
    wait_until_durable(|done| wal.append(Vec::new(), done)).await?;

    if let Some(last_index) = spawn_blocking(move || wal.seal_segments()).await?? {
        wait_until_unneeded(node, last_index).await?;
        purge(node, last_index).await?;
    }

    while node.wal().has_sealed_segments() {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until neither another member nor a restart of this one needs the entries up to `index`.
async fn wait_until_unneeded(node: &Node, index: u64) -> Result<(), EraseLogError> {
    let deadline = Instant::now() + node.limits().request_timeout;
    let read_index = &node.inner.read_index;
    read_index.wait_until_applied(index, deadline).await?;
    if !wait_for_followers(node, index).await {
        return Err(EraseLogError::MemberBehind);
    }

    // Raft's latest snapshot may be the one from the node's start, which has not synced the store.
    let store = node.store().clone();
    spawn_blocking(move || store.sync()).await??;
    if node.store().damage().is_some() {
        return Err(EraseLogError::StoreDamaged);
    }

    // The task that saves the terms may not have reached the latest one yet.
    let history = node.inner.peer_logs.history().clone();
    let local = node.inner.local_node.upgrade();
    let local = local.ok_or(EraseLogError::Stopped)?;
    spawn_blocking(move || write_terms(&history, &local)).await??;
    Ok(())
}

/// If this node leads, waits until all members have the entries up to `index`. Returns false if
/// they do not within the time of a request.
pub(crate) async fn wait_for_followers(node: &Node, index: u64) -> bool {
    let deadline = Instant::now() + node.limits().request_timeout;
    while is_any_follower_behind(node, index) {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

fn is_any_follower_behind(node: &Node, index: u64) -> bool {
    let metrics = node.inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let mut members = metrics.replication.iter().flatten();
    members.any(|(_, matched)| matched.as_ref().is_none_or(|id| id.index < index))
}

/// Repeats its requests, because Raft ignores one for a snapshot while it builds another, and
/// purges no further than its latest snapshot.
async fn purge(node: &Node, index: u64) -> Result<(), EraseLogError> {
    let raft = &node.inner.raft;
    let purged_index = || node.wal().purged().map(|purged| purged.index);

    while purged_index() < Some(index) {
        let is_requested = if snapshot_index(raft) < Some(index) {
            raft.trigger().snapshot().await.is_ok()
        } else {
            raft.trigger().purge_log(index).await.is_ok()
        };
        if !is_requested {
            return Err(EraseLogError::Stopped);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
