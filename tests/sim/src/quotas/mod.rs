//! Prefix quotas that change while clients write.
//!
//! The quotas cover keys of the ordinary clients. A rejected write is recorded as not executed, so
//! the history checkers report it if it has any effect.

pub(crate) mod recount;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use http::Method;
use http_body_util::Full;
use quorate_checkers::history::{Outcome, Record, Request};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt;

use crate::{
    clients::{CLIENT_TIMEOUT, Client},
    net::FIRST_CLIENT_HOST,
    plan::{Fault, Plan, ScheduledFault},
    random::Random,
};

/// The clients use the keys `r/0` to `r/29`, of which each prefix covers 11. `r/0` has no quota,
/// because the last write of a run goes to it and must succeed. `t/0/` has the keys of
/// one of the applications in [`crate::ttl`].
const PREFIXES: [&str; 3] = ["r/1", "r/2", "t/0/"];
const KEY_COUNT: u64 = 30;
const FIRST_CRASH_S: u64 = 4;
const CRASH_INTERVAL_S: usize = 8;

/// The key and the quota that [`check_compaction_frees_space`] uses. The quota fits seven writes.
const PROBE_KEY: &str = "q/0";
const PROBE_BYTES_MAX: u64 = 1000;
const PROBE_ATTEMPTS_MAX: usize = 200;

impl Plan {
    /// Adds quotas, and makes compactions, snapshots and crashes frequent. Each of them makes a
    /// node adjust or recompute the usage of its quotas.
    pub(crate) fn with_quotas(mut self) -> Plan {
        self.has_quotas = true;
        self.cluster.snapshot_count = 20;
        self.load.keys = KEY_COUNT;
        self.load.pause_ms_max = 100;
        self.load.compaction_ms_max = 3000;

        // Raft does not survive a rolled-back disk together with other faults. The crashes would
        // also erase the acknowledgements by which the other members recognize it.
        self.faults
            .retain(|scheduled| !matches!(scheduled.fault, Fault::RollBack { .. }));

        // The crashes may hit the leader, even if the plan's own faults spare it.
        self.keeps_leader = false;
        let mut random = Random::for_purpose(self.seed, "quotas");
        for second in (FIRST_CRASH_S..self.duration_s).step_by(CRASH_INTERVAL_S) {
            self.faults.push(ScheduledFault {
                at_ms: second * 1000,
                fault: draw_crash(&mut random, self.cluster.nodes),
            });
        }

        self.faults.sort_by_key(|scheduled| scheduled.at_ms);
        self
    }
}

fn draw_crash(random: &mut Random, nodes: usize) -> Fault {
    let node = random.below(nodes as u64) as usize;
    let for_ms = random.in_range(100..4000);
    if random.chance_percent(50) {
        return Fault::Kill { node, for_ms };
    }

    let torn_writes_seed = random.next();
    Fault::PowerCut {
        nodes: vec![node],
        for_ms,
        chance: torn_writes_seed,
        // Cut the power right after a client has received the response to a write.
        after_write: true,
    }
}

/// Sets, changes and removes quotas until the client is told to stop.
pub(crate) async fn run(mut client: Client) {
    while !client.shutdown.is_cancelled() {
        let prefix = *client.random.pick(&PREFIXES);
        let limits = draw_limits(&mut client.random);
        change_quota(&mut client, prefix, limits).await;
        client.sleep_up_to(Duration::from_secs(2)).await;
    }
}

/// Limits around the typical usage of a prefix, or `None` for no quota.
fn draw_limits(random: &mut Random) -> Option<Value> {
    let bytes_max = random.in_range(500..5000);
    let keys_max = random.in_range(1..10);
    match random.below(10) {
        0 => None,
        1..3 => Some(json!({"bytes_max": null, "keys_max": keys_max})),
        3..6 => Some(json!({"bytes_max": bytes_max})),
        _ => Some(json!({"bytes_max": bytes_max, "keys_max": keys_max})),
    }
}

/// Sets a quota, or removes it if there are no limits. Returns whether that was acknowledged.
async fn change_quota(client: &mut Client, prefix: &str, limits: Option<Value>) -> bool {
    let (method, body) = match limits {
        Some(limits) => (Method::PUT, limits.to_string()),
        None => (Method::DELETE, String::new()),
    };
    let description = format!("{method} of quota {prefix} {body}");
    let request = http::Request::builder()
        .method(method)
        .uri(format!("/v1/quotas?prefix={prefix}"))
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(Body::new(Full::new(Bytes::from(body))))
        .expect("the request is valid");

    let node = client.random_node();
    let transport = client
        .net
        .client(FIRST_CLIENT_HOST + client.number as usize, node);
    let status = match timeout(CLIENT_TIMEOUT, transport.oneshot(request)).await {
        Ok(Ok(response)) => Some(response.status()),
        _ => None,
    };

    client
        .trace
        .log(format_args!("{description} at node {node}: {status:?}"));
    status.is_some_and(|status| status.is_success())
}

/// Rewrites one key until its quota is full, compacts, and expects another write to succeed.
/// Comparing members would miss a wrong rejection on which all of them agree.
pub(crate) async fn check_compaction_frees_space(mut client: Client) -> Result<(), &'static str> {
    let mut has_quota = false;
    let mut was_rejected = false;
    let mut revision = 1;

    for _ in 0..PROBE_ATTEMPTS_MAX {
        client.sleep_up_to(Duration::from_millis(200)).await;
        if !has_quota {
            let limits = json!({"bytes_max": PROBE_BYTES_MAX});
            has_quota = change_quota(&mut client, PROBE_KEY, Some(limits)).await;
            continue;
        }

        let put = Request::Put {
            key: PROBE_KEY.to_owned(),
            value: client.unique_value(),
            lease: None,
        };
        match client.send_to_any_node(put).await {
            Outcome::Ok(_) if was_rejected => return Ok(()),
            Outcome::Ok(written) => revision = written.revision,
            outcome if is_quota_rejection(&outcome) => {
                was_rejected = true;
                client.send_to_any_node(Request::Compact { revision }).await;
            }
            _ => {}
        }
    }

    Err(match (has_quota, was_rejected) {
        (false, _) => "a quota cannot be set",
        (true, false) => "a full quota rejects no write",
        (true, true) => "a compaction does not free a quota",
    })
}

/// The number of writes of the ordinary clients that a quota rejected, as a named counter for the
/// statistics of the run. The map is empty if there were none.
pub(crate) fn count_rejections(history: &[Record]) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for record in history {
        let is_probe = matches!(&record.request, Request::Put { key, .. } if key == PROBE_KEY);
        if is_quota_rejection(&record.outcome) && !is_probe {
            *counts.entry("writes over a quota".to_owned()).or_default() += 1;
        }
    }
    counts
}

fn is_quota_rejection(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Failed(error) if error.starts_with("quorate: prefix quota exceeded"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AIMED_EVERY;

    #[test]
    fn a_plan_with_added_crashes_may_lose_its_leader() {
        let plan = (0..AIMED_EVERY)
            .map(|seed| Plan::from_seed(seed, 60))
            .find(|plan| plan.keeps_leader)
            .expect("one kind of aimed plan spares the leader");

        assert!(!plan.with_quotas().keeps_leader);
    }
}
