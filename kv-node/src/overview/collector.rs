//! Asks all members how they are, while somebody watches, and passes the result to every watcher.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::join_all};
use kv_core::AlarmKind;
use kv_process::panics::contained;
use kv_proto::{
    cluster::{Alarm, Busy, Cluster},
    usage::Usage,
};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::{
    Overview, STATE, copies,
    merge::{Gathered, Known, merge},
    messages::StateResponse,
    recorder::await_quorum,
    releases, usage,
};
use crate::consensus::raft::roles::Roles;
use crate::{cluster::control::ControlError, format::types::Member};

/// Interval of the reports. A change of the leader or the members is reported at once.
const INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two reports.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// A member that does not respond within this time keeps its previous state in the report.
const ANSWER_WITHIN: Duration = Duration::from_millis(900);
/// The same for a member that has not responded the last time, so that it does not delay the others again.
const ANSWER_AGAIN_WITHIN: Duration = Duration::from_millis(400);
/// Reports are made for this long after the last watcher has left, for programs that ask at intervals.
const UNWATCHED_FOR: Duration = Duration::from_secs(5);
/// The busiest keys are counted for at least this long.
const COUNTED_FOR_MIN: Duration = Duration::from_millis(500);
/// Number of key prefixes in a report.
const PREFIXES: usize = 8;

