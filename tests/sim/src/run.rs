//! One run: a cluster, clients and the faults of the plan. After the faults have ended, everything
//! must recover.
//!
//! In a plan, `weather` is the delay and packet loss of the network, `tenants` are clients with
//! leases and locks, and `operators` are clients that import, undo and revert keys (rewrites). The
//! `Verdict` collects violations.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quorate_checkers::history::{self, Keys, Record, Request};
use tokio::{
    sync::Mutex as AsyncMutex,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use crate::{
    clients::{Client, History},
    host::{Machine, Machines},
    injector::FaultInjector,
    invariants::Invariants,
    lease_clients,
    net::{Host, Net},
    operators::{self, RewriteHistory},
    outage::Outage,
    plan::{Fault, JOINERS_MAX, Plan},
    quotas,
    random::Random,
    settings::ExternalStorage,
    standby,
    trace::Trace,
    ttl::TtlWorkload,
    verdict::Verdict,
    watchers::{WatchProgress, Watcher},
};

/// Every node must serve reads within this time after the start, and again after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

// Client numbers. Ordinary clients count from 0, and each other kind has its own range.
const FIRST_LEASE_CLIENT: u32 = 100;
const FIRST_WATCHER: u32 = 200;
const FIRST_OPERATOR: u32 = 300;
const FIRST_TTL_CLIENT: u32 = 400;
const QUOTA_ADMIN: u32 = 700;
const QUOTA_PROBE: u32 = 701;
const COMPACTOR: u32 = 800;
const READER: u32 = 900;
const LAST_WRITER: u32 = READER + 1;

/// Each watch must receive the last write within this time.
const LAST_EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a run.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The hash of the trace.
    pub trace: u64,
    /// Number of events in the trace.
    pub notes: u64,
    /// Simulated time, in milliseconds.
    pub simulated_ms: u64,
    /// Operations of clients.
    pub operations: u64,
    /// Operations that were certainly executed.
    pub acknowledged: u64,
    /// Number of faults.
    pub faults: u64,
    /// Number of power cuts, counted per node.
    pub power_cuts: u64,
    /// How often the run has reached certain cases, by their names.
    pub counts: BTreeMap<String, u64>,
    /// The violations that were found.
    pub violations: Vec<String>,
}

impl Outcome {
    /// The outcome of a process that ended without reporting one.
    pub(crate) fn from_abnormal_exit(reason: &str) -> Outcome {
        Outcome {
            violations: vec![format!("the run died: {reason}")],
            ..Outcome::default()
        }
    }
}

/// Executes a plan.
pub(crate) struct Run {
    plan: Plan,
    trace: Arc<Trace>,
    verdict: Arc<Verdict>,
    net: Arc<Net>,
    cluster: Machines,
    /// The standby's machine, which no fault targets.
    standby: Option<Machine>,
    history: History,
    rewrites: RewriteHistory,
    /// The nodes to which clients send requests.
    serving_hosts: Arc<Mutex<Vec<Host>>>,
}

impl Run {
    /// Prepares a run without starting it. Must be called inside the simulation's runtime.
    pub(crate) fn new(plan: Plan, storage: &ExternalStorage, is_verbose: bool) -> Run {
        let trace = Arc::new(Trace::new(is_verbose));
        let verdict = Verdict::new(trace.clone());
        let random = Random::for_purpose(plan.seed, "network");
        let net = Net::new(trace.clone(), random, plan.cluster.weather.clone());

        let new_machine = |host| {
            let net = net.clone();
            let trace = trace.clone();
            let verdict = verdict.clone();
            Machine::new(
                host,
                net,
                trace,
                verdict,
                plan.cluster.clone(),
                storage.clone(),
                plan.seed,
            )
        };
        let machines = (0..plan.cluster.nodes + JOINERS_MAX)
            .map(new_machine)
            .collect();

        Run {
            standby: plan
                .cluster
                .standby_flags
                .as_ref()
                .map(|_| new_machine(plan.cluster.standby_host())),
            cluster: Arc::new(AsyncMutex::new(machines)),
            serving_hosts: Arc::new(Mutex::new((0..plan.cluster.nodes).collect())),
            history: History::default(),
            rewrites: RewriteHistory::default(),
            trace,
            verdict,
            net,
            plan,
        }
    }

