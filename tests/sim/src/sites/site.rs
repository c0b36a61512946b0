//! The machines of one cluster.
//!
//! `Weather` is the delay and packet loss of the network.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use kv_core::{Command, Outcome, RevisionSkip, Role};
use kv_node::Node;
use kv_proto::copies::Copies;
use kv_store::SweepStep;
use tokio::time::{Instant, sleep};

use crate::{
    host::{CrashKind, Disks, Machine},
    net::{Host, Net, Weather},
    plan::{ClusterSettings, JOINERS_MAX},
    settings::ExternalStorage,
    trace::Trace,
    verdict::Verdict,
};

const HOSTS_PER_SITE: usize = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// What the machines of all sites share.
pub(super) struct SiteEnv<'a> {
    pub net: &'a Arc<Net>,
    pub trace: &'a Arc<Trace>,
    /// Collects the violations.
    pub verdict: &'a Arc<Verdict>,
    pub storage: &'a ExternalStorage,
    pub seed: u64,
}

pub(super) struct Site {
    pub number: usize,
    /// The machines of the initial members, followed by that of the added node, if there is one.
    pub machines: RefCell<Vec<Machine>>,
    initial_member_count: usize,
    /// Machines that may join. Each does so at most once.
    spare_machines: RefCell<Vec<Machine>>,
    /// Whether the operator has started the site. Otherwise faults do not restart its nodes.
    pub should_be_running: Cell<bool>,
    /// Whether the writes that this site acknowledges are expected to be lost.
    pub is_write_loss_expected: Cell<bool>,
    pub has_background_load: Cell<bool>,
    pub wipe_count: Cell<u64>,
    pub power_cuts: Cell<u64>,
}

impl Site {
    pub(super) fn new(
        number: usize,
        node_count: usize,
        weather: &Weather,
        env: &SiteEnv<'_>,
    ) -> Site {
        let cluster = ClusterSettings {
            first_host: number * HOSTS_PER_SITE,
            nodes: node_count,
            heartbeat_ms: 400,
            election_ms: 1200,
            snapshot_count: 100,
            sync_ms_max: 3,
            drift_ppm: Vec::new(),
            weather: weather.clone(),
            flags: String::new(),
            standby_flags: None,
            // Peer URLs have no host names.
            has_names: false,
            has_large_values: false,
            // The nodes do not probe their links.
            diagnoses: false,
            keyless_leases_max: None,
        };

        let new_machine = |index| {
            Machine::new(
                cluster.first_host + index,
                env.net.clone(),
                env.trace.clone(),
                env.verdict.clone(),
                cluster.clone(),
                env.storage.clone(),
                env.seed,
            )
        };

        Site {
            number,
            machines: RefCell::new((0..node_count).map(new_machine).collect()),
            initial_member_count: node_count,
            spare_machines: RefCell::new(
                (node_count..node_count + JOINERS_MAX)
                    .map(new_machine)
                    .collect(),
            ),
            should_be_running: Cell::new(false),
            is_write_loss_expected: Cell::new(false),
            has_background_load: Cell::new(true),
            wipe_count: Cell::new(0),
            power_cuts: Cell::new(0),
        }
    }

    pub(super) fn number_for_host(host: Host) -> usize {
        host / HOSTS_PER_SITE
    }

    pub(super) fn hosts(&self) -> Vec<Host> {
        self.machines
            .borrow()
            .iter()
            .map(|machine| machine.host)
            .collect()
    }

    pub(super) fn initial_member_count(&self) -> usize {
        self.initial_member_count
    }

    /// Starts a node on a spare machine, which joins the cluster.
    pub(super) fn add_node(&self) {
        if let Some(mut machine) = self.spare_machines.borrow_mut().pop() {
            machine.start();
            self.machines.borrow_mut().push(machine);
        }
    }

    /// Kills the added node, and forgets its machine.
    pub(super) fn drop_added_node(&self) {
        for mut machine in self
            .machines
            .borrow_mut()
            .drain(self.initial_member_count..)
        {
            machine.crash(CrashKind::Process);
        }
    }

    /// The site's client URLs, as a value for `--standby-of`.
    pub(super) fn client_urls(&self) -> String {
        let urls: Vec<String> = self.hosts().into_iter().map(Net::client_url).collect();
        urls.join(",")
    }

