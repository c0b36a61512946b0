//! The disks of a simulated machine, and the work of the threads that write them.
//!
//! With `Drive::Caller`, the log and the store start no threads; each `drive` call does one step.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_node::{StoredIdentity, recovered_identity};
use kv_store::{Store, sim::SimDir};
use kv_wal::{Drive, Driven, Wal, sim::SimDisk};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{durability::DurabilityChecker, plan::ClusterSettings, random::Random};

/// Small, so that segments are filled and deleted during a run.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// How often the store writes applied changes to its engine.
const STORE_WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Pause before the log retries after its disk was full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A copy of everything that a machine has written.
pub(crate) struct Disks {
    pub(super) log: SimDisk,
    pub(super) store: SimDir,
    /// The file with the node's IDs and the last known members.
    pub(super) identity: StoredIdentity,
}

impl Disks {
    /// Empty disks.
    pub(crate) fn empty() -> Disks {
        Disks {
            log: SimDisk::new(),
            store: SimDir::new(),
            identity: StoredIdentity::default(),
        }
    }

    /// An independent copy, so that an image can be restored more than once.
    pub(crate) fn fork(&self) -> Disks {
        Disks {
            log: self.log.fork(),
            store: self.store.fork(),
            identity: Arc::new(Mutex::new(self.identity.lock().clone())),
        }
    }

    /// The disks that `quorate recover` creates from these, given the hash of the backup that it
    /// has written. The log and the store are empty, because the node starts from that backup.
    pub(crate) fn to_recovered(&self, backup_hash: String) -> Disks {
        let old_identity = self.identity.lock();
        let identity = old_identity.as_ref().map(|old_identity| {
            let member = old_identity.members[&old_identity.node_id].clone();
            recovered_identity(old_identity, member, backup_hash)
        });
        Disks {
            identity: Arc::new(Mutex::new(identity)),
            ..Disks::empty()
        }
    }

    /// Opens the log and the store without a node, to read them. `None` if no node has used the
    /// disks.
    ///
    /// # Errors
    /// If they are damaged.
    pub(crate) fn open(self, cluster: &ClusterSettings) -> anyhow::Result<Option<(Wal, Store)>> {
        let Some(identity) = self
            .identity
            .lock()
            .clone()
            .filter(|identity| identity.log_created)
        else {
            return Ok(None);
        };

        let base_options = kv_wal::Options {
            log_id: identity.node_id,
            ..kv_wal::Options::default()
        };
        let (wal, _) = Wal::open(
            self.log.mount(),
            log_options(cluster.record_bytes_max(), base_options),
        )?;
        let store = Store::open_simulated(&self.store, store_options(identity.cluster_id))?;
        Ok(Some((wal, store)))
    }
}

pub(super) fn log_options(
    max_record_bytes: usize,
    base_options: kv_wal::Options,
) -> kv_wal::Options {
    kv_wal::Options {
        segment_bytes: SEGMENT_BYTES_MIN.max(2 * max_record_bytes as u64),
        max_record_bytes,
        cache_bytes: 8 << 10,
        // `run_log_writer` pauses between the retries instead, in simulated time.
        full_retry: Duration::ZERO,
        drive: Drive::Caller,
        ..base_options
    }
}

pub(super) fn store_options(cluster_id: Option<u64>) -> kv_store::Options {
    kv_store::Options {
        cluster_id,
        cache_bytes: 64 << 10,
        drive: kv_store::Drive::Caller,
        ..kv_store::Options::default()
    }
}

/// The latency of a disk, and the faults that currently block it.
pub(crate) struct DiskTiming {
    pub(super) random: Mutex<Random>,
    pub(super) sync_ms_max: AtomicU64,
    /// The number of faults that currently freeze the disk.
    pub(super) freeze_count: AtomicU64,
    /// Notified when one of those faults ends.
    pub(super) thawed: Notify,
    /// Whether a fault keeps the store from writing: `drive_store` then does no work.
    pub(super) is_store_stalled: AtomicBool,
}

impl DiskTiming {
    /// Waits for the random latency of one sync, and then until the disk is not frozen.
    pub(super) async fn wait_for_sync(&self) {
        let sync_ms_max = self.sync_ms_max.load(Ordering::Relaxed);
        let latency = Duration::from_millis(self.random.lock().in_range(0..sync_ms_max + 1));
        sleep(latency).await;

        while self.freeze_count.load(Ordering::Relaxed) > 0 {
            self.thawed.notified().await;
        }
    }
}

/// Does the work of the log's thread.
pub(super) async fn run_log_writer(
    wal: Wal,
    durability: Arc<DurabilityChecker>,
    work_requested: Arc<Notify>,
    timing: Arc<DiskTiming>,
    killed: CancellationToken,
) {
    let driver = async {
        loop {
            work_requested.notified().await;
            timing.wait_for_sync().await;
            loop {
                match wal.drive() {
                    Driven::Worked => {}
                    Driven::Idle => {
                        durability.record_durable(&wal);
                        break;
                    }
                    Driven::Full => sleep(DISK_FULL_RETRY_INTERVAL).await,
                    Driven::Failed => return,
                }
            }
        }
    };

    tokio::select! { biased; () = killed.cancelled() => {}, () = driver => {} }
}

/// Does the work of the store's thread.
pub(crate) async fn drive_store(store: Store, disk: &DiskTiming) {
    loop {
        sleep(STORE_WRITE_INTERVAL).await;
        if disk.is_store_stalled.load(Ordering::Relaxed) {
            continue;
        }
        // `drive` returns whether it had work to do. If it fails, the next apply reports the error.
        while let Ok(true) = store.drive() {}
    }
}