/// A report as JSON. The same bytes go to every watcher.
#[derive(Clone, Default)]
pub(crate) struct Json {
    /// Without the names of keys.
    pub(crate) public: Bytes,
    /// Everything, for administrators.
    pub(crate) whole: Bytes,
    /// The busiest clients, for administrators; `None` in the first report, when the members have only begun to count.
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

/// The last responses of a member, and when the latest one arrived.
struct Heard {
    latest: StateResponse,
    before: Option<StateResponse>,
    at: Instant,
}

/// How a member responded.
enum Asked {
    Answered(u64, Box<StateResponse>),
    /// It runs a release that does not know this call.
    IsOlder(u64),
    Silent(u64),
}

/// What the collector remembers between two reports.
#[derive(Default)]
struct Memory {
    heard: BTreeMap<u64, Heard>,
    /// When each member was first asked. For one of an older release: after its last response.
    asked_since: BTreeMap<u64, Instant>,
    /// Members that run a release without this call, and responded the last time.
    older: BTreeSet<u64>,
    /// Members that did not respond the last time.
    silent: BTreeSet<u64>,
}

impl Memory {
    fn usage(&self) -> Usage {
        let responding = self.heard.iter().filter(|(id, _)| !self.silent.contains(id));
        usage::combined(responding.map(|(_, heard)| &heard.latest.usage))
    }
}

impl Overview {
    /// Reports about the cluster, about once a second, as long as the receiver exists. The first value may be `None`.
    pub(crate) fn watch(&self) -> watch::Receiver<Option<Json>> {
        let collector = &self.0.collector;
        let receiver = collector.latest.subscribe();
        let mut state = collector.state.lock();
        state.asked_at = Instant::now();
        if !state.is_running {
            state.is_running = true;
            let overview = self.clone();
            kv_process::spawn(async move {
                let stopping = overview.0.node.stopping();
                while overview.is_watched() {
                    // A mistake in a report must not end the node.
                    let reporting = AssertUnwindSafe(contained(overview.collect())).catch_unwind();
                    tokio::select! {
                        reported = reporting => match reported {
                            // There are no subscribers. The next one may already have started another collector.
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

    /// Whether somebody watches. If not, the collector must end, and the next watcher starts it again.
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
        let mut metrics = Roles::of(&self.0.node.inner.raft);
        let mut memory = Memory::default();
        let (began, mut counted_since) = (Instant::now(), Instant::now());
        let mut busiest = Vec::new();
        let mut leader = None;
        // A leader that has lost its quorum must not delay the first report.
        let mut won = self.0.node.inner.leadership.own_term();
        // Writes are counted from now on, not since someone last watched.
        self.0.node.instruments().keys().take(0);
        loop {
            metrics.borrow_and_update();
            await_quorum(&self.0.node, &mut won).await;
            let before = std::mem::replace(&mut leader, self.0.node.led().map(|(_, leader)| leader));
            if before != leader {
                // The old leader may hang, which must not delay the report of the new one.
                memory.silent.extend(before);
            }
            tokio::select! {
                () = self.ask_all(&mut memory) => {}
                // What the members have just said is about the old leader.
                () = self.replaced(leader) => continue,
            }
            if counted_since.elapsed() >= COUNTED_FOR_MIN {
                busiest = self.busiest(std::mem::replace(&mut counted_since, Instant::now()).elapsed());
            }
            let mut gathered = self.gathered(&memory);
            if !gathered.has_report() && self.0.node.leader().is_some() {
                // The leader runs an older release, which only knows this call.
                let deadline = Instant::now() + ANSWER_AGAIN_WITHIN;
                let asked = self.0.node.membership().ask_for_report(deadline);
                let report = tokio::time::timeout_at(deadline, asked).await;
                gathered.report = report.ok().and_then(Result::ok);
            }
            let mut public = Cluster {
                hides_busiest: true,
                ..merge(&gathered)
            };
            let of_leader = leader.and_then(|leader| memory.heard.get(&leader));
            let copies = &of_leader
                .and_then(|heard| heard.latest.copies.clone())
                .unwrap_or_default();
            copies::add_problems(&mut public, copies);
            public.problems.extend(releases::held_back(&gathered.members));
            let json = |cluster: &Cluster| {
                Bytes::from(
                    serde_json::to_vec(&copies::Report { cluster, copies }).expect("a report is valid JSON"),
                )
            };
            let whole = Cluster {
                busiest: busiest.clone(),
                hides_busiest: false,
                ..public.clone()
            };
            let both = Json {
                public: json(&public),
                whole: json(&whole),
                usage: (began.elapsed() >= INTERVAL).then(|| Arc::new(memory.usage())),
            };
            self.0.collector.latest.send_replace(Some(both));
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

    /// Resolves when another node has replaced this leader. Never if it is this node, for which no round has to wait.
    async fn replaced(&self, leader: Option<u64>) {
        let own = self.0.node.identity().member_id;
        match leader.filter(|leader| *leader != own) {
            Some(leader) => {
                let leadership = &self.0.node.inner.leadership;
                leadership.replaced(leader, Duration::ZERO).await;
            }
            None => std::future::pending().await,
        }
    }

    /// Asks every member for its state. If this is cancelled, no response is stored.
    async fn ask_all(&self, memory: &mut Memory) {
        let members = self.members();
        memory.heard.retain(|id, _| members.contains_key(id));
        memory.asked_since.retain(|id, _| members.contains_key(id));
        for id in members.keys() {
            memory.asked_since.entry(*id).or_insert_with(Instant::now);
        }
        let within = |id: &u64| {
            if memory.silent.contains(id) {
                ANSWER_AGAIN_WITHIN
            } else {
                ANSWER_WITHIN
            }
        };
        let asked = members
            .iter()
            .map(|(id, (member, _))| self.ask(*id, member, within(id)));
        let responses = join_all(asked).await;
        memory.silent.clear();
        memory.older.clear();
        for asked in responses {
            match asked {
                Asked::Answered(id, latest) => {
                    let before = memory.heard.remove(&id).map(|heard| heard.latest);
                    let heard = Heard {
                        latest: *latest,
                        before,
                        at: Instant::now(),
                    };
                    memory.heard.insert(id, heard);
                }
                Asked::IsOlder(id) => {
                    memory.older.insert(id);
                    memory.asked_since.remove(&id);
                }
                Asked::Silent(id) => drop(memory.silent.insert(id)),
            }
        }
    }

    async fn ask(&self, id: u64, member: &Member, within: Duration) -> Asked {
        if id == self.0.node.identity().member_id {
            return Asked::Answered(id, Box::new(self.own()));
        }
        let Some(url) = member.address() else {
            return Asked::Silent(id);
        };
        let call = self.0.client.call::<StateResponse>(url, STATE, &(), within);
        match tokio::time::timeout(within, call).await {
            // Another cluster may have reused the address.
            Ok(Ok(mut answer)) if answer.cluster_id == self.0.node.identity().cluster_id => {
                releases::correct_version(&mut answer);
                Asked::Answered(id, Box::new(answer))
            }
            Ok(Err(ControlError::Unsupported { .. })) => Asked::IsOlder(id),
            _ => Asked::Silent(id),
        }
    }

    /// The members, and whether each of them votes.
    pub(super) fn members(&self) -> BTreeMap<u64, (Member, bool)> {
        let metrics = self.0.node.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let votes = |id: &u64| membership.voter_ids().any(|voter| voter == *id);
        membership
            .nodes()
            .map(|(id, member)| (*id, (member.clone(), votes(id))))
            .collect()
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

    fn gathered(&self, memory: &Memory) -> Gathered {
        let node = &self.0.node;
        let members = self.members().into_iter().map(|(id, (member, votes))| {
            let heard = memory.heard.get(&id);
            let since = heard.map(|heard| &heard.at).or(memory.asked_since.get(&id));
            Known {
                id,
                name: member.name,
                zone: member.zone,
                client_urls: member.client_urls,
                peer_urls: member.peer_urls,
                votes,
                latest: heard.map(|heard| heard.latest.clone()),
                before: heard.and_then(|heard| heard.before.clone()),
                age: since.map_or(Duration::ZERO, Instant::elapsed),
                is_older: memory.older.contains(&id),
            }
        });
        let alarms = node.alarms().into_iter().map(|alarm| Alarm {
            member: format!("{:x}", alarm.member_id),
            kind: match alarm.kind {
                AlarmKind::NoSpace => "NOSPACE",
                AlarmKind::Corrupt => "CORRUPT",
            }
            .to_owned(),
        });
        Gathered {
            cluster_id: node.identity().cluster_id,
            own: node.identity().member_id,
            at_unix_ms: node.instruments().timeline().now_ms(),
            members: members.collect(),
            alarms: alarms.collect(),
            report: None,
        }
    }
}
