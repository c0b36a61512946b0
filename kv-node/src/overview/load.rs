//! Request rates of the last hour, summed over all members.
//!
//! `Overview` is the part of a node that watches the whole cluster for the web console. The
//! `RequestRates` of a member are its writes and reads per second in each period, the latest first.

use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;

use super::{
    LOAD_RPC, Overview,
    evidence::{BUCKET_DURATION, RequestRates},
    units::millis,
};
use crate::cluster::peer_calls::{AddressPolicy, ask_all};

/// Timeout for the response of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An item of `GET /v1/cluster/load`.
#[derive(Serialize)]
pub(crate) struct LoadPeriod {
    /// How long ago the period ended.
    age_ms: u64,
    writes_per_s: f64,
    reads_per_s: f64,
}

impl Overview {
    /// The request rates, oldest period first. Omits periods in which none of the responding
    /// members was running.
    pub(crate) async fn load_history(&self) -> Vec<LoadPeriod> {
        let cluster_id = self.0.node.identity().cluster_id;
        let client = &self.0.client;
        let members = self.other_members();
        let responses = ask_all(&members, AddressPolicy::Expected, |peer| async move {
            let recipient = (cluster_id, peer.id);
            let call =
                client.call::<RequestRates>(&peer.url, LOAD_RPC, &recipient, RESPONSE_TIMEOUT);
            timeout(RESPONSE_TIMEOUT, call).await.ok()?.ok()
        })
        .await;
        let local_rates = self.local_request_rates();

        let mut periods = Vec::new();
        for bucket in (0..local_rates.len()).rev() {
            let member_rates = responses.iter().chain([&local_rates]);
            let total = member_rates.filter_map(|rates| *rates.get(bucket)?).reduce(
                |(total_writes, total_reads), (writes, reads)| {
                    (total_writes + writes, total_reads + reads)
                },
            );
            if let Some((writes_per_s, reads_per_s)) = total {
                periods.push(LoadPeriod {
                    age_ms: millis(BUCKET_DURATION) * bucket as u64,
                    writes_per_s,
                    reads_per_s,
                });
            }
        }
        periods
    }

    pub(super) fn local_request_rates(&self) -> RequestRates {
        // A sample has this node's request counters, and `trend` keeps the samples of the last
        // hour.
        let now = self.take_sample();
        self.0.trend.lock().rates(&now)
    }
}
