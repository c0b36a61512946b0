//! Normal operation, in which images are taken, and the incidents in which they are restored.
//!
//! An incident may lose writes if the restored members do not know the address of the intact one,
//! or if an image is from before an incident that may have lost writes.
//!
//! An image is a copy of a machine's disks, and foreign disks come from another cluster. The epoch
//! increases whenever the cluster may have given up a history. The ledger tracks which acknowledged
//! writes must still exist.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{CheckResult, World, contents::StoredWrites, forks::ForkTracker, machines::DiskImage};
use crate::{host::Disks, net::Host};

/// How long a transfer of the leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// Long enough for a node that was just started to ask the others for their logs.
const LOG_COMPARISON_DELAY: Duration = Duration::from_millis(100);

/// The additional delay of [`Incident::late_host`].
const LATE_START_DELAY: Duration = Duration::from_secs(2);

/// What happens to the machines in an incident.
struct Incident {
    /// The machines whose disks are replaced.
    replaced: Vec<(Host, Disks)>,
    /// Whether all of those disks are empty, foreign, or images from the current epoch.
    are_images_from_current_epoch: bool,
    /// The machines that are down, in the order in which they start.
    start_order: Vec<Host>,
    /// The machine whose start is delayed, so that those before it can elect a leader and take
    /// writes without it.
    late_host: Option<Host>,
}

impl World {
    /// Takes images while members stop, crash, return and join, and the leader changes. A minority
    /// may be down at the end.
    pub(super) async fn run_normal_operation(&self) -> CheckResult {
        self.take_images(Some(self.epoch.get()));
        if self.host_count.get() < self.setup.voters {
            let steps = 2;
            self.run_random_events(steps).await?;
            self.grow_cluster().await?;
        }
        let steps = 4 + self.random_below(8);
        self.run_random_events(steps).await
    }

