//! Builds cluster reports while there are subscribers, and broadcasts them.
//!
//! A report includes the problems (findings) that are derived from the members' measurements (the
//! evidence).

use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use kv_process::panics::contain_panics;
use kv_proto::{cluster::Busy, copies::StandbyState, usage::Usage};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{
    Overview,
    attribution::LeaseHolders,
    balancers,
    merge::{MergedReport, PollResults, merge},
    messages::Requester,
    poll::PollState,
    problems::{Finding, needs_key_sizes},
    recorder::wait_for_quorum_after_election,
    units::millis,
};
use crate::consensus::raft::roles::RoleWatcher;

/// Interval of the reports. A change of the leader or the members is reported at once.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two reports.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Reports are made for at least this long after the last subscription began, for programs that ask
/// at intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The busiest keys are counted for at least this long.
const COUNTING_WINDOW_MIN: Duration = Duration::from_millis(500);
/// Number of key prefixes in a report.
const BUSIEST_PREFIXES: usize = 8;
/// How long a report waits for a scan of the keys.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// A report as JSON. The same bytes go to every subscriber.
#[derive(Clone, Default)]
pub(crate) struct ReportJson {
    /// The report without the names of keys and clients.
    pub(crate) public: Bytes,
    /// The full report, for administrators.
    pub(crate) full: Bytes,
    /// The evidence on which the findings are based.
    pub(crate) evidence: Bytes,
    /// The busiest clients, for administrators; `None` in the first report, when the members have
    /// only begun to count.
    pub(crate) usage: Option<Arc<Usage>>,
}

/// The latest report, for all subscribers.
pub(super) struct ReportCollector {
    latest: watch::Sender<Option<ReportJson>>,
    state: Mutex<CollectorState>,
}

struct CollectorState {
    is_running: bool,
    /// When the last subscription began.
    subscribed_at: Instant,
}

impl Default for ReportCollector {
    fn default() -> ReportCollector {
        ReportCollector {
            latest: watch::Sender::new(None),
            state: Mutex::new(CollectorState {
                is_running: false,
                subscribed_at: Instant::now(),
            }),
        }
    }
}

impl ReportJson {
    fn new(results: &PollResults, busiest: &[Busy], usage: Option<Usage>) -> ReportJson {
        let MergedReport {
            cluster,
            findings,
            detailed_findings,
            copies: archive_and_standby,
        } = merge(results);

        // The public types of a report cannot get new fields, because programs construct them.
        // Further fields are therefore added to the JSON.
        let mut report = json!(cluster);
        add_fields(&mut report, json!(archive_and_standby));
        report["problems"] = json!(findings.iter().map(Finding::to_public).collect::<Vec<_>>());
        // A member that is behind may not have applied the last compaction.
        let histories = results
            .members
            .iter()
            .filter_map(|member| member.latest.as_ref()?.evidence.as_ref()?.kept_history);
        if let Some(history) = histories.max_by_key(|history| history.oldest_revision) {
            report["kept_history"] = json!(history);
        }

        // Only the leader saves backups.
        let scheduled_backups = results
            .members
            .iter()
            .find(|member| cluster.leader == Some(format!("{:x}", member.id)))
            .and_then(|leader| leader.latest.as_ref()?.scheduled_backups.as_ref());
        if let Some(backups) = scheduled_backups {
            report["scheduled_backups"] = json!(backups);
        }

        let standby = archive_and_standby.standby.as_ref();
        let is_standby = standby.is_some_and(|it| it.state() != Some(StandbyState::Primary));
        let balancers = balancers::status(results, cluster.leader.is_some(), is_standby);
        let public_balancers = balancers::without_instances(balancers.clone());
        add_fields(&mut report, json!(public_balancers));
        report["hides_busiest"] = json!(true);
        let public = report.to_string().into();

        add_fields(&mut report, json!(balancers));
        report["hides_busiest"] = json!(false);
        report["busiest"] = json!(busiest);

        // Clients of all releases copy `problems` into bug reports, so the findings with the names
        // of keys and clients go into a separate field.
        let detailed: Vec<_> = detailed_findings.iter().map(Finding::to_public).collect();
        let detailed = json!(detailed);
        if detailed != report["problems"] {
            report["detailed_problems"] = detailed;
        }

        let evidence_by_member = results.members.iter().filter_map(|member| {
            let observed = member.latest.as_ref()?.evidence.as_ref()?;
            let entry =
                json!({"name": member.name, "age_ms": millis(member.age), "seen": observed});
            Some((format!("{:x}", member.id), entry))
        });

        ReportJson {
            public,
            full: report.to_string().into(),
            evidence: json!({"evidence": evidence_by_member.collect::<BTreeMap<_, _>>()})
                .to_string()
                .into(),
            usage: usage.map(Arc::new),
        }
    }
}

/// Adds the fields of the object `extra` to the object `report`, or replaces them.
fn add_fields(report: &mut Value, mut extra: Value) {
    if let (Some(report), Some(fields)) = (report.as_object_mut(), extra.as_object_mut()) {
        report.append(fields);
    }
}

impl Overview {
    /// Reports about the cluster, about once a second, as long as the receiver exists. The first
    /// value may be `None`.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<ReportJson>> {
        let collector = &self.0.collector;
        let receiver = collector.latest.subscribe();
        let mut state = collector.state.lock();
        state.subscribed_at = Instant::now();

