//! Measures this node's health at each tick, passes the result on to its serving state and to
//! leader transfer, and drives autopilot.
//!
//! Autopilot runs in `Membership`.

use std::sync::{Arc, atomic::Ordering};

use kv_store::Store;
use kv_wal::Wal;
use parking_lot::Mutex;

use super::{
    leader_transfer::{LeaderTransfer, LocalFaults},
    membership::Membership,
};
use crate::{
    consensus::{
        health::{
            count_consecutive,
            disk::WriteSample,
            limits,
            local::{LocalProgress, ProgressSample},
        },
        peer::network::Network,
        raft::{
            Raft,
            leader::{Leader, LeaderContact, Leadership},
        },
        read_index::ReadIndex,
    },
    data_dir::quota::SpaceMonitor,
};

/// The parts of a node that show whether it does its work, and those that receive the result.
pub(crate) struct HealthMonitor {
    pub(crate) raft: Raft,
    pub(crate) network: Network,
    pub(crate) wal: Wal,
    pub(crate) store: Store,
    pub(crate) space: SpaceMonitor,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) leadership: Leadership,
    pub(crate) read_index: ReadIndex,
    pub(crate) progress: Arc<Mutex<LocalProgress>>,
    pub(crate) leader_transfer: LeaderTransfer,
    pub(crate) membership: Membership,
}

impl HealthMonitor {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let mut followed_term = 0;
        let mut low_space_ticks = 0;
        let snapshot_transfers = self.network.snapshot_transfers();
        let mut chunks_sent = 0;

        loop {
            self.leadership
                .timer()
                .sleep(self.leadership.tick_interval())
                .await;

            let chunks_before =
                std::mem::replace(&mut chunks_sent, snapshot_transfers.chunks_read());
            let is_sending_snapshot =
                chunks_sent > chunks_before || snapshot_transfers.is_verifying();
            self.membership
                .update_health_and_wake_autopilot(is_sending_snapshot);

            let sample = self.sample();
            let is_leader_call_overdue = self.check_for_overdue_leader_call(&mut followed_term);
            low_space_ticks = count_consecutive(low_space_ticks, self.space.is_disk_low());

            let mut progress = self.progress.lock();
            progress.tick(sample);
            self.set_left_behind(progress.is_left_behind(), &sample);
            self.leader_transfer.set_local_faults(LocalFaults {
                is_stalled: progress.log_stall_ticks().max(progress.apply_stall_ticks())
                    >= limits::OVERDUE_TICKS,
                is_too_stalled_to_lead: self.is_too_stalled_to_lead(&progress),
                is_leader_call_overdue,
                low_space_ticks,
            });
        }
    }

    fn sample(&self) -> ProgressSample {
        let log = self.wal.stats();
        let (completed, is_pending) = self.store.write_progress();
        let flushed = self
            .raft
            .watch_log_progress()
            .get()
            .and_then(|position| position.last_log_id);
        let applied = self.read_index.applied_index();

        ProgressSample {
            log: WriteSample {
                completed: log.batches,
                is_pending: log.queued_bytes > 0,
            },
            store: WriteSample {
                completed,
                is_pending,
            },
            leader_committed: self.leader_contact.committed(),
            committed: self.network.log_extent().borrow().committed,
            // The entries of an installed snapshot are applied without being in the log.
            stored: flushed.map_or(0, |id| id.index).max(applied),
            applied,
        }
    }

    /// Whether a stall has lasted long enough to give up the leadership. A stalled log is tolerated
    /// for longer while its queue has room, because the followers commit without it.
    fn is_too_stalled_to_lead(&self, progress: &LocalProgress) -> bool {
        let log_stall_max = if self.space.is_log_queue_full() {
            limits::LEADER_FULL_QUEUE_STALL_TICKS
        } else {
            limits::LEADER_LOG_STALL_TICKS
        };
        progress.log_stall_ticks() >= log_stall_max
            || progress.apply_stall_ticks() >= limits::LEADER_APPLY_STALL_TICKS
    }

    /// Publishes whether this node lags so far behind the others that it must reject clients.
    fn set_left_behind(&self, is_behind: bool, sample: &ProgressSample) {
        let left_behind = &self.leadership.serving().left_behind;
        let has_changed = left_behind
            .send_if_modified(|current| std::mem::replace(current, is_behind) != is_behind);
        if has_changed && is_behind {
            tracing::warn!(
                applied = sample.applied,
                stored = sample.stored,
                committed = sample.leader_committed,
                "this node does not keep up with the others: rejecting client requests"
            );
        }
    }

    /// Whether a call to the leader is overdue. `followed_term` is the term of the last leader that
    /// this node has followed. If the leader has changed, updates it and forgets the earlier calls.
    fn check_for_overdue_leader_call(&self, followed_term: &mut u64) -> bool {
        let serving = self.leadership.serving();
        let term = self.leader_contact.activity().term;
        match self.leadership.current() {
            // The previous leader may be back in a moment, and then the calls that it has not
            // answered still count.
            Leader::Unknown => return false,
            Leader::Remote(..) if term == *followed_term => {}
            // This node leads, or follows a new leader, so earlier calls no longer count.
            Leader::Local | Leader::Remote(..) => {
                *followed_term = term;
                serving.reset_for_new_leader();
                return false;
            }
        }

        let overdue_after = self.leadership.tick_interval() * limits::OVERDUE_TICKS;
        // A failed call counts as unanswered until the leader answers a later one, and an idle node
        // makes no later call. So request a read index before the failed call becomes overdue.
        if serving.unanswered_for() > overdue_after / 2 {
            self.read_index.trigger_round();
        }
        // Unlike `unanswered_for`, `longest_wait` also covers the oldest call in progress. A link
        // to the leader that passes only small requests counts as overdue too.
        serving.longest_wait() > overdue_after
            || serving.loses_large_requests.load(Ordering::Relaxed)
    }
}
