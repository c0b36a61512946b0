//! Normal operation, in which images are taken, and the incidents in which they are restored.
//!
//! An incident may lose writes if the restored members do not know the address of the intact one,
//! or if an image is from before an incident that may have lost writes.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{Checked, World, contents::Contents, forks::Forks, machines::Image};
use crate::{host::Disks, net::Host};

/// How long a transfer of the leadership may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// The time in which a node that was started has asked the others for their logs.
const LOG_COMPARISON: Duration = Duration::from_millis(100);

/// The additional delay of [`Incident::late`].
const LATE: Duration = Duration::from_secs(2);

/// What happens to the machines in an incident.
struct Incident {
    /// The machines whose disks are replaced.
    replaced: Vec<(Host, Disks)>,
    /// Whether all of those disks are empty, foreign, or from the current history.
    is_of_one_history: bool,
    /// The machines that are down, in the order in which they start.
    order: Vec<Host>,
    /// The machine before which the others get enough time to elect a leader and to take writes.
    late: Option<Host>,
}

impl World {
    /// Takes images while members stop, crash, return and join, and the leader changes. A minority
    /// may be down at the end.
    pub(super) async fn run_normally(&self) -> Checked {
        self.take_images(Some(self.epoch.get()));
        if self.size.get() < self.setup.voters {
            self.disturb(2).await?;
            self.grow().await?;
        }
        self.disturb(4 + self.below(8)).await
    }

