//! A simulated machine, with disks that outlive its processes, and the node process if it is
//! running.

pub(crate) mod disks;
mod earlier_release;
mod lifecycle;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_node::{CachingResolver, DataDir, Env, Formats, Node, RunError, Running, StoredIdentity};
use kv_store::sim::SimDir;
use kv_wal::{
    Wal,
    sim::{Crash, Fault as DiskFault, SimDisk},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    disks::{DiskTiming, Disks},
    lifecycle::Exit,
};
use self::{
    disks::{log_options, run_log_writer, store_options},
    earlier_release::check_new_entries,
    lifecycle::{ExitSlot, ProcessLifecycle, StopMode},
};
use crate::{
    durability::DurabilityChecker,
    net::{Host, Net, Ports, Process},
    plan::ClusterSettings,
    random::Random,
    settings::{self, ExternalStorage},
    trace::Trace,
    verdict::Verdict,
};

/// The time of day at which a run begins, in milliseconds since 1970.
pub(crate) const START_MS: u64 = 1_700_000_000_000;
/// All machines of a run, by their numbers.
pub(crate) type Machines = Arc<AsyncMutex<Vec<Machine>>>;

/// A machine.
pub(crate) struct Machine {
    /// The machine's number.
    pub host: Host,
    net: Arc<Net>,
    trace: Arc<Trace>,
    /// Collects the violations of the run.
    verdict: Arc<Verdict>,
    cluster: ClusterSettings,
    storage: ExternalStorage,
    log: SimDisk,
    durability: Arc<DurabilityChecker>,
    store: SimDir,
    /// The file with the node's IDs and the last known members. It is copied at each start, so that
    /// remaining tasks of an earlier process cannot change it.
    identity: StoredIdentity,
    disk: Arc<DiskTiming>,
    /// By how much its wall clock is wrong.
    clock_error_ms: Arc<AtomicI64>,
    boot_count: u64,
    process: Option<RunningProcess>,
    /// The process is shutting down. No other can start until it has ended.
    is_stopping: Arc<AtomicBool>,
    /// The node was removed from the cluster and does not start again.
    pub is_removed: bool,
    /// Where the latest process reports its exit, if the machine is supervised. Otherwise the
    /// verdict judges an exit.
    exit_slot: Option<ExitSlot>,
}

/// A process that is connected to the network, but whose node has not started yet.
pub(crate) struct PreparedProcess {
    /// The handle that starts and stops the node.
    pub running: Running,
    pub env: Env,
    pub process: Process,
    /// Cancelling this token ends the task that writes the log.
    pub killed: CancellationToken,
    pub disk: Arc<DiskTiming>,
    wal: Arc<Mutex<Option<Wal>>>,
}

/// The running process.
struct RunningProcess {
    node: Arc<Mutex<Option<Node>>>,
    wal: Arc<Mutex<Option<Wal>>>,
    killed: CancellationToken,
    stop: oneshot::Sender<StopMode>,
    task: JoinHandle<()>,
}

/// What happens to the disks when the process is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrashKind {
    /// The kernel still has all written data.
    Process,
    /// Writes that were not synced are lost or torn, as determined by this seed.
    Power(u64),
}

impl Machine {
    /// A machine with empty disks.
    pub(crate) fn new(
        host: Host,
        net: Arc<Net>,
        trace: Arc<Trace>,
        verdict: Arc<Verdict>,
        cluster: ClusterSettings,
        storage: ExternalStorage,
        seed: u64,
    ) -> Machine {
        let disk = DiskTiming {
            random: Mutex::new(Random::for_purpose(seed, &format!("disk {host}"))),
            sync_ms_max: AtomicU64::new(cluster.sync_ms_max),
            freeze_count: AtomicU64::new(0),
            thawed: Notify::new(),
            is_store_stalled: AtomicBool::new(false),
        };

        Machine {
            host,
            net,
            trace,
            verdict,
            cluster,
            storage,
            log: SimDisk::new(),
            durability: Arc::default(),
            store: SimDir::new(),
            identity: StoredIdentity::default(),
            disk: Arc::new(disk),
            clock_error_ms: Arc::default(),
            boot_count: 0,
            process: None,
            is_stopping: Arc::default(),
            is_removed: false,
            exit_slot: None,
        }
    }