    /// Sets the flags of all nodes, from their next start on.
    pub(super) fn set_flags(&self, flags: &str) {
        for machines in [&self.machines, &self.spare_machines] {
            machines
                .borrow_mut()
                .iter_mut()
                .for_each(|machine| machine.set_flags(flags));
        }
    }

    pub(super) fn start(&self) {
        self.should_be_running.set(true);
        self.machines
            .borrow_mut()
            .iter_mut()
            .for_each(Machine::start);
    }

    pub(super) fn kill(&self) {
        self.should_be_running.set(false);
        self.machines
            .borrow_mut()
            .iter_mut()
            .for_each(|machine| machine.crash(CrashKind::Process));
    }

    /// Stops all nodes at once, as an operator does.
    pub(super) async fn stop(&self) {
        self.should_be_running.set(false);
        let stopping: Vec<_> = self
            .machines
            .borrow_mut()
            .iter_mut()
            .filter_map(Machine::stop)
            .collect();
        futures::future::join_all(stopping).await;
    }

    /// Kills all nodes, and empties their disks.
    pub(super) fn wipe(&self) {
        self.kill();
        self.drop_added_node();
        self.wipe_count.set(self.wipe_count.get() + 1);
        self.machines
            .borrow_mut()
            .iter_mut()
            .for_each(Machine::wipe);
    }

    pub(super) fn copy_disks(&self) -> Vec<Disks> {
        let machines = self.machines.borrow();
        machines.iter().map(Machine::copy_disks).collect()
    }

    /// Kills all nodes, and resets their disks to the result of `copy_disks`.
    pub(super) fn roll_back_disks(&self, images: Vec<Disks>) {
        self.kill();
        for (machine, image) in self.machines.borrow_mut().iter_mut().zip(images) {
            machine.restore_disks(image);
        }
    }

    pub(super) fn leader(&self) -> Option<Node> {
        let machines = self.machines.borrow();
        let leaders = machines
            .iter()
            .filter_map(Machine::node)
            .filter(|node| node.leader() == Some(node.identity().member_id));
        leaders.max_by_key(Node::term)
    }

    /// The leader, once it has applied everything that was acknowledged.
    pub(super) async fn up_to_date_leader(&self) -> Option<Node> {
        let node = self.leader()?;
        node.read_barrier(Instant::now() + REQUEST_TIMEOUT)
            .await
            .ok()
            .map(|()| node)
    }

    /// The failover state of the cluster, such as primary or standby. `None` without an up-to-date
    /// leader, and while the cluster only looks like a standby because it skips revisions.
    pub(super) async fn role(&self) -> Option<Role> {
        let leader = self.up_to_date_leader().await?;
        leader.store().with_state(|state| {
            (!RevisionSkip::is_pending(state.source().copied())).then(|| state.role())
        })
    }

    /// Removes compacted revisions even if they are not archived, as `compact --physical` does.
    pub(super) async fn remove_compacted_revisions(&self) {
        let Some(leader) = self.up_to_date_leader().await else {
            return;
        };
        while matches!(leader.store().sweep_step(), Ok(SweepStep::Removed)) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// The archive and standby status that its leader reports.
    pub(super) fn status(&self) -> Copies {
        self.leader()
            .map(|node| node.archive_and_standby_report())
            .unwrap_or_default()
    }

    /// The outcome of a command, if it was executed without an error.
    pub(super) async fn execute(&self, command: Command) -> Option<Outcome> {
        let outcome = self
            .leader()?
            .propose(command, Instant::now() + REQUEST_TIMEOUT)
            .await
            .ok()?;
        outcome.result.is_ok().then_some(outcome)
    }

    /// Whether the leader's API would propose a write. `execute` bypasses the API and this check.
    /// A fenced cluster passes, because its state machine rejects the write.
    pub(super) fn is_accepting_writes(&self) -> bool {
        let Some(node) = self.leader() else {
            return false;
        };

        // A new standby in which nothing was ever written (`is_unused`) would become a second
        // primary with its first write, so its APIs refuse that while the `standby` check fails.
        let is_unused = node.store().with_state(kv_core::State::is_unused);
        !is_unused
            || node
                .checks()
                .iter()
                .all(|check| check.name != "standby" || check.failure.is_none())
    }
}
