//! Limits the size of the log on disk.
//!
//! Entries that the store contains are kept only to spare a follower a snapshot. The larger the
//! store, the more a snapshot costs, and the more entries are worth keeping, despite their disk
//! space and the time to read them at startup.

use std::{collections::BTreeMap, time::Duration};

use kv_store::Store;
use kv_wal::Wal;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::{
    consensus::{peer::network::Network, raft::Raft},
    data_dir::quota::SpaceMonitor,
    runtime::timer::CoalescingTimer,
};

/// How often the size of the log is checked.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time allowed for a snapshot, which only syncs the store. If the snapshot takes longer, the next
/// check purges the log.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(100);
/// The log retains 1/N of the store's size on disk, or of the space available to the log if that is
/// less.
const STORE_SIZE_DIVISOR: u64 = 4;
/// Bytes that the log keeps even if the store is small, so that a follower that was briefly down
/// needs no snapshot.
const LOG_KEPT_BYTES_MIN: u64 = 32 << 20;
/// The log is purged each time it has grown by one step, which is about 1/N of the bytes it keeps.
const PURGE_STEP_DIVISOR: u64 = 16;
const PURGE_STEP_BYTES_MAX: u64 = 4 << 20;
/// A follower counts as catching up for this long after it last confirmed an entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Purges the log by its size: `--snapshot-count` only limits the number of its entries. It purges
/// a little at a time, so that the segments can be recycled.
///
/// openraft only purges entries that a snapshot contains and that are not being sent to a follower.
/// No new snapshot is built while one is being transferred. If the disk is nearly full, `network`
/// is told to allow a new snapshot anyway, and to stop sending the entries that are to be purged.
/// Otherwise a follower that is slower than the clients would block the purge forever.
pub(crate) async fn limit_log_size(
    raft: Raft,
    wal: Wal,
    store: Store,
    space: SpaceMonitor,
    network: Network,
    bytes_max: u64,
    timer: CoalescingTimer,
) {
    let mut followers = FollowerProgress::default();
    let mut purge_boundary = PurgeBoundary::default();
    loop {
        timer.sleep(LOG_CHECK_INTERVAL).await;
        let is_disk_low = space.is_disk_low();
        network.snapshot_transfers().set_disk_low(is_disk_low);
        followers.update(match_indexes(&raft), Instant::now());

        let store_bytes = store.size().map_or(0, |size| size.disk_bytes);
        let available_bytes = if is_disk_low {
            0
        } else {
            space.log_capacity_bytes()
        };
        let kept_bytes = bytes_to_keep(store_bytes, available_bytes, bytes_max);
        let Some(mut purge_up_to) = purge_boundary.last_purgeable_index(&wal, kept_bytes) else {
            continue;
        };

        let purged_index = wal.purged().map(|position| position.index);
        // Keep the entries that a follower is still catching up with, unless space is short.
        if !is_disk_low
            && let Some(slowest) = followers.slowest_match_index(purged_index, Instant::now())
        {
            purge_up_to = purge_up_to.min(slowest);
        }
        if Some(purge_up_to) <= purged_index {
            continue;
        }

        if snapshot_index(&raft) < Some(purge_up_to) {
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            tokio::time::sleep(SNAPSHOT_WAIT).await;
        }
        let Some(snapshot) = snapshot_index(&raft) else {
            continue;
        };

        let purge_up_to = purge_up_to.min(snapshot);
        if raft.trigger().purge_log(purge_up_to).await.is_err() {
            return;
        }
        if is_disk_low {
            network
                .log_extent()
                .send_modify(|extent| extent.forced_purge_index = purge_up_to);
        }
    }
}

/// How many bytes of entries are kept. Half of `bytes_max` is reserved for record headers, and for
/// entries that arrive before the next purge.
fn bytes_to_keep(store_bytes: u64, available_bytes: u64, bytes_max: u64) -> u64 {
    (store_bytes.min(available_bytes) / STORE_SIZE_DIVISOR)
        .max(LOG_KEPT_BYTES_MIN)
        .min(bytes_max / 2)
}

/// Index of the last entry in the latest snapshot.
pub(super) fn snapshot_index(raft: &Raft) -> Option<u64> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.snapshot.map(|id| id.index)
}

/// On a leader, each member with the index of the last entry that it has confirmed.
fn match_indexes(raft: &Raft) -> Vec<(u64, u64)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.replication.iter().flatten();
    let matched = members.filter_map(|(member, matched)| Some((*member, matched.as_ref()?.index)));
    matched.collect()
}

/// Caches the range of entries that can be purged. Finding it locks the log and visits all retained
/// entries, so it is recomputed only when a size has changed by a step.
#[derive(Default)]
struct PurgeBoundary {
    /// The sizes at the time when `last_purgeable_index` was computed.
    cache_key: Option<SizesInSteps>,
    last_purgeable_index: Option<u64>,
}