    /// Makes the machine report the exits of its processes through [`Machine::take_exit`], instead
    /// of to the verdict.
    pub(crate) fn with_supervision(mut self) -> Machine {
        self.exit_slot = Some(ExitSlot::default());
        self
    }

    /// If the process has exited without being stopped or killed, cleans up after it and returns
    /// the reason. Another process can start afterwards.
    pub(crate) fn take_exit(&mut self) -> Option<Exit> {
        let exit = self.exit_slot.as_ref()?.lock().take()?;
        self.crash(CrashKind::Process);
        Some(exit)
    }

    /// The node, once it has started.
    pub(crate) fn node(&self) -> Option<Node> {
        self.process.as_ref()?.node.lock().clone()
    }

    /// Starts a process, unless one is running.
    pub(crate) fn start(&mut self) {
        if self.process.is_some() || self.is_removed || self.is_stopping.load(Ordering::Relaxed) {
            return;
        }

        if let Some(exit) = &mut self.exit_slot {
            // Remaining tasks of an earlier process may still report to the old slot.
            *exit = ExitSlot::default();
        }
        let prepared = match self.prepare_process() {
            Ok(prepared) => prepared,
            Err(error) => return self.handle_start_error(&error),
        };

        let node = Arc::default();
        let (stop, stop_receiver) = oneshot::channel();
        let lifecycle = ProcessLifecycle {
            running: prepared.running,
            env: prepared.env,
            node: Arc::clone(&node),
            stop_receiver,
            verdict: self.verdict.clone(),
            net: self.net.clone(),
            disk: prepared.disk,
            process: prepared.process,
            exit_slot: self.exit_slot.clone(),
        };
        self.process = Some(RunningProcess {
            node,
            wal: prepared.wal,
            killed: prepared.killed,
            stop,
            task: tokio::spawn(lifecycle.run()),
        });
    }

    /// Creates a process and connects it to the network. The caller starts its node.
    ///
    /// # Errors
    /// If the flags are invalid, or the stored identity forbids a start.
    pub(crate) fn prepare_process(&mut self) -> anyhow::Result<PreparedProcess> {
        self.boot_count += 1;
        let process = Process {
            host: self.host,
            boot_number: self.boot_count,
        };
        self.trace.log(format_args!("node {} starts", self.host));

        let identity = self.identity.lock().clone();
        let has_left_cluster = identity.as_ref().is_some_and(|identity| identity.left);
        self.identity = Arc::new(Mutex::new(identity));

        let settings = settings::node_settings(process, &self.cluster, &self.storage, &self.net)?;
        let formats = settings.formats;
        let resolver = settings.name_resolver.clone();
        // Opens the node without binding any socket.
        let running = Running::without_ports(settings, DataDir::in_memory(self.identity.clone()))?;
        if has_left_cluster {
            // The node has cleared its data directory to join again, but a directory in memory
            // holds only the identity.
            self.restore_disks(Disks {
                log: SimDisk::new(),
                store: SimDir::new(),
                identity: self.identity.clone(),
            });
        }

        let ports = Ports {
            peers: running.peers(),
            clients: running.clients(),
        };
        self.net.attach(process, ports);

        let killed = CancellationToken::new();
        let wal = Arc::default();
        Ok(PreparedProcess {
            running,
            env: self.build_env(process, formats, resolver, killed.clone(), Arc::clone(&wal)),
            process,
            killed,
            disk: self.disk.clone(),
            wal,
        })
    }

    fn handle_start_error(&mut self, error: &anyhow::Error) {
        if let Some(exit) = &self.exit_slot {
            *exit.lock() = Some(Exit::Error(format!("{error:#}")));
        } else if matches!(error.downcast_ref::<RunError>(), Some(RunError::Removed)) {
            self.is_removed = true;
        } else {
            self.verdict
                .add_violation(format!("node {} does not start: {error:#}", self.host));
        }
    }

