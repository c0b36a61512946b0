//! Checks whether there is space for writes: on the disk, in the quota, and in the queue of log
//! entries that wait for the disk.
//!
//! The quota counts keys and values at their full size, so that what fits does not depend on how
//! well it compresses. If the store's space on disk or the charge for its memory is larger, the
//! quota counts that instead. Leases without keys are exempt, because they have their own limit.
//!
//! The leader decides whether a write is refused, and transfers the leadership if only its own disk
//! is nearly full. A follower with a full disk pauses until there is space.
//!
//! The *reserve* is a file that sets disk space aside, because freeing space also takes some. The
//! *allowance* exempts part of the memory of a store that was filled before memory was counted.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_core::AlarmKind;
use kv_store::{Store, StoreFault};
use kv_wal::Wal;
// These record file errors, which the node reports in its status.
use kv_wal::incidents::{exists, record_if_failed};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    allowance::{Allowance, memory_charge_bytes},
    log_dir::LOG_DIR,
    reserve::{self, FreeSpace, ReserveAction},
};
use crate::{
    format::protocol::{Feature, PROTOCOL},
    runtime::{
        blocking::{is_single_threaded, spawn_blocking},
        timer::CoalescingTimer,
    },
};

/// With less free disk space than this, writes that grow the store are rejected. The rest is for
/// the next segment of the log, and for the store to write what is already in the log.
pub(crate) const FREE_BYTES_MIN: u64 = 192 << 20;
/// A warning is logged when this percentage of the quota is used, and again only after usage has
/// fallen below [`QUOTA_WARNING_RESET_PERCENT`].
const QUOTA_WARNING_PERCENT: u64 = 80;
const QUOTA_WARNING_RESET_PERCENT: u64 = 70;
/// What a lease adds to the bytes in use on disk: twice the size of its entry in the index.
const LEASE_DISK_BYTES: u64 = 90;
/// How often the free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// New proposals are rejected while more log bytes than this are waiting for the disk.
const LOG_QUEUE_BYTES_MAX: usize = 64 << 20;

/// How long a rejected write waits for the alarm at most, and how often it checks. The leader
/// raises it within half a second.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);
const ALARM_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a store gets to notice that there is space again, and how often it is asked.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);
const RESUME_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a follower checks whether the disk has caught up with its log.
const LOG_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns how many bytes this process can still write in a directory.
pub(crate) type FreeBytesFn = Arc<dyn Fn(&Path) -> std::io::Result<u64> + Send + Sync>;

/// Tracks the space for writes. Clones share it.
#[derive(Clone)]
pub(crate) struct SpaceMonitor {
    /// The disk is nearly full.
    is_disk_low: Arc<AtomicBool>,
    /// The free disk space at the last check.
    free_bytes: Arc<AtomicU64>,
    /// The store uses as much disk space as the quota allows. With small values, this is more than
    /// the size of all keys and values.
    is_disk_usage_at_quota: Arc<AtomicBool>,
    /// A decaying maximum of the number of leases without keys. The size on disk still includes
    /// revoked leases until the store's next commit.
    recent_keyless_leases: Arc<AtomicU64>,
    /// The cluster's version of the protocol, see `cluster::releases`.
    cluster_version: Arc<AtomicU32>,
    allowance: Arc<Mutex<Allowance>>,
    /// The directory of the reserve. A simulated node has none.
    reserve_dir: Arc<OnceLock<PathBuf>>,
    wal: Wal,
    store: Store,
    quota_bytes: u64,
}

impl SpaceMonitor {
    /// Tracks the space of a node's log and store. `quota_bytes` limits the bytes in use in the
    /// store.
    pub(crate) fn new(wal: Wal, store: Store, quota_bytes: u64) -> SpaceMonitor {
        SpaceMonitor {
            is_disk_low: Arc::default(),
            free_bytes: Arc::new(u64::MAX.into()),
            is_disk_usage_at_quota: Arc::default(),
            recent_keyless_leases: Arc::default(),
            cluster_version: Arc::new(PROTOCOL.into()),
            allowance: Arc::default(),
            reserve_dir: Arc::default(),
            wal,
            store,
            quota_bytes,
        }
    }

