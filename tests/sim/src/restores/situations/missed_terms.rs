//! A member misses more terms than a short log summary holds, catches up, and is killed before its
//! store is synced. Its store then ends in a term that the log summaries no longer list. No disk is
//! replaced, so any report of a fork is false.
//!
//! A log summary lists a log's latest terms. Peers exchange it in headers to detect a fork:
//! different committed entries at the same index.

use tokio::time::{Instant, sleep};

use super::FAST_POLL_INTERVAL;
use crate::{
    host::Disks,
    net::Host,
    restores::{CheckResult, STEP_TIMEOUT, World, setup::UNREACHABLE_SNAPSHOT_COUNT},
};

/// The number of terms in a short log summary.
const SUMMARY_TERMS: usize = 64;

impl World {
    pub(in crate::restores) async fn run_missed_terms(&self) -> CheckResult {
        self.prepare_cluster().await?;
        let mut others = self.member_hosts();
        self.shuffle(&mut others);
        let absent_member = others.remove(0);

        self.stop_or_crash(absent_member).await?;
        self.check_majority_serves().await?;
        // The other two members take turns as the leader, and each transfer begins a term. There
        // are a few more terms than a summary holds.
        let term_count = SUMMARY_TERMS + 2 + self.random_below(8);
        for host in others.iter().cycle().take(term_count) {
            self.make_leader(*host).await?;
        }

        let before_catching_up = self.servers[absent_member].borrow().machine.copy_disks();
        self.start_members().await?;

        // Two members compare their logs at the lower of their commit indexes. Stop one member now,
        // so that it later compares an entry from before the crash.
        let lagging_member = others[0];
        let current_member = others[1];
        self.stop(&[lagging_member]).await?;
        self.check_majority_serves().await?;
        // This records which writes survive the crash, so that nodes are not blamed for the others.
        self.inject_destructive_faults(|| {
            self.crash_before_store_sync(absent_member, before_catching_up)
        })?;
        self.start(absent_member);
        // Unlike `check_majority_serves`, this also checks the status that the majority reports.
        self.check_majority_health().await?;

        // Now the quorum consists of the restarted member and the one that has stayed behind.
        self.inject_destructive_faults(|| self.crash(current_member))?;
        self.start(lagging_member);
        self.check_majority_health().await
    }

    /// Transfers the leadership, and waits until the new term has a committed entry.
    async fn make_leader(&self, host: Host) -> CheckResult {
        let node = self.node(host).ok_or(format!("node {host} has stopped"))?;
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            self.transfer_leadership(host).await;
            if node.read_barrier(deadline).await.is_ok()
                && node.leader() == Some(node.identity().member_id)
            {
                return Ok(());
            }
            sleep(FAST_POLL_INTERVAL).await;
        }
        Err(format!("node {host} does not take over the leadership"))
    }

    /// Kills a node, and resets its store to that of `earlier`, as if it had synced nothing since.
    /// Stalling the store is not enough for that, because in the simulation a comparison of hashes
    /// also writes the store to its disk.
    fn crash_before_store_sync(&self, host: Host, earlier: Disks) {
        self.crash(host);

        // With snapshots, the store was synced before the log was purged.
        if self.setup.cluster.snapshot_count == UNREACHABLE_SNAPSHOT_COUNT {
            self.servers[host]
                .borrow_mut()
                .machine
                .restore_store(earlier);
        }
    }
}
