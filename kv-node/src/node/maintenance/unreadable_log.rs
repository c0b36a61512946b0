//! Purges entries that a leader cannot read for a follower, which then gets a snapshot instead.

use std::time::Duration;

use kv_store::Store;
use kv_wal::Wal;

use crate::consensus::{peer::network::Network, raft::Raft};

/// How often the log is asked for such entries. Waiting for a change would wake this task at every
/// write.
const UNREADABLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until Raft stops.
pub(crate) async fn run(raft: Raft, wal: Wal, store: Store, network: Network) {
    // A watch channel with the log indexes that this task shares with replication.
    let extent = network.log_extent();
    let applied = store.applied().map_or(0, |applied| applied.index);
    // Tell the log store that the applied entries are committed, because it requests a purge only
    // for committed entries. Returning `false` changes the value without waking the receivers.
    extent.send_if_modified(|extent| {
        extent.applied_at_start = applied;
        false
    });

    loop {
        tokio::time::sleep(UNREADABLE_CHECK_INTERVAL).await;
        let purged = wal.purged().map(|purged| purged.index);
        let unreadable = extent.borrow().unreadable_upto;
        // Purge nothing while the store is damaged: it cannot provide a snapshot, and may need the
        // readable entries for its own recovery.
        let Some(purge_index) = unreadable
            .filter(|purge_index| Some(*purge_index) > purged && store.damage().is_none())
        else {
            continue;
        };

        // Taking a snapshot syncs the store. openraft purges no further than its last snapshot, so
        // this can take two rounds.
        if raft.trigger().snapshot().await.is_err()
            || raft.trigger().purge_log(purge_index).await.is_err()
        {
            return;
        }
        // End replication to followers that still need these entries, so that they get a snapshot.
        extent.send_modify(|extent| {
            extent.forced_purge_index = extent.forced_purge_index.max(purge_index)
        });
    }
}
