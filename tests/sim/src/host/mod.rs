//! A simulated machine, with disks that outlive its processes, and the node process if it is
//! running.

pub(crate) mod disks;
mod life;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_node::{
    Env, Node, RunError, Running,
    internals::{CachingResolver, DataDir, StoredIdentity, without_ports},
};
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
    disks::{DiskPace, Disks},
    life::Exit,
};
use self::{
    disks::{drive_log, log_options, store_options},
    life::{ExitSlot, How, Life},
};
use crate::{
    net::{Host, Net, Ports, Process},
    plan::ClusterSettings,
    promise::Promise,
    random::Random,
    settings::{self, Outside},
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
    verdict: Arc<Verdict>,
    cluster: ClusterSettings,
    outside: Outside,
    log: SimDisk,
    promise: Arc<Promise>,
    store: SimDir,
    /// Copied at each start, so that remaining tasks of an earlier process cannot change it.
    identity: StoredIdentity,
    disk: Arc<DiskPace>,
    /// By how much its wall clock is wrong.
    clock_error_ms: Arc<AtomicI64>,
    boot: u64,
    up: Option<Up>,
    /// The process is shutting down. No other can start until it has ended.
    is_stopping: Arc<AtomicBool>,
    /// The node was removed from the cluster and does not start again.
    pub is_removed: bool,
    /// Where the latest process reports its exit, if the machine is supervised. Otherwise the
    /// verdict judges an exit.
    exit: Option<ExitSlot>,
}

/// A process that is connected to the network, but whose node has not started yet.
pub(crate) struct Opened {
    pub running: Running,
    pub env: Env,
    pub process: Process,
    /// Cancelling this token ends the task that writes the log.
    pub killed: CancellationToken,
    pub disk: Arc<DiskPace>,
    wal: Arc<Mutex<Option<Wal>>>,
}

/// The running process.
struct Up {
    node: Arc<Mutex<Option<Node>>>,
    wal: Arc<Mutex<Option<Wal>>>,
    killed: CancellationToken,
    stop: oneshot::Sender<How>,
    task: JoinHandle<()>,
}