    /// Executes the plan and returns the outcome with the history.
    pub(crate) async fn execute(mut self) -> (Outcome, Vec<Record>) {
        let initial_members = self.plan.cluster.nodes;
        for machine in self.cluster.lock().await.iter_mut().take(initial_members) {
            machine.start();
        }
        if let Some(standby) = &mut self.standby {
            standby.start();
        }

        let mut counts = BTreeMap::new();
        if self.wait_until_all_serve("the start").await {
            let invariants = Invariants::new(self.cluster.clone(), self.verdict.clone());
            let checker = tokio::spawn(invariants.clone().check_periodically());
            let shutdown = CancellationToken::new();
            let (mut watchers, watch_progress) = self.start_watchers(&shutdown);

            let term_before = self.latest_term().await;
            let ttl_workload = self.ttl_workload();
            match self.check_quota_enforcement().await {
                Ok(()) => self.run_with_faults(ttl_workload.as_ref()).await,
                Err(violation) => self.verdict.add_violation(violation.to_owned()),
            }
            let term_after = self.latest_term().await;
            if self.plan.keeps_leader && term_after != term_before {
                self.verdict.add_violation(format!(
                    "the leader of term {term_before} was replaced in term {term_after}, although no leader has failed"
                ));
            }

            if self.restart_members_and_wait_until_serving().await {
                self.check_watches_receive_last_write(&watch_progress).await;
                self.check_rewrites().await;
                if let Some(workload) = ttl_workload {
                    counts = Box::pin(workload.finish()).await;
                }
                self.check_standby().await;
            }

            shutdown.cancel();
            while watchers.join_next().await.is_some() {}
            checker.abort();
            let is_final_check = true;
            invariants.check(is_final_check).await;
        }

        let history = std::mem::take(&mut *self.history.lock());
        counts.extend(quotas::count_rejections(&history));
        (self.outcome(&history, counts), history)
    }

    /// If the plan has quotas, checks before any fault that a full quota rejects writes, and that a
    /// compaction frees it.
    async fn check_quota_enforcement(&self) -> Result<(), &'static str> {
        if !self.plan.has_quotas {
            return Ok(());
        }

