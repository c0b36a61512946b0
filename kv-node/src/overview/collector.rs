//! Builds cluster reports while there are subscribers, and broadcasts them.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use kv_process::panics::contained;
use kv_proto::{cluster::Busy, usage::Usage};
use parking_lot::Mutex;
use serde_json::json;
use tokio::{sync::watch, time::Instant};

use super::{
    Overview,
    asking::Memory,
    merge::{Gathered, Merged, merge},
    messages::Asker,
    problems::Finding,
    recorder::await_quorum,
    units::millis,
};
use crate::consensus::raft::roles::RoleWatcher;

/// Interval of the reports. A change of the leader or the members is reported at once.
const INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two reports.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Reports are made for this long after the last watcher has left, for programs that ask at
/// intervals.
const UNWATCHED_FOR: Duration = Duration::from_secs(5);
/// The busiest keys are counted for at least this long.
const COUNTED_FOR_MIN: Duration = Duration::from_millis(500);
/// Number of key prefixes in a report.
const PREFIXES: usize = 8;

/// A report as JSON. The same bytes go to every watcher.
#[derive(Clone, Default)]
pub(crate) struct Json {
    /// The report without the names of keys.
    pub(crate) public: Bytes,
    /// The full report, for administrators.
    pub(crate) whole: Bytes,
    /// The evidence on which the findings are based.
    pub(crate) evidence: Bytes,
    /// The busiest clients, for administrators; `None` in the first report, when the members have
    /// only begun to count.
    pub(crate) usage: Option<Arc<Usage>>,
}

/// The latest report, for all watchers.
pub(super) struct Collector {
    latest: watch::Sender<Option<Json>>,
    state: Mutex<State>,
}

struct State {
    is_running: bool,
    /// When somebody last began to watch.
    asked_at: Instant,
}

impl Default for Collector {
    fn default() -> Collector {
        Collector {
            latest: watch::Sender::new(None),
            state: Mutex::new(State {
                is_running: false,
                asked_at: Instant::now(),
            }),
        }
    }
}

impl Json {
    fn of(gathered: &Gathered, busiest: &[Busy], usage: Option<Usage>) -> Json {
        let Merged {
            cluster,
            findings,
            copies,
        } = merge(gathered);
        // The types of a report cannot get new fields, because programs construct them.
        let mut report = json!(cluster);
        let mut more = json!(copies);
        if let (Some(report), Some(more)) = (report.as_object_mut(), more.as_object_mut()) {
            report.append(more);
        }
        report["problems"] = json!(findings.iter().map(Finding::public).collect::<Vec<_>>());
        report["hides_busiest"] = json!(true);
        let public = report.to_string().into();
        report["hides_busiest"] = json!(false);
        report["busiest"] = json!(busiest);
        let evidence = gathered.members.iter().filter_map(|known| {
            let seen = known.latest.as_ref()?.evidence.as_ref()?;
            let entry = json!({"name": known.name, "age_ms": millis(known.age), "seen": seen});
            Some((format!("{:x}", known.id), entry))
        });
        Json {
            public,
            whole: report.to_string().into(),
            evidence: json!({"evidence": evidence.collect::<BTreeMap<_, _>>()})
                .to_string()
                .into(),
            usage: usage.map(Arc::new),
        }
    }
}

impl Overview {
    /// Reports about the cluster, about once a second, as long as the receiver exists. The first
    /// value may be `None`.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<Json>> {
        let collector = &self.0.collector;
        let receiver = collector.latest.subscribe();
        let mut state = collector.state.lock();
        state.asked_at = Instant::now();
        if !state.is_running {
            state.is_running = true;
            let overview = self.clone();
            kv_process::spawn(async move {
                let stopping = overview.0.node.shutdown_token();
                while overview.is_watched() {
                    // A panic while building a report must not stop the node.
                    let reporting = AssertUnwindSafe(contained(overview.collect())).catch_unwind();
                    tokio::select! {
                        reported = reporting => match reported {
                            // There are no subscribers. The next one may already have started
                            // another collector.
                            Ok(()) => return,
                            Err(_) => tokio::time::sleep(INTERVAL_MIN).await,
                        },
                        () = stopping.cancelled() => return,
                    }
                }
            });
        }
        receiver
    }

    /// Whether somebody watches. If not, the collector must end, and the next watcher starts it
    /// again.
    fn is_watched(&self) -> bool {
        let collector = &self.0.collector;
        let mut state = collector.state.lock();
        if collector.latest.receiver_count() == 0 && state.asked_at.elapsed() > UNWATCHED_FOR {
            state.is_running = false;
            collector.latest.send_replace(None);
        }
        state.is_running
    }

    /// Reports as long as there are subscribers.
    async fn collect(&self) {
        let mut metrics = RoleWatcher::new(&self.0.node.inner.raft);
        let mut memory = Memory::default();
        let began = Instant::now();
        let mut counted_since = Instant::now();
        let mut busiest = Vec::new();
        let mut leader = None;
        // A leader that has lost its quorum must not delay the first report.
        let mut won = self.0.node.inner.leadership.leading_term();
        // Writes are counted from now on, not since someone last watched.
        self.0.node.instruments().keys().take(0);
        loop {
            metrics.borrow_and_update();
            await_quorum(&self.0.node, &mut won).await;
            let before =
                std::mem::replace(&mut leader, self.0.node.led().map(|(_, leader)| leader));
            if before != leader {
                // The old leader may hang, which must not delay the report of the new one.
                memory.mark_silent(before);
            }
            tokio::select! {
                () = self.ask_all(&mut memory, Asker::Watcher) => {}
                // What the members have just said is about the old leader.
                () = self.replaced(leader) => continue,
            }
            if counted_since.elapsed() >= COUNTED_FOR_MIN {
                busiest =
                    self.busiest(std::mem::replace(&mut counted_since, Instant::now()).elapsed());
            }
            let gathered = self.gather(&memory).await;
            let usage = (began.elapsed() >= INTERVAL).then(|| memory.usage());
            let report = Json::of(&gathered, &busiest, usage);
            self.0.collector.latest.send_replace(Some(report));
            let changed = async {
                tokio::time::sleep(INTERVAL_MIN).await;
                let _ = metrics.changed().await;
            };
            let _ = tokio::time::timeout(INTERVAL, changed).await;
            if !self.is_watched() {
                return;
            }
        }
    }

    /// Resolves when another node has replaced this leader. Never if it is this node, for which no
    /// round has to wait.
    async fn replaced(&self, leader: Option<u64>) {
        let own = self.0.node.identity().member_id;
        match leader.filter(|leader| *leader != own) {
            Some(leader) => {
                let leadership = &self.0.node.inner.leadership;
                leadership.wait_until_replaced(leader, Duration::ZERO).await;
            }
            None => std::future::pending().await,
        }
    }

    /// The prefixes with the most writes in the last `counted_for`.
    fn busiest(&self, counted_for: Duration) -> Vec<Busy> {
        let busy = |(prefix, writes)| Busy {
            prefix,
            writes_per_s: writes as f64 / counted_for.as_secs_f64(),
        };
        self.0
            .node
            .instruments()
            .keys()
            .take(PREFIXES)
            .into_iter()
            .map(busy)
            .collect()
    }
}
