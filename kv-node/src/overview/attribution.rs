//! Collects how much of the shared resources each application uses: prefix quotas, leases and
//! limits.
//!
//! These figures name keys and users, so they are separate from the measurements that go into bug
//! reports.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{Command, ExceededLimit, KeyUsage, Put, QuotaStatus, QuotaViolation, State};
use kv_proto::usage::{Holder, Leases, PrefixQuota};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    units::percent,
    usage::{KeySizes, LIST_LENGTH_MAX},
};
use crate::{
    data_dir::allowance::memory_charge_bytes,
    node::Node,
    telemetry::{client_id::ClientId, instruments::Limit},
};

/// How long a prefix quota is reported after it has rejected a write.
const REJECTION_WINDOW: Duration = Duration::from_secs(60);

/// Attributes the usage of the replicated state to key prefixes and clients, as the reporting
/// member sees it.
#[derive(Debug, Clone, Default)]
pub(super) struct Attribution {
    /// The quotas that reject writes come first, and then the fullest.
    pub(super) quotas: Vec<QuotaReport>,
    /// Whether prefix quotas exist but are not enforced.
    pub(super) are_quotas_suspended: bool,
    pub(super) leases: Leases,
    pub(super) keyless_leases_max: u64,
    /// Empty in the periodic diagnosis, which names no clients.
    pub(super) lease_holders: LeaseHolders,
    /// The space that the keys use. It needs a scan of all keys, so it is only set to explain a
    /// finding to a client.
    pub(super) sizes: Option<Arc<KeySizes>>,
}

impl Attribution {
    /// Reads the figures that need no scan.
    pub(super) fn collect(node: &Node, tracker: &mut QuotaTracker) -> Attribution {
        let mut quotas = node.store().with_state(|state| tracker.update(state));
        quotas.sort_by_key(|quota| Reverse((quota.rejection.is_some(), quota.percent())));

        let lease_totals = node.store().with_state(State::lease_usage);
        let mut leases = Leases::default();
        leases.count = lease_totals.count;
        leases.without_keys = lease_totals.without_keys;
        // The bytes that the leases' memory counts towards the storage quota.
        leases.bytes = memory_charge_bytes(lease_totals.memory_bytes);

        Attribution {
            quotas,
            are_quotas_suspended: node.inner.space.are_prefix_quotas_suspended(),
            leases,
            keyless_leases_max: node.keyless_leases_max(),
            lease_holders: LeaseHolders::default(),
            sizes: None,
        }
    }
}

/// The clients that have granted the most leases of each kind.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaseHolders {
    pub(super) all: Vec<Holder>,
    pub(super) with_keys: Vec<Holder>,
    pub(super) without_keys: Vec<Holder>,
}

impl LeaseHolders {
    pub(super) fn collect(node: &Node) -> LeaseHolders {
        let mut with_keys = Vec::new();
        let mut without_keys = Vec::new();
        node.store().with_state(|state| {
            for (grantor, leases) in state.lease_grants().by_grantor() {
                let client = ClientId::from(grantor);
                with_keys.push((client.clone(), leases.count - leases.without_keys));
                without_keys.push((client, leases.without_keys));
            }
        });

        LeaseHolders {
            all: top_holders(node.lease_holders()),
            with_keys: top_holders(with_keys),
            without_keys: top_holders(without_keys),
        }
    }
}

/// A prefix quota with its usage.
#[derive(Debug, Clone)]
pub(super) struct QuotaReport {
    pub(super) status: QuotaStatus,
    /// The last rejection of a write, if it is recent.
    rejection: Option<Rejection>,
}

#[derive(Debug, Clone, Copy)]
struct Rejection {
    noticed_at: Instant,
    limit: ExceededLimit,
    needed: KeyUsage,
}

impl QuotaReport {
    pub(super) fn is_rejecting(&self) -> bool {
        self.rejection.is_some()
    }

    /// The usage in percent of the byte limit or the key limit, whichever is higher.
    pub(super) fn percent(&self) -> u64 {
        self.bytes_percent().max(self.keys_percent()).unwrap_or(0)
    }

    /// Whether the limit on keys, rather than that on bytes, rejects writes or is closer to it.
    pub(super) fn is_limited_by_keys(&self) -> bool {
        match self.rejection {
            Some(rejection) => matches!(rejection.limit, ExceededLimit::Keys(_)),
            None => self.keys_percent() > self.bytes_percent(),
        }
    }

