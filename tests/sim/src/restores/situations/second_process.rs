//! A second process starts at another address, on a copy of a member's disk. The member still
//! responds, so it must keep its place.
//!
//! `World` is the state of the simulated run. Its `try_read` sends one linearizable read to a
//! machine, and `check_majority_health` verifies that the members with intact disks serve, and
//! report a correct status.

use tokio::time::{Instant, sleep};

use super::{FAST_POLL_INTERVAL, OBSERVATION_PERIOD};
use crate::{
    net::{Host, Net},
    restores::{CheckResult, World, machines::Role},
};

impl World {
    pub(in crate::restores) async fn run_second_process(&self) -> CheckResult {
        self.prepare_cluster().await?;
        let original = self.random_below(self.host_count.get());
        let disks = self.servers[original].borrow().machine.copy_disks();
        if self.chance_percent(40) {
            // An outdated copy takes another path: it may try to replace its member with a new one.
            let steps = 3;
            self.run_random_events(steps).await?;
            self.start_members().await?;
        }

        let copy = self.add_machine(Role::Outsider);
        // The copy gets the same `--name` as the original member.
        self.configure_as_copy(copy, original);
        // Data that is lost within `inject_destructive_faults` is not blamed on the nodes.
        self.inject_destructive_faults(|| self.replace_disks(copy, disks))?;
        self.start(copy);
        self.check_not_displaced(original, copy).await?;

        self.transfer_leadership(self.random_below(self.setup.voters))
            .await;
        self.check_not_displaced(original, copy).await?;
        self.check_majority_health().await?;

        // The original member must be able to restart, whatever the copy has told the others.
        self.stop_or_crash(copy).await?;
        self.stop_or_crash(original).await?;
        self.start_members().await
    }

    /// Checks for the `OBSERVATION_PERIOD` that all members still list `original` at its own
    /// address, and that `copy` does not serve with its ID.
    async fn check_not_displaced(&self, original: Host, copy: Host) -> CheckResult {
        let node = self
            .node(original)
            .ok_or(format!("node {original} has stopped"))?;
        let id = node.identity().member_id;
        let urls = [Net::peer_url(original)];

        let started_at = Instant::now();
        while started_at.elapsed() < OBSERVATION_PERIOD {
            for (host, node) in self.nodes() {
                if !node
                    .members()
                    .iter()
                    .any(|member| member.id == id && member.peer_urls == urls)
                {
                    return Err(format!(
                        "a copy displaces its member: node {host} no longer lists node {original}"
                    ));
                }
            }

            if self
                .try_read(copy)
                .await
                .is_some_and(|response| response.member_id == id)
            {
                return Err(format!(
                    "a copy displaces its member: it serves as node {original}"
                ));
            }
            sleep(FAST_POLL_INTERVAL).await;
        }
        Ok(())
    }
}
