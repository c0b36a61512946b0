//! One run: a cluster, clients and the faults of the plan. After the faults have ended, everything
//! must recover.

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
    injector::Injector,
    invariants::Invariants,
    net::{Host, Net},
    operators::{self, Requests},
    outage::Outage,
    plan::{Fault, JOINERS_MAX, Plan},
    random::Random,
    settings::Outside,
    standby, tenants,
    trace::Trace,
    verdict::Verdict,
    watchers::{Seen, Watcher},
};

/// Every node must serve reads within this time of the start, and of the last fault.
const SETTLE: Duration = Duration::from_secs(60);
/// First client number of each kind.
const TENANTS: u32 = 100;
const WATCHERS: u32 = 200;
const OPERATORS: u32 = 300;
const COMPACTOR: u32 = 800;
const READER: u32 = 900;
/// Each watch must receive the last write within this time.
const LAST_EVENT: Duration = Duration::from_secs(60);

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
    /// How often the run has reached certain cases, by their names. Only `--restores` counts any.
    pub counts: BTreeMap<String, u64>,
    /// The violations that were found.
    pub violations: Vec<String>,
}

impl Outcome {
    /// The outcome of a process that ended without reporting one.
    pub(crate) fn died(how: &str) -> Outcome {
        Outcome {
            violations: vec![format!("the run died: {how}")],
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
    rewrites: Requests,
    /// The nodes to which clients send requests.
    serving: Arc<Mutex<Vec<Host>>>,
}

impl Run {
    /// Prepares a run without starting it. Must be called inside the simulation's runtime.
    pub(crate) fn new(plan: Plan, outside: &Outside, shown: bool) -> Run {
        let trace = Arc::new(Trace::new(shown));
        let verdict = Verdict::new(trace.clone());
        let random = Random::of(plan.seed, "network");
        let net = Net::new(trace.clone(), random, plan.cluster.weather.clone());
        let machine = |host| {
            let net = net.clone();
            let trace = trace.clone();
            let verdict = verdict.clone();
            Machine::new(
                host,
                net,
                trace,
                verdict,
                plan.cluster.clone(),
                outside.clone(),
                plan.seed,
            )
        };
        let machines = (0..plan.cluster.nodes + JOINERS_MAX).map(machine).collect();
        Run {
            standby: plan
                .cluster
                .standby_flags
                .as_ref()
                .map(|_| machine(plan.cluster.standby_host())),
            cluster: Arc::new(AsyncMutex::new(machines)),
            serving: Arc::new(Mutex::new((0..plan.cluster.nodes).collect())),
            history: History::default(),
            rewrites: Requests::default(),
            trace,
            verdict,
            net,
            plan,
        }
    }

    /// Executes the plan and returns the outcome with the history.
    pub(crate) async fn play(mut self) -> (Outcome, Vec<Record>) {
        let founders = self.plan.cluster.nodes;
        for machine in self.cluster.lock().await.iter_mut().take(founders) {
            machine.start();
        }
        if let Some(standby) = &mut self.standby {
            standby.start();
        }
        if self.wait_until_all_serve("the start").await {
            let invariants = Invariants::new(self.cluster.clone(), self.verdict.clone());
            let checking = tokio::spawn(invariants.clone().watch());
            let enough = CancellationToken::new();
            let (mut watchers, seen) = self.watchers(&enough);
            let began = self.term().await;
            self.run_with_faults().await;
            let ended = self.term().await;
            if self.plan.keeps_leader && ended != began {
                self.verdict.violated(format!(
                    "the leader of term {began} was replaced in term {ended}, although no leader has failed"
                ));
            }
            if self.come_back().await {
                self.last_event(&seen).await;
                self.check_rewrites().await;
                self.check_standby().await;
            }
            enough.cancel();
            while watchers.join_next().await.is_some() {}
            checking.abort();
            invariants.check(true).await;
        }
        let history = std::mem::take(&mut *self.history.lock());
        (self.outcome(&history), history)
    }

    async fn check_rewrites(&self) {
        let cluster = self.cluster.lock().await;
        let nodes = cluster.iter().filter_map(Machine::node);
        if let Some(node) = nodes.max_by_key(|node| node.store().revision())
            && self.plan.load.operators > 0
            && let Err(what) = operators::check(&self.rewrites, &node)
        {
            self.verdict.violated(format!("rewrites: {what}"));
        }
    }

    async fn check_standby(&self) {
        if let Some(standby) = &self.standby
            && let Err(what) = standby::check(standby, &self.cluster).await
        {
            self.verdict.violated(what);
        }
    }

    /// The latest term with a leader.
    async fn term(&self) -> u64 {
        let cluster = self.cluster.lock().await;
        let led = cluster
            .iter()
            .filter_map(Machine::node)
            .filter_map(|node| node.led());
        led.map(|(term, _)| term).max().unwrap_or(0)
    }

    /// Runs the load and the faults.
    async fn run_with_faults(&self) {
        let begin = Instant::now();
        let mut clients = JoinSet::new();
        let enough = CancellationToken::new();
        for number in 0..self.plan.load.clients {
            clients.spawn(self.client(number as u32).until(&enough).run());
        }
        for number in 0..self.plan.load.tenants {
            clients.spawn(tenants::live(
                self.client(TENANTS + number as u32).until(&enough),
            ));
        }
        for number in 0..self.plan.load.operators {
            let client = self.client(OPERATORS + number).until(&enough);
            clients.spawn(operators::run(client, self.rewrites.clone()));
        }
        if self.plan.load.compaction_ms_max > 0 {
            clients.spawn(self.client(COMPACTOR).until(&enough).compact());
        }
        let mut faults = JoinSet::new();
        for scheduled in &self.plan.faults {
            let at = begin + Duration::from_millis(scheduled.at_ms);
            let run = self.injector();
            let fault = scheduled.fault.clone();
            faults.spawn(async move {
                sleep_until(at).await;
                run.strike(fault).await;
            });
        }
        if let Some(outage) = self.plan.outage.clone() {
            let election = Duration::from_millis(self.plan.cluster.election_ms);
            faults.spawn(outage.play(self.injector(), election));
        }
        sleep_until(begin + Duration::from_secs(self.plan.duration_s)).await;
        // Faults that have begun last for their full duration.
        while faults.join_next().await.is_some() {}
        enough.cancel();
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
            self.serving.clone(),
        )
    }

    fn injector(&self) -> Injector {
        Injector {
            seed: self.plan.seed,
            trace: self.trace.clone(),
            verdict: self.verdict.clone(),
            net: self.net.clone(),
            cluster: self.cluster.clone(),
            history: self.history.clone(),
            serving: self.serving.clone(),
        }
    }

    /// Starts all nodes that were not removed, and waits until each of them serves reads.
    async fn come_back(&self) -> bool {
        self.trace.say(format_args!("peace"));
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

    /// Starts the clients that watch: one for all keys, others for a part.
    fn watchers(&self, enough: &CancellationToken) -> (JoinSet<()>, Seen) {
        let mut watchers = JoinSet::new();
        let seen = Seen::default();
        for number in 0..self.plan.load.watchers {
            let keys = match number {
                0 if !self.plan.has_strangers() => Keys::Prefix(String::new()),
                0 | 1 => Keys::Prefix("r/".to_owned()),
                _ => Keys::Key("r/0".to_owned()),
            };
            let client = self.client(WATCHERS + number as u32).until(enough);
            watchers.spawn(Watcher::new(client, keys, seen.clone(), enough.clone()).run());
        }
        (watchers, seen)
    }

    /// Makes one more write, which every watch must receive.
    async fn last_event(&self, seen: &Seen) {
        let mut writer = self.client(READER + 1);
        let request = Request::Put {
            key: "r/0".to_owned(),
            value: writer.value(),
            lease: None,
        };
        let node = self
            .serving
            .lock()
            .iter()
            .copied()
            .find(|node| !self.verdict.was_removed(*node));
        let history::Outcome::Ok(written) = writer.ask(node.unwrap_or(0), request).await else {
            return self
                .verdict
                .violated("the last write failed, without any fault".to_owned());
        };
        let give_up = Instant::now() + LAST_EVENT;
        for number in 0..self.plan.load.watchers {
            let watch = u64::from(WATCHERS) + number;
            while seen
                .lock()
                .get(&watch)
                .is_none_or(|seen| *seen < written.revision)
            {
                if Instant::now() > give_up {
                    return self
                        .verdict
                        .violated(format!("watch {watch} has not received the last write"));
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Waits until every member responds to a linearizable read.
    async fn wait_until_all_serve(&self, since: &str) -> bool {
        let give_up = Instant::now() + SETTLE;
        let mut reader = self.client(READER);
        let mut left: Vec<Host> = self.serving.lock().clone();
        while let Some(&node) = left.first() {
            let answers = matches!(reader.ask(node, read_all()).await, history::Outcome::Ok(_));
            let is_removed =
                self.cluster.lock().await[node].is_removed || self.verdict.was_removed(node);
            if answers || is_removed {
                left.remove(0);
            } else if Instant::now() > give_up {
                let after_s = SETTLE.as_secs();
                self.verdict.violated(format!(
                    "node {node} does not respond {after_s} s after {since}"
                ));
                return false;
            } else {
                sleep(Duration::from_millis(100)).await;
            }
        }
        true
    }

    fn outcome(&self, history: &[Record]) -> Outcome {
        let (trace, notes) = self.trace.hash();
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
            trace,
            notes,
            simulated_ms: self.trace.now_ns() / 1_000_000,
            operations: history.len() as u64,
            acknowledged,
            faults: (self.plan.faults.len() + self.plan.outage.as_ref().map_or(0, Outage::faults))
                as u64,
            power_cuts: power_cuts.sum(),
            counts: BTreeMap::new(),
            violations: self.verdict.all(),
        }
    }
}

fn read_all() -> Request {
    Request::Read {
        keys: Keys::Prefix("r/".to_owned()),
        serializable: false,
        revision: None,
    }
}
