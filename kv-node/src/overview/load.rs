//! Request rates of the last hour, summed over all members.

use std::time::Duration;

use futures::future::join_all;
use serde::Serialize;
use tokio::time::timeout;

use super::{
    LOAD, Overview,
    evidence::{BUCKET, Rates},
    units::millis,
};

/// Timeout for the response of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An item of `GET /v1/cluster/load`.
#[derive(Serialize)]
pub(crate) struct Period {
    /// How long ago the period ended.
    age_ms: u64,
    writes_per_s: f64,
    reads_per_s: f64,
}

impl Overview {
    /// The request rates, oldest period first. Omits periods in which none of the responding
    /// members was running.
    pub(crate) async fn load(&self) -> Vec<Period> {
        let ids = self.0.node.identity();
        let mut others = self.members();
        others.remove(&ids.member_id);
        let asked = others.iter().map(|(id, (member, _))| async move {
            let url = member.address()?;
            let to = (ids.cluster_id, id);
            let call = self
                .0
                .client
                .call::<Rates>(url, LOAD, &to, RESPONSE_TIMEOUT);
            timeout(RESPONSE_TIMEOUT, call).await.ok()?.ok()
        });
        let answers = join_all(asked).await;
        let own = self.own_load();
        let period = |bucket: usize| {
            let all = answers.iter().flatten().chain([&own]);
            let rates = all.filter_map(|rates| *rates.get(bucket)?);
            let (writes_per_s, reads_per_s) =
                rates.reduce(|sum, one| (sum.0 + one.0, sum.1 + one.1))?;
            Some(Period {
                age_ms: millis(BUCKET) * bucket as u64,
                writes_per_s,
                reads_per_s,
            })
        };
        (0..own.len()).rev().filter_map(period).collect()
    }

    pub(super) fn own_load(&self) -> Rates {
        let now = self.sample();
        self.0.trend.lock().rates(&now)
    }
}
