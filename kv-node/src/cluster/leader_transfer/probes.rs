//! Finds out which voters reach each other. Each opens a new connection to each other one, and exchanges more than a packet on it, so that
//! a probe meets whatever stops real work: a firewall, a link that drops large packets, a low bandwidth or a high latency.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use super::{
    LeaderTransfer,
    choice::{Connectivity, Report},
    watchdog::Check,
};
use crate::{
    cluster::probe::{self, LARGE_PROBE_BYTES, SMALL_PROBE_BYTES},
    consensus::{
        health::limits,
        peer::{deadlines::Messages, network::Transport},
    },
};

pub(super) const CHECK: &str = "survey";

/// What each voter is asked to do.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ProbeRequest {
    /// The size of a probe, and of its response.
    bytes: usize,
    /// See [`Connectivity::limit`]. Probes go on for up to twice as long.
    pub limit: Duration,
}

impl ProbeRequest {
    pub(super) fn of(check: Check, tick: Duration) -> ProbeRequest {
        let (bytes, ticks) = match check {
            Check::Large => (LARGE_PROBE_BYTES, limits::PROBE),
            Check::Small => (SMALL_PROBE_BYTES, limits::PROBE),
            Check::Slow => (SMALL_PROBE_BYTES, limits::SLOW_PROBE),
            Check::Priority => (SMALL_PROBE_BYTES, limits::PRIORITY_PROBE),
        };
        ProbeRequest {
            bytes,
            limit: tick * ticks,
        }
    }
}

impl LeaderTransfer {
    /// Has all `voters`, among them this node, probe each other.
    pub(super) async fn check_connectivity(&self, voters: Vec<u64>, request: ProbeRequest) -> Connectivity {
        let deadlines = self.0.network.deadlines();
        let began = Instant::now();
        let slack = deadlines.unit() / 8;
        let mut asked: FuturesUnordered<_> = voters.iter().map(|id| self.ask(*id, &request)).collect();
        let mut result = Connectivity {
            leader: self.own_id(),
            voters: voters.clone(),
            limit: request.limit,
            reports: BTreeMap::new(),
        };
        loop {
            let until = match (result.is_conclusive(), result.report_delay()) {
                (true, None) => Instant::now().max(began + request.limit) + slack,
                (true, Some(delay)) => began + 2 * request.limit + slack + delay,
                // If most reports are late, the links of this node are slow, and that is when the reports are needed.
                (false, _) => began + 2 * request.limit + slack + deadlines.call(),
            };
            match timeout_at(until, asked.next()).await {
                Ok(Some(report)) => result.reports.extend(report),
                Ok(None) | Err(_) => return result,
            }
        }
    }

    async fn ask(&self, id: u64, request: &ProbeRequest) -> Option<(u64, Report)> {
        if id == self.own_id() {
            return Some((id, self.clone().report(request.clone()).await));
        }
        let report = self
            .call(self.connection(id).ok()?, id, CHECK, request)
            .await
            .ok()?;
        Some((id, report))
    }

    /// Probes the other voters.
    pub(super) async fn report(self, request: ProbeRequest) -> Report {
        let bytes = request.bytes.clamp(SMALL_PROBE_BYTES, LARGE_PROBE_BYTES);
        let limit = request.limit.min(self.0.network.deadlines().call());
        let others: BTreeSet<u64> = self
            .0
            .raft
            .voter_ids()
            .filter(|id| *id != self.own_id())
            .collect();
        let mut pending: FuturesUnordered<_> =
            others.iter().map(|id| self.reach(*id, bytes, limit)).collect();
        let mut probes = BTreeMap::new();
        let collect = async {
            while let Some(probe) = pending.next().await {
                probes.extend(probe);
            }
        };
        // The second half of the time is for slow links, so a follower does not spend it on a leader that answers nothing. The leader itself
        // waits, because a brief fault of one link is not worth a transfer.
        tokio::select! {
            biased;
            () = collect => {}
            true = self.is_leader_silent(&others, limit) => {}
        }
        Report {
            probes,
            health: self.health(),
        }
    }

    /// Whether the leader answers no ping in this time, while a majority answers without a pause. After a pause, this process and the leader may
    /// only have been suspended in turn, as happens on a busy machine.
    async fn is_leader_silent(&self, others: &BTreeSet<u64>, time: Duration) -> bool {
        let leader = self
            .0
            .raft
            .server_metrics()
            .borrow_watched()
            .vote
            .leader_id
            .voted_for;
        let Some(position) = others.iter().position(|id| *id == leader) else {
            return false;
        };
        let silences = join_all(others.iter().map(|id| self.longest_silence(*id, time))).await;
        let responsive = silences
            .iter()
            .filter(|silence| **silence <= time / limits::PAUSE_DIVISOR);
        silences[position] >= time && responsive.count() >= others.len().div_ceil(2)
    }

    /// Pings a voter on a new connection for some time, and returns the longest interval without a response.
    async fn longest_silence(&self, id: u64, time: Duration) -> Duration {
        let Ok(transport) = self.connect(id) else {
            return time;
        };
        let mut answered = Instant::now();
        let end = answered + time;
        let mut longest = Duration::ZERO;
        let pings = async {
            while self.receiver(id).probe(transport.clone(), 0).await.is_ok() {
                longest = longest.max(answered.elapsed());
                answered = Instant::now();
                sleep(time / limits::PAUSE_DIVISOR / 4).await;
            }
        };
        let _ = timeout_at(end, pings).await;
        longest.max(end.saturating_duration_since(answered))
    }

    fn connect(&self, id: u64) -> Result<Transport, Status> {
        self.0.network.transport(id, &self.member(id)?, Messages::Any)
    }

    /// How long it takes until a probe of a voter succeeds on a new connection, within twice the limit.
    async fn reach(&self, id: u64, bytes: usize, limit: Duration) -> Option<(u64, Duration)> {
        let took = self.probe_through(|| self.connect(id), id, bytes, limit).await?;
        if took <= limit {
            self.0.unreached.lock().remove(&id);
        }
        Some((id, took))
    }

    /// Whether requests of more than a packet reach the leader, on the connection that forwards them.
    pub(super) async fn can_forward(&self, leader: u64) -> bool {
        let limit = self.0.network.deadlines().call() / 2;
        let probe = self.probe_through(|| self.connection(leader), leader, SMALL_PROBE_BYTES, limit);
        probe.await.is_some()
    }

    /// A probe that is refused is repeated, because the voter may be starting.
    async fn probe_through(
        &self,
        connect: impl Fn() -> Result<Transport, Status>,
        id: u64,
        bytes: usize,
        limit: Duration,
    ) -> Option<Duration> {
        let attempt = || async { self.receiver(id).probe(connect()?, bytes).await };
        let began = Instant::now();
        let reached = async {
            while attempt().await.is_err() {
                sleep(limit / 4).await;
            }
        };
        timeout(2 * limit, reached).await.ok()?;
        Some(began.elapsed())
    }

    pub(super) fn receiver(&self, member_id: u64) -> probe::Receiver {
        probe::Receiver {
            cluster_id: self.0.cluster_id,
            member_id,
        }
    }
}
