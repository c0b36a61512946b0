//! Opens the log and the store of a node.
//!
//! The log is authoritative. A store that is missing or beyond repair is rebuilt from the log, or
//! from a peer's snapshot if the log does not reach back far enough (`consensus::reconcile`). This
//! is safe because the log still contains every vote and entry that the node has acknowledged. For
//! damage in the log itself, see `startup::running::damaged_log`.
//!
//! A store that ran out of space is reopened in the same process. After any other disk error the
//! process exits, because the contents of the disk are then unknown.

use std::{io, path::Path, sync::Arc, time::Duration};

use kv_store::Store;
use kv_wal::{Disk, NewestSegmentTracker, RealDisk, SyncObserver, Wal, open_with_watermark};

use super::identity::Identity;
use crate::format::{self, FormatError, protocol::Formats};

/// Opens the log in a directory.
pub(crate) type OpenLog = Arc<
    dyn Fn(&Path, kv_wal::Options) -> Result<(Wal, kv_wal::Recovery), StorageError> + Send + Sync,
>;
/// Opens the store in a directory. The second argument is the cluster ID.
pub(crate) type OpenStore = Arc<dyn Fn(&Path, u64) -> Result<Store, StorageError> + Send + Sync>;

/// The advice in errors about damage.
pub(crate) const SALVAGE_HINT: &str = "While the node is stopped, `quorate salvage DATA_DIR --to FILE` makes a backup of what can be read";

/// Default of `--memory-budget`.
pub(crate) const DEFAULT_MEMORY_BUDGET_BYTES: u64 = 64 << 20;

/// Size of a segment of the log. Space is taken and freed in whole segments, and a start reads the
/// last one to its end.
const SEGMENT_BYTES: u64 = 16 << 20;

/// How long the watermark, which records how far the log is durable, may lag behind. Writing it
/// after each batch would add a system call on each member to every unbatched write.
const WATERMARK_INTERVAL: Duration = Duration::from_millis(100);

/// The sizes of a node's caches in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CacheSizes {
    /// Recent log entries, which followers and the state machine still need.
    log_bytes: u64,
    /// Values that were read or written recently.
    value_bytes: u64,
    /// Pages of the engine. They serve only writes, and small values that are not in the cache
    /// above.
    page_bytes: u64,
}

impl CacheSizes {
    /// Divides a memory budget among the caches: an eighth each for the log and the engine's pages,
    /// and the rest for values.
    pub(crate) fn from_budget(bytes: u64) -> CacheSizes {
        let eighth = bytes / 8;
        CacheSizes {
            log_bytes: eighth,
            value_bytes: bytes - 2 * eighth,
            // In memory, a page takes several times the bytes that the engine counts.
            page_bytes: eighth / 4,
        }
    }

    pub(crate) fn log_options(self, options: kv_wal::Options) -> kv_wal::Options {
        kv_wal::Options {
            cache_bytes: usize::try_from(self.log_bytes).unwrap_or(usize::MAX),
            ..options
        }
    }

    pub(crate) fn store_options(self, cluster_id: u64) -> kv_store::Options {
        kv_store::Options {
            cluster_id: Some(cluster_id),
            cache_bytes: self.value_bytes,
            sled: kv_store::SledOptions {
                cache_bytes: self.page_bytes,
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
        "the store of this node is damaged or missing, its log does not go back far enough to rebuild it, \
         and there is no other member to copy it from. {SALVAGE_HINT}. Move the data directory aside, and restore that or \
         another backup (`quorate snapshot restore`)"
    )]
    StoreLost,
    /// The store has lost some of its keys, and neither the log nor a peer can supply them. The
    /// text describes the damage.
    #[error(
        "the store of this node is damaged ({0}), and neither its log nor another member can replace it. It has been left unchanged. \
         {SALVAGE_HINT}. Move the data directory aside, and restore that or another backup (`quorate snapshot restore`)"
    )]
    StoreDamaged(String),
    /// The store does not say which entry it has applied last.
    #[error(transparent)]
    Format(#[from] FormatError),
}

