//! The operator: creates and grows the cluster, waits for the outcome of an incident, and replaces
//! the members that do not serve.
//!
//! In an incident, members lose their disks or get earlier images of them. That can cause a fork:
//! groups of members (sides) whose committed logs conflict. A side is outvoted if the cluster has
//! continued with the other side's history. `quorate status` reports a fork as a finding.
//!
//! `World` is the state of the simulated run, and the founders are the initial members. Disk images
//! are tagged with the world's `epoch`, which increases whenever the cluster may have given up a
//! history. A member is intact if it still has everything that it has stored.

use std::{collections::BTreeSet, time::Duration};

use kv_node::{Change, MemberInfo};
use tokio::time::{Instant, sleep};

use super::{
    CheckResult, POLL_INTERVAL, STEP_TIMEOUT, World,
    clients::{Membership, ReadResponses},
    forks::FORK_FINDING_CODE,
    machines::Role,
};
use crate::{
    host::Disks,
    net::{Host, Net},
};

/// How long the operator waits for a node that neither serves nor says why. It exceeds two delays:
/// how long a starting node waits for uncommitted entries, and how long autopilot takes to replace
/// a member that has returned with a new ID.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the status may take to show a change, according to docs/operating/findings.md.
const STATUS_DELAY: Duration = Duration::from_secs(2);
/// The timeout of one attempt to change the members.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Members with the same membership that answer reads, among them a quorum of its voters.
pub(super) struct ServingSide {
    pub hosts: Vec<Host>,
    member_ids: BTreeSet<u64>,
    membership: Membership,
}

/// The sides that serve, the largest first.
fn serving_sides(responses: &ReadResponses) -> Vec<ServingSide> {
    let mut sides: Vec<ServingSide> = Vec::new();
    for (host, response) in responses {
        match sides
            .iter_mut()
            .find(|side| side.membership == response.membership)
        {
            Some(side) => {
                side.hosts.push(*host);
                side.member_ids.insert(response.member_id);
            }
            None => sides.push(ServingSide {
                hosts: vec![*host],
                member_ids: BTreeSet::from([response.member_id]),
                membership: response.membership.clone(),
            }),
        }
    }

    sides.retain(|side| {
        let voters = &side.membership.voters;
        voters.intersection(&side.member_ids).count() * 2 > voters.len()
    });
    sides.sort_by_key(|side| std::cmp::Reverse(side.hosts.len()));
    sides
}

impl World {
    /// Starts the founders. Their first images can be from before the first election.
    pub(super) async fn bootstrap(&self) -> CheckResult {
        self.hosts().for_each(|host| self.start(host));
        self.sleep_random_ms(0..1_000).await;
        if self.chance_percent(25) {
            self.take_images(Some(self.epoch.get()));
        }
        self.wait_until("the founders do not serve", || self.is_fully_serving())
            .await
    }

    /// Adds and starts the voters that are not founders. If the setup `joins` with `--join`, they
    /// add themselves.
    pub(super) async fn grow_cluster(&self) -> CheckResult {
        self.hosts()
            .filter(|host| !self.should_run(*host))
            .for_each(|host| self.start(host));
        // The commands go to node 0, which may be one of those that have just been started.
        let coordinator = 0;
        self.wait_until("node 0 does not start", || self.node(coordinator).is_some())
            .await?;

        for host in self.host_count.get()..self.setup.voters {
            self.host_count.set(host + 1);
            if self.setup.joins {
                self.start(host)
            } else {
                self.add_member(coordinator, host).await?
            }
            self.take_images(Some(self.epoch.get()));
        }

        self.wait_until("the cluster does not grow", || self.is_fully_serving())
            .await
    }

    /// Whether every machine runs a voter that serves, and there is no other member.
    pub(super) fn is_fully_serving(&self) -> bool {
        let size = self.host_count.get();
        let all_serve = serving_sides(&self.read_responses.borrow())
            .iter()
            .any(|side| side.hosts.len() == size);
        all_serve
            && self.hosts().all(|host| {
                self.node(host)
                    .is_some_and(|node| node.voters() == size && node.members().len() == size)
            })
    }

