//! Limits the size of the log on disk.
//!
//! Entries that the store contains are kept only to spare a follower a snapshot. The larger the
//! store, the more a snapshot costs, and the more entries are worth their space and the time to
//! read them at a start.

use std::{collections::BTreeMap, time::Duration};

use kv_store::Store;
use kv_wal::Wal;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use crate::{
    consensus::{peer::network::Network, raft::Raft},
    data_dir::quota::SpaceMonitor,
};

/// How often the size of the log is checked.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time allowed for a snapshot, which only syncs the store. If the snapshot takes longer, the next
/// check purges the log.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(100);
/// The log retains 1/N of the store's size on disk, or of the space available to the log if that is
/// less.
const STORE_SIZE_DIVISOR: u64 = 4;
/// What the log keeps even if the store is small, so that a follower that was briefly away needs no
/// snapshot.
const LOG_KEPT_BYTES_MIN: u64 = 32 << 20;
/// The log is purged when it has grown by this much, or by about a sixteenth of what it keeps if
/// that is less.
const PURGE_STEP_BYTES: u64 = 4 << 20;
/// A follower counts as catching up for this long after it last confirmed an entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Purges the log by its size: `--snapshot-count` only limits the number of its entries. It purges
/// a little at a time, so that the segments can be recycled.
///
/// openraft only purges entries that a snapshot contains and that are not being sent to a follower.
/// It builds no new snapshot while one is being transferred. If the disk is nearly full, `network`
/// no longer delays that, and stops sending the purged entries: a follower that is slower than the
/// clients would otherwise need them forever.
pub(crate) async fn limit_log_size(
    raft: Raft,
    wal: Wal,
    store: Store,
    space: SpaceMonitor,
    network: Network,
    bytes_max: u64,
) {
    let mut followers = FollowerProgress::default();
    let mut purge_boundary = PurgeBoundary::default();
    loop {
        tokio::time::sleep(LOG_CHECK_INTERVAL).await;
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
        let Some(mut purge_index) = purge_boundary.last_purgeable_index(&wal, kept_bytes) else {
            continue;
        };

        let purged = wal.purged().map(|purged| purged.index);
        // Keep the entries that a follower is still catching up with, unless space is short.
        if !is_disk_low && let Some(slowest) = followers.slowest_match_index(purged, Instant::now())
        {
            purge_index = purge_index.min(slowest);
        }
        if Some(purge_index) <= purged {
            continue;
        }

        if snapshot_index(&raft) < Some(purge_index) {
            if raft.trigger().snapshot().await.is_err() {
                return;
            }
            tokio::time::sleep(SNAPSHOT_WAIT).await;
        }
        let Some(snapshot) = snapshot_index(&raft) else {
            continue;
        };

        let purge_index = purge_index.min(snapshot);
        if raft.trigger().purge_log(purge_index).await.is_err() {
            return;
        }
        if is_disk_low {
            network
                .log_extent()
                .send_modify(|extent| extent.forced_purge_index = purge_index);
        }
    }
}

/// How many bytes of entries are kept. Half of `bytes_max` is left for headers, and for what
/// arrives until a purge.
fn bytes_to_keep(store_bytes: u64, available_bytes: u64, bytes_max: u64) -> u64 {
    (store_bytes.min(available_bytes) / STORE_SIZE_DIVISOR)
        .max(LOG_KEPT_BYTES_MIN)
        .min(bytes_max / 2)
}

/// Index of the last entry in the latest snapshot.
fn snapshot_index(raft: &Raft) -> Option<u64> {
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
    /// The bytes written to the log and those to keep, in steps, when `index` was found.
    cache_key: Option<(u64, u64)>,
    index: Option<u64>,
}

impl PurgeBoundary {
    /// Index of the last entry that can be purged: at least `kept_bytes` of entries follow it.
    fn last_purgeable_index(&mut self, wal: &Wal, kept_bytes: u64) -> Option<u64> {
        // A power of two, so that small changes of `kept_bytes` rarely change the step, and with it
        // the cache key.
        let step = (kept_bytes / 16)
            .clamp(1, PURGE_STEP_BYTES)
            .next_power_of_two();
        let cache_key = Some((wal.stats().written_bytes / step, kept_bytes / step));
        if self.cache_key != cache_key {
            self.cache_key = cache_key;
            self.index = wal.last_before(kept_bytes);
        }
        self.index
    }
}

/// Each follower's match index, and when it last changed. A follower that has spent minutes
/// receiving a snapshot needs all later entries, even at moments when none are being sent to it.
#[derive(Default)]
struct FollowerProgress(BTreeMap<u64, (u64, Instant)>);

impl FollowerProgress {
    fn update(&mut self, matched: Vec<(u64, u64)>, now: Instant) {
        let previous = std::mem::take(&mut self.0);
        for (member, index) in matched {
            let unchanged = previous
                .get(&member)
                .filter(|(previous_index, _)| *previous_index == index);
            self.0
                .insert(member, unchanged.copied().unwrap_or((index, now)));
        }
    }

    /// The last entry of the slowest follower that is catching up from a log that is purged up to
    /// `purged`. Followers behind that index need a snapshot anyway, and do not count.
    fn slowest_match_index(&self, purged: Option<u64>, now: Instant) -> Option<u64> {
        let followers = self.0.values();
        let catching_up = followers
            .filter(|(index, since)| Some(*index) >= purged && now < *since + CATCH_UP_TIMEOUT);
        catching_up.map(|(index, _)| *index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_bytes_grow_with_the_store_within_bounds() {
        for (store_mib, kept_mib) in [
            (0, 32),
            (100, 32),
            (1000, 250),
            (4096, 1024),
            (30_000, 1024),
        ] {
            assert_eq!(
                bytes_to_keep(store_mib << 20, u64::MAX, 2 << 30),
                kept_mib << 20
            );
        }

        assert_eq!(bytes_to_keep(0, 0, 8 << 20), 4 << 20, "the ceiling wins");
        assert_eq!(
            bytes_to_keep(8 << 30, 1 << 30, 2 << 30),
            256 << 20,
            "a small disk"
        );
    }

    #[test]
    fn only_a_follower_catching_up_from_the_log_delays_purging() {
        let mut followers = FollowerProgress::default();
        let start = Instant::now();
        followers.update(vec![(1, 900), (2, 100)], start);
        assert_eq!(followers.slowest_match_index(Some(100), start), Some(100));
        assert_eq!(
            followers.slowest_match_index(Some(101), start),
            Some(900),
            "2 needs a snapshot"
        );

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