    /// Takes images, transfers the leadership, and stops, crashes or starts machines, at random.
    /// At least half of the machines keep running.
    pub(super) async fn run_random_events(&self, steps: usize) -> CheckResult {
        for _ in 0..steps {
            self.sleep_random_ms(50..500).await;
            let host = self.random_below(self.host_count.get());
            let down_count = self.hosts().filter(|host| !self.should_run(*host)).count();
            let may_take_down = down_count < self.host_count.get() / 2;

            match self.random_below(10) {
                0..2 => self.take_image(host, Some(self.epoch.get())),
                2..4 => self.take_images(Some(self.epoch.get())),
                4..6 => self.transfer_leadership(host).await,
                _ if !self.should_run(host) => self.start(host),
                6 if may_take_down => self.stop(&[host]).await?,
                // `inject_destructive_faults` records which writes survive, so that no node is
                // blamed for those that the fault destroys.
                7 if may_take_down => self.inject_destructive_faults(|| self.crash(host))?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Takes an image of every machine. `epoch` is `None` in the middle of an incident.
    pub(super) fn take_images(&self, epoch: Option<u64>) {
        self.hosts().for_each(|host| self.take_image(host, epoch));
    }

    pub(super) async fn transfer_leadership(&self, to: Host) {
        let Some(id) = self.node(to).map(|node| node.identity().member_id) else {
            return;
        };

        let mut nodes = self.nodes().into_iter().map(|(_, node)| node);
        let leader = nodes.find(|node| node.leader() == Some(node.identity().member_id));
        // As in the APIs, a leader is not asked to transfer to itself.
        if let Some(leader) = leader.filter(|leader| leader.identity().member_id != id) {
            let has_moved = leader
                .transfer_leader(id, Instant::now() + TRANSFER_TIMEOUT)
                .await;
            self.trace.log(format_args!(
                "transfer of the leadership to node {to}: {has_moved}"
            ));
        }
    }

    /// Replaces disks, starts all machines, and repairs the cluster. Returns `false` if no quorum
    /// remains, so that the cluster cannot be repaired.
    pub(super) async fn run_incident(&self, foreign: Option<(Host, Disks)>) -> CheckResult<bool> {
        self.record_coverage("incidents");
        let foreign_host = foreign.as_ref().map(|(host, _)| *host);
        let incident = self.draw_incident(foreign);
        let start_order = incident.start_order.clone();
        let late_host = incident.late_host;
        let has_intact_majority = incident.replaced.len() * 2 < self.host_count.get();

        let must_lose_nothing = self.inject_incident(incident, foreign_host).await?;
        // Lagging members stop counting as intact if a replaced disk starts before an intact
        // majority runs, because together they can elect a leader that lacks committed entries.
        self.mark_lagging_members_affected(&start_order)?;
        self.forks.replace(ForkTracker::default());

        let recovery = async {
            self.start_in_order(&start_order, late_host).await;
            self.check_majority_serves().await?;
            self.wait_until_settled(has_intact_majority).await
        };
        let serving = tokio::select! {
            biased;
            violation = self.watch_forks() => return violation.map(|()| false),
            serving = Box::pin(recovery) => serving?,
        };

        self.check_majority_status().await?;
        // Images from the middle of an incident belong to no epoch.
        let no_epoch = None;
        self.take_images(no_epoch);
        let Some(serving) = serving else {
            return Ok(false);
        };

        self.replace_non_serving_members(&serving).await?;
        let history = self.stored_writes(serving.hosts[0])?.all;
        let has_lost_writes = self.ledger.borrow_mut().end_incident(&history);
        if has_lost_writes {
            self.record_coverage("incidents that lose writes");
        }
        // The cluster may have abandoned a history if writes could be lost, or if members were on
        // the losing side of a fork.
        if !must_lose_nothing || !self.forks.borrow().outvoted.is_empty() {
            self.epoch.set(self.epoch.get() + 1);
        }
        Ok(true)
    }

    fn draw_incident(&self, foreign: Option<(Host, Disks)>) -> Incident {
        let foreign_host = foreign.as_ref().map(|(host, _)| *host);
        let mut hosts: Vec<Host> = self
            .hosts()
            .filter(|host| Some(*host) != foreign_host)
            .collect();
        self.shuffle(&mut hosts);
        let replaced_count = match self.random_below(5) {
            // A foreign disk is usually the only one that is replaced.
            0..4 if foreign_host.is_some() => 0,
            // The smallest majority leaves the most members to disagree with it.
            0..3 => self.host_count.get() / 2 + 1,
            _ => 1 + self.random_below(hosts.len()),
        };

        let (affected, intact) = hosts.split_at(replaced_count.min(hosts.len()));
        let images = self.draw_images(affected);
        let disks = images.iter().map(|image| match image {
            Some(image) => image.disks.fork(),
            None => Disks::empty(),
        });
        let replaced = affected.iter().copied().zip(disks);

        // The chance that an intact machine keeps running. In most incidents, all machines go down.
        let running_percent = if self.chance_percent(65) { 0 } else { 60 };
        let mut start_order = affected.to_vec();
        for &host in intact {
            if !self.should_run(host) || !self.chance_percent(running_percent) {
                start_order.push(host);
            }
        }

        // So far, the replaced machines start first. Half of the time that order is kept, and the
        // first intact machine starts late.
        let mut late_host = None;
        match self.random_below(6) {
            0 => self.shuffle(&mut start_order),
            1..3 => start_order.reverse(),
            _ => late_host = start_order.get(affected.len()).copied(),
        }

        Incident {
            replaced: replaced.chain(foreign).collect(),
            are_images_from_current_epoch: images
                .iter()
                .flatten()
                .all(|image| image.epoch == Some(self.epoch.get())),
            start_order: foreign_host.into_iter().chain(start_order).collect(),
            late_host,
        }
    }

    /// For each host an image, or `None` for empty disks. Half of the time, the images are as close
    /// to one moment as possible.
    fn draw_images(&self, hosts: &[Host]) -> Vec<Option<DiskImage>> {
        let empty_percent = [0, 0, 0, 40, 100][self.random_below(5)];
        let any_image = self.pick_random(&self.servers[0].borrow().images);
        let moment = any_image
            .map(|image| image.taken_at)
            .filter(|_| self.chance_percent(50));

        let mut chosen = Vec::new();
        for host in hosts {
            let images = &self.servers[*host].borrow().images;
            let index_at_moment = images
                .iter()
                .rposition(|image| Some(image.taken_at) <= moment);
            let image_index =
                index_at_moment.unwrap_or_else(|| self.random_below(images.len().max(1)));
            let image = images
                .get(image_index)
                .filter(|_| !self.chance_percent(empty_percent));
            match image {
                Some(_) => self
                    .trace
                    .log(format_args!("node {host} gets its image {image_index}")),
                None => self.trace.log(format_args!("node {host} gets empty disks")),
            }
            chosen.push(image.cloned());
        }
        chosen
    }

    pub(super) fn shuffle(&self, hosts: &mut [Host]) {
        for last in 1..hosts.len() {
            hosts.swap(last, self.random_below(last + 1));
        }
    }

    /// Ends the processes and replaces the disks. Returns whether the incident must lose nothing.
    async fn inject_incident(
        &self,
        incident: Incident,
        foreign_host: Option<Host>,
    ) -> CheckResult<bool> {
        let graceful_stop_percent = [0, 50, 100][self.random_below(3)];
        let running = incident
            .start_order
            .iter()
            .copied()
            .filter(|host| self.should_run(*host));
        let (stopped, crashed): (Vec<Host>, Vec<Host>) =
            running.partition(|_| self.chance_percent(graceful_stop_percent));
        self.stop(&stopped).await?;

        let replaced: Vec<Host> = incident.replaced.iter().map(|(host, _)| *host).collect();
        self.inject_destructive_faults(|| {
            crashed.iter().for_each(|host| self.crash(*host));
            for (host, disks) in incident.replaced {
                self.replace_disks(host, disks);
            }
        })?;
        if let Some(host) = foreign_host {
            self.record_coverage("strangers");
            self.servers[host].borrow_mut().has_foreign_volume = true;
        }

        // Images from an earlier epoch can lose writes even if a member has them all, because a
        // majority from a history that was given up outvotes any member of the current one.
        let must_lose_nothing = incident.are_images_from_current_epoch
            && self.has_reachable_member_with_all_writes(&replaced, &incident.start_order)?;
        self.ledger.borrow_mut().begin_incident(must_lose_nothing);
        if must_lose_nothing {
            self.record_coverage("incidents that must lose nothing");
        }
        Ok(must_lose_nothing)
    }

    /// Whether an intact member has all acknowledged writes, runs or starts first, and has an
    /// address that the replaced ones know.
    fn has_reachable_member_with_all_writes(
        &self,
        replaced: &[Host],
        start_order: &[Host],
    ) -> CheckResult<bool> {
        let first_to_start = start_order
            .iter()
            .find(|host| !self.servers[**host].borrow().has_foreign_volume);
        let intact = self.hosts().filter(|host| !replaced.contains(host));
        let contents = intact
            .filter(|host| self.should_run(*host) || first_to_start == Some(host))
            .filter(|host| self.is_address_known_to_all(*host, replaced))
            .map(|host| self.stored_writes(host));
        let contents = contents.collect::<CheckResult<Vec<StoredWrites>>>()?;

        let ledger = self.ledger.borrow();
        Ok(contents
            .iter()
            .any(|contents| ledger.has_all_expected_writes(contents)))
    }

    /// Whether each of `peers` has the address of `host` in its flags or on its disk.
    fn is_address_known_to_all(&self, host: Host, peers: &[Host]) -> bool {
        for peer in peers {
            let server = self.servers[*peer].borrow();
            if !self.setup.is_host_in_flags(server.is_founder, host)
                && !server.machine.has_stored_peer(host)
            {
                return false;
            }
        }
        true
    }

    /// Starts machines almost at once, soon after each other, or with enough time for an election
    /// and some writes between them.
    async fn start_in_order(&self, start_order: &[Host], late_host: Option<Host>) {
        let mut delay = Duration::ZERO;
        let mut starts = Vec::new();
        for host in start_order {
            if late_host == Some(*host) {
                delay += LATE_START_DELAY;
            }
            starts.push(self.start_after(*host, delay));
            let pause_ms_max = [1, 1, 300, 3_000][self.random_below(4)];
            // At least a millisecond, so that the order is kept.
            delay += Duration::from_millis(1 + self.random_below(pause_ms_max) as u64);
        }
        join_all(starts).await;
    }

    /// Starts a machine after the delay, and sometimes requests a leader transfer right afterwards.
    /// Counts the start for coverage if the node withholds its vote to wait for another member.
    async fn start_after(&self, host: Host, delay: Duration) {
        sleep(delay).await;
        self.start(host);
        sleep(LOG_COMPARISON_DELAY).await;

        if self.chance_percent(25) {
            self.transfer_leadership(self.random_below(self.host_count.get()))
                .await;
        }

        if self.node(host).is_some_and(|node| node.leader().is_none()) {
            let evidence = self
                .http_get(host, "/v1/cluster/evidence")
                .await
                .unwrap_or_default();
            // `awaited` names the member for which the node waits before it votes.
            if evidence.contains(r#""awaited":""#) {
                self.record_coverage("starts with withheld votes");
            }
        }
    }
}
