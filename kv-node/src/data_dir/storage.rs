//! Opens the log and the store of a node.
//!
//! The log is authoritative. A damaged or missing store is set aside and rebuilt from the log, or from a peer's
//! snapshot if the log does not reach back far enough. This is safe because the log still contains everything that the
//! node has promised. If the log itself is damaged, the node refuses to start.

use std::{io, path::Path, sync::Arc, time::Duration};

use futures::StreamExt;
use kv_process::words::with_causes;
use kv_proto::peer::FetchSnapshotRequest;
use kv_store::{SnapshotError, SnapshotHeader, Store};
use kv_wal::{RealDisk, SyncObserver, Wal};
use tokio::{sync::watch, task::JoinError};

use super::identity::Identity;
use crate::{
    blocking::elsewhere,
    format::{self, FormatError},
    peer::network::Network,
    raft::{log_store::durable, snapshot_transfer::receive, state_machine::RaftPoint},
};

/// Opens the log in a directory.
pub(crate) type OpenLog =
    Arc<dyn Fn(&Path, kv_wal::Options) -> Result<(Wal, kv_wal::Recovery), StorageError> + Send + Sync>;
/// Opens the store of a cluster in a directory.
pub(crate) type OpenStore = Arc<dyn Fn(&Path, u64) -> Result<Store, StorageError> + Send + Sync>;

/// Default of `--memory-budget`.
pub(crate) const CACHES_BYTES: u64 = 64 << 20;
/// Pause before the peers are asked again for a snapshot.
const FETCH_PAUSE: Duration = Duration::from_millis(500);

/// The sizes of a node's caches in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caches {
    /// Recent log entries, which followers and the state machine still need.
    log: u64,
    /// Values that were read or written recently.
    values: u64,
    /// Pages of the engine. They serve only values that are not in the cache above.
    pages: u64,
}

impl Caches {
    /// Divides a number of bytes.
    pub(crate) fn within(bytes: u64) -> Caches {
        let eighth = bytes / 8;
        Caches {
            log: eighth,
            values: bytes - 2 * eighth,
            pages: eighth,
        }
    }

    pub(crate) fn of_log(self, options: kv_wal::Options) -> kv_wal::Options {
        kv_wal::Options {
            cache_bytes: usize::try_from(self.log).unwrap_or(usize::MAX),
            ..options
        }
    }

    pub(crate) fn of_store(self, cluster_id: u64) -> kv_store::Options {
        kv_store::Options {
            cluster_id: Some(cluster_id),
            cache_bytes: self.values,
            sled: kv_store::SledOptions {
                cache_bytes: self.pages,
                ..kv_store::SledOptions::default()
            },
            ..kv_store::Options::default()
        }
    }
}

/// Why the log or the store of a node cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The directory of the log cannot be created, or the log cannot be written.
    #[error("the log cannot be used")]
    LogDisk(#[source] io::Error),
    /// The log cannot be opened.
    #[error("the log cannot be used")]
    Log(#[from] kv_wal::OpenError),
    /// There is a store, but the log is empty.
    #[error("{}", kv_wal::OpenError::Missing)]
    LogLost,
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] kv_store::OpenError),
    /// The store is damaged, and cannot be moved out of the way.
    #[error("cannot set the damaged store aside")]
    SetAside(#[source] io::Error),
    /// The store cannot be rebuilt.
    #[error(
        "the store of this node is damaged or missing, its log does not reach back far enough to rebuild it, \
         and there is no other member to copy it from. Restore a backup into an empty data directory (`quorate snapshot restore`); \
         what is left of the store is in store.damaged-*"
    )]
    StoreLost,
    /// The store does not say which entry it has applied last.
    #[error(transparent)]
    Format(#[from] FormatError),
}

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

/// Opens a log in a directory of the file system, which is created if it is missing.
///
/// # Errors
/// When the directory cannot be created; see also [`kv_wal::OpenError`].
pub(crate) fn open_log_in(
    dir: &Path,
    options: kv_wal::Options,
) -> Result<(Wal, kv_wal::Recovery), StorageError> {
    let disk = RealDisk::new(dir).map_err(StorageError::LogDisk)?;
    Ok(Wal::open(Arc::new(disk), options)?)
}

