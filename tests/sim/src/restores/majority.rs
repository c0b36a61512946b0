//! The opposite of fork detection: while a majority of the members is intact and connected, it
//! serves and is never reported as forked.
//!
//! The members on the losing side of a fork are *outvoted*. A member is `Intact` if it has all that
//! it stored, and `Affected` if its disks were replaced or it may have formed a quorum with such
//! members.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::{
    CheckResult, POLL_INTERVAL, STEP_TIMEOUT, World,
    forks::{FORK_FINDING_CODE, is_outvoted},
    machines::Role,
};
use crate::{host::Exit, net::Host};

/// Long enough for members that were just started to compare their logs. Before that, one of them
/// may have been in contact only with restored members.
const LOG_COMPARISON_DELAY: Duration = Duration::from_secs(2);

impl World {
    /// The intact members that have run for at least `uptime`. Empty unless they are a majority.
    fn intact_majority(&self, uptime: Duration) -> Vec<Host> {
        let mut hosts = self.member_hosts();
        let member_count = hosts.len();
        hosts.retain(|host| {
            let server = self.servers[*host].borrow();
            server.role == Role::Intact
                && server.should_run
                && server.started_at.elapsed() >= uptime
        });
        if hosts.len() * 2 > member_count {
            hosts
        } else {
            Vec::new()
        }
    }

    /// Whether no member is affected. Machines that are not members do not count.
    fn are_all_intact(&self) -> bool {
        self.hosts().all(|host| self.role(host) != Role::Affected)
    }

    /// The members that have no reason to stop. If all are intact, it does not matter how many of
    /// them run.
    fn members_that_must_keep_running(&self) -> Vec<Host> {
        if self.are_all_intact() {
            self.member_hosts()
        } else {
            self.intact_majority(LOG_COMPARISON_DELAY)
        }
    }

    /// Stops counting lagging members as intact if a replaced disk starts before an intact majority
    /// runs. Together they can elect a leader that lacks committed entries, and that is a real
    /// fork. `order` lists the machines that are about to start.
    pub(super) fn mark_lagging_members_affected(&self, order: &[Host]) -> CheckResult {
        let is_intact = |host: &Host| self.role(*host) == Role::Intact;
        let running = self.hosts().filter(|host| self.should_run(*host)).count();
        // A machine with a foreign volume has the data of another cluster, and cannot take part.
        let starting = order
            .iter()
            .copied()
            .filter(|host| !self.servers[*host].borrow().has_foreign_volume);
        let up_before_first_replaced_disk = running + starting.take_while(is_intact).count();
        if up_before_first_replaced_disk * 2 > self.host_count.get() {
            return Ok(());
        }

        let mut log_ends = Vec::new();
        for host in self.hosts().filter(is_intact) {
            log_ends.push((host, self.stored_writes(host)?.log_end));
        }

        let latest = log_ends.iter().filter_map(|(_, end)| *end).max();
        for (host, end) in log_ends {
            if end < latest {
                self.set_role(host, Role::Affected);
            }
        }
        Ok(())
    }

    /// Keeps checking that no member of an intact majority considers itself outvoted. Returns only
    /// with a violation.
    pub(super) async fn watch_intact_members(&self) -> CheckResult {
        loop {
            sleep(POLL_INTERVAL).await;
            for host in self.members_that_must_keep_running() {
                if self.node(host).is_some_and(|node| is_outvoted(&node)) {
                    return Err(format!(
                        "an intact majority is called forked: node {host} says that it is outvoted"
                    ));
                }
            }
        }
    }

    /// Fails if the node that has exited had no reason to stop. The supervisor would otherwise hide
    /// the exit by starting the node again.
    pub(super) fn check_exit(&self, host: Host, exit: &Exit) -> CheckResult {
        let (Exit::Restart(reason) | Exit::Error(reason)) = exit;
        if self.members_that_must_keep_running().contains(&host) {
            return Err(format!(
                "an intact majority does not serve: node {host} exits: {reason}"
            ));
        }
        Ok(())
    }

    /// Checks both the service and the status of an intact majority, if there is one.
    pub(super) async fn check_majority_health(&self) -> CheckResult {
        self.check_majority_serves().await?;
        self.check_majority_status().await
    }

    /// Waits until each member of an intact majority has answered a read and acknowledged a write.
    pub(super) async fn check_majority_serves(&self) -> CheckResult {
        let hosts = self.intact_majority(Duration::ZERO);
        try_join_all(hosts.into_iter().map(|host| self.wait_until_serving(host))).await?;
        Ok(())
    }

    async fn wait_until_serving(&self, host: Host) -> CheckResult {
        let started_at = Instant::now();
        while self.try_read(host).await.is_none() || !self.write(host).await {
            if started_at.elapsed() > STEP_TIMEOUT {
                let readiness = self.node(host).map(|node| node.checks());
                return Err(format!(
                    "an intact majority does not serve: node {host} has {readiness:?}"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Asks one member of an intact majority for the status, which may blame a fork only on other
    /// members.
    pub(super) async fn check_majority_status(&self) -> CheckResult {
        let hosts = self.intact_majority(Duration::ZERO);
        let Some(queried_host) = self.pick_random(&hosts) else {
            return Ok(());
        };
        if !self.are_all_intact() {
            self.record_coverage("intact majorities beside replaced disks");
        }

        let findings = self.fetch_findings(queried_host).await;
        let findings = findings.ok_or(format!(
            "an intact majority does not serve: node {queried_host} has no status"
        ))?;
        let Some(fork) = findings
            .iter()
            .find(|finding| finding.code == FORK_FINDING_CODE)
        else {
            return Ok(());
        };

        let is_blamed = hosts
            .iter()
            .filter_map(|host| self.node(*host))
            .any(|node| {
                let id = format!("{:x}", node.identity().member_id);
                fork.culprits.contains(&id) || fork.suspects.contains(&id)
            });
        // If all members are intact, there is no fork, so any report of one is false.
        if is_blamed || self.are_all_intact() {
            return Err(format!(
                "an intact majority is called forked: node {queried_host} reports: {}",
                fork.problem.text
            ));
        }
        Ok(())
    }
}
