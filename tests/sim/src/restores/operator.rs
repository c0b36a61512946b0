//! The operator: creates and grows the cluster, waits for the outcome of an incident, and replaces
//! the members that do not serve.

use std::{collections::BTreeSet, time::Duration};

use kv_node::{Change, MemberInfo};
use tokio::time::{Instant, sleep};

use super::{
    Checked, DEADLINE, POLL, World,
    clients::{Answers, Membership},
    forks::FORKED,
    machines::Role,
};
use crate::{
    host::Disks,
    net::{Host, Net},
};

/// How long the operator waits for a node that neither serves nor says why. It exceeds the time for
/// which starting nodes wait for entries that are not committed, and that after which autopilot
/// replaces a member that has returned with a new ID.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the status may take to show a change, according to docs/operating/findings.md.
const STATUS_DELAY: Duration = Duration::from_secs(2);
/// The timeout of one attempt to change the members.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Members with the same membership that answer reads, among them a quorum of its voters.
pub(super) struct Side {
    pub hosts: Vec<Host>,
    member_ids: BTreeSet<u64>,
    membership: Membership,
}

/// The sides that serve, the largest first.
fn sides(answers: &Answers) -> Vec<Side> {
    let mut sides: Vec<Side> = Vec::new();
    for (host, answer) in answers {
        match sides
            .iter_mut()
            .find(|side| side.membership == answer.membership)
        {
            Some(side) => {
                side.hosts.push(*host);
                side.member_ids.insert(answer.member_id);
            }
            None => sides.push(Side {
                hosts: vec![*host],
                member_ids: BTreeSet::from([answer.member_id]),
                membership: answer.membership.clone(),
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
    pub(super) async fn found(&self) -> Checked {
        self.hosts().for_each(|host| self.start(host));
        self.pause(0..1_000).await;
        if self.percent(25) {
            self.take_images(Some(self.epoch.get()));
        }
        self.until("the founders do not serve", || self.is_whole())
            .await
    }

    /// Starts the voters that are no founders. With `--join`, they need no command.
    pub(super) async fn grow(&self) -> Checked {
        self.hosts()
            .filter(|host| !self.is_on(*host))
            .for_each(|host| self.start(host));
        // The commands go to node 0, which may be one of those that have just been started.
        self.until("node 0 does not start", || self.node(0).is_some())
            .await?;
        for host in self.size.get()..self.setup.voters {
            self.size.set(host + 1);
            if self.setup.joins {
                self.start(host)
            } else {
                self.add(0, host).await?
            }
            self.take_images(Some(self.epoch.get()));
        }
        self.until("the cluster does not grow", || self.is_whole())
            .await
    }

    /// Whether every machine runs a voter that serves, and there is no other member.
    pub(super) fn is_whole(&self) -> bool {
        let size = self.size.get();
        let is_complete =
            |node: kv_node::Node| node.voters() == size && node.members().len() == size;
        let serves = sides(&self.answers.borrow())
            .iter()
            .any(|side| side.hosts.len() == size);
        serves
            && self
                .hosts()
                .all(|host| self.node(host).is_some_and(is_complete))
    }

    pub(super) async fn until(&self, otherwise: &str, condition: impl Fn() -> bool) -> Checked {
        let began = Instant::now();
        while !condition() {
            if began.elapsed() > DEADLINE {
                return Err(otherwise.to_owned());
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits, after all machines have started, until it is clear which members serve. `None` if
    /// none does.
    pub(super) async fn settle(&self, has_intact_majority: bool) -> Checked<Option<Side>> {
        let began = Instant::now();
        let mut serving = None;
        let mut changed_at = began;
        loop {
            sleep(POLL).await;
            if began.elapsed() > DEADLINE {
                self.refresh_reports().await;
            }
            let sides = sides(&self.answers.borrow());
            let pending = self.pending(&sides, has_intact_majority);
            if let Some(what) = pending.filter(|_| began.elapsed() > DEADLINE) {
                return Err(what.to_owned());
            }

            let main = sides.into_iter().next();
            let membership = main.as_ref().map(|side| side.membership.clone());
            if membership != serving {
                serving = membership;
                changed_at = Instant::now();
            }

            // The advice about a fork depends on which side serves.
            let is_status_current =
                self.forks.borrow().reported.is_empty() || changed_at.elapsed() >= STATUS_DELAY;
            let is_clear = (self.is_clear(main.as_ref()) && is_status_current)
                || began.elapsed() > SETTLE_TIMEOUT;
            if is_clear && pending.is_none() && self.forks.borrow().unreported().is_empty() {
                return Ok(main);
            }
        }
    }

    /// The violation if the cluster stays as it is.
    fn pending(&self, sides: &[Side], has_intact_majority: bool) -> Option<&'static str> {
        let serving = sides.first().map_or(0, |side| side.hosts.len());
        let clusters: BTreeSet<u64> = sides
            .iter()
            .map(|side| side.membership.cluster_id)
            .collect();
        // Only a side with a majority names the other one as the culprit.
        let forks = self.forks.borrow();
        let has_prevailed = forks
            .reported
            .values()
            .any(|finding| !finding.culprits.is_empty());
        if has_intact_majority && serving * 2 <= self.size.get() {
            Some("an intact majority does not serve")
        } else if has_prevailed && serving == 0 {
            Some("the side of a fork that has the majority does not serve")
        } else if clusters.len() < sides.len() {
            Some("two sides of one cluster keep serving")
        } else {
            None
        }
    }

    /// Whether each node serves or has said why it does not, or too many refuse to run for the
    /// others to serve.
    fn is_clear(&self, main: Option<&Side>) -> bool {
        let is_refused =
            |host: &Host| self.servers[*host].borrow().is_stranger || self.has_refused(*host);
        let Some(main) = main else {
            return self.hosts().filter(is_refused).count() * 2 > self.size.get();
        };
        let forks = self.forks.borrow();
        let is_explained = |host: Host| is_refused(&host) || forks.reported.contains_key(&host);
        self.hosts()
            .all(|host| main.hosts.contains(&host) || is_explained(host))
    }

    /// Keeps the side that serves: stops the other nodes, moves their data aside, removes their
    /// members, and adds them again.
    pub(super) async fn repair(&self, main: &Side) -> Checked {
        let asked = main.hosts[0];
        let advised = self.advised_removals(main).await?;
        self.check_verdict_holds(&main.hosts).await?;
        let others: Vec<Host> = self
            .hosts()
            .filter(|host| !main.hosts.contains(host))
            .collect();
        self.trace
            .say(format_args!("the operator replaces the nodes {others:?}"));
        self.stop(&others).await?;
        self.inject(|| {
            others
                .iter()
                .for_each(|host| self.replace_disks(*host, Disks::empty()))
        })?;
        if self.setup.joins && !advised.is_empty() && self.percent(50) {
            // The status says that the commands can be skipped with `--join`.
            others.iter().for_each(|host| self.start(*host));
        } else {
            self.replace_members(main, &advised, &others).await?;
        }
        self.until("the repaired cluster does not serve on all members", || {
            self.is_whole()
        })
        .await?;
        self.until_no_errors(asked).await?;
        self.hosts()
            .for_each(|host| self.set_role(host, Role::Intact));
        if !advised.is_empty() {
            self.count("forks repaired as the status advises");
        }
        Ok(())
    }

    async fn replace_members(&self, main: &Side, advised: &[u64], hosts: &[Host]) -> Checked {
        let asked = main.hosts[0];
        for id in advised {
            self.remove(asked, *id).await?;
        }
        // The messages of the nodes that refuse to run give the same advice.
        while let Some(member) = self
            .members(asked)
            .iter()
            .find(|it| !main.member_ids.contains(&it.id))
        {
            self.remove(asked, member.id).await?;
        }
        for host in hosts {
            self.add(asked, *host).await?;
        }
        Ok(())
    }

    /// The members that the status of the serving side advises to remove because of a fork.
    async fn advised_removals(&self, main: &Side) -> Checked<Vec<u64>> {
        if !self.forks.borrow().reported.contains_key(&main.hosts[0]) {
            return Ok(Vec::new());
        }
        let findings = self.findings(main.hosts[0]).await.unwrap_or_default();
        // The forked member may have exited since.
        let Some(finding) = findings.into_iter().find(|finding| finding.code == FORKED) else {
            return Ok(Vec::new());
        };
        let fix = finding.evidence.join(" ");
        let ids = fix
            .split('`')
            .filter_map(|part| part.strip_prefix("quorate member remove "));
        let ids: Vec<u64> = ids
            .filter_map(|id| u64::from_str_radix(id, 16).ok())
            .collect();
        if ids.is_empty() || ids.iter().any(|id| main.member_ids.contains(id)) {
            return Err(format!(
                "the status has no commands that keep the serving nodes {:?}: {fix}",
                main.hosts
            ));
        }
        Ok(ids)
    }

    async fn until_no_errors(&self, host: Host) -> Checked {
        let began = Instant::now();
        loop {
            let findings = self.findings(host).await;
            let errors = findings.map(|all| {
                let errors = all.into_iter().filter(|it| it.problem.severity == "error");
                errors.map(|it| it.problem.text).collect::<Vec<_>>()
            });
            if errors.as_ref().is_some_and(Vec::is_empty) {
                return Ok(());
            }
            if began.elapsed() > DEADLINE {
                return Err(format!("the repaired cluster is not healthy: {errors:?}"));
            }
            sleep(POLL * 5).await;
        }
    }

    pub(super) fn members(&self, host: Host) -> Vec<MemberInfo> {
        self.node(host)
            .map(|node| node.members())
            .unwrap_or_default()
    }

    pub(super) async fn remove(&self, asked: Host, id: u64) -> Checked {
        let is_done = |members: &[MemberInfo]| members.iter().all(|member| member.id != id);
        self.change(asked, Change::Remove { id }, is_done).await
    }

    /// Adds a voter, starts it with the flags for an existing cluster, and waits until it serves.
    pub(super) async fn add(&self, asked: Host, host: Host) -> Checked {
        let peer_urls = vec![Net::peer_url(host)];
        let is_done =
            |members: &[MemberInfo]| members.iter().any(|member| member.peer_urls == peer_urls);
        let change = Change::Add {
            peer_urls: peer_urls.clone(),
            is_learner: false,
        };
        self.change(asked, change, is_done).await?;
        self.servers[host].borrow_mut().is_founder = false;
        self.start(host);
        let otherwise = format!("node {host} does not serve after it was added");
        self.until(&otherwise, || self.answers.borrow().contains_key(&host))
            .await
    }

    /// Repeats a command until it has had its effect. The cluster refuses it while it takes a
    /// stopped member for a running one.
    async fn change(
        &self,
        asked: Host,
        change: Change,
        is_done: impl Fn(&[MemberInfo]) -> bool,
    ) -> Checked {
        let began = Instant::now();
        loop {
            let node = self
                .node(asked)
                .ok_or(format!("node {asked} has stopped during {change:?}"))?;
            let changed = node
                .change_members(change.clone(), Instant::now() + CHANGE_TIMEOUT)
                .await;
            let changed = changed.map(|changed| changed.id);
            self.trace.say(format_args!("{change:x?}: {changed:x?}"));
            if is_done(&node.members())
                && node
                    .read_barrier(Instant::now() + CHANGE_TIMEOUT)
                    .await
                    .is_ok()
            {
                return Ok(());
            }
            if began.elapsed() > DEADLINE {
                return Err(format!("{change:x?} fails: {changed:?}"));
            }
            sleep(POLL * 2).await;
        }
    }
}
