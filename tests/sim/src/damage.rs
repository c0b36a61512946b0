//! Flips bits in the blocks of stores, in addition to the other faults that are planned for a run.
//! One store is damaged at a time, so each record has a good copy.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    host::{CrashKind, Machine},
    injector::FaultInjector,
    net::Host,
    plan::{Fault, Plan, ScheduledFault},
    random::Random,
};

/// Long enough for any other fault to end.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Plan {
    /// Adds damage, and removes the faults that could permanently destroy the good replica of a
    /// damaged record.
    pub(crate) fn with_damage(mut self) -> Plan {
        // `CrashedChange` is a membership change during which the leader is killed.
        self.faults.retain(|scheduled| {
            !matches!(
                scheduled.fault,
                Fault::Remove { .. } | Fault::RollBack { .. } | Fault::CrashedChange { .. }
            )
        });
        // Damage can justify a change of leader, so the run must not require a stable leader.
        self.keeps_leader = false;

        let mut random = Random::for_purpose(self.seed, "damage");
        // A single node has no peer from which to repair its store, so it is not damaged.
        let seconds = if self.cluster.nodes > 1 {
            self.duration_s
        } else {
            0
        };
        for second in 0..seconds {
            // Each number in `blocks` selects one of the blocks that the store has at that time.
            let fault = Fault::Damage {
                node: random.below(self.cluster.nodes as u64) as usize,
                blocks: (0..random.in_range(1..6))
                    .map(|_| random.below(1 << 20) as usize)
                    .collect(),
                is_killed: random.chance_percent(30),
            };
            let at_ms = second * 1000 + random.below(1000);
            self.faults.push(ScheduledFault { at_ms, fault });
        }

        self.faults.sort_by_key(|scheduled| scheduled.at_ms);
        self
    }
}

impl FaultInjector {
    /// Corrupts blocks in the store of a node, and returns once they are repaired. Does nothing if
    /// any store is still damaged, or if this one has no blocks. With `should_kill`, the node is
    /// killed and restarted before it can notice the damage.
    pub(crate) async fn corrupt_store(&self, node: Host, blocks: &[usize], should_kill: bool) {
        {
            let mut cluster = self.cluster.lock().await;
            if cluster.iter().any(Machine::is_store_corrupt) {
                return;
            }
            let was_corrupted = cluster[node].corrupt_store(blocks);
            if !was_corrupted {
                return;
            }
            if should_kill && cluster[node].node().is_some() {
                cluster[node].crash(CrashKind::Process);
                cluster[node].start();
            }
        }

        let deadline = Instant::now() + REPAIR_TIMEOUT;
        while self.cluster.lock().await[node].is_store_corrupt() {
            if Instant::now() > deadline {
                return self
                    .verdict
                    .add_violation(format!("the store of node {node} stays damaged"));
            }
            sleep(POLL_INTERVAL).await;
            // A node stops if its store has to be replaced. The real program would restart it.
            if self.verdict.take_restart_request(node) {
                Box::pin(self.inject(Fault::Restart { node, for_ms: 0 })).await;
            }
        }

        self.trace
            .log(format_args!("the store of node {node} is whole again"));
    }
}
