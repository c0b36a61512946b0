//! The machines of a run: their images, their faults, and a supervisor that restarts their nodes.
//!
//! The ledger tracks which acknowledged writes must still exist. The `Verdict` collects violations,
//! and `weather` is the delay and packet loss of the network. An incident is a step of the run in
//! which disks are replaced.

use std::{fs, path::PathBuf, rc::Rc, sync::Arc, time::Duration};

use futures::future::join_all;
use kv_node::Node;
use tokio::time::{Instant, sleep};

use super::{
    CheckResult, World,
    contents::{StoredWrites, WriteId},
    setup::Setup,
};
use crate::{
    host::{CrashKind, Disks, Exit, Machine},
    net::{Host, Net},
    plan::ClusterSettings,
    random::Random,
    settings::ExternalStorage,
    trace::Trace,
    verdict::Verdict,
};

/// How often the supervisor looks for processes that have ended.
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(20);
/// Pause before the supervisor restarts a process that has exited with an error.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Long enough for a new cluster to store its members.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(2);

/// Parts of the documented errors with which a node refuses to run on a wrong or outdated disk. Any
/// other exit is a violation.
const REFUSAL_MESSAGES: &[&str] = &[
    "a member must not run twice",
    "the data directory is an older copy",
    "has already been bootstrapped",
    "was removed from its cluster",
    "was removed from this cluster",
    "this member's cluster was replaced",
    "there are two clusters",
];

/// The disks of a machine at one moment.
#[derive(Clone)]
pub(super) struct DiskImage {
    pub disks: Rc<Disks>,
    pub taken_at: Instant,
    /// [`World::epoch`] when the image was taken, which increases whenever the cluster may have
    /// abandoned a history. `None` for an image from the middle of an incident.
    pub epoch: Option<u64>,
}

/// How a machine relates to the cluster that clients use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A member that still has everything that it has stored.
    Intact,
    /// A member whose disks were replaced, or that may have formed a quorum with such members.
    Affected,
    /// Not a member, or no longer one.
    Outsider,
}

/// A machine, and what the operator knows about it.
pub(super) struct Server {
    pub machine: Machine,
    pub images: Vec<DiskImage>,
    /// Whether it has the flags of a founder, that is, of an initial member.
    pub is_founder: bool,
    /// Flags that replace those of the setup.
    pub flags: Option<String>,
    pub role: Role,
    /// When the operator last started it.
    pub started_at: Instant,
    /// Whether the supervisor keeps its node running.
    pub should_run: bool,
    /// Whether it has the volume of another cluster.
    pub has_foreign_volume: bool,
    /// When its node last exited with one of the [`REFUSAL_MESSAGES`], since the operator started
    /// it.
    pub refused_at: Option<Instant>,
    /// A real, empty directory in the place of the store. A node that leaves its cluster can set
    /// its store aside instead of deleting it, which it does by renaming this directory.
    store_dir: PathBuf,
    /// The writes in the stores that its node has set aside.
    set_aside_writes: Vec<WriteId>,
}

impl Server {
    pub(super) fn new(
        host: Host,
        setup: &Setup,
        net: &Arc<Net>,
        trace: &Arc<Trace>,
        verdict: &Arc<Verdict>,
        storage: &ExternalStorage,
        seed: u64,
    ) -> Server {
        let cluster = setup.cluster.clone();
        let machine = Machine::new(
            host,
            net.clone(),
            trace.clone(),
            verdict.clone(),
            cluster,
            storage.clone(),
            seed,
        );
        let data_dir = storage
            .data_dir(host)
            .expect("the temporary folder can be written");

        Server {
            // With supervision, an exit goes to `take_exit` instead of to the verdict.
            machine: machine.with_supervision(),
            images: Vec::new(),
            is_founder: host < setup.cluster.nodes,
            flags: None,
            role: Role::Intact,
            started_at: Instant::now(),
            should_run: false,
            has_foreign_volume: false,
            refused_at: None,
            store_dir: data_dir.join("store"),
            set_aside_writes: Vec::new(),
        }
    }

    fn create_store_dir(&self) {
        fs::create_dir_all(&self.store_dir).expect("the temporary folder can be written");
    }
}

impl World {
    pub(super) fn node(&self, host: Host) -> Option<Node> {
        self.servers[host].borrow().machine.node()
    }

    /// The running nodes that clients use.
    pub(super) fn nodes(&self) -> Vec<(Host, Node)> {
        let hosts = self
            .member_hosts()
            .into_iter()
            .filter(|host| !self.servers[*host].borrow().has_foreign_volume);
        hosts
            .filter_map(|host| Some((host, self.node(host)?)))
            .collect()
    }