/// What happens to the disks when the process is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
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
        outside: Outside,
        seed: u64,
    ) -> Machine {
        let disk = DiskPace {
            random: Mutex::new(Random::of(seed, &format!("disk {host}"))),
            sync_ms_max: AtomicU64::new(cluster.sync_ms_max),
            frozen: AtomicU64::new(0),
            thawed: Notify::new(),
            is_store_stalled: AtomicBool::new(false),
        };
        Machine {
            host,
            net,
            trace,
            verdict,
            cluster,
            outside,
            log: SimDisk::new(),
            promise: Arc::default(),
            store: SimDir::new(),
            identity: StoredIdentity::default(),
            disk: Arc::new(disk),
            clock_error_ms: Arc::default(),
            boot: 0,
            up: None,
            is_stopping: Arc::default(),
            is_removed: false,
            exit: None,
        }
    }

    /// Leaves the exits of processes to the caller of [`Machine::take_exit`].
    pub(crate) fn supervised(mut self) -> Machine {
        self.exit = Some(ExitSlot::default());
        self
    }

    /// Why the process has ended by itself, if it has. Another one can start afterwards.
    pub(crate) fn take_exit(&mut self) -> Option<Exit> {
        let exit = self.exit.as_ref()?.lock().take()?;
        self.crash(Ending::Process);
        Some(exit)
    }

    /// The node, once it has started.
    pub(crate) fn node(&self) -> Option<Node> {
        self.up.as_ref()?.node.lock().clone()
    }

    /// Starts a process, unless one is running.
    pub(crate) fn start(&mut self) {
        if self.up.is_some() || self.is_removed || self.is_stopping.load(Ordering::Relaxed) {
            return;
        }
        if let Some(exit) = &mut self.exit {
            // Remaining tasks of an earlier process may still report to the old slot.
            *exit = ExitSlot::default();
        }
        let opened = match self.open() {
            Ok(opened) => opened,
            Err(error) => return self.refused(&error),
        };
        let node = Arc::default();
        let (stop, stopped) = oneshot::channel();
        let life = Life {
            running: opened.running,
            env: opened.env,
            node: Arc::clone(&node),
            stopped,
            verdict: self.verdict.clone(),
            net: self.net.clone(),
            disk: opened.disk,
            process: opened.process,
            exit: self.exit.clone(),
        };
        self.up = Some(Up {
            node,
            wal: opened.wal,
            killed: opened.killed,
            stop,
            task: tokio::spawn(life.run()),
        });
    }

    /// Creates a process and connects it to the network. The caller starts its node.
    ///
    /// # Errors
    /// If the flags are invalid, or the stored identity forbids a start.
    pub(crate) fn open(&mut self) -> anyhow::Result<Opened> {
        self.boot += 1;
        let process = Process {
            host: self.host,
            boot: self.boot,
        };
        self.trace.say(format_args!("node {} starts", self.host));
        let identity = self.identity.lock().clone();
        let has_left = identity.as_ref().is_some_and(|identity| identity.left);
        self.identity = Arc::new(Mutex::new(identity));
        let settings = settings::of(process, &self.cluster, &self.outside, &self.net)?;
        let store_format = settings.formats.store;
        let names = settings.names.clone();
        let running = without_ports(settings, DataDir::in_memory(self.identity.clone()))?;
        if has_left {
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
        Ok(Opened {
            running,
            env: self.env(
                process,
                store_format,
                names,
                killed.clone(),
                Arc::clone(&wal),
            ),
            process,
            killed,
            disk: self.disk.clone(),
            wal,
        })
    }

    fn refused(&mut self, error: &anyhow::Error) {
        if let Some(exit) = &self.exit {
            *exit.lock() = Some(Exit::Error(format!("{error:#}")));
        } else if matches!(error.downcast_ref::<RunError>(), Some(RunError::Removed)) {
            self.is_removed = true;
        } else {
            self.verdict
                .violated(format!("node {} does not start: {error:#}", self.host));
        }
    }

    fn env(
        &self,
        process: Process,
        store_format: u32,
        names: Arc<CachingResolver>,
        killed: CancellationToken,
        opened: Arc<Mutex<Option<Wal>>>,
    ) -> Env {
        let log = self.log.mount();
        let store = self.store.clone();
        let pace = self.disk.clone();
        let started = Instant::now();
        let drift_ppm = self.cluster.drift_ppm.get(self.host).copied().unwrap_or(0);
        let trace = self.trace.clone();
        let clock_error_ms = self.clock_error_ms.clone();
        let host = self.host;
        let promise = self.promise.clone();
        let verdict = self.verdict.clone();
        let max_record_bytes = self.cluster.record_bytes_max();
        Env {
            log: Arc::new(move |_, options| {
                let requested = Arc::new(Notify::new());
                let asked = requested.clone();
                let options = kv_wal::Options {
                    on_request: Some(Arc::new(move || asked.notify_one())),
                    ..log_options(max_record_bytes, options)
                };
                let (wal, found) = Wal::open(log.clone(), options)?;
                *opened.lock() = Some(wal.clone());
                if let Err(what) = promise.is_kept(&wal) {
                    verdict.violated(format!("node {host} {what}"));
                }
                let driving = drive_log(
                    wal.clone(),
                    promise.clone(),
                    requested,
                    pace.clone(),
                    killed.clone(),
                );
                tokio::spawn(driving);
                Ok((wal, found))
            }),
            store: Arc::new(move |_, cluster_id| {
                let options = store_options(Some(cluster_id));
                Ok(kv_store::internals::open_simulated(
                    &store,
                    options,
                    store_format,
                )?)
            }),
            dial: self.net.dial(process, names),
            free_bytes: Arc::new(|_| Ok(u64::MAX)),
            unix_time: Arc::new(move || {
                let start_ms =
                    START_MS.saturating_add_signed(clock_error_ms.load(Ordering::Relaxed));
                Duration::from_millis(start_ms) + Duration::from_nanos(trace.now_ns())
            }),
            monotonic: Arc::new(move || {
                let passed_ns = started.elapsed().as_nanos() as i128;
                let drifted_ns = passed_ns + passed_ns * i128::from(drift_ppm) / 1_000_000;
                Duration::from_nanos(drifted_ns as u64)
            }),
            faults: None,
        }
    }

    /// Kills the process, if one is running.
    pub(crate) fn crash(&mut self, ending: Ending) {
        let Some(up) = self.up.take() else { return };
        self.trace
            .say(format_args!("node {} dies: {ending:?}", self.host));
        let process = Process {
            host: self.host,
            boot: self.boot,
        };
        self.net.detach(process, ending == Ending::Process);
        up.killed.cancel();
        let wal = up.wal.lock().take();
        if let Some(wal) = &wal {
            self.promise.falls_due(wal);
        }
        match ending {
            Ending::Process => {
                self.log.crash(Crash::KeepAll);
                self.store.crash(usize::MAX);
            }
            Ending::Power(chance) => {
                let mut random = Random::new(chance ^ self.host as u64);
                if let Some(wal) = wal.filter(|_| random.percent(70)) {
                    // Fails in the middle of a batch.
                    let operation = self.log.operations() + 1 + random.below(4);
                    self.log.fail_at(operation, DiskFault::PowerOff);
                    wal.drive();
                }
                self.log.crash(match random.below(4) {
                    0 => Crash::LoseAll,
                    1 => Crash::KeepAll,
                    _ => Crash::Random(random.next()),
                });
                let unsynced = self.store.unsynced() as u64;
                self.store.crash(random.below(unsynced + 1) as usize);
            }
        }
        // The identity is always synced. Remaining tasks of the killed process must not change it
        // any more.
        let identity = self.identity.lock().clone();
        self.identity = Arc::new(Mutex::new(identity));
        // The task may have ended already.
        let _ = up.stop.send(How::Abruptly);
    }

    /// Shuts the process down as an operator does. The returned handle finishes when it has ended.
    pub(crate) fn stop(&mut self) -> Option<JoinHandle<()>> {
        let up = self.up.take()?;
        self.trace.say(format_args!("node {} stops", self.host));
        let _ = up.stop.send(How::Orderly);
        let killed = up.killed;
        let task = up.task;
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

    /// Replaces the disks while no process runs. The log is not to blame for what it lacks then.
    pub(crate) fn restore_disks(&mut self, disks: Disks) {
        self.log = disks.log;
        self.store = disks.store;
        self.identity = disks.identity;
        self.promise = Arc::default();
    }

    /// Replaces only the store while no process runs.
    pub(crate) fn restore_store(&mut self, disks: Disks) {
        self.store = disks.store;
    }

    /// Empties the disks while no process runs.
    pub(crate) fn wipe(&mut self) {
        self.restore_disks(Disks::empty());
        self.outside
            .wipe(self.host)
            .expect("the temporary folder can be written");
    }

    /// Replaces the further flags, from the next start on.
    pub(crate) fn set_flags(&mut self, flags: &str) {
        flags.clone_into(&mut self.cluster.flags);
    }

    /// Makes the wall clock wrong; 0 ends this.
    pub(crate) fn set_clock_error(&self, ms: i64) {
        self.clock_error_ms.store(ms, Ordering::Relaxed);
    }

    /// Flips a bit in some blocks of the store; false if it has none.
    pub(crate) fn damage(&self, blocks: &[usize]) -> bool {
        for block in blocks {
            kv_store::internals::damage_simulated_block(&self.store, *block);
        }
        self.is_damaged()
    }

    /// Whether the store has a damaged block, whether or not the node knows.
    pub(crate) fn is_damaged(&self) -> bool {
        kv_store::internals::has_simulated_damage(&self.store)
    }

    /// Makes syncs take up to `by_ms` longer than normal; 0 ends this.
    pub(crate) fn slow_disk(&self, by_ms: u64) {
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
    pub(crate) fn is_noted_as_removed(&self) -> bool {
        let identity = self.identity.lock();
        identity.as_ref().is_some_and(|identity| identity.removed)
    }

    /// Whether the stored identity says that the member has left, so that the next start empties
    /// the disks.
    pub(crate) fn has_left(&self) -> bool {
        self.identity
            .lock()
            .as_ref()
            .is_some_and(|identity| identity.left)
    }

    /// Whether the stored identity lists a member on another machine.
    pub(crate) fn remembers(&self, other: Host) -> bool {
        let url = self.cluster.peer_url(other);
        let identity = self.identity.lock();
        let mut members = identity
            .iter()
            .flat_map(|identity| identity.members.values());
        members.any(|member| member.peer_urls.contains(&url))
    }

    /// Keeps the store from writing, or lets it again.
    pub(crate) fn stall_store(&self, is_stalled: bool) {
        self.disk
            .is_store_stalled
            .store(is_stalled, Ordering::Relaxed);
    }

    /// Blocks all syncs of the log until [`Machine::thaw_disk`].
    pub(crate) fn freeze_disk(&self) {
        self.disk.frozen.fetch_add(1, Ordering::Relaxed);
    }

    /// Ends one [`Machine::freeze_disk`].
    pub(crate) fn thaw_disk(&self) {
        self.disk.frozen.fetch_sub(1, Ordering::Relaxed);
        self.disk.thawed.notify_waiters();
    }
}
