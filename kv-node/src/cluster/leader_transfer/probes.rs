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
    /// A voter that may be down. If it answers no packet at all while a majority answers quickly,
    /// the probes end early, after `limit`. Only a follower sets this, for its leader: a briefly
    /// paused process is silent too, which must not cause a transfer.
    #[serde(skip)]
    pub suspect: Option<u64>,
}

impl ProbeRequest {
    /// `tick` is the interval at which health is measured, and the unit of `limits`.
    pub(super) fn new(check: CheckKind, tick: Duration) -> ProbeRequest {
        // `Slow` is for links with a high latency, and `Priority` precedes a transfer to a voter
        // with a higher priority.
        let (bytes, ticks) = match check {
            CheckKind::Large => (LARGE_PROBE_BYTES, limits::PROBE_TIMEOUT_TICKS),
            CheckKind::Small => (SMALL_PROBE_BYTES, limits::PROBE_TIMEOUT_TICKS),
            CheckKind::Slow => (SMALL_PROBE_BYTES, limits::SLOW_PROBE_TIMEOUT_TICKS),
            CheckKind::Priority => (SMALL_PROBE_BYTES, limits::PRIORITY_PROBE_TIMEOUT_TICKS),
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
        let report_grace_period = timeouts.effective_election_timeout() / 8;
        let mut pending_reports: FuturesUnordered<_> = voters
            .iter()
            .map(|id| self.request_report(*id, &request))
            .collect();
        let mut connectivity = Connectivity {
            leader: self.local_id(),
            voters: voters.clone(),
            probe_timeout: request.limit,
            reports: BTreeMap::new(),
        };

        loop {
            let deadline = match (
                connectivity.is_conclusive(),
                connectivity.missing_report_delay(),
            ) {
                // The only missing reports are from voters that the leader's probes have not
                // reached. Wait for those only until a probe within the limit could have ended.
                (true, None) => {
                    Instant::now().max(started_at + request.limit) + report_grace_period
                }
                // Wait for the slowest possible probes, and for the round trip of the report.
                (true, Some(delay)) => started_at + 2 * request.limit + report_grace_period + delay,
                // Too few reports have arrived. The links of this node may be slow, and then the
                // reports matter most, so wait for the timeout of a call as well.
                (false, _) => {
                    started_at + 2 * request.limit + report_grace_period + timeouts.call()
                }
            };
            match timeout_at(deadline, pending_reports.next()).await {
                Ok(Some(report)) => connectivity.reports.extend(report),
                Ok(None) | Err(_) => return connectivity,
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
        let mut pending_probes: FuturesUnordered<_> = others
            .iter()
            .map(|id| self.probe_voter(*id, bytes, limit))
            .collect();

        let mut probes = BTreeMap::new();
        // A response is quick if it arrives in the first quarter of the limit. The suspect gets the
        // other three quarters.
        let _ = timeout(limit / 4, collect_probes(&mut pending_probes, &mut probes)).await;

        // Once a majority has responded quickly, stop waiting for a suspect that answers nothing.
        let voter_count = others.len() + 1;
        let has_quick_majority = 1 + probes.len() > voter_count / 2;
        let suspect = request
            .suspect
            .filter(|id| has_quick_majority && !probes.contains_key(id));
        tokio::select! {
            biased;
            () = collect_probes(&mut pending_probes, &mut probes) => {}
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
        let empty_payload_bytes = 0;
        // A probe lasts for up to twice its limit.
        self.probe_voter(id, empty_payload_bytes, window / 2)
            .await
            .is_none()
    }

    /// Probes a voter on a new connection. Returns its ID and the time until a probe succeeded, or
    /// `None` after twice `limit`. A success within `limit` marks the voter as reachable.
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
        let retrying = async {
            while attempt().await.is_err() {
                sleep(limit / 4).await;
            }
        };

        timeout(2 * limit, retrying).await.ok()?;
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
    pending_probes: &mut (impl Stream<Item = Option<(u64, Duration)>> + Unpin),
    probes: &mut BTreeMap<u64, Duration>,
) {
    while let Some(probe) = pending_probes.next().await {
        probes.extend(probe);
    }
}