    /// Whether writes that grow the store must be rejected.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_disk_low.load(Ordering::Relaxed)
            || self.is_disk_usage_at_quota.load(Ordering::Relaxed)
            || self.counted_state_bytes() >= self.quota_bytes
    }

    /// Waits until the alarm NOSPACE is raised, if the quota is used up: as in etcd, a client whose
    /// write is rejected finds the alarm. A full disk may have no room for the alarm's entry, so
    /// nothing waits for that.
    pub(crate) async fn wait_for_quota_alarm(&self, deadline: Instant) {
        let wait_deadline = deadline.min(Instant::now() + ALARM_TIMEOUT);
        while self.is_exhausted()
            && !self.is_disk_low()
            && !self.has_no_space_alarm()
            && Instant::now() < wait_deadline
        {
            tokio::time::sleep(ALARM_POLL_INTERVAL).await;
        }
    }

    /// Whether there are prefix quotas, and writes must be checked against them.
    pub(crate) fn enforces_prefix_quotas(&self) -> bool {
        self.store.with_state(kv_core::State::has_quotas) && !self.are_prefix_quotas_suspended()
    }

    /// Whether prefix quotas are not enforced, because a member runs a release without them. Such a
    /// cluster can still get quotas from a backup or from its primary cluster.
    pub(crate) fn are_prefix_quotas_suspended(&self) -> bool {
        !self.may_use(Feature::PrefixQuotas)
    }

    /// Whether any key is attached to its implicit lease.
    pub(crate) fn has_implicit_leases(&self) -> bool {
        self.store.with_state(kv_core::State::has_implicit_leases)
    }

    pub(crate) fn set_cluster_version(&self, version: u32) {
        self.cluster_version.store(version, Ordering::Relaxed);
    }

    /// Whether the cluster's version of the protocol includes a feature.
    pub(crate) fn may_use(&self, feature: Feature) -> bool {
        self.cluster_version.load(Ordering::Relaxed) >= feature.min_protocol()
    }

    fn has_no_space_alarm(&self) -> bool {
        self.store
            .with_state(|state| state.alarms().any(|alarm| alarm.kind == AlarmKind::NoSpace))
    }

    /// Whether the disk is nearly full.
    pub(crate) fn is_disk_low(&self) -> bool {
        self.is_disk_low.load(Ordering::Relaxed)
    }

    /// The free disk space at the last check.
    pub(crate) fn free_disk_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// The disk space that the log uses, plus the free space.
    pub(crate) fn log_capacity_bytes(&self) -> u64 {
        let free_bytes = self.free_bytes.load(Ordering::Relaxed);
        free_bytes.saturating_add(self.wal.stats().disk_bytes)
    }

    /// Whether too much of the log is waiting for the disk.
    pub(crate) fn is_log_queue_full(&self) -> bool {
        self.wal.queued_bytes() > LOG_QUEUE_BYTES_MAX
    }

    /// Waits until the disk has caught up with the log.
    pub(crate) async fn wait_for_log_queue(&self) {
        while self.is_log_queue_full() {
            tokio::time::sleep(LOG_QUEUE_POLL_INTERVAL).await;
        }
    }

    /// Maximum number of bytes in use in the store.
    pub(crate) fn quota_bytes(&self) -> u64 {
        self.quota_bytes
    }

    /// What the quota counts: the size of all keys and values with their history, their space on
    /// disk, or the charge for their memory, whichever is most.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.counted_disk_bytes().max(self.counted_state_bytes())
    }

    /// The bytes in use on disk, except those of leases without keys.
    fn counted_disk_bytes(&self) -> u64 {
        let on_disk = self.store.size().map_or(0, |size| size.used_bytes);
        let keyless = self
            .store
            .with_state(kv_core::State::lease_usage)
            .without_keys;
        let recent = self.recent_keyless_leases.load(Ordering::Relaxed);
        on_disk.saturating_sub(keyless.max(recent) * LEASE_DISK_BYTES)
    }

    fn update_recent_keyless_leases(&self) {
        let keyless = self
            .store
            .with_state(kv_core::State::lease_usage)
            .without_keys;
        // The maximum falls by an eighth at each check, so it halves in under three seconds.
        let decayed = self.recent_keyless_leases.load(Ordering::Relaxed) * 7 / 8;
        self.recent_keyless_leases
            .store(keyless.max(decayed), Ordering::Relaxed);
    }

    /// Like [`SpaceMonitor::used_bytes`], but ignores the space on disk.
    pub(crate) fn counted_state_bytes(&self) -> u64 {
        let allowance = self.allowance();
        self.store.with_state(|state| {
            let memory_charge = allowance.counted_bytes(
                memory_charge_bytes(state.quota_memory_bytes()),
                self.quota_bytes,
            );
            memory_charge.max(state.live_bytes())
        })
    }

    pub(crate) fn allowance(&self) -> Allowance {
        *self.allowance.lock()
    }

    /// The allowance that the store still needs.
    pub(crate) fn needed_allowance(&self) -> Allowance {
        let charge = memory_charge_bytes(self.store.with_state(kv_core::State::quota_memory_bytes));
        self.allowance().shrink_to_fit(charge, self.quota_bytes)
    }

    pub(crate) fn set_allowance(&self, allowance: Allowance) {
        let before = std::mem::replace(&mut *self.allowance.lock(), allowance);
        if let (Allowance::Unlimited, Allowance::Fixed(allowance_bytes @ 1..)) = (before, allowance)
        {
            tracing::warn!(
                allowance_bytes,
                "the quota does not count all the memory that this store uses: raise --quota-backend-bytes and the memory, or compact, which permanently discards the history that undo and revert need"
            );
        }
    }

    /// Prepares for a backup, or for freeing space: on a full disk, releases the reserve, and waits
    /// until the store writes again.
    pub(crate) async fn release_reserve_if_disk_full(&self) {
        let needs_space = true;
        self.adjust_reserve(needs_space).await;
        let wait_deadline = Instant::now() + RESUME_TIMEOUT;
        while self.is_store_waiting_for_space() && Instant::now() < wait_deadline {
            tokio::time::sleep(RESUME_POLL_INTERVAL).await;
        }
    }

    fn is_store_waiting_for_space(&self) -> bool {
        let write_fault = self.store.trouble();
        matches!(write_fault, Some(StoreFault::NoSpace { .. }))
    }

    /// Whether a full disk keeps even deletions and compactions from being logged or applied, or
    /// soon will.
    fn is_stalled_by_full_disk(&self) -> bool {
        // Without entries, `apply_may_block` depends only on the store's write queue.
        let is_write_queue_half_full = || self.store.apply_may_block(&[]);
        self.wal.stats().stalled_for.is_some()
            || (self.is_store_waiting_for_space() && is_write_queue_half_full())
    }

    /// Allocates the reserve when free space gets tight, and releases it when it is ample again.
    /// On a full disk, it is only released if `needs_space` is set.
    async fn adjust_reserve(&self, needs_space: bool) {
        let Some(dir) = self.reserve_dir.get().cloned() else {
            return;
        };

        // `check_disk` reports the error.
        let Ok(free) = free_bytes(&dir) else { return };
        let reserved_bytes = reserve::allocated_bytes(&dir);
        let level = FreeSpace::from_bytes(free.saturating_add(reserved_bytes), FREE_BYTES_MIN);
        let Some(action) = ReserveAction::decide(level, reserved_bytes, needs_space) else {
            return;
        };

        match spawn_blocking(move || action.run(&dir)).await {
            Ok(Ok(())) if action == ReserveAction::Release => {
                tracing::info!("released the reserved disk space")
            }
            // Some file systems cannot allocate space.
            Ok(Err(error)) => {
                tracing::debug!(%error, step = ?action, "cannot change the reserved disk space")
            }
            _ => {}
        }
    }

    /// Checks the disk of `dir` until the task is dropped. Logs when the disk or the quota is
    /// nearly full, and when the disk has space again.
    pub(crate) async fn run(
        self,
        dir: impl AsRef<Path>,
        free_bytes: FreeBytesFn,
        timer: CoalescingTimer,
    ) {
        let mut has_warned = false;
        let mut compacted = self.store.compacted();
        // Simulations and tests run on a single thread, and get no reserve.
        if !is_single_threaded() {
            self.reserve_dir.get_or_init(|| dir.as_ref().to_owned());
        }

        loop {
            self.check_disk(dir.as_ref(), free_bytes(dir.as_ref()));
            self.update_recent_keyless_leases();

            let used_bytes = self.used_bytes();
            let quota_bytes = self.quota_bytes;
            let is_near = is_near_quota(used_bytes, quota_bytes, has_warned);
            if is_near && !has_warned {
                tracing::warn!(
                    used_bytes,
                    quota_bytes,
                    "quota nearly used up: raise --quota-backend-bytes, or delete keys and compact, which permanently discards the history that undo and revert need"
                );
            }
            has_warned = is_near;

            // After a compaction, the store needs some free disk space before it can reclaim the
            // space of the compacted values.
            let previously_compacted = std::mem::replace(&mut compacted, self.store.compacted());
            let needs_space = compacted > previously_compacted || self.is_stalled_by_full_disk();
            self.adjust_reserve(needs_space).await;
            timer.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Compares the size of the store with the quota now, instead of at the next periodic check.
    pub(crate) fn check_disk_usage_against_quota(&self) {
        let used_bytes = self.counted_disk_bytes();
        self.is_disk_usage_at_quota
            .store(used_bytes >= self.quota_bytes, Ordering::Relaxed);
    }

    fn check_disk(&self, dir: &Path, free_bytes: std::io::Result<u64>) {
        self.check_disk_usage_against_quota();
        let free = match free_bytes {
            Ok(free) => free,
            Err(error) => {
                return tracing::warn!(%error, dir = %dir.display(), "cannot read the free space");
            }
        };
        self.free_bytes.store(free, Ordering::Relaxed);

        let is_low = free < FREE_BYTES_MIN;
        if is_low != self.is_disk_low.swap(is_low, Ordering::Relaxed) {
            if is_low {
                tracing::error!(
                    free_bytes = free,
                    "disk nearly full: rejecting writes, reads continue"
                );
            } else {
                tracing::info!(
                    free_bytes = free,
                    "disk space is available again: accepting writes"
                );
            }
        }
    }
}

fn is_near_quota(used_bytes: u64, quota_bytes: u64, was_near: bool) -> bool {
    let percent = if was_near {
        QUOTA_WARNING_RESET_PERCENT
    } else {
        QUOTA_WARNING_PERCENT
    };
    used_bytes >= quota_bytes / 100 * percent
}

/// The free disk space for a directory, or `u64::MAX` if its file system reports no size.
///
/// # Errors
/// When `statvfs` fails.
pub(crate) fn free_bytes(dir: &Path) -> std::io::Result<u64> {
    record_if_failed(dir, "examine", kv_store::free_bytes(dir))
}

/// The free disk space of a node: that of its store with the reserve, or of its log, which may have
/// a disk of its own, whichever is less.
///
/// # Errors
/// When `statvfs` fails.
pub(crate) fn node_free_bytes(data_dir: &Path) -> std::io::Result<u64> {
    let reserved_bytes = reserve::allocated_bytes(data_dir);
    let store_free_bytes = free_bytes(data_dir)?.saturating_add(reserved_bytes);
    let log = data_dir.join(LOG_DIR);
    if !exists(&log) {
        return Ok(store_free_bytes);
    }

    let device = |dir: &Path| {
        record_if_failed(dir, "examine", dir.metadata()).map(|metadata| metadata.dev())
    };
    let shares_disk = device(&log)? == device(data_dir)?;
    let log_free_bytes =
        free_bytes(&log)?.saturating_add(if shares_disk { reserved_bytes } else { 0 });
    Ok(store_free_bytes.min(log_free_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_hovers_near_its_quota_is_reported_once() {
        let mut is_near = false;
        let warnings = [79, 80, 75, 81, 69, 79].map(|gib: u64| {
            is_near = is_near_quota(gib << 30, 100 << 30, is_near);
            is_near
        });
        assert_eq!(warnings, [false, true, true, true, false, false]);

        // The largest quota does not overflow.
        let was_near = false;
        assert!(!is_near_quota(1 << 50, i64::MAX as u64, was_near));
    }
}
