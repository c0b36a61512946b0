//! Lease metrics with etcd's names. They are counted when commands are applied, so every member has
//! them. The exception is renewals that do not go through the log, which only the leader counts,
//! as in etcd.

use kv_core::{LogCommand, Outcome, Response, WriteCounts};
use metrics::{Counter, Histogram};

use super::catalog;

/// Counts renewals that the leader has handled in memory, without a log entry.
pub(crate) fn record_renewals(leases: usize) {
    catalog::LEASE_RENEWED.handle().increment(leases as u64);
}

/// Handles for the metrics. They must be created after the recorder is installed.
pub(crate) struct LeaseMetrics {
    granted: Counter,
    revoked: Counter,
    renewed: Counter,
    expired: Counter,
    ttl: Histogram,
}

impl LeaseMetrics {
    pub(crate) fn new() -> LeaseMetrics {
        LeaseMetrics {
            granted: catalog::LEASE_GRANTED.handle(),
            revoked: catalog::LEASE_REVOKED.handle(),
            renewed: catalog::LEASE_RENEWED.handle(),
            expired: catalog::SERVER_LEASE_EXPIRED.handle(),
            ttl: catalog::LEASE_TTL.handle(),
        }
    }

    /// Counts the implicit leases that writes have created and ended between two counts.
    pub(crate) fn record_writes(&self, before: WriteCounts, after: WriteCounts) {
        self.granted
            .increment(after.granted.saturating_sub(before.granted));
        self.revoked
            .increment(after.ended.saturating_sub(before.ended));
    }

    /// Counts the outcomes of applied commands.
    pub(crate) fn record_outcomes<'a, 'b: 'a>(
        &self,
        commands: impl Iterator<Item = &'a LogCommand<'b>>,
        outcomes: &[Outcome],
    ) {
        for (command, outcome) in commands.zip(outcomes) {
            let Ok(response) = &outcome.result else {
                continue;
            };
            match response {
                Response::LeaseGrant { ttl_s, .. } => {
                    self.granted.increment(1);
                    self.ttl.record(*ttl_s as f64);
                }
                Response::LeaseRevoke => self.revoked.increment(1),
                Response::LeaseRenew { ttls_s } => {
                    // A TTL of 0 means that the lease does not exist.
                    let renewed = ttls_s.iter().filter(|ttl_s| **ttl_s > 0);
                    self.renewed.increment(renewed.count() as u64);
                }
                Response::LeaseExpire { expired } => {
                    self.revoked.increment(expired.len() as u64);
                    // A bulk revocation has the same response, but its leases have not expired.
                    if !matches!(command, LogCommand::RevokeLeases { .. }) {
                        self.expired.increment(expired.len() as u64);
                    }
                }
                _ => {}
            }
        }
    }
}

impl Default for LeaseMetrics {
    fn default() -> LeaseMetrics {
        LeaseMetrics::new()
    }
}
