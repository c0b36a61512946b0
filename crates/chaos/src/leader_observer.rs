//! Records which node led when, by polling all nodes.

use std::time::Duration;

use kv_client::Client;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use crate::cluster::{Endpoint, status_client};
use crate::workload::Recorder;

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A period with the same leader and term, or without a leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct LeaderPeriod {
    /// The start of the period, in nanoseconds since the run began.
    pub(crate) from_ns: u64,
    /// The name of the leader; `None` if no node claims to lead.
    pub(crate) leader: Option<String>,
    /// The term.
    pub(crate) term: u64,
}

/// A running observer.
pub(crate) struct LeaderObserver {
    stop: watch::Sender<bool>,
    task: JoinHandle<Vec<LeaderPeriod>>,
}

impl LeaderObserver {
    /// Starts the observer.
    pub(crate) fn start(
        endpoints: watch::Receiver<Vec<Endpoint>>,
        recorder: &Recorder,
    ) -> LeaderObserver {
        let stop = watch::Sender::new(false);
        let task = tokio::spawn(observe(endpoints, recorder.clone(), stop.subscribe()));
        LeaderObserver { stop, task }
    }

    /// Stops the observer, and returns what it recorded.
    pub(crate) async fn stop(self) -> anyhow::Result<Vec<LeaderPeriod>> {
        self.stop.send_replace(true);
        Ok(self.task.await?)
    }
}

async fn observe(
    mut endpoints: watch::Receiver<Vec<Endpoint>>,
    recorder: Recorder,
    mut stop: watch::Receiver<bool>,
) -> Vec<LeaderPeriod> {
    let mut periods: Vec<LeaderPeriod> = Vec::new();
    let mut clients: Vec<(Endpoint, Client)> = Vec::new();
    // Makes the first iteration create the clients.
    endpoints.mark_changed();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = stop.wait_for(|stop| *stop) => return periods,
        }

        if endpoints.has_changed().unwrap_or(false) {
            let current = endpoints.borrow_and_update().clone();
            clients = current
                .into_iter()
                .filter_map(|endpoint| Some((endpoint.clone(), status_client(&endpoint.url).ok()?)))
                .collect();
        }

        let from_ns = recorder.now_ns();
        let (term, leader) = poll_leader(&clients).await;
        // A time without a leader is one period, even if failed elections raise the term.
        let starts_new_period = periods
            .last()
            .is_none_or(|last| last.leader != leader || (leader.is_some() && last.term != term));
        if starts_new_period {
            periods.push(LeaderPeriod {
                from_ns,
                leader,
                term,
            });
        }
    }
}

/// The highest term that any node reports, and the node that claims to lead in it.
async fn poll_leader(clients: &[(Endpoint, Client)]) -> (u64, Option<String>) {
    let requests = clients.iter().map(|(endpoint, client)| {
        let endpoint = endpoint.clone();
        let client = client.clone();
        tokio::spawn(async move {
            // The timeout keeps a frozen node from holding up the poll.
            let status =
                tokio::time::timeout(2 * POLL_INTERVAL, client.status(&endpoint.url)).await;
            Some((endpoint.name, status.ok()?.ok()?))
        })
    });

    let mut highest_term = 0;
    let mut leader_name = None;
    // Collecting spawns all requests before the first one is awaited.
    for request in requests.collect::<Vec<_>>() {
        let Ok(Some((name, status))) = request.await else {
            continue;
        };

        let is_leader = status
            .header
            .is_some_and(|header| header.member_id == status.leader);
        if status.raft_term > highest_term {
            highest_term = status.raft_term;
            leader_name = is_leader.then_some(name);
        } else if status.raft_term == highest_term && is_leader {
            leader_name = Some(name);
        }
    }
    (highest_term, leader_name)
}
