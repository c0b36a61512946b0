//! Finds out which voters reach each other. Each opens a new connection to each other one, and exchanges more than a packet on it, so that
//! a probe meets whatever stops real work: a firewall, a link that drops large packets, a thin or a long one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, future::join_all, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use super::{
    Succession,
    choice::{Report, Survey},
    send,
    watchdog::Kind,
};
use crate::consensus::peer::{deadlines::Messages, network::Transport};

pub(super) const SURVEY: &str = "survey";
pub(super) const PROBE: &str = "probe";

/// More than a jumbo frame, and less than what TCP sends in its first round trip.
pub(crate) const SMALL_PROBE_BYTES: usize = 10 << 10;
/// If that passes in time, so does a value of 1 MB within the time that clients are promised.
pub(crate) const LARGE_PROBE_BYTES: usize = 512 << 10;

/// What each voter is asked to do.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Order {
    /// The size of a probe, and of its response.
    bytes: usize,
    /// See [`Survey::limit`]. Probes go on for up to twice as long.
    pub limit: Duration,
}

impl Order {
    /// `unit` is the election timeout.
    pub(super) fn of(kind: Kind, unit: Duration) -> Order {
        let (bytes, limit) = match kind {
            Kind::Large => (LARGE_PROBE_BYTES, unit / 2),
            Kind::Small => (SMALL_PROBE_BYTES, unit / 2),
            Kind::Patient => (SMALL_PROBE_BYTES, 2 * unit),
            Kind::Priority => (SMALL_PROBE_BYTES, unit),
        };
        Order { bytes, limit }
    }
}

impl Succession {
    /// Has all `voters`, among them this node, probe each other.
    pub(super) async fn survey(&self, voters: Vec<u64>, kind: Kind) -> Survey {
        let deadlines = self.0.network.deadlines();
        let order = Order::of(kind, deadlines.unit());
        let (began, slack) = (Instant::now(), deadlines.unit() / 8);
        let mut asked: FuturesUnordered<_> = voters.iter().map(|id| self.ask(*id, &order)).collect();
        let mut survey = Survey {
            leader: self.own_id(),
            voters: voters.clone(),
            limit: order.limit,
            reports: BTreeMap::new(),
        };
        loop {
            let until = match (survey.is_conclusive(), survey.has_all_within_reach()) {
                (true, true) => Instant::now().max(began + order.limit) + slack,
                (true, false) => began + 2 * order.limit + slack,
                // If most reports are late, the links of this node are slow, and that is when the reports are needed.
                (false, _) => began + 2 * order.limit + slack + deadlines.call(),
            };
            match timeout_at(until, asked.next()).await {
                Ok(Some(report)) => survey.reports.extend(report),
                Ok(None) | Err(_) => return survey,
            }
        }
    }

    async fn ask(&self, id: u64, order: &Order) -> Option<(u64, Report)> {
        let report = match id == self.own_id() {
            true => self.clone().report(order.clone()).await,
            false => self
                .call(self.connection(id).ok()?, id, SURVEY, order)
                .await
                .ok()?,
        };
        Some((id, report))
    }

    /// Probes the other voters.
    pub(super) async fn report(self, order: Order) -> Report {
        let bytes = order.bytes.clamp(SMALL_PROBE_BYTES, LARGE_PROBE_BYTES);
        let limit = order.limit.min(self.0.network.deadlines().call());
        let others: BTreeSet<u64> = self
            .0
            .raft
            .voter_ids()
            .filter(|id| *id != self.own_id())
            .collect();
        let mut pending: FuturesUnordered<_> =
            others.iter().map(|id| self.reach(*id, bytes, limit)).collect();
        let mut probes = BTreeMap::new();
        let _ = timeout(limit / 4, collect(&mut pending, &mut probes)).await;
        // The second half of the time is for links that are slow. Beside a quick majority, one that passes no packet is not worth it.
        let has_quick_majority = 1 + probes.len() > others.len().div_ceil(2);
        let late: Vec<u64> = others.into_iter().filter(|id| !probes.contains_key(id)).collect();
        tokio::select! {
            biased;
            () = collect(&mut pending, &mut probes) => {}
            true = self.are_silent(&late, limit * 3 / 4), if has_quick_majority => {}
        }
        Report {
            probes,
            standing: self.standing(),
        }
    }

    /// Whether none of these voters answers even a single packet on a new connection in this time.
    async fn are_silent(&self, voters: &[u64], time: Duration) -> bool {
        let answers = join_all(voters.iter().map(|id| self.reach(*id, 0, time / 2))).await;
        answers.iter().all(Option::is_none)
    }

    /// How long it takes until a probe of a voter succeeds on a new connection, within twice the limit.
    async fn reach(&self, id: u64, bytes: usize, limit: Duration) -> Option<(u64, Duration)> {
        let connect = || self.0.network.transport(id, &self.member(id)?, Messages::Any);
        Some((id, self.probe_through(connect, id, bytes, limit).await?))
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
        let request = self.probe_request(id, bytes);
        let began = Instant::now();
        let reached = async {
            while probe(connect(), request.clone()).await.is_err() {
                sleep(limit / 4).await;
            }
        };
        timeout(2 * limit, reached).await.ok()?;
        Some(began.elapsed())
    }

    /// Sends a member this many bytes, and receives them again.
    ///
    /// # Errors
    /// Those of the call.
    pub(crate) async fn echo(&self, transport: Transport, id: u64, bytes: usize) -> Result<(), Status> {
        probe(Ok(transport), self.probe_request(id, bytes)).await
    }

    fn probe_request(&self, id: u64, bytes: usize) -> Bytes {
        [self.probe_header(id), vec![0; bytes]].concat().into()
    }

    pub(super) fn probe_header(&self, id: u64) -> Vec<u8> {
        [self.0.cluster_id, id].map(u64::to_le_bytes).concat()
    }
}

async fn collect(
    pending: &mut (impl Stream<Item = Option<(u64, Duration)>> + Unpin),
    probes: &mut BTreeMap<u64, Duration>,
) {
    while let Some(probe) = pending.next().await {
        probes.extend(probe);
    }
}

async fn probe(transport: Result<Transport, Status>, request: Bytes) -> Result<(), Status> {
    match send(transport?, PROBE, request).await {
        // An earlier release has read the request before it refuses it.
        Err(status) if status.code() != Code::Unimplemented => Err(status),
        _ => Ok(()),
    }
}
