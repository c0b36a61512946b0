//! Planned work on the members while the applications run: an absence, and a rollback to an earlier
//! release. The machines check the entries that a member of an earlier release receives.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::observations::{Case, Observations};
use crate::{
    host::Machine, injector::FaultInjector, net::Host, plan::ClusterSettings, random::Random,
};

/// This release can neither prune leases nor enforce quotas, so no member stays on it.
const OLDEST_RELEASE: &str = "0.1.4";
const EARLIER_RELEASES: [&str; 3] = ["0.1.6", "0.1.5", OLDEST_RELEASE];
/// The limit for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The rounds that must complete while the followers run an earlier release.
const ROLLED_BACK_ROUNDS: u64 = 2;

/// Stops and starts the initial members.
pub(super) struct MemberRestarts {
    pub injector: FaultInjector,
    pub cluster: ClusterSettings,
    pub observations: Arc<Observations>,
}

impl MemberRestarts {
    /// The absence lasts for more writes with a TTL than `keyless_leases_max`.
    pub(super) async fn run(&self, keyless_leases_max: u64) -> Result<(), String> {
        let mut random = Random::for_purpose(self.injector.seed, "member restarts");
        self.wait_until_upgraded().await?;

        let absent = random.below(self.cluster.nodes as u64) as Host;
        self.restart_others_without(absent, keyless_leases_max)
            .await?;
        // Otherwise it returns with the earlier release, and has missed entries of this one.
        if random.chance_percent(50) {
            self.start(absent, "").await;
            self.wait_until_ready(absent).await?;
        }

        // The manual requires `--compatible-with` before a rollback of two members, and here that
        // flag is the rollback itself.
        if self.cluster.nodes == 2 {
            return self.wait_until_upgraded().await;
        }

        let release = *random.pick(&EARLIER_RELEASES);
        let followers = self.roll_back_followers(absent, release).await?;
        if release != OLDEST_RELEASE && random.chance_percent(50) {
            return Ok(());
        }

        for host in followers {
            self.restart(host, "").await?;
        }
        self.wait_until_upgraded().await
    }

    async fn restart_others_without(&self, absent: Host, ttl_writes: u64) -> Result<(), String> {
        self.stop(absent).await;
        for host in (0..self.cluster.nodes).filter(|host| *host != absent) {
            self.stop(host).await;
            self.start(host, "").await;
        }

        // Two members have no quorum without each other.
        if self.cluster.nodes == 2 {
            self.start(absent, "").await;
        }

        let situation = format!("while node {absent} is absent");
        self.wait_for_more(Case::TtlWrite, ttl_writes + 1, &situation)
            .await?;
        let has_occurred = |case| self.observations.count(case) > 0;
        self.wait_for(&format!("undo or revert fails {situation}"), async || {
            Case::REPAIRS.into_iter().all(has_occurred)
        })
        .await?;

        self.observations.add(Case::MemberAbsent, 1);
        Ok(())
    }

    /// Rolls back one follower at a time, beginning with `first`, and returns them. The leader
    /// stays, so no election tells it that the others have changed.
    async fn roll_back_followers(&self, first: Host, release: &str) -> Result<Vec<Host>, String> {
        let leader = self.injector.leader().await.map(|(host, _)| host);
        let hosts = (first..self.cluster.nodes).chain(0..first);
        let followers: Vec<Host> = hosts.filter(|host| Some(*host) != leader).collect();

        self.observations.set_upgraded(false);
        for &host in &followers {
            self.restart(host, &format!("--compatible-with {release}"))
                .await?;
            self.wait_until_rollback_is_complete(host).await?;
            self.observations.add(Case::MemberRolledBack, 1);
        }

        let situation = format!("while the followers run {release}");
        self.wait_for_more(Case::RoundCompleted, ROLLED_BACK_ROUNDS, &situation)
            .await?;
        Ok(followers)
    }

    /// A member can catch up before the cluster has lowered its version, and then be held at a new
    /// entry that it cannot read. Stopping the next member at that time would cost the quorum.
    async fn wait_until_rollback_is_complete(&self, host: Host) -> Result<(), String> {
        self.wait_for("the leader does not notice a rollback", async || {
            let leader = self.injector.leader().await;
            leader.is_some_and(|(_, node)| !node.members_are_upgraded())
        })
        .await?;

        let situation = format!("after the rollback of node {host}");
        self.wait_for_more(Case::TtlWrite, 1, &situation).await?;
        self.wait_until_ready(host).await
    }

    async fn restart(&self, host: Host, flags: &str) -> Result<(), String> {
        self.stop(host).await;
        self.start(host, flags).await;
        self.wait_until_ready(host).await
    }

    async fn stop(&self, host: Host) {
        let stopped = self.injector.cluster.lock().await[host].stop();
        if let Some(stopped) = stopped {
            // A panic in the task is detected elsewhere.
            let _ = stopped.await;
        }
    }

    async fn start(&self, host: Host, flags: &str) {
        let machine = &mut self.injector.cluster.lock().await[host];
        machine.set_flags(&format!("{} {flags}", self.cluster.flags));
        machine.start();
    }

    async fn wait_until_ready(&self, host: Host) -> Result<(), String> {
        self.wait_for(&format!("node {host} does not catch up"), async || {
            let Some(node) = self.injector.cluster.lock().await[host].node() else {
                return false;
            };
            let deadline = Instant::now() + Duration::from_secs(1);
            node.read_barrier(deadline).await.is_ok()
        })
        .await
    }

    async fn wait_until_upgraded(&self) -> Result<(), String> {
        self.wait_for(
            "the members do not use the features of this release",
            async || {
                let cluster = self.injector.cluster.lock().await;
                let mut nodes = cluster[..self.cluster.nodes].iter().map(Machine::node);
                nodes.all(|node| node.is_some_and(|node| node.members_are_upgraded()))
            },
        )
        .await?;

        self.observations.set_upgraded(true);
        Ok(())
    }

    async fn wait_for_more(&self, case: Case, count: u64, situation: &str) -> Result<(), String> {
        let target = self.observations.count(case) + count;
        let violation = format!("the applications make no progress {situation}");
        self.wait_for(&violation, async || self.observations.count(case) >= target)
            .await
    }

    /// Fails with `violation` if the condition does not hold in time.
    async fn wait_for(
        &self,
        violation: &str,
        condition: impl AsyncFn() -> bool,
    ) -> Result<(), String> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while !condition().await {
            if Instant::now() > deadline {
                return Err(violation.to_owned());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
