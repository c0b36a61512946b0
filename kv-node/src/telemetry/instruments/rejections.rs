//! Counts what the shared limits of a node reject, for `quorate status` and `/metrics`.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::telemetry::catalog;
use crate::telemetry::client_id::ClientId;

/// How long a bucket is reported after its first rejection.
const BUCKET_LIFETIME: Duration = Duration::from_secs(60);
/// How long a bucket takes new rejections.
const BUCKET_WIDTH: Duration = Duration::from_secs(10);
/// Once a bucket has this many entries, further clients count as unknown.
const BUCKET_ENTRIES_MAX: usize = 256;

/// A limit that the clients of a node share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    Watches,
    Leases,
    Connections,
    Requests,
    Writes,
    Reads,
    ReadMemory,
    MessageMemory,
    Rewrites,
    Backups,
    Logins,
}

impl Limit {
    const ALL: [Limit; 11] = [
        Limit::Watches,
        Limit::Leases,
        Limit::Connections,
        Limit::Requests,
        Limit::Writes,
        Limit::Reads,
        Limit::ReadMemory,
        Limit::MessageMemory,
        Limit::Rewrites,
        Limit::Backups,
        Limit::Logins,
    ];

    /// What is limited, to follow "the limit on".
    pub(crate) fn description(self) -> &'static str {
        match self {
            Limit::Watches => "watches",
            Limit::Leases => "leases",
            Limit::Connections => "connections",
            Limit::Requests => "requests in progress",
            Limit::Writes => "pending writes or lease renewals",
            Limit::Reads => "pending linearizable reads",
            Limit::ReadMemory => "memory for large responses",
            Limit::MessageMemory => "memory for incomplete requests and unread responses",
            Limit::Rewrites => "concurrent undos, reverts and imports",
            Limit::Backups => "concurrent backup downloads",
            Limit::Logins => "pending password checks",
        }
    }

    fn metric_label(self) -> &'static str {
        match self {
            Limit::Watches => "watches",
            Limit::Leases => "leases",
            Limit::Connections => "connections",
            Limit::Requests => "requests",
            Limit::Writes => "writes",
            Limit::Reads => "reads",
            Limit::ReadMemory => "read_memory",
            Limit::MessageMemory => "message_memory",
            Limit::Rewrites => "rewrites",
            Limit::Backups => "backups",
            Limit::Logins => "logins",
        }
    }
}

/// What one limit has rejected in about the last minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecentRejections {
    pub(crate) limit: Limit,
    /// The rejections of all clients together.
    pub(crate) count: u64,
    /// The client that was rejected most often.
    pub(crate) client: ClientId,
}

/// The recent rejections of a node, oldest first.
#[derive(Default)]
pub(crate) struct Rejections(Mutex<Vec<Bucket>>);

/// The rejections during one period of `BUCKET_WIDTH`.
struct Bucket {
    started_at: Instant,
    counts: BTreeMap<(Limit, ClientId), u64>,
}

impl Bucket {
    fn is_recent(&self) -> bool {
        self.started_at.elapsed() < BUCKET_LIFETIME
    }

    fn add(&mut self, limit: Limit, client: ClientId) {
        let mut key = (limit, client);
        if self.counts.len() >= BUCKET_ENTRIES_MAX && !self.counts.contains_key(&key) {
            key = (limit, ClientId::Unknown);
        }
        *self.counts.entry(key).or_default() += 1;
    }
}

impl Rejections {
    /// Sets initial values, so that `/metrics` shows these series before their first event.
    pub(crate) fn register_metrics() {
        for limit in Limit::ALL {
            catalog::LIMIT_REJECTIONS
                .with_labels([limit.metric_label()])
                .increment(0);
        }
    }

    /// Counts a rejected request or connection.
    pub(crate) fn record(&self, limit: Limit, client: ClientId) {
        catalog::LIMIT_REJECTIONS
            .with_labels([limit.metric_label()])
            .increment(1);

        let mut buckets = self.0.lock();
        if let Some(bucket) = buckets.last_mut()
            && bucket.started_at.elapsed() < BUCKET_WIDTH
        {
            bucket.add(limit, client);
            return;
        }

        buckets.retain(Bucket::is_recent);
        buckets.push(Bucket {
            started_at: Instant::now(),
            counts: BTreeMap::from([((limit, client), 1)]),
        });
    }

    /// The limits that have rejected anything in about the last minute.
    pub(crate) fn recent(&self) -> Vec<RecentRejections> {
        let mut by_limit: BTreeMap<Limit, BTreeMap<ClientId, u64>> = BTreeMap::new();
        for bucket in self.0.lock().iter().filter(|bucket| bucket.is_recent()) {
            for ((limit, client), count) in &bucket.counts {
                let by_client = by_limit.entry(*limit).or_default();
                *by_client.entry(client.clone()).or_default() += count;
            }
        }

        by_limit
            .into_iter()
            .filter_map(|(limit, by_client)| {
                let count = by_client.values().sum();
                let (client, _) = by_client.into_iter().max_by_key(|(_, count)| *count)?;
                Some(RecentRejections {
                    limit,
                    count,
                    client,
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(number: usize) -> ClientId {
        ClientId::User(number.to_string().into())
    }

    #[tokio::test(start_paused = true)]
    async fn most_rejected_client_is_reported_for_a_minute() {
        let rejections = Rejections::default();
        for number in [1, 1, 2] {
            rejections.record(Limit::Writes, user(number));
            tokio::time::advance(BUCKET_WIDTH).await;
        }
        let expected = RecentRejections {
            limit: Limit::Writes,
            count: 3,
            client: user(1),
        };
        assert_eq!(rejections.recent(), [expected]);

        tokio::time::advance(BUCKET_LIFETIME).await;
        assert!(rejections.recent().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn many_clients_are_counted_in_bounded_memory() {
        let rejections = Rejections::default();
        for number in 0..1000 {
            rejections.record(Limit::Writes, user(number));
        }

        assert_eq!(rejections.recent()[0].count, 1000);
        // The extra entry is for `ClientId::Unknown`.
        assert_eq!(rejections.0.lock()[0].counts.len(), BUCKET_ENTRIES_MAX + 1);
    }
}