    /// The machines that belong to the cluster, whether or not they run.
    pub(super) fn member_hosts(&self) -> Vec<Host> {
        self.hosts()
            .filter(|host| self.role(*host) != Role::Outsider)
            .collect()
    }

    pub(super) fn role(&self, host: Host) -> Role {
        self.servers[host].borrow().role
    }

    pub(super) fn set_role(&self, host: Host, role: Role) {
        self.servers[host].borrow_mut().role = role;
    }

    /// Whether a node has refused to run since the operator started it, and does not run now.
    pub(super) fn has_refused_to_run(&self, host: Host) -> bool {
        self.servers[host].borrow().refused_at.is_some() && self.node(host).is_none()
    }

    pub(super) fn should_run(&self, host: Host) -> bool {
        self.servers[host].borrow().should_run
    }

    pub(super) fn start(&self, host: Host) {
        let server = &mut *self.servers[host].borrow_mut();
        server.should_run = true;
        server.started_at = Instant::now();
        server.refused_at = None;
        server.create_store_dir();

        let usual_flags = self.setup.flags(server.is_founder);
        server
            .machine
            .set_flags(server.flags.as_ref().unwrap_or(&usual_flags));
        server.machine.start();
    }

    /// Shuts nodes down at the same time.
    pub(super) async fn stop(&self, hosts: &[Host]) -> CheckResult {
        let shutdowns = hosts.iter().filter_map(|host| {
            let mut server = self.servers[*host].borrow_mut();
            server.should_run = false;
            server.machine.stop()
        });
        join_all(shutdowns).await;

        hosts
            .iter()
            .try_for_each(|host| self.record_set_aside_store(*host))
    }

    /// Kills a process or cuts its power. Call it within [`World::inject_destructive_faults`].
    pub(super) fn crash(&self, host: Host) {
        let is_power_cut = self.chance_percent(50);
        let seed = self.random.borrow_mut().next();
        if is_power_cut {
            self.power_cut_count.set(self.power_cut_count.get() + 1);
        }

        let mut server = self.servers[host].borrow_mut();
        server.should_run = false;
        server.machine.crash(if is_power_cut {
            CrashKind::Power(seed)
        } else {
            CrashKind::Process
        });
    }

    /// Replaces the disks of a machine whose node does not run. Call it within
    /// [`World::inject_destructive_faults`].
    pub(super) fn replace_disks(&self, host: Host, disks: Disks) {
        let mut server = self.servers[host].borrow_mut();
        server.machine.restore_disks(disks);
        server.has_foreign_volume = false;
        server.set_aside_writes.clear();
        if server.role == Role::Intact {
            server.role = Role::Affected;
        }
    }

    pub(super) fn take_image(&self, host: Host, epoch: Option<u64>) {
        let mut server = self.servers[host].borrow_mut();
        // The volume of another cluster is no earlier state of this member. A member that has left
        // may have set its store aside, and an image would not contain that store.
        if server.has_foreign_volume || server.machine.has_left_cluster() {
            return;
        }

        let image = DiskImage {
            disks: Rc::new(server.machine.copy_disks()),
            taken_at: Instant::now(),
            epoch,
        };
        self.trace
            .log(format_args!("image {} of node {host}", server.images.len()));
        server.images.push(image);
    }

    /// Runs `faults`, which may destroy data, and records which writes survive them. Nodes are
    /// blamed for any write that is missing before the faults, or that disappears after them.
    pub(super) fn inject_destructive_faults(&self, faults: impl FnOnce()) -> CheckResult {
        self.check_no_last_copy_destroyed()?;
        faults();
        self.ledger
            .borrow_mut()
            .record_fault(&self.all_stored_writes()?);
        // Earlier responses may come from disks that no longer exist.
        self.read_responses.borrow_mut().clear();
        Ok(())
    }

    /// Checks that no node has destroyed the last copy of an acknowledged write.
    pub(super) fn check_no_last_copy_destroyed(&self) -> CheckResult {
        self.ledger
            .borrow_mut()
            .check_no_last_copy_destroyed(&self.all_stored_writes()?)
    }

    /// What a machine holds in its log and its store.
    pub(super) fn stored_writes(&self, host: Host) -> CheckResult<StoredWrites> {
        let machine = &self.servers[host].borrow().machine;
        self.read_stored_writes(machine)
            .map_err(|error| format!("cannot read the disks of node {host}: {error:#}"))
    }

    fn read_stored_writes(&self, machine: &Machine) -> anyhow::Result<StoredWrites> {
        match machine.node() {
            Some(node) => StoredWrites::read(node.wal(), node.store()),
            None => match machine.copy_disks().open(&self.setup.cluster)? {
                Some((wal, store)) => StoredWrites::read(&wal, &store),
                // No node has created a log on these disks yet.
                None => Ok(StoredWrites::default()),
            },
        }
    }

