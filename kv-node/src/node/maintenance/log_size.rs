//! Limits the size of the log on disk.

use std::time::Duration;

use kv_wal::Wal;
use openraft::async_runtime::watch::WatchReceiver;

use crate::{
    consensus::{peer::network::Network, raft::Raft},
    data_dir::quota::Space,
};

/// How often the size of the log is checked.
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// When the log is purged because of its size, a quarter of the limit is kept, so that a follower that was briefly
/// away does not need a snapshot.
const LOG_PART_KEPT: u64 = 4;

/// Purges the log when it is larger than `bytes_max` or the disk is nearly full: `--snapshot-count` only limits the
/// number of its entries. openraft only purges entries that a snapshot contains and that are not being sent to a
/// follower. It builds no new snapshot while one is being transferred. If the disk is nearly full, `network` no longer
/// delays that, and stops sending the purged entries: a follower that is slower than the clients would otherwise need them
/// forever.
pub(crate) async fn bound_log(raft: Raft, wal: Wal, space: Space, network: Network, bytes_max: u64) {
    loop {
        tokio::time::sleep(LOG_CHECK_INTERVAL).await;
        network.transfers().note_disk(space.is_disk_low());
        if wal.stats().disk_bytes <= bytes_max && !space.is_disk_low() {
            continue;
        }
        let Some(upto) = wal.last_before(bytes_max / LOG_PART_KEPT) else {
            continue;
        };
        let snapshot = snapshot_index(&raft);
        if snapshot < Some(upto) && raft.trigger().snapshot().await.is_err() {
            return;
        }
        let Some(snapshot) = snapshot else { continue };
        let upto = upto.min(snapshot);
        if raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
        if space.is_disk_low() {
            network.extent().send_modify(|extent| extent.unwanted = upto);
        }
    }
}

/// Index of the last entry in the latest snapshot.
fn snapshot_index(raft: &Raft) -> Option<u64> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.snapshot.map(|id| id.index)
}