        if !state.is_running {
            state.is_running = true;
            let overview = self.clone();
            kv_process::spawn(async move {
                let stopping = overview.0.node.shutdown_token();
                while overview.should_keep_collecting() {
                    // A panic while building a report must not stop the node.
                    let reporting =
                        AssertUnwindSafe(contain_panics(overview.collect_reports())).catch_unwind();
                    tokio::select! {
                        result = reporting => match result {
                            // There are no subscribers. The next one may already have started
                            // another collector.
                            Ok(()) => return,
                            Err(_) => tokio::time::sleep(REPORT_INTERVAL_MIN).await,
                        },
                        () = stopping.cancelled() => return,
                    }
                }
            });
        }

        receiver
    }

    /// Whether there is a subscriber, or was a recent one. If not, this marks the collector as
    /// stopped, and the caller must exit. The next subscriber starts it again.
    fn should_keep_collecting(&self) -> bool {
        let collector = &self.0.collector;
        let mut state = collector.state.lock();
        if collector.latest.receiver_count() == 0 && state.subscribed_at.elapsed() > IDLE_TIMEOUT {
            state.is_running = false;
            collector.latest.send_replace(None);
        }
        state.is_running
    }

    /// Reports as long as there are subscribers.
    async fn collect_reports(&self) {
        let mut roles = RoleWatcher::new(&self.0.node.inner.raft);
        let mut poll_state = PollState::default();
        let started_at = Instant::now();
        let mut window_start = Instant::now();
        let mut busiest = Vec::new();
        let mut leader = None;
        // Starting with the current term skips the first wait for a quorum, so that a leader that
        // has lost its quorum does not delay the first report.
        let mut won_term = self.0.node.inner.leadership.leading_term();

        // Taking no prefixes only resets the counts, which date from an earlier subscription.
        self.0.node.instruments().busy_keys().take_busiest(0);

        loop {
            roles.borrow_and_update();
            wait_for_quorum_after_election(&self.0.node, &mut won_term).await;
            let latest_term_and_leader = self.0.node.led();
            let last_known_leader = latest_term_and_leader.map(|(_term, leader)| leader);
            let previous_leader = std::mem::replace(&mut leader, last_known_leader);
            if previous_leader != leader {
                // The old leader may hang, which must not delay the report of the new one.
                poll_state.mark_unresponsive(previous_leader);
            }

            tokio::select! {
                // `Watcher` asks for the detailed state, as opposed to that of a routine poll.
                () = self.poll_members(&mut poll_state, Requester::Watcher) => {}
                // The responses of this poll would describe the old leader.
                () = self.wait_until_replaced(leader) => continue,
            }

            if window_start.elapsed() >= COUNTING_WINDOW_MIN {
                let window = std::mem::replace(&mut window_start, Instant::now()).elapsed();
                busiest = self.take_busiest_prefixes(window);
            }
            let mut results = self.poll_results_with_member_health(&poll_state).await;
            self.add_lease_holders_and_key_sizes(&mut results).await;
            let usage = (started_at.elapsed() >= REPORT_INTERVAL)
                .then(|| poll_state.usage(&results.attribution));
            let report = ReportJson::new(&results, &busiest, usage);
            self.0.collector.latest.send_replace(Some(report));

            let changed = async {
                tokio::time::sleep(REPORT_INTERVAL_MIN).await;
                let _ = roles.changed().await;
            };
            let _ = tokio::time::timeout(REPORT_INTERVAL, changed).await;
            if !self.should_keep_collecting() {
                return;
            }
        }
    }

    /// Adds who holds the leases and, if a finding needs it, which prefixes use the most space.
    /// Both are too expensive for the periodic diagnosis.
    async fn add_lease_holders_and_key_sizes(&self, results: &mut PollResults) {
        // The attribution tells which prefixes and clients use the space and the leases.
        results.attribution.lease_holders = LeaseHolders::collect(&self.0.node);
        if !needs_key_sizes(&merge(results).findings, &results.attribution) {
            return;
        }

        // In its own task, a slow scan continues and fills the cache for a later report.
        let (sender, sizes) = oneshot::channel();
        let overview = self.clone();
        kv_process::spawn(async move {
            let stopping = overview.0.node.shutdown_token();
            let _ = sender.send(stopping.run_until_cancelled(overview.key_sizes()).await);
        });

        if let Ok(Ok(sizes)) = tokio::time::timeout(SCAN_TIMEOUT, sizes).await {
            results.attribution.sizes = sizes;
        }
    }

    /// Resolves when another node has replaced `leader`. Never resolves if `leader` is this node,
    /// because a poll does not have to wait for the local state.
    async fn wait_until_replaced(&self, leader: Option<u64>) {
        let local_id = self.0.node.identity().member_id;
        match leader.filter(|leader| *leader != local_id) {
            Some(leader) => {
                let leadership = &self.0.node.inner.leadership;
                let grace_period = Duration::ZERO;
                leadership.wait_until_replaced(leader, grace_period).await;
            }
            None => std::future::pending().await,
        }
    }

    /// The prefixes with the most writes in the last `window`.
    fn take_busiest_prefixes(&self, window: Duration) -> Vec<Busy> {
        self.0
            .node
            .instruments()
            .busy_keys()
            .take_busiest(BUSIEST_PREFIXES)
            .into_iter()
            .map(|(prefix, writes)| Busy {
                prefix,
                writes_per_s: writes as f64 / window.as_secs_f64(),
            })
            .collect()
    }
}