    /// The limits with which the last rejected write would have fitted; 0 without a rejection.
    pub(super) fn needed_by_rejected_write(&self) -> KeyUsage {
        self.rejection
            .map_or_else(KeyUsage::default, |rejection| rejection.needed)
    }

    fn bytes_percent(&self) -> Option<u64> {
        Some(percent(
            self.status.usage.bytes,
            self.status.quota.bytes_max?,
        ))
    }

    fn keys_percent(&self) -> Option<u64> {
        Some(percent(self.status.usage.keys, self.status.quota.keys_max?))
    }

    pub(super) fn to_public(&self) -> PrefixQuota {
        let QuotaStatus { quota, usage, .. } = &self.status;
        let mut public = PrefixQuota::default();
        public.prefix = String::from_utf8_lossy(&quota.prefix).into_owned();
        public.bytes = usage.bytes;
        public.keys = usage.keys;
        public.bytes_max = quota.bytes_max;
        public.keys_max = quota.keys_max;
        public.percent = self.percent();
        public
    }

    /// The rejection, unless it is old, or the quota has changed or its usage has fallen since.
    fn unresolved_rejection(&self, current: &QuotaStatus) -> Option<Rejection> {
        let has_more_room = current.quota != self.status.quota
            || current.usage.bytes < self.status.usage.bytes
            || current.usage.keys < self.status.usage.keys;
        self.rejection
            .filter(|rejection| !has_more_room && rejection.noticed_at.elapsed() < REJECTION_WINDOW)
    }
}

/// Finds recent rejections by comparing counters, because the state machine has no clock.
#[derive(Default)]
pub(super) struct QuotaTracker(BTreeMap<Bytes, QuotaReport>);

impl QuotaTracker {
    fn update(&mut self, state: &State) -> Vec<QuotaReport> {
        let previous_reports = std::mem::take(&mut self.0);

        for status in state.quota_statuses() {
            let prefix = status.quota.prefix.clone();
            let previous = previous_reports.get(&prefix);
            let previous_rejected_writes =
                previous.map_or(0, |report| report.status.rejected_writes);
            let rejection = if status.rejected_writes > previous_rejected_writes {
                last_violation(state, &prefix).map(|violation| Rejection {
                    noticed_at: Instant::now(),
                    limit: violation.limit,
                    needed: violation.needed,
                })
            } else {
                previous.and_then(|report| report.unresolved_rejection(&status))
            };
            self.0.insert(prefix, QuotaReport { status, rejection });
        }
        self.0.values().cloned().collect()
    }
}

/// The reason for which the quota of `prefix` last rejected a write. `quota_violation` looks a
/// quota up by the key of a command, so the put only serves to name the prefix.
fn last_violation(state: &State, prefix: &Bytes) -> Option<QuotaViolation> {
    let put = Command::Put(Put {
        key: prefix.clone(),
        ..Put::default()
    });
    let since_revision = 0;
    state.quota_violation(&put, since_revision)
}

/// A limit at which a member has rejected requests in about the last minute.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReachedLimit {
    /// What is limited. It is a text, so that later releases can add limits.
    pub(super) description: String,
    pub(super) is_watch_limit: bool,
    pub(super) rejected_requests: u64,
    /// The client with the most rejections, such as `user "ada"`.
    pub(super) client: String,
}

pub(super) fn reached_limits(node: &Node) -> Vec<ReachedLimit> {
    let recent = node.instruments().rejections().recent();
    let limits = recent.into_iter().map(|rejections| ReachedLimit {
        description: rejections.limit.description().to_owned(),
        is_watch_limit: matches!(rejections.limit, Limit::Watches),
        rejected_requests: rejections.count,
        client: rejections.client.to_string(),
    });
    limits.collect()
}

/// The clients with the largest counts, in descending order.
pub(super) fn top_holders(mut counts: Vec<(ClientId, u64)>) -> Vec<Holder> {
    counts.retain(|(_, count)| *count > 0);
    counts.sort_by_key(|(_, count)| Reverse(*count));

    let holders = counts
        .into_iter()
        .take(LIST_LENGTH_MAX)
        .map(|(client, count)| {
            let (kind, name) = match client {
                ClientId::User(name) => ("user", name.to_string()),
                ClientId::Address(address) => ("address", address.to_string()),
                ClientId::Unknown => ("unknown", String::new()),
            };

            let mut holder = Holder::default();
            holder.kind = kind.to_owned();
            holder.name = name;
            holder.count = count;
            holder
        });
    holders.collect()
}