    /// Connects a process to this machine's simulated disks, network and clocks. The log is put
    /// into `wal_slot` once the node opens it, so that `crash` can reach it.
    fn build_env(
        &self,
        process: Process,
        formats: Formats,
        resolver: Arc<CachingResolver>,
        killed: CancellationToken,
        wal_slot: Arc<Mutex<Option<Wal>>>,
    ) -> Env {
        let log = self.log.mount();
        let store = self.store.clone();
        let disk_timing = self.disk.clone();
        let started = Instant::now();
        let drift_ppm = self.cluster.drift_ppm.get(self.host).copied().unwrap_or(0);
        let trace = self.trace.clone();
        let clock_error_ms = self.clock_error_ms.clone();
        let host = self.host;
        let durability = self.durability.clone();
        let verdict = self.verdict.clone();
        let max_record_bytes = self.cluster.record_bytes_max();

        Env {
            log: Arc::new(move |_, options| {
                let work_requested = Arc::new(Notify::new());
                let notify = work_requested.clone();
                let options = kv_wal::Options {
                    on_request: Some(Arc::new(move || notify.notify_one())),
                    ..log_options(max_record_bytes, options)
                };
                let (wal, recovery) = Wal::open(log.clone(), options)?;
                *wal_slot.lock() = Some(wal.clone());

                if let Err(violation) = durability.check_after_reopen(&wal) {
                    verdict.add_violation(format!("node {host} {violation}"));
                }

                if formats != Formats::NEWEST {
                    let check = check_new_entries(wal.clone(), formats, host, verdict.clone());
                    tokio::spawn(killed.clone().run_until_cancelled_owned(check));
                }

                let driver = run_log_writer(
                    wal.clone(),
                    durability.clone(),
                    work_requested,
                    disk_timing.clone(),
                    killed.clone(),
                );
                tokio::spawn(driver);
                Ok((wal, recovery))
            }),
            store: Arc::new(move |_, cluster_id| {
                let options = store_options(Some(cluster_id));
                Ok(kv_store::Store::open_simulated_for_repair(
                    &store,
                    options,
                    formats.store,
                )?)
            }),
            dial: self.net.dial(process, resolver),
            free_bytes: Arc::new(|_| Ok(u64::MAX)),
            unix_time: Arc::new(move || {
                let start_ms =
                    START_MS.saturating_add_signed(clock_error_ms.load(Ordering::Relaxed));
                Duration::from_millis(start_ms) + Duration::from_nanos(trace.now_ns())
            }),
            monotonic: Arc::new(move || {
                let elapsed_ns = started.elapsed().as_nanos() as i128;
                let drifted_ns = elapsed_ns + elapsed_ns * i128::from(drift_ppm) / 1_000_000;
                Duration::from_nanos(drifted_ns as u64)
            }),
            faults: None,
        }
    }

    /// Kills the process, if one is running.
    pub(crate) fn crash(&mut self, kind: CrashKind) {
        let Some(running) = self.process.take() else {
            return;
        };
        self.trace
            .log(format_args!("node {} dies: {kind:?}", self.host));

        let process = Process {
            host: self.host,
            boot_number: self.boot_count,
        };
        let closes_connections = kind == CrashKind::Process;
        self.net.detach(process, closes_connections);
        running.killed.cancel();

        let wal = running.wal.lock().take();
        if let Some(wal) = &wal {
            self.durability.record_crash(wal);
        }

        match kind {
            CrashKind::Process => {
                self.log.crash(Crash::KeepAll);
                let kept_batches = usize::MAX;
                self.store.crash(kept_batches);
            }
            CrashKind::Power(seed) => {
                let mut random = Random::new(seed ^ self.host as u64);
                if let Some(wal) = wal.filter(|_| random.chance_percent(70)) {
                    // The power fails at one of the next four disk operations, while `drive` writes
                    // the next batch.
                    let operation = self.log.operations() + 1 + random.below(4);
                    self.log.fail_at(operation, DiskFault::PowerOff);
                    wal.drive();
                }

                self.log.crash(match random.below(4) {
                    0 => Crash::LoseAll,
                    1 => Crash::KeepAll,
                    _ => Crash::Random(random.next()),
                });
                let unsynced_batches = self.store.unsynced() as u64;
                let kept_batches = random.below(unsynced_batches + 1) as usize;
                self.store.crash(kept_batches);
            }
        }

        // The identity is always synced. Remaining tasks of the killed process must not change it
        // any more.
        let identity = self.identity.lock().clone();
        self.identity = Arc::new(Mutex::new(identity));

        // The task may have ended already.
        let _ = running.stop.send(StopMode::Abrupt);
    }