    pub(super) async fn disturb(&self, steps: usize) -> Checked {
        for _ in 0..steps {
            self.pause(50..500).await;
            let host = self.below(self.size.get());
            let down = self.hosts().filter(|host| !self.is_on(*host)).count();
            let has_spare = down < self.size.get() / 2;
            match self.below(10) {
                0..2 => self.take_image(host, Some(self.epoch.get())),
                2..4 => self.take_images(Some(self.epoch.get())),
                4..6 => self.transfer_leadership(host).await,
                _ if !self.is_on(host) => self.start(host),
                6 if has_spare => self.stop(&[host]).await?,
                7 if has_spare => self.inject(|| self.crash(host))?,
                _ => {}
            }
        }
        Ok(())
    }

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
            self.trace.say(format_args!(
                "transfer of the leadership to node {to}: {has_moved}"
            ));
        }
    }

    /// Replaces disks, starts all machines, and repairs the cluster. Returns `false` if no quorum
    /// is left for that.
    pub(super) async fn incident(&self, foreign: Option<(Host, Disks)>) -> Checked<bool> {
        self.count("incidents");
        let stranger = foreign.as_ref().map(|(host, _)| *host);
        let incident = self.draw_incident(foreign);
        let order = incident.order.clone();
        let late = incident.late;
        let has_intact_majority = incident.replaced.len() * 2 < self.size.get();
        let is_protected = self.strike(incident, stranger).await?;
        self.exclude_lagging_members(&order)?;
        self.forks.replace(Forks::default());
        let recovery = async {
            self.start_in_order(&order, late).await;
            self.check_majority_serves().await?;
            self.settle(has_intact_majority).await
        };
        let serving = tokio::select! {
            biased;
            violation = self.watch_forks() => return violation.map(|()| false),
            serving = Box::pin(recovery) => serving?,
        };
        self.check_majority_status().await?;
        self.take_images(None);
        let Some(serving) = serving else {
            return Ok(false);
        };
        self.repair(&serving).await?;
        let history = self.contents(serving.hosts[0])?.all;
        if self.ledger.borrow_mut().end_incident(&history) {
            self.count("incidents that lose writes");
        }
        if !is_protected || !self.forks.borrow().outvoted.is_empty() {
            self.epoch.set(self.epoch.get() + 1);
        }
        Ok(true)
    }

    fn draw_incident(&self, foreign: Option<(Host, Disks)>) -> Incident {
        let stranger = foreign.as_ref().map(|(host, _)| *host);
        let mut hosts: Vec<Host> = self
            .hosts()
            .filter(|host| Some(*host) != stranger)
            .collect();
        self.shuffle(&mut hosts);
        let count = match self.below(5) {
            0..4 if stranger.is_some() => 0,
            // The smallest majority leaves the most members to disagree with it.
            0..3 => self.size.get() / 2 + 1,
            _ => 1 + self.below(hosts.len()),
        };
        let (struck, intact) = hosts.split_at(count.min(hosts.len()));
        let images = self.draw_images(struck);
        let disks = |image: &Option<Image>| {
            image
                .as_ref()
                .map_or_else(Disks::empty, |it| it.disks.fork())
        };
        let replaced = struck.iter().copied().zip(images.iter().map(disks));

        let running_percent = if self.percent(65) { 0 } else { 60 };
        let is_down = |host: &Host| !self.is_on(*host) || !self.percent(running_percent);
        let mut order: Vec<Host> = struck
            .iter()
            .copied()
            .chain(intact.iter().copied().filter(is_down))
            .collect();
        let mut late = None;
        match self.below(6) {
            0 => self.shuffle(&mut order),
            1..3 => order.reverse(),
            _ => late = order.get(struck.len()).copied(),
        }
        Incident {
            replaced: replaced.chain(foreign).collect(),
            is_of_one_history: images
                .iter()
                .flatten()
                .all(|image| image.epoch == Some(self.epoch.get())),
            order: stranger.into_iter().chain(order).collect(),
            late,
        }
    }

    /// For each host an image, or `None` for empty disks. Half of the time, the images are as close
    /// to one moment as possible.
    fn draw_images(&self, hosts: &[Host]) -> Vec<Option<Image>> {
        let empty_percent = [0, 0, 0, 40, 100][self.below(5)];
        let any = self.pick(&self.servers[0].borrow().images);
        let moment = any.map(|image| image.taken_at).filter(|_| self.percent(50));
        let draw = |host: &Host| {
            let images = &self.servers[*host].borrow().images;
            let at_moment = images
                .iter()
                .rposition(|image| Some(image.taken_at) <= moment);
            let number = at_moment.unwrap_or_else(|| self.below(images.len().max(1)));
            let image = images.get(number).filter(|_| !self.percent(empty_percent));
            match image {
                Some(_) => self
                    .trace
                    .say(format_args!("node {host} gets its image {number}")),
                None => self.trace.say(format_args!("node {host} gets empty disks")),
            }
            image.cloned()
        };
        hosts.iter().map(draw).collect()
    }

    pub(super) fn shuffle(&self, hosts: &mut [Host]) {
        for last in 1..hosts.len() {
            hosts.swap(last, self.below(last + 1));
        }
    }

    /// Ends the processes and replaces the disks. Returns whether the incident must lose nothing.
    async fn strike(&self, incident: Incident, stranger: Option<Host>) -> Checked<bool> {
        let orderly_percent = [0, 50, 100][self.below(3)];
        let running = incident
            .order
            .iter()
            .copied()
            .filter(|host| self.is_on(*host));
        let (stopped, crashed): (Vec<Host>, Vec<Host>) =
            running.partition(|_| self.percent(orderly_percent));
        self.stop(&stopped).await?;
        let replaced: Vec<Host> = incident.replaced.iter().map(|(host, _)| *host).collect();
        self.inject(|| {
            crashed.iter().for_each(|host| self.crash(*host));
            for (host, disks) in incident.replaced {
                self.replace_disks(host, disks);
            }
        })?;
        if let Some(host) = stranger {
            self.count("strangers");
            self.servers[host].borrow_mut().is_stranger = true;
        }
        // A majority from a history that was given up outvotes any member of the current one.
        let is_protected =
            incident.is_of_one_history && self.has_complete_member(&replaced, &incident.order)?;
        self.ledger.borrow_mut().begin_incident(is_protected);
        if is_protected {
            self.count("incidents that must lose nothing");
        }
        Ok(is_protected)
    }

    /// Whether an intact member has all acknowledged writes, runs or starts first, and has an
    /// address that the replaced ones know.
    fn has_complete_member(&self, replaced: &[Host], order: &[Host]) -> Checked<bool> {
        let is_known = |host: Host| {
            let mut servers = replaced.iter().map(|other| self.servers[*other].borrow());
            servers.all(|server| {
                self.setup.lists(server.is_founder, host) || server.machine.remembers(host)
            })
        };
        let first = order
            .iter()
            .find(|host| !self.servers[**host].borrow().is_stranger);
        let is_reachable =
            |host: &Host| (self.is_on(*host) || first == Some(host)) && is_known(*host);
        let intact = self.hosts().filter(|host| !replaced.contains(host));
        let contents = intact.filter(is_reachable).map(|host| self.contents(host));
        let contents = contents.collect::<Checked<Vec<Contents>>>()?;
        let ledger = self.ledger.borrow();
        Ok(contents.iter().any(|contents| ledger.is_complete(contents)))
    }

    /// Starts machines almost at once, soon after each other, or with enough time for an election
    /// and some writes between them.
    async fn start_in_order(&self, order: &[Host], late: Option<Host>) {
        let mut delay = Duration::ZERO;
        let mut starts = Vec::new();
        for host in order {
            if late == Some(*host) {
                delay += LATE;
            }
            starts.push(self.start_after(*host, delay));
            let pause_ms_max = [1, 1, 300, 3_000][self.below(4)];
            // At least a millisecond, so that the order is kept.
            delay += Duration::from_millis(1 + self.below(pause_ms_max) as u64);
        }
        join_all(starts).await;
    }

    async fn start_after(&self, host: Host, delay: Duration) {
        sleep(delay).await;
        self.start(host);
        sleep(LOG_COMPARISON).await;
        if self.percent(25) {
            self.transfer_leadership(self.below(self.size.get())).await;
        }
        if self.node(host).is_some_and(|node| node.leader().is_none()) {
            let evidence = self
                .get(host, "/v1/cluster/evidence")
                .await
                .unwrap_or_default();
            if evidence.contains(r#""awaited":""#) {
                self.count("starts with withheld votes");
            }
        }
    }
}