        let client = self.client(QUOTA_PROBE);
        Box::pin(quotas::check_compaction_frees_space(client)).await
    }

    /// Checks the operators' rewrites against the node with the latest revision.
    async fn check_rewrites(&self) {
        let cluster = self.cluster.lock().await;
        let nodes = cluster.iter().filter_map(Machine::node);
        if let Some(node) = nodes.max_by_key(|node| node.store().revision())
            && self.plan.load.operators > 0
            && let Err(violation) = operators::check(&self.rewrites, &node)
        {
            self.verdict.add_violation(format!("rewrites: {violation}"));
        }
    }

    async fn check_standby(&self) {
        if let Some(standby) = &self.standby
            && let Err(violation) = standby::check_matches_primary(standby, &self.cluster).await
        {
            self.verdict.add_violation(violation);
        }
    }

    /// The latest term in which any node has known a leader.
    async fn latest_term(&self) -> u64 {
        let cluster = self.cluster.lock().await;
        let terms_and_leaders = cluster
            .iter()
            .filter_map(Machine::node)
            .filter_map(|node| node.led());
        terms_and_leaders.map(|(term, _)| term).max().unwrap_or(0)
    }

    fn ttl_workload(&self) -> Option<TtlWorkload> {
        let new_client = |offset| self.client(FIRST_TTL_CLIENT + offset);
        self.plan
            .has_ttl_keys
            .then(|| TtlWorkload::new(self.injector(), &self.plan.cluster, new_client))
    }

    /// Runs the load and the faults.
    async fn run_with_faults(&self, ttl_workload: Option<&TtlWorkload>) {
        let mut clients = JoinSet::new();
        let shutdown = CancellationToken::new();
        for number in 0..self.plan.load.clients {
            clients.spawn(self.client(number as u32).with_shutdown(&shutdown).run());
        }
        for number in 0..self.plan.load.tenants {
            clients.spawn(lease_clients::run(
                self.client(FIRST_LEASE_CLIENT + number as u32)
                    .with_shutdown(&shutdown),
            ));
        }
        for number in 0..self.plan.load.operators {
            let client = self
                .client(FIRST_OPERATOR + number)
                .with_shutdown(&shutdown);
            clients.spawn(operators::run(client, self.rewrites.clone()));
        }

        // Its first stage runs before the faults, the compactions and the changes of quotas.
        if let Some(workload) = ttl_workload {
            Box::pin(workload.start(&mut clients, &shutdown)).await;
        }

        let started_at = Instant::now();
        if self.plan.has_quotas {
            let client = self.client(QUOTA_ADMIN).with_shutdown(&shutdown);
            clients.spawn(quotas::run(client));
        }
        if self.plan.load.compaction_ms_max > 0 {
            clients.spawn(
                self.client(COMPACTOR)
                    .with_shutdown(&shutdown)
                    .run_compactions(),
            );
        }

        let mut faults = JoinSet::new();
        for scheduled in &self.plan.faults {
            let due_at = started_at + Duration::from_millis(scheduled.at_ms);
            let injector = self.injector();
            let fault = scheduled.fault.clone();
            faults.spawn(async move {
                sleep_until(due_at).await;
                injector.inject(fault).await;
            });
        }
        // An outage is a set of lasting faults that spare a majority, which must keep serving.
        if let Some(outage) = self.plan.outage.clone() {
            let election_timeout = Duration::from_millis(self.plan.cluster.election_ms);
            faults.spawn(outage.run(self.injector(), election_timeout));
        }

        sleep_until(started_at + Duration::from_secs(self.plan.duration_s)).await;
        // Faults that have begun last for their full duration.
        while faults.join_next().await.is_some() {}
        shutdown.cancel();
        while clients.join_next().await.is_some() {}
    }

    fn client(&self, number: u32) -> Client {
        Client::new(
            number,
            self.net.clone(),
            self.trace.clone(),
            self.plan.seed,
            self.history.clone(),
            self.plan.load.clone(),
            self.serving_hosts.clone(),
        )
    }

    fn injector(&self) -> FaultInjector {
        FaultInjector {
            seed: self.plan.seed,
            trace: self.trace.clone(),
            verdict: self.verdict.clone(),
            net: self.net.clone(),
            cluster: self.cluster.clone(),
            history: self.history.clone(),
            serving_hosts: self.serving_hosts.clone(),
        }
    }

    /// Called after the last fault. Starts the initial members that are down and were not removed.
    /// Returns whether all members then serve reads in time.
    async fn restart_members_and_wait_until_serving(&self) -> bool {
        self.trace.log(format_args!("peace"));
        for machine in self
            .cluster
            .lock()
            .await
            .iter_mut()
            .take(self.plan.cluster.nodes)
        {
            machine.start();
        }
        self.wait_until_all_serve("the last fault").await
    }

    /// Starts the clients that watch: one for all keys, and the others for a subset.
    fn start_watchers(&self, shutdown: &CancellationToken) -> (JoinSet<()>, WatchProgress) {
        let mut watchers = JoinSet::new();
        let watch_progress = WatchProgress::default();
        for number in 0..self.plan.load.watchers {
            // The first watcher covers all keys, unless it would then see writes that the history
            // lacks. The ordinary clients write below `r/`.
            let keys = match number {
                0 if !self.plan.has_unrecorded_writes() => Keys::Prefix(String::new()),
                0 | 1 => Keys::Prefix("r/".to_owned()),
                _ => Keys::Key("r/0".to_owned()),
            };
            let client = self
                .client(FIRST_WATCHER + number as u32)
                .with_shutdown(shutdown);
            watchers
                .spawn(Watcher::new(client, keys, watch_progress.clone(), shutdown.clone()).run());
        }
        (watchers, watch_progress)
    }

    /// Makes one more write, which every watch must receive.
    async fn check_watches_receive_last_write(&self, watch_progress: &WatchProgress) {
        let mut writer = self.client(LAST_WRITER);
        let request = Request::Put {
            key: "r/0".to_owned(),
            value: writer.unique_value(),
            lease: None,
        };
        // A node stops permanently after its removal, or after a rollback of its disk.
        let node = self
            .serving_hosts
            .lock()
            .iter()
            .copied()
            .find(|node| !self.verdict.has_stopped_permanently(*node));
        let history::Outcome::Ok(written) = writer.send(node.unwrap_or(0), request).await else {
            return self
                .verdict
                .add_violation("the last write failed, without any fault".to_owned());
        };

        let deadline = Instant::now() + LAST_EVENT_TIMEOUT;
        for number in 0..self.plan.load.watchers {
            let watcher_number = u64::from(FIRST_WATCHER) + number;
            // `watch_progress` has the latest revision that each watcher has received.
            while watch_progress
                .lock()
                .get(&watcher_number)
                .is_none_or(|revision| *revision < written.revision)
            {
                if Instant::now() > deadline {
                    return self.verdict.add_violation(format!(
                        "watch {watcher_number} has not received the last write"
                    ));
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Waits until every member responds to a linearizable read. After a timeout, records a
    /// violation that names the preceding event, and returns `false`.
    async fn wait_until_all_serve(&self, event_name: &str) -> bool {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        let mut reader = self.client(READER);
        let mut pending: Vec<Host> = self.serving_hosts.lock().clone();

        while let Some(&node) = pending.first() {
            let has_responded = matches!(
                reader.send(node, read_all_request()).await,
                history::Outcome::Ok(_)
            );
            let is_removed = self.cluster.lock().await[node].is_removed
                || self.verdict.has_stopped_permanently(node);
            if has_responded || is_removed {
                pending.remove(0);
            } else if Instant::now() > deadline {
                let after_s = RECOVERY_TIMEOUT.as_secs();
                self.verdict.add_violation(format!(
                    "node {node} does not respond {after_s} s after {event_name}"
                ));
                return false;
            } else {
                sleep(Duration::from_millis(100)).await;
            }
        }
        true
    }

    fn outcome(&self, history: &[Record], counts: BTreeMap<String, u64>) -> Outcome {
        let (trace_hash, event_count) = self.trace.hash_and_event_count();
        let acknowledged = history
            .iter()
            .filter(|record| record.answer().is_some())
            .count() as u64;
        let power_cuts = self
            .plan
            .faults
            .iter()
            .map(|scheduled| match &scheduled.fault {
                Fault::PowerCut { nodes, .. } => nodes.len() as u64,
                _ => 0,
            });

        Outcome {
            seed: self.plan.seed,
            trace: trace_hash,
            notes: event_count,
            simulated_ms: self.trace.now_ns() / 1_000_000,
            operations: history.len() as u64,
            acknowledged,
            faults: (self.plan.faults.len()
                + self.plan.outage.as_ref().map_or(0, Outage::fault_count))
                as u64,
            power_cuts: power_cuts.sum(),
            counts,
            violations: self.verdict.violations(),
        }
    }
}

fn read_all_request() -> Request {
    Request::Read {
        keys: Keys::Prefix("r/".to_owned()),
        serializable: false,
        revision: None,
    }
}
