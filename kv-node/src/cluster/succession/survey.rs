//! Finds out which voters reach each other. Each opens a new connection to each other one, and exchanges more than a packet on it, so that
//! a probe meets whatever stops real work: a firewall, a link that drops large packets, a thin or a long one.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use super::{
    Succession,
    choice::{Report, Survey},
    send,
    watchdog::Kind,
};
use crate::consensus::peer::deadlines::Messages;

pub(super) const SURVEY: &str = "survey";
pub(super) const PROBE: &str = "probe";

/// More than a jumbo frame.
const SMALL_PROBE_BYTES: usize = 16 << 10;
/// If that passes in time, so does a value of 1 MB within the time that clients are promised.
const LARGE_PROBE_BYTES: usize = 512 << 10;

/// What each voter is asked to do.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Order {
    /// The size of a probe, and of its response.
    bytes: usize,
    /// See [`Survey::limit`]. Probes go on for twice as long.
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
        let due = Instant::now() + 2 * order.limit + deadlines.unit() / 8;
        let mut asked: FuturesUnordered<_> = voters.iter().map(|id| self.ask(*id, &order)).collect();
        let mut reports = BTreeMap::new();
        loop {
            // If most reports are late, the links of this node are slow, and that is when the reports are needed.
            let has_majority = reports.len() > voters.len() / 2;
            let until = if has_majority { due } else { due + deadlines.call() };
            match timeout_at(until, asked.next()).await {
                Ok(Some(report)) => reports.extend(report),
                Ok(None) | Err(_) => break,
            }
        }
        Survey {
            leader: self.own_id(),
            voters: voters.clone(),
            limit: order.limit,
            reports,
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
        let others = self.0.raft.voter_ids().filter(|id| *id != self.own_id());
        let probes: Vec<_> = others.map(|id| self.reach(id, bytes, limit)).collect();
        Report {
            probes: join_all(probes).await.into_iter().flatten().collect(),
            standing: self.standing(),
        }
    }

    /// How long it takes until a probe of a voter succeeds. One that is refused is repeated, because the voter may be starting.
    async fn reach(&self, id: u64, bytes: usize, limit: Duration) -> Option<(u64, Duration)> {
        let mut probe = self.probe_header(id);
        probe.append(&mut vec![0; bytes]);
        let probe = Bytes::from(probe);
        let began = Instant::now();
        let reached = async {
            while self.probe(id, probe.clone()).await.is_err() {
                sleep(limit / 4).await;
            }
        };
        timeout(2 * limit, reached).await.ok()?;
        Some((id, began.elapsed()))
    }

    pub(super) fn probe_header(&self, id: u64) -> Vec<u8> {
        [self.0.cluster_id, id].map(u64::to_le_bytes).concat()
    }

    async fn probe(&self, id: u64, probe: Bytes) -> Result<(), Status> {
        let transport = self.0.network.transport(id, &self.member(id)?, Messages::Any)?;
        match send(transport, PROBE, probe).await {
            // An earlier release has read the request before it refuses it.
            Err(status) if status.code() != Code::Unimplemented => Err(status),
            _ => Ok(()),
        }
    }
}