    /// The contents of the disks of all machines, and of the stores that were set aside.
    fn all_stored_writes(&self) -> CheckResult<Vec<StoredWrites>> {
        let mut all = Vec::new();
        for host in self.hosts() {
            self.record_set_aside_store(host)?;
            let set_aside_writes = self.servers[host].borrow().set_aside_writes.clone();
            // The disks of a member that has left are emptied at its next start, so ignore them.
            if !self.servers[host].borrow().machine.has_left_cluster() {
                all.push(self.stored_writes(host)?);
            }
            all.push(StoredWrites {
                all: set_aside_writes,
                ..StoredWrites::default()
            });
        }
        Ok(all)
    }

    /// Keeps the writes of a store that the node has set aside, before its next start empties the
    /// simulated disks.
    fn record_set_aside_store(&self, host: Host) -> CheckResult {
        let server = &self.servers[host];
        // Only a member that has left sets its store aside, and it does so by renaming `store_dir`.
        if !server.borrow().machine.has_left_cluster() || server.borrow().store_dir.exists() {
            return Ok(());
        }

        self.record_coverage("stores set aside");
        let applied = self.stored_writes(host)?.applied;
        server.borrow_mut().set_aside_writes.extend(applied);
        server.borrow().create_store_dir();
        Ok(())
    }

    /// The supervisor: restarts each node that exits although it should run. Returns only with a
    /// violation.
    pub(super) async fn restart_exited_nodes(&self) -> CheckResult {
        loop {
            sleep(SUPERVISION_INTERVAL).await;
            for host in self.hosts().filter(|host| self.should_run(*host)) {
                let exit = self.servers[host].borrow_mut().machine.take_exit();
                if let Some(exit) = &exit {
                    self.handle_exit(host, exit)?;
                }

                let mut server = self.servers[host].borrow_mut();
                // After a refusal, the start is repeated with a delay. It does nothing while a
                // process runs.
                let is_retry_due = server
                    .refused_at
                    .is_some_and(|at| at.elapsed() >= RESTART_DELAY);
                if is_retry_due || matches!(exit, Some(Exit::Restart(_))) {
                    server.machine.start();
                }
            }
        }
    }

    fn handle_exit(&self, host: Host, exit: &Exit) -> CheckResult {
        self.check_exit(host, exit)?;

        match exit {
            // The real program would start its node again at once, without a supervisor.
            Exit::Restart(reason) => {
                self.trace
                    .log(format_args!("node {host} restarts: {reason}"));
                if self.servers[host].borrow().machine.has_left_cluster() {
                    self.record_coverage("older copies that join as new members");
                }
                self.record_set_aside_store(host)
            }
            Exit::Error(reason) if REFUSAL_MESSAGES.iter().any(|part| reason.contains(part)) => {
                self.trace.log(format_args!("node {host} exits: {reason}"));
                let previous_refusal = self.servers[host]
                    .borrow_mut()
                    .refused_at
                    .replace(Instant::now());
                if previous_refusal.is_none() {
                    self.record_coverage("nodes that refuse to run");
                }
                Ok(())
            }
            Exit::Error(reason) => Err(format!("node {host} cannot continue: {reason}")),
        }
    }

    /// Runs another cluster on a separate network, if the seed needs one. Returns a host, and the
    /// volume that it had in that cluster.
    pub(super) async fn create_foreign_volume(&self) -> Option<(Host, Disks)> {
        // `stranger` is the machine that gets the other cluster's volume in the first incident.
        let host = self.setup.stranger?;
        let cluster = ClusterSettings {
            first_host: host,
            nodes: if self.chance_percent(50) { 1 } else { 3 },
            flags: "--initial-cluster-token=other".to_owned(),
            ..self.setup.cluster.clone()
        };

        let net = Net::new(
            self.trace.clone(),
            Random::for_purpose(self.seed, "other network"),
            cluster.weather.clone(),
        );
        let storage = ExternalStorage::new(self.temp_dir.join("other"));
        let mut machines: Vec<Machine> = (host..host + cluster.nodes)
            .map(|member_host| {
                Machine::new(
                    member_host,
                    net.clone(),
                    self.trace.clone(),
                    self.verdict.clone(),
                    cluster.clone(),
                    storage.clone(),
                    self.seed,
                )
            })
            .collect();

        machines.iter_mut().for_each(Machine::start);
        sleep(BOOTSTRAP_DELAY).await;
        machines
            .iter_mut()
            .for_each(|machine| machine.crash(CrashKind::Process));
        Some((host, machines[0].copy_disks()))
    }
}

/// The links between one host and some others, in both directions.
pub(super) fn links_between(host: Host, others: &[Host]) -> Vec<(Host, Host)> {
    others
        .iter()
        .flat_map(|other| [(host, *other), (*other, host)])
        .collect()
}
