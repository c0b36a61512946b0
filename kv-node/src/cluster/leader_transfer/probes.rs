//! The connectivity check, which finds out which voters reach each other.
//!
//! Each voter opens a new connection to every other voter and exchanges more than one packet on it.
//! A probe therefore meets whatever stops real work: a firewall, a link that drops large packets, a
//! low bandwidth or a high latency.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{Stream, StreamExt, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

use super::{
    LeaderTransfer,
    choice::{Connectivity, Report},
    watchdog::CheckKind,
};
use crate::{
    cluster::probe::{self, LARGE_PROBE_BYTES, SMALL_PROBE_BYTES},
    consensus::{
        health::limits,
        peer::{deadlines::MessageSize, network::Transport},
    },
};

/// The name of the control call that asks a voter to probe the others. It is part of the peer
/// protocol.
pub(super) const CONNECTIVITY_CALL: &str = "survey";

/// The parameters with which each voter probes the others.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ProbeRequest {
    /// The size of a probe, and of its response.
    bytes: usize,
    /// The time in which a probe should succeed. Probes continue for up to twice as long.
    pub limit: Duration,
    /// The probes end after `limit` if this voter answers no packet at all, and a majority has
    /// answered quickly. A short pause of either process looks the same, so a leader never asks for
    /// that.
    #[serde(skip)]
    pub suspect: Option<u64>,
}

impl ProbeRequest {
    /// `tick` is the interval at which health is measured, and the unit of `limits`.
    pub(super) fn new(check: CheckKind, tick: Duration) -> ProbeRequest {
        let (bytes, ticks) = match check {
            CheckKind::Large => (LARGE_PROBE_BYTES, limits::PROBE_TIMEOUT_TICKS),
            CheckKind::Small => (SMALL_PROBE_BYTES, limits::PROBE_TIMEOUT_TICKS),
            CheckKind::Slow => (SMALL_PROBE_BYTES, limits::SLOW_PROBE_TIMEOUT_TICKS),
            CheckKind::Priority => (SMALL_PROBE_BYTES, limits::PRIORITY_PROBE),
        };
        ProbeRequest {
            bytes,
            limit: tick * ticks,
            suspect: None,
        }
    }
}

impl LeaderTransfer {
    /// Has all `voters`, among them this node, probe each other.
    pub(super) async fn check_connectivity(
        &self,
        voters: Vec<u64>,
        request: ProbeRequest,
    ) -> Connectivity {
        let timeouts = self.0.network.timeouts();
        let started_at = Instant::now();
        // The extra time for a report to arrive after the probes have ended.
        let slack = timeouts.effective_election_timeout() / 8;
        let mut pending_reports: FuturesUnordered<_> = voters
            .iter()
            .map(|id| self.request_report(*id, &request))
            .collect();
        let mut result = Connectivity {
            leader: self.local_id(),
            voters: voters.clone(),
            limit: request.limit,
            reports: BTreeMap::new(),
        };

        loop {
            let deadline = match (result.is_conclusive(), result.missing_report_delay()) {
                // Only voters that the leader's probes have not reached have yet to report. They
                // get the time of a quick probe.
                (true, None) => Instant::now().max(started_at + request.limit) + slack,
                // Wait for the slowest possible probes, and for the round trip of the report.
                (true, Some(delay)) => started_at + 2 * request.limit + slack + delay,
                // If most reports are late, the links of this node are slow, and that is when the
                // reports are needed.
                (false, _) => started_at + 2 * request.limit + slack + timeouts.call(),
            };
            match timeout_at(deadline, pending_reports.next()).await {
                Ok(Some(report)) => result.reports.extend(report),
                Ok(None) | Err(_) => return result,
            }
        }
    }

    async fn request_report(&self, id: u64, request: &ProbeRequest) -> Option<(u64, Report)> {
        if id == self.local_id() {
            return Some((id, self.clone().probe_voters(request.clone()).await));
        }

        let report = self
            .call(self.connection(id).ok()?, id, CONNECTIVITY_CALL, request)
            .await
            .ok()?;
        Some((id, report))
    }