/// Opens the log of a node.
///
/// # Errors
/// When an existing log has gone missing, is damaged before its end, or was written by a newer release.
pub(crate) fn open_log(
    open: &OpenLog,
    dir: &Path,
    identity: &Identity,
    on_sync: SyncObserver,
) -> Result<Wal, StorageError> {
    let options = kv_wal::Options {
        log_id: identity.node_id,
        // An empty log in place of a missing one would be accepted by the next start.
        create: !identity.log_created,
        max_record_bytes: format::MAX_ENTRY_BYTES,
        on_sync: Some(on_sync),
        // Raft's log cannot reject an entry. Writers are slowed down instead, see `Space::log_is_behind`.
        queue_bytes: usize::MAX,
        ..kv_wal::Options::default()
    };
    let (wal, found) = open(dir, options)?;
    tracing::info!(
        segments = found.segments,
        entries = found.entries,
        took_ms = found.duration.as_millis() as u64,
        "log opened"
    );
    if let Some(torn) = found.torn {
        tracing::warn!(
            segment = torn.segment,
            offset = torn.offset,
            bytes = torn.bytes,
            "removed an incomplete write that a crash left in the log"
        );
    }
    Ok(wal)
}

/// Opens the store of a cluster with caches of the default size. See [`open_store_with`].
///
/// # Errors
/// See [`open_store_with`].
pub fn open_store(dir: &Path, cluster_id: u64) -> Result<Store, StorageError> {
    open_store_with(dir, Caches::within(CACHES_BYTES).of_store(cluster_id))
}

/// Opens the store. A damaged one is set aside and replaced by an empty one.
///
/// # Errors
/// When the store is locked, belongs to another cluster, or was written by a newer release, or when its directory
/// cannot be used.
pub(crate) fn open_store_with(dir: &Path, options: kv_store::Options) -> Result<Store, StorageError> {
    match Store::open(dir, options.clone()) {
        Ok(store) => Ok(store),
        Err(kv_store::OpenError::Damaged { .. }) => {
            let aside = Store::set_aside(dir).map_err(StorageError::SetAside)?;
            tracing::error!(kept_at = %aside.display(), "the store is damaged: setting it aside and rebuilding it");
            Ok(Store::open(dir, options)?)
        }
        Err(error) => Err(error.into()),
    }
}

/// Checks that the log and the store belong together. If entries between them are missing, rebuilds the store from
/// a peer's snapshot.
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
    let applied = RaftPoint::of(store)?.last_applied.map(|id| id.index);
    if applied.is_some() && wal.last().is_none() && wal.vote().is_none() && identity.restored.is_none() {
        return Err(StorageError::LogLost);
    }
    let purged = wal.purged().map(|position| position.index);
    if purged <= applied {
        // If the node stopped right after it had fetched a snapshot.
        return drop_conflicting(wal, store).await;
    }
    if identity.members.keys().all(|id| *id == identity.node_id) {
        return Err(StorageError::StoreLost);
    }
    tracing::error!(
        ?applied,
        ?purged,
        "the store is behind the start of the log: rebuilding it from a peer's snapshot"
    );
    progress.send_replace("rebuilding the store from a peer's snapshot".to_owned());
    loop {
        for (id, member) in identity.members.iter().filter(|(id, _)| **id != identity.node_id) {
            match fetch(store, network, *id, member, purged).await {
                Ok(()) => return drop_conflicting(wal, store).await,
                Err(error) => tracing::warn!(
                    peer = member.name,
                    error = with_causes(&error),
                    "no snapshot from this peer"
                ),
            }
        }
        tokio::time::sleep(FETCH_PAUSE).await;
    }
}

/// Drops log entries that were never committed: the fetched state contains a different entry at the same index.
async fn drop_conflicting(wal: &Wal, store: &Store) -> Result<(), StorageError> {
    let Some(last) = RaftPoint::of(store)?.last_applied else {
        return Ok(());
    };
    let ours = wal.position(last.index).map(|position| position.term);
    if ours.is_some_and(|term| term != **last.committed_leader_id()) {
        let truncated = durable(|done| wal.truncate_after(last.index.checked_sub(1), done));
        truncated.await.map_err(StorageError::LogDisk)?;
    }
    Ok(())
}

async fn fetch(
    store: &Store,
    network: &Network,
    id: u64,
    member: &crate::raft::types::Member,
    purged: Option<u64>,
) -> Result<(), FetchError> {
    let mut client = network.connect(id, member)?;
    let mut frames = client.fetch_snapshot(FetchSnapshotRequest {}).await?.into_inner();
    let first = frames.next().await.ok_or(FetchError::Empty)??;
    let header: SnapshotHeader = format::decode(&first.payload)?;
    if Some(header.index) < purged {
        return Err(FetchError::TooOld);
    }
    let index = header.index;
    let prepared = Box::pin(receive::receive(store, header, frames)).await?;
    let store = store.clone();
    elsewhere(move || store.install(prepared)).await??;
    tracing::info!(peer = member.name, index, "store rebuilt from a peer's snapshot");
    Ok(())
}
