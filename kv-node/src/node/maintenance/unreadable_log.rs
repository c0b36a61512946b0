//! Purges log entries that the leader cannot read from its disk, or that a member's release cannot
//! read (see [`super::rollback`]). A follower that needs them gets a snapshot instead.

use std::time::Duration;

use kv_store::Store;
use kv_wal::Wal;

use crate::{
    consensus::{peer::network::Network, raft::Raft},
    runtime::timer::CoalescingTimer,
};

/// How often the log is asked for such entries. Waiting for a change would wake this task at every
/// write.
const UNREADABLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until Raft stops.
pub(crate) async fn run(
    raft: Raft,
    wal: Wal,
    store: Store,
    network: Network,
    timer: CoalescingTimer,
) {
    // A watch channel with the log indexes that this task shares with replication.
    let shared_indexes = network.log_extent();
    let applied_index = store.applied().map_or(0, |point| point.index);
    // The log store reports unreadable entries only if they are committed, so tell it that those
    // applied before this start are. Returning `false` changes the value without waking receivers.
    shared_indexes.send_if_modified(|indexes| {
        indexes.applied_at_start = applied_index;
        false
    });

    loop {
        timer.sleep(UNREADABLE_CHECK_INTERVAL).await;
        let purged_index = wal.purged().map(|position| position.index);
        let last_unreadable_index = shared_indexes.borrow().unreadable_upto;
        // Purge nothing while the store is damaged: it cannot provide a snapshot, and may need the
        // readable entries for its own recovery.
        let Some(purge_up_to) = last_unreadable_index
            .filter(|purge_up_to| Some(*purge_up_to) > purged_index && store.damage().is_none())
        else {
            continue;
        };

        // Taking a snapshot syncs the store. openraft purges no further than its last snapshot, so
        // this can take two rounds.
        if raft.trigger().snapshot().await.is_err()
            || raft.trigger().purge_log(purge_up_to).await.is_err()
        {
            return;
        }
        // End replication to followers that still need these entries, so that they get a snapshot.
        shared_indexes.send_modify(|indexes| {
            indexes.forced_purge_index = indexes.forced_purge_index.max(purge_up_to)
        });
    }
}
