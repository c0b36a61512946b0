//! Bits that flip in the blocks of stores, among the other faults. One store is damaged at a time,
//! so each record has a good copy.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    host::{Ending, Machine},
    injector::Injector,
    net::Host,
    plan::{Fault, Plan, Scheduled},
    random::Random,
};

/// Long enough for any other fault to end.
const REPAIRED_WITHIN: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Plan {
    /// Adds damage, and removes the faults that take a copy away for good.
    pub(crate) fn with_damage(mut self) -> Plan {
        self.faults.retain(|scheduled| {
            !matches!(
                scheduled.fault,
                Fault::Remove { .. } | Fault::RollBack { .. } | Fault::CrashedChange { .. }
            )
        });
        self.keeps_leader = false;
        let mut random = Random::of(self.seed, "damage");
        let seconds = if self.cluster.nodes > 1 {
            self.duration_s
        } else {
            0
        };
        for second in 0..seconds {
            let fault = Fault::Damage {
                node: random.below(self.cluster.nodes as u64) as usize,
                blocks: (0..random.among(1..6))
                    .map(|_| random.below(1 << 20) as usize)
                    .collect(),
                is_killed: random.percent(30),
            };
            let at_ms = second * 1000 + random.below(1000);
            self.faults.push(Scheduled { at_ms, fault });
        }
        self.faults.sort_by_key(|scheduled| scheduled.at_ms);
        self
    }
}

impl Injector {
    /// Returns once the store is whole again.
    pub(crate) async fn damage(&self, node: Host, blocks: &[usize], is_killed: bool) {
        {
            let mut cluster = self.cluster.lock().await;
            if cluster.iter().any(Machine::is_damaged) || !cluster[node].damage(blocks) {
                return;
            }
            if is_killed && cluster[node].node().is_some() {
                cluster[node].crash(Ending::Process);
                cluster[node].start();
            }
        }
        let give_up = Instant::now() + REPAIRED_WITHIN;
        while self.cluster.lock().await[node].is_damaged() {
            if Instant::now() > give_up {
                return self
                    .verdict
                    .violated(format!("the store of node {node} stays damaged"));
            }
            sleep(POLL_INTERVAL).await;
            if self.verdict.take_restart(node) {
                Box::pin(self.strike(Fault::Restart { node, for_ms: 0 })).await;
            }
        }
        self.trace
            .say(format_args!("the store of node {node} is whole again"));
    }
}