    pub(super) async fn wait_until(
        &self,
        timeout_message: &str,
        condition: impl Fn() -> bool,
    ) -> CheckResult {
        let started_at = Instant::now();
        while !condition() {
            if started_at.elapsed() > STEP_TIMEOUT {
                return Err(timeout_message.to_owned());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits, after all machines have started, until it is clear which members serve. `None` if
    /// none does.
    pub(super) async fn wait_until_settled(
        &self,
        has_intact_majority: bool,
    ) -> CheckResult<Option<ServingSide>> {
        let started_at = Instant::now();
        // The main side is the largest one that serves.
        let mut main_membership = None;
        let mut changed_at = started_at;
        loop {
            sleep(POLL_INTERVAL).await;
            // A violation must not be based on an old report of a fork, which can count members
            // that have died since.
            if started_at.elapsed() > STEP_TIMEOUT {
                self.refresh_fork_reports().await;
            }

            let sides = serving_sides(&self.read_responses.borrow());
            let pending_violation = self.violation_if_unchanged(&sides, has_intact_majority);
            if let Some(violation) = pending_violation
                && started_at.elapsed() > STEP_TIMEOUT
            {
                return Err(violation.to_owned());
            }

            let main_side = sides.into_iter().next();
            let membership = main_side.as_ref().map(|side| side.membership.clone());
            if membership != main_membership {
                main_membership = membership;
                changed_at = Instant::now();
            }

            // The advice about a fork depends on which side serves.
            let is_status_current =
                self.forks.borrow().reported.is_empty() || changed_at.elapsed() >= STATUS_DELAY;
            let is_settled = (self.is_outcome_clear(main_side.as_ref()) && is_status_current)
                || started_at.elapsed() > SETTLE_TIMEOUT;
            if is_settled
                && pending_violation.is_none()
                && self.forks.borrow().unreported().is_empty()
            {
                return Ok(main_side);
            }
        }
    }

    /// The violation to report if the cluster stays in its current state until the timeout.
    fn violation_if_unchanged(
        &self,
        sides: &[ServingSide],
        has_intact_majority: bool,
    ) -> Option<&'static str> {
        let serving_count = sides.first().map_or(0, |side| side.hosts.len());
        let clusters: BTreeSet<u64> = sides
            .iter()
            .map(|side| side.membership.cluster_id)
            .collect();
        let has_sides_in_same_cluster = clusters.len() < sides.len();
        // Only a side with a majority names the other one as the culprit.
        let forks = self.forks.borrow();
        let has_majority_side = forks
            .reported
            .values()
            .any(|finding| !finding.culprits.is_empty());

        if has_intact_majority && serving_count * 2 <= self.host_count.get() {
            Some("an intact majority does not serve")
        } else if has_majority_side && serving_count == 0 {
            Some("the side of a fork that has the majority does not serve")
        } else if has_sides_in_same_cluster {
            Some("two sides of one cluster keep serving")
        } else {
            None
        }
    }

    /// Whether each node serves or has said why it does not, or too many refuse to run for the
    /// others to serve.
    fn is_outcome_clear(&self, main_side: Option<&ServingSide>) -> bool {
        // A node with the volume of another cluster can never serve in this one.
        let is_refused = |host: &Host| {
            self.servers[*host].borrow().has_foreign_volume || self.has_refused_to_run(*host)
        };
        let Some(main_side) = main_side else {
            return self.hosts().filter(is_refused).count() * 2 > self.host_count.get();
        };

        let forks = self.forks.borrow();
        self.hosts().all(|host| {
            main_side.hosts.contains(&host)
                || is_refused(&host)
                || forks.reported.contains_key(&host)
        })
    }

    /// Keeps the side that serves: stops the other nodes, moves their data aside, removes their
    /// members, and adds them again.
    pub(super) async fn replace_non_serving_members(&self, main_side: &ServingSide) -> CheckResult {
        let coordinator = main_side.hosts[0];
        let advised_ids = self.advised_removals(main_side).await?;
        self.check_outvoted_side_never_serves(&main_side.hosts)
            .await?;

        let others: Vec<Host> = self
            .hosts()
            .filter(|host| !main_side.hosts.contains(host))
            .collect();
        self.trace
            .log(format_args!("the operator replaces the nodes {others:?}"));
        self.stop(&others).await?;
        // Data that is lost within `inject_destructive_faults` is not blamed on the nodes.
        self.inject_destructive_faults(|| {
            others
                .iter()
                .for_each(|host| self.replace_disks(*host, Disks::empty()))
        })?;

        if self.setup.joins && !advised_ids.is_empty() && self.chance_percent(50) {
            // The status says that the commands can be skipped with `--join`.
            others.iter().for_each(|host| self.start(*host));
        } else {
            self.replace_members(main_side, &advised_ids, &others)
                .await?;
        }

        self.wait_until("the repaired cluster does not serve on all members", || {
            self.is_fully_serving()
        })
        .await?;
        self.wait_until_no_errors(coordinator).await?;
        self.hosts()
            .for_each(|host| self.set_role(host, Role::Intact));
        if !advised_ids.is_empty() {
            self.record_coverage("forks repaired as the status advises");
        }
        Ok(())
    }

    /// Removes the members that do not serve, `advised_ids` first, and adds `hosts` as new members.
    async fn replace_members(
        &self,
        main_side: &ServingSide,
        advised_ids: &[u64],
        hosts: &[Host],
    ) -> CheckResult {
        let coordinator = main_side.hosts[0];
        for id in advised_ids {
            self.remove_member(coordinator, *id).await?;
        }

        // Also remove all other members outside the serving side, as the error messages of the
        // nodes that refuse to run advise.
        while let Some(member) = self
            .members(coordinator)
            .iter()
            .find(|member| !main_side.member_ids.contains(&member.id))
        {
            self.remove_member(coordinator, member.id).await?;
        }

        for host in hosts {
            self.add_member(coordinator, *host).await?;
        }
        Ok(())
    }

    /// The members that the status of the serving side advises to remove because of a fork.
    async fn advised_removals(&self, main_side: &ServingSide) -> CheckResult<Vec<u64>> {
        if !self
            .forks
            .borrow()
            .reported
            .contains_key(&main_side.hosts[0])
        {
            return Ok(Vec::new());
        }

        let findings = self
            .fetch_findings(main_side.hosts[0])
            .await
            .unwrap_or_default();
        // The forked member may have exited since.
        let Some(finding) = findings
            .into_iter()
            .find(|finding| finding.code == FORK_FINDING_CODE)
        else {
            return Ok(Vec::new());
        };

        // The advice quotes each command in backticks, with the member ID in hexadecimal.
        let advice = finding.evidence.join(" ");
        let ids = advice
            .split('`')
            .filter_map(|part| part.strip_prefix("quorate member remove "));
        let ids: Vec<u64> = ids
            .filter_map(|id| u64::from_str_radix(id, 16).ok())
            .collect();
        if ids.is_empty() || ids.iter().any(|id| main_side.member_ids.contains(id)) {
            return Err(format!(
                "the status has no commands that keep the serving nodes {:?}: {advice}",
                main_side.hosts
            ));
        }
        Ok(ids)
    }

    async fn wait_until_no_errors(&self, host: Host) -> CheckResult {
        let started_at = Instant::now();
        loop {
            let findings = self.fetch_findings(host).await;
            let errors = findings.map(|all| {
                let errors = all
                    .into_iter()
                    .filter(|finding| finding.problem.severity == "error");
                errors
                    .map(|finding| finding.problem.text)
                    .collect::<Vec<_>>()
            });

            if errors.as_ref().is_some_and(Vec::is_empty) {
                return Ok(());
            }
            if started_at.elapsed() > STEP_TIMEOUT {
                return Err(format!("the repaired cluster is not healthy: {errors:?}"));
            }
            sleep(POLL_INTERVAL * 5).await;
        }
    }

    pub(super) fn members(&self, host: Host) -> Vec<MemberInfo> {
        self.node(host)
            .map(|node| node.members())
            .unwrap_or_default()
    }

    pub(super) async fn remove_member(&self, coordinator: Host, id: u64) -> CheckResult {
        self.change_members(coordinator, Change::Remove { id }, |members| {
            members.iter().all(|member| member.id != id)
        })
        .await
    }

    /// Adds a voter, starts it with the flags for an existing cluster, and waits until it serves.
    pub(super) async fn add_member(&self, coordinator: Host, host: Host) -> CheckResult {
        let peer_urls = vec![Net::peer_url(host)];
        let change = Change::Add {
            peer_urls: peer_urls.clone(),
            is_learner: false,
        };
        self.change_members(coordinator, change, |members| {
            members.iter().any(|member| member.peer_urls == peer_urls)
        })
        .await?;

        self.servers[host].borrow_mut().is_founder = false;
        self.start(host);
        let timeout_message = format!("node {host} does not serve after it was added");
        self.wait_until(&timeout_message, || {
            self.read_responses.borrow().contains_key(&host)
        })
        .await
    }

    /// Repeats a command until it has had its effect. The cluster refuses it for as long as it
    /// still considers a stopped member to be running.
    async fn change_members(
        &self,
        coordinator: Host,
        change: Change,
        is_done: impl Fn(&[MemberInfo]) -> bool,
    ) -> CheckResult {
        let started_at = Instant::now();
        loop {
            let node = self
                .node(coordinator)
                .ok_or(format!("node {coordinator} has stopped during {change:?}"))?;
            let changed = node
                .change_members(change.clone(), Instant::now() + CHANGE_TIMEOUT)
                .await;
            let changed = changed.map(|changed| changed.id);
            self.trace.log(format_args!("{change:x?}: {changed:x?}"));

            // Raft lists a new membership before it is committed. The read barrier shows that the
            // node still has a leader with a quorum.
            if is_done(&node.members())
                && node
                    .read_barrier(Instant::now() + CHANGE_TIMEOUT)
                    .await
                    .is_ok()
            {
                return Ok(());
            }
            if started_at.elapsed() > STEP_TIMEOUT {
                return Err(format!("{change:x?} fails: {changed:?}"));
            }
            sleep(POLL_INTERVAL * 2).await;
        }
    }
}
