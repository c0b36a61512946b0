//! Reconciles the store with the log before Raft starts, if necessary with a peer's snapshot.
//!
//! The nodes exchange summaries of their logs' terms to detect diverged histories. `SALVAGE_HINT`
//! tells the operator how to back up what is still readable.

use std::time::Duration;

use futures::StreamExt;
use kv_process::words::format_with_causes;
use kv_proto::peer::FetchSnapshotRequest;
use kv_store::{SnapshotError, SnapshotHeader, Store};
use kv_wal::Wal;
use tokio::{sync::watch, task::JoinError};

use super::{
    peer::{
        log_headers::{read_summary, request_with_summary},
        network::Network,
    },
    raft::{
        log_store::wait_until_durable,
        snapshot_transfer::{receive, send},
    },
};
use crate::{
    data_dir::{
        identity::Identity,
        storage::{SALVAGE_HINT, StorageError},
    },
    format::{
        self, FormatError,
        types::{Member, RaftPoint},
    },
    runtime::blocking::spawn_blocking,
};

/// Pause before the peers are asked again for a snapshot.
const FETCH_PAUSE: Duration = Duration::from_millis(500);

/// Why the store was not rebuilt from a peer.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Call(#[from] tonic::Status),
    #[error("empty snapshot")]
    Empty,
    #[error("the peer's state is older than the start of our log")]
    TooOld,
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Install(#[from] SnapshotError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Checks that the log and the store belong together. If entries between them are missing, rebuilds
/// the store from a peer's snapshot.
///
/// # Errors
/// When the log is missing while the store is not.
pub(crate) async fn reconcile(
    wal: &Wal,
    store: &Store,
    identity: &Identity,
    network: &Network,
    progress: &watch::Sender<String>,
) -> Result<(), StorageError> {
    let applied = RaftPoint::from_store(store)?
        .last_applied
        .map(|id| id.index);
    // A store without a log means that the log was lost, except in a cluster that is created from a
    // backup: its store is filled before the log has an entry.
    let is_log_empty = wal.last().is_none() && wal.vote().is_none();
    if applied.is_some() && is_log_empty && identity.restored.is_none() {
        return Err(StorageError::LogLost);
    }

    let purged = wal.purged().map(|position| position.index);
    if purged <= applied {
        // The log can conflict with the store if the node stopped right after it had fetched a
        // snapshot.
        return truncate_conflicting_entries(wal, store).await;
    }
    // Entries between the store and the log are missing, and a sole member has no peer to ask.
    if identity.members.keys().all(|id| *id == identity.node_id) {
        return Err(StorageError::StoreLost);
    }

    tracing::error!(
        ?applied,
        ?purged,
        "the store is behind the start of the log: rebuilding it from a peer's snapshot. {SALVAGE_HINT}"
    );
    progress.send_replace("rebuilding the store from a peer's snapshot".to_owned());

    let members = identity.members.clone().into_iter();
    let peers: Vec<_> = members.filter(|(id, _)| *id != identity.node_id).collect();
    while !install_snapshot_from_any_peer(store, network, &peers, purged).await {
        tokio::time::sleep(FETCH_PAUSE).await;
    }
    truncate_conflicting_entries(wal, store).await
}

/// Replaces the store with a snapshot from the first peer whose state includes `purged`, the index
/// of the last entry that is purged from the local log. Returns `false` if no peer provides one.
pub(crate) async fn install_snapshot_from_any_peer(
    store: &Store,
    network: &Network,
    peers: &[(u64, Member)],
    purged: Option<u64>,
) -> bool {
    for (id, member) in peers {
        match fetch_and_install(store, network, *id, member, purged).await {
            Ok(()) => return true,
            Err(error) => tracing::warn!(
                peer = member.name,
                error = format_with_causes(&error),
                "no snapshot from this peer"
            ),
        }
    }
    false
}

/// Drops log entries that were never committed: the fetched state contains a different entry at the
/// same index.
async fn truncate_conflicting_entries(wal: &Wal, store: &Store) -> Result<(), StorageError> {
    let Some(last) = RaftPoint::from_store(store)?.last_applied else {
        return Ok(());
    };

    let logged_term = wal.position(last.index).map(|position| position.term);
    if logged_term.is_some_and(|term| term != **last.committed_leader_id()) {
        let truncated =
            wait_until_durable(|done| wal.truncate_after(last.index.checked_sub(1), done));
        truncated.await.map_err(StorageError::LogDisk)?;
    }
    Ok(())
}

async fn fetch_and_install(
    store: &Store,
    network: &Network,
    id: u64,
    member: &Member,
    purged: Option<u64>,
) -> Result<(), FetchError> {
    let mut client = network.connect(id, member)?;
    let term_history = network.history();
    let mut request =
        request_with_summary(FetchSnapshotRequest {}, term_history.summary().as_ref());
    // A packed snapshot carries the store's compressed blocks instead of single records.
    let enabled = tonic::metadata::MetadataValue::from_static("1");
    request
        .metadata_mut()
        .insert(send::ACCEPT_PACKED_HEADER, enabled);

    let response = client.fetch_snapshot(request).await?;
    let peer_log = read_summary(response.metadata())?;
    let mut frames = response.into_inner();
    let first = frames.next().await.ok_or(FetchError::Empty)??;
    let header: SnapshotHeader = format::decode(&first.payload)?;
    if Some(header.index) < purged {
        return Err(FetchError::TooOld);
    }

    let index = header.index;
    let prepared = Box::pin(receive::receive(store, header, frames)).await?;
    let store = store.clone();
    spawn_blocking(move || store.install(prepared)).await??;
    term_history.set_snapshot_source(peer_log);

    tracing::info!(
        peer = member.name,
        index,
        "store rebuilt from a peer's snapshot"
    );
    Ok(())
}
