//! Derives the lifetime of each lease from a history.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Outcome, Record, Reply, Request};

const NS_PER_S: u64 = 1_000_000_000;

/// What the history shows about one lease.
#[derive(Default)]
pub(crate) struct LeaseLifetime<'a> {
    /// The earliest time at which the lease can expire, and the grant or renewal that determines
    /// it.
    earliest_expiry: Option<(u64, &'a Record)>,
    /// The earliest time at which it could have been revoked.
    earliest_revoke_ns: Option<u64>,
    /// When a client first saw that the lease had ended, and how.
    observed_end: Option<(u64, String)>,
}

/// The leases of a history.
pub(crate) fn lease_lifetimes(history: &[Record]) -> BTreeMap<i64, LeaseLifetime<'_>> {
    let mut lifetimes: BTreeMap<i64, LeaseLifetime<'_>> = BTreeMap::new();
    for record in history {
        match (&record.request, &record.outcome) {
            (
                Request::LeaseGrant { lease, .. } | Request::LeaseKeepAlive { lease },
                Outcome::Ok(answer),
            ) => {
                if let Reply::Lease { ttl_s } = answer.reply {
                    lifetimes
                        .entry(*lease)
                        .or_default()
                        .observe_ttl(record, ttl_s);
                }
            }
            (Request::LeaseRevoke { lease }, Outcome::Ok(_) | Outcome::Unknown(_)) => {
                let lifetime = lifetimes.entry(*lease).or_default();
                lifetime.earliest_revoke_ns = Some(
                    lifetime
                        .earliest_revoke_ns
                        .unwrap_or(u64::MAX)
                        .min(record.start_ns),
                );
            }
            _ => {}
        }
    }
    lifetimes
}

impl<'a> LeaseLifetime<'a> {
    /// Until when the lease certainly existed; 0 if no grant or renewal was acknowledged.
    pub(crate) fn guaranteed_until_ns(&self) -> u64 {
        let expiry_ns = self.earliest_expiry.map_or(0, |(expiry_ns, _)| expiry_ns);
        expiry_ns.min(self.earliest_revoke_ns.unwrap_or(u64::MAX))
    }

    pub(crate) fn was_granted(&self) -> bool {
        self.earliest_expiry.is_some()
    }

    /// Handles the response to a grant or renewal. A TTL of 0 means that the lease does not exist.
    fn observe_ttl(&mut self, record: &'a Record, ttl_s: u64) {
        if ttl_s == 0 {
            self.observe_end(record.end_ns, || record.to_string());
            return;
        }

        let expiry_ns = record.start_ns + ttl_s * NS_PER_S;
        // Each grant or renewal is a lower bound for the expiry, so the latest bound applies.
        if self
            .earliest_expiry
            .is_none_or(|(current_ns, _)| current_ns < expiry_ns)
        {
            self.earliest_expiry = Some((expiry_ns, record));
        }
    }

    /// Notes that a client knew at this time that the lease had ended. The earliest time is kept.
    pub(crate) fn observe_end(&mut self, at_ns: u64, evidence: impl FnOnce() -> String) {
        if self
            .observed_end
            .as_ref()
            .is_none_or(|(first_ns, _)| at_ns < *first_ns)
        {
            self.observed_end = Some((at_ns, evidence()));
        }
    }

    /// A violation if the lease ended before its TTL had passed, without being revoked.
    pub(crate) fn verdict(&self, lease: i64) -> Verdict {
        let (Some((expiry_ns, renewal)), Some((ended_ns, evidence))) =
            (self.earliest_expiry, &self.observed_end)
        else {
            return Verdict::Ok;
        };

        let may_be_revoked = self
            .earliest_revoke_ns
            .is_some_and(|earliest_revoke_ns| earliest_revoke_ns < *ended_ns);
        if *ended_ns >= expiry_ns || may_be_revoked {
            return Verdict::Ok;
        }

        Verdict::Violation {
            explanation: format!(
                "lease {lease:x} had ended by {:.6} s, {:.6} s too early:\n{evidence}\n{renewal}",
                *ended_ns as f64 / 1e9,
                (expiry_ns - ended_ns) as f64 / 1e9
            ),
        }
    }
}
