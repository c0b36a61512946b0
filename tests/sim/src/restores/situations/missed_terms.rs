//! A member misses more terms than a short log summary holds, catches up, and is killed before its
//! store is synced. Its store then ends in a term that no header has any more. No disk is replaced,
//! so any report of a fork is false.
//!
//! A log summary lists a log's latest terms. Peers exchange it in headers to detect a fork:
//! different committed entries at the same index.

use tokio::time::{Instant, sleep};

use super::PROBE_INTERVAL;
use crate::{
    host::Disks,
    net::Host,
    restores::{CheckResult, STEP_TIMEOUT, World, setup::NO_SNAPSHOTS},
};

/// The number of terms in a short log summary.
const SUMMARY_TERMS: usize = 64;

impl World {
    pub(in crate::restores) async fn run_missed_terms(&self) -> CheckResult {
        self.prepare_cluster().await?;
        let mut others = self.member_hosts();
        self.shuffle(&mut others);
        let absent = others.remove(0);

        self.take_down(absent).await?;
        self.check_majority_serves().await?;
        // The other two members take turns as the leader, and each transfer begins a term.
        let terms = SUMMARY_TERMS + 2 + self.random_below(8);
        for host in others.iter().cycle().take(terms) {
            self.make_leader(*host).await?;
        }

        let before_catching_up = self.servers[absent].borrow().machine.copy_disks();
        self.start_members().await?;

        // Logs are compared at the lower commit index, so one member stays at an entry from before
        // the crash.
        self.stop(&[others[0]]).await?;
        self.check_majority_serves().await?;
        self.inject_faults(|| self.crash_before_store_sync(absent, before_catching_up))?;
        self.start(absent);
        self.check_majority_health().await?;

        // Now the quorum consists of the restarted member and the one that has stayed behind.
        self.inject_faults(|| self.crash(others[1]))?;
        self.start(others[0]);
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
            sleep(PROBE_INTERVAL).await;
        }
        Err(format!("node {host} does not take over the leadership"))
    }

    /// Kills a node, and resets its store to that of `earlier`, as if it had synced nothing since.
    /// Stalling the store is not enough for that, because in the simulation a comparison of hashes
    /// also writes the store to its disk.
    fn crash_before_store_sync(&self, host: Host, earlier: Disks) {
        self.crash(host);

        // With snapshots, the store was synced before the log was purged.
        if self.setup.cluster.snapshot_count == NO_SNAPSHOTS {
            self.servers[host]
                .borrow_mut()
                .machine
                .restore_store(earlier);
        }
    }
}