    /// Probes the other voters.
    pub(super) async fn probe_voters(self, request: ProbeRequest) -> Report {
        // The request may come from another node, so its size and duration are bounded here.
        let bytes = request.bytes.clamp(SMALL_PROBE_BYTES, LARGE_PROBE_BYTES);
        let limit = request.limit.min(self.0.network.timeouts().call());
        let others: BTreeSet<u64> = self
            .0
            .raft
            .voter_ids()
            .filter(|id| *id != self.local_id())
            .collect();
        let mut pending: FuturesUnordered<_> = others
            .iter()
            .map(|id| self.probe_voter(*id, bytes, limit))
            .collect();

        let mut probes = BTreeMap::new();
        // A response is quick if it arrives in the first quarter of the limit. The suspect gets the
        // other three quarters.
        let _ = timeout(limit / 4, collect_probes(&mut pending, &mut probes)).await;

        // Once a majority has responded quickly, stop waiting for a suspect that answers nothing.
        let has_quick_majority = 1 + probes.len() > others.len().div_ceil(2);
        let suspect = request
            .suspect
            .filter(|id| has_quick_majority && !probes.contains_key(id));
        tokio::select! {
            biased;
            () = collect_probes(&mut pending, &mut probes) => {}
            true = self.is_silent(suspect, limit * 3 / 4) => {}
        }

        Report {
            probes,
            health: self.health(),
        }
    }

    /// Whether `voter` fails to answer even a single packet on a new connection within `window`.
    /// False for `None`.
    async fn is_silent(&self, voter: Option<u64>, window: Duration) -> bool {
        let Some(id) = voter else { return false };
        let bytes = 0;
        // A probe lasts for up to twice its limit.
        self.probe_voter(id, bytes, window / 2).await.is_none()
    }

    /// How long it takes until a probe of a voter succeeds on a new connection, within twice the
    /// limit.
    async fn probe_voter(&self, id: u64, bytes: usize, limit: Duration) -> Option<(u64, Duration)> {
        let connect = || {
            self.0
                .network
                .transport(id, &self.member(id)?, MessageSize::Any)
        };
        let elapsed = self.probe_with_retries(connect, id, bytes, limit).await?;

        // An empty probe only shows that single packets pass, which is too little for a leader.
        if bytes > 0 && elapsed <= limit {
            self.0.unreachable_followers.lock().remove(&id);
        }
        Some((id, elapsed))
    }

    /// Whether requests of more than a packet reach the leader, on the connection that forwards
    /// them.
    pub(super) async fn can_forward(&self, leader: u64) -> bool {
        let limit = self.0.network.timeouts().call() / 2;
        let probe =
            self.probe_with_retries(|| self.connection(leader), leader, SMALL_PROBE_BYTES, limit);
        probe.await.is_some()
    }

    /// The time until a probe succeeds, or `None` after twice `limit`. A refused probe is retried,
    /// because the voter may be starting.
    async fn probe_with_retries(
        &self,
        connect: impl Fn() -> Result<Transport, Status>,
        id: u64,
        bytes: usize,
        limit: Duration,
    ) -> Option<Duration> {
        // A failure to connect counts as a failed attempt.
        let attempt = || async { self.probe_target(id).probe(connect()?, bytes).await };
        let started_at = Instant::now();
        let reached = async {
            while attempt().await.is_err() {
                sleep(limit / 4).await;
            }
        };

        timeout(2 * limit, reached).await.ok()?;
        Some(started_at.elapsed())
    }

    pub(super) fn probe_target(&self, member_id: u64) -> probe::ProbeTarget {
        probe::ProbeTarget {
            cluster_id: self.0.cluster_id,
            member_id,
        }
    }
}

async fn collect_probes(
    pending: &mut (impl Stream<Item = Option<(u64, Duration)>> + Unpin),
    probes: &mut BTreeMap<u64, Duration>,
) {
    while let Some(probe) = pending.next().await {
        probes.extend(probe);
    }
}