    /// Shuts the process down as an operator does. The returned handle finishes when it has ended.
    /// Returns `None` if no process is running.
    pub(crate) fn stop(&mut self) -> Option<JoinHandle<()>> {
        let running = self.process.take()?;
        self.trace.log(format_args!("node {} stops", self.host));
        let _ = running.stop.send(StopMode::Graceful);

        let killed = running.killed;
        let task = running.task;
        let is_stopping = self.is_stopping.clone();
        is_stopping.store(true, Ordering::Relaxed);
        Some(tokio::spawn(async move {
            // The result is ignored, because panics are detected elsewhere.
            let _ = task.await;
            killed.cancel();
            is_stopping.store(false, Ordering::Relaxed);
        }))
    }

    /// Copies the disks at one instant, as the snapshot of a volume does.
    pub(crate) fn copy_disks(&self) -> Disks {
        let log = self.log.fork();
        log.crash(Crash::KeepAll);
        Disks {
            log,
            store: self.store.fork(),
            identity: Arc::new(Mutex::new(self.identity.lock().clone())),
        }
    }

    /// Replaces the disks while no process runs. The durability check starts afresh, because the
    /// new log may lack what the old one reported as durable.
    pub(crate) fn restore_disks(&mut self, disks: Disks) {
        self.log = disks.log;
        self.store = disks.store;
        self.identity = disks.identity;
        self.durability = Arc::default();
    }

    /// Replaces only the store while no process runs.
    pub(crate) fn restore_store(&mut self, disks: Disks) {
        self.store = disks.store;
    }

    /// Empties the disks while no process runs.
    pub(crate) fn wipe(&mut self) {
        self.restore_disks(Disks::empty());
        self.storage
            .wipe(self.host)
            .expect("the temporary folder can be written");
    }

    /// Replaces the node's additional command-line flags, from the next start on.
    pub(crate) fn set_flags(&mut self, flags: &str) {
        flags.clone_into(&mut self.cluster.flags);
    }

    /// Sets by how much the wall clock is wrong. 0 makes it correct again.
    pub(crate) fn set_clock_error(&self, ms: i64) {
        self.clock_error_ms.store(ms, Ordering::Relaxed);
    }

    /// Flips a bit in the selected blocks of the store. Returns whether the store is now corrupt,
    /// which it is not if it has no blocks.
    pub(crate) fn corrupt_store(&self, blocks: &[usize]) -> bool {
        for block in blocks {
            self.store.damage_block(*block);
        }
        self.is_store_corrupt()
    }

    /// Whether the store has a damaged block, whether or not the node knows.
    pub(crate) fn is_store_corrupt(&self) -> bool {
        self.store.has_damaged_block()
    }

    /// Makes syncs take up to `by_ms` longer than normal; 0 ends this.
    pub(crate) fn set_extra_sync_delay(&self, by_ms: u64) {
        let sync_ms_max = self.cluster.sync_ms_max + by_ms;
        self.disk.sync_ms_max.store(sync_ms_max, Ordering::Relaxed);
    }

    /// Makes the disk of the log full, or frees space on it.
    #[cfg(test)]
    pub(crate) fn set_log_full(&self, is_full: bool) {
        self.log.refuse_writes(is_full);
    }

    /// Whether the stored identity says that the member was removed.
    #[cfg(test)]
    pub(crate) fn is_marked_removed(&self) -> bool {
        let identity = self.identity.lock();
        identity.as_ref().is_some_and(|identity| identity.removed)
    }

    /// Whether the stored identity says that the member has left its cluster, so that the next
    /// start empties the disks.
    pub(crate) fn has_left_cluster(&self) -> bool {
        self.identity
            .lock()
            .as_ref()
            .is_some_and(|identity| identity.left)
    }

    /// Whether the stored identity lists a member on the machine `other`.
    pub(crate) fn has_stored_peer(&self, other: Host) -> bool {
        let url = self.cluster.peer_url(other);
        let identity = self.identity.lock();
        let mut members = identity
            .iter()
            .flat_map(|identity| identity.members.values());
        members.any(|member| member.peer_urls.contains(&url))
    }

    /// Suspends or resumes the writes of the store.
    pub(crate) fn set_store_stalled(&self, is_stalled: bool) {
        self.disk
            .is_store_stalled
            .store(is_stalled, Ordering::Relaxed);
    }

    /// Blocks all syncs of the log until [`Machine::thaw_disk`].
    pub(crate) fn freeze_disk(&self) {
        self.disk.freeze_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Ends one [`Machine::freeze_disk`].
    pub(crate) fn thaw_disk(&self) {
        self.disk.freeze_count.fetch_sub(1, Ordering::Relaxed);
        self.disk.thawed.notify_waiters();
    }
}