/// Opens a log in a directory of the file system, which is created if it is missing.
///
/// # Errors
/// When the directory cannot be created; see also [`kv_wal::OpenError`].
pub(crate) fn open_log_in_dir(
    dir: &Path,
    options: kv_wal::Options,
) -> Result<(Wal, kv_wal::Recovery), StorageError> {
    open_log_on_disk(RealDisk::new(dir).map_err(StorageError::LogDisk)?, options)
}

/// Opens a log that records its newest segment and its durable end, so that it detects a loss of
/// its last entries at the next start.
///
/// # Errors
/// See [`kv_wal::OpenError`].
pub(crate) fn open_log_on_disk(
    disk: impl Disk,
    options: kv_wal::Options,
) -> Result<(Wal, kv_wal::Recovery), StorageError> {
    let disk = Arc::new(NewestSegmentTracker(disk));
    Ok(open_with_watermark(disk, options, WATERMARK_INTERVAL)?)
}

/// Opens the log of a node.
///
/// # Errors
/// When an existing log has gone missing, is damaged before its end, or was written by a newer
/// release.
pub(crate) fn open_log(
    open: &OpenLog,
    dir: &Path,
    identity: &Identity,
    on_sync: SyncObserver,
) -> Result<Wal, StorageError> {
    let options = kv_wal::Options {
        log_id: identity.node_id,
        // Never recreate a log that has gone missing: the next start would accept the empty log,
        // and the loss would go unnoticed.
        create: !identity.log_created,
        segment_bytes: SEGMENT_BYTES,
        max_record_bytes: format::MAX_ENTRY_BYTES,
        on_sync: Some(on_sync),
        // Raft's log cannot reject an entry. Writers are slowed down instead, see
        // `SpaceMonitor::is_log_queue_full`.
        queue_bytes: usize::MAX,
        ..kv_wal::Options::default()
    };
    let (wal, recovery) = open(dir, options)?;

    tracing::info!(
        segments = recovery.segments,
        entries = recovery.entries,
        took_ms = recovery.duration.as_millis() as u64,
        "log opened"
    );
    if let Some(torn) = recovery.torn {
        tracing::warn!(
            segment = torn.segment,
            offset = torn.offset,
            bytes = torn.bytes,
            "removed an incomplete write that a crash left in the log"
        );
    }
    Ok(wal)
}

/// Opens the store of a cluster with caches of the default size. See [`open_store_with_options`].
///
/// # Errors
/// See [`open_store_with_options`].
pub fn open_store(dir: &Path, cluster_id: u64) -> Result<Store, StorageError> {
    open_store_with_options(
        dir,
        CacheSizes::from_budget(DEFAULT_MEMORY_BUDGET_BYTES).store_options(cluster_id),
        Formats::NEWEST.store,
    )
}

/// Opens the store. If damage keeps its state from being loaded, it opens empty with a load error,
/// and `startup::running::store` repairs it. A new store gets `new_format`.
///
/// # Errors
/// When the store is locked, belongs to another cluster, or was written by a newer release, or when
/// its directory cannot be used.
pub(crate) fn open_store_with_options(
    dir: &Path,
    options: kv_store::Options,
    new_format: u32,
) -> Result<Store, StorageError> {
    Ok(Store::open_for_repair(dir, options, new_format)?)
}

/// Whether the log alone can rebuild a store. Reads all its entries.
pub(crate) fn can_rebuild_from_log(wal: &Wal, store: &Store, identity: &Identity) -> bool {
    let is_simulated = store.is_driven_by_caller();
    // A simulated store has no directory to set aside. The keys that a cluster has restored from a
    // backup are in no log entry.
    if is_simulated || identity.restored.is_some() || wal.purged().is_some() {
        return false;
    }

    // Every entry from index 0 on must be readable.
    let Some(last) = wal.last() else { return false };
    let mut next_index = 0;
    while next_index <= last.index {
        let bytes_max = SEGMENT_BYTES as usize;
        let entries = wal
            .read(next_index..last.index + 1, bytes_max)
            .unwrap_or_default();
        if entries
            .first()
            .is_none_or(|first| first.position.index != next_index)
        {
            return false;
        }
        next_index += entries.len() as u64;
    }

    // A store that came from a snapshot can be ahead of the log.
    last.index >= kv_store::repair::known_applied_index(store)
}