/// The bytes written to the log and the bytes to keep, each divided by the purge step.
#[derive(PartialEq, Eq)]
struct SizesInSteps {
    written: u64,
    to_keep: u64,
}

impl PurgeBoundary {
    /// Index of the last entry that can be purged: at least `kept_bytes` of entries follow it.
    fn last_purgeable_index(&mut self, wal: &Wal, kept_bytes: u64) -> Option<u64> {
        // A power of two, so that small changes of `kept_bytes` rarely change the step, and with it
        // the cache key.
        let step = (kept_bytes / PURGE_STEP_DIVISOR)
            .clamp(1, PURGE_STEP_BYTES_MAX)
            .next_power_of_two();
        let cache_key = Some(SizesInSteps {
            written: wal.stats().written_bytes / step,
            to_keep: kept_bytes / step,
        });
        if self.cache_key != cache_key {
            self.cache_key = cache_key;
            self.last_purgeable_index = wal.last_before(kept_bytes);
        }
        self.last_purgeable_index
    }
}

/// Each follower's match index, and when it last changed. A follower that has spent minutes
/// receiving a snapshot needs all later entries, even at moments when none are being sent to it.
#[derive(Default)]
struct FollowerProgress {
    by_member: BTreeMap<u64, MatchIndex>,
}

#[derive(Clone, Copy)]
struct MatchIndex {
    index: u64,
    changed_at: Instant,
}

impl FollowerProgress {
    /// `match_indexes` are pairs of member ID and index. Members that are not in it are forgotten.
    fn update(&mut self, match_indexes: Vec<(u64, u64)>, now: Instant) {
        let previous = std::mem::take(&mut self.by_member);
        for (member, index) in match_indexes {
            let changed_at = match previous.get(&member) {
                Some(old) if old.index == index => old.changed_at,
                _ => now,
            };
            self.by_member
                .insert(member, MatchIndex { index, changed_at });
        }
    }

    /// The match index of the slowest follower that is catching up from the log. Followers behind
    /// `purged_index` need a snapshot anyway, and do not count.
    fn slowest_match_index(&self, purged_index: Option<u64>, now: Instant) -> Option<u64> {
        self.by_member
            .values()
            .filter(|follower| Some(follower.index) >= purged_index)
            .filter(|follower| now < follower.changed_at + CATCH_UP_TIMEOUT)
            .map(|follower| follower.index)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_bytes_grow_with_the_store_within_bounds() {
        let (available_bytes, bytes_max) = (u64::MAX, 2 << 30);
        for (store_mib, kept_mib) in [
            (0, 32),
            (100, 32),
            (1000, 250),
            (4096, 1024),
            (30_000, 1024),
        ] {
            assert_eq!(
                bytes_to_keep(store_mib << 20, available_bytes, bytes_max),
                kept_mib << 20
            );
        }

        // Half of `bytes_max` is less than `LOG_KEPT_BYTES_MIN`.
        let (store_bytes, available_bytes, bytes_max) = (0, 0, 8 << 20);
        assert_eq!(
            bytes_to_keep(store_bytes, available_bytes, bytes_max),
            4 << 20,
            "the ceiling wins"
        );

        let (store_bytes, available_bytes, bytes_max) = (8 << 30, 1 << 30, 2 << 30);
        assert_eq!(
            bytes_to_keep(store_bytes, available_bytes, bytes_max),
            256 << 20,
            "a small disk"
        );
    }

    #[test]
    fn only_a_follower_catching_up_from_the_log_delays_purging() {
        let mut followers = FollowerProgress::default();
        let start = Instant::now();
        // Member 1 has confirmed index 900, and member 2 index 100. Member 2 counts only while the
        // log is not purged beyond its index.
        followers.update(vec![(1, 900), (2, 100)], start);
        assert_eq!(followers.slowest_match_index(Some(100), start), Some(100));
        assert_eq!(
            followers.slowest_match_index(Some(101), start),
            Some(900),
            "2 needs a snapshot"
        );

        // A follower that makes no progress stops counting, until it confirms another entry.
        let later = start + CATCH_UP_TIMEOUT;
        followers.update(vec![(1, 950), (2, 100)], later);
        assert_eq!(
            followers.slowest_match_index(None, later),
            Some(950),
            "2 is away"
        );
        followers.update(vec![(1, 950), (2, 400)], later);
        assert_eq!(
            followers.slowest_match_index(None, later),
            Some(400),
            "2 is back"
        );
        followers.update(Vec::new(), later);
        assert_eq!(
            followers.slowest_match_index(None, later),
            None,
            "another node leads"
        );
    }
}
