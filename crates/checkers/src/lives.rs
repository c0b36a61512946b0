//! Derives the lifetime of each lease from a history.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Outcome, Record, Reply, Request};

const NS_PER_S: u64 = 1_000_000_000;

/// What the history shows about one lease.
#[derive(Default)]
pub(crate) struct Life<'a> {
    /// The earliest time at which the lease can expire, and the grant or renewal that determines
    /// it.
    until: Option<(u64, &'a Record)>,
    /// The earliest time at which it could have been revoked.
    revoked_ns: Option<u64>,
    /// When a client first saw that the lease had ended, and how.
    over: Option<(u64, String)>,
}

/// The leases of a history.
pub(crate) fn lives(history: &[Record]) -> BTreeMap<i64, Life<'_>> {
    let mut lives: BTreeMap<i64, Life<'_>> = BTreeMap::new();
    for record in history {
        match (&record.request, &record.outcome) {
            (
                Request::LeaseGrant { lease, .. } | Request::LeaseKeepAlive { lease },
                Outcome::Ok(answer),
            ) => {
                if let Reply::Lease { ttl_s } = answer.reply {
                    lives.entry(*lease).or_default().heard(record, ttl_s);
                }
            }
            (Request::LeaseRevoke { lease }, Outcome::Ok(_) | Outcome::Unknown(_)) => {
                let life = lives.entry(*lease).or_default();
                life.revoked_ns = Some(life.revoked_ns.unwrap_or(u64::MAX).min(record.start_ns));
            }
            _ => {}
        }
    }
    lives
}

impl<'a> Life<'a> {
    /// Until when the lease certainly existed.
    pub(crate) fn certain_until_ns(&self) -> u64 {
        let until_ns = self.until.map_or(0, |(until_ns, _)| until_ns);
        until_ns.min(self.revoked_ns.unwrap_or(u64::MAX))
    }

    pub(crate) fn was_granted(&self) -> bool {
        self.until.is_some()
    }

    fn heard(&mut self, record: &'a Record, ttl_s: u64) {
        if ttl_s == 0 {
            self.ended(record.end_ns, || record.to_string());
            return;
        }
        let until_ns = record.start_ns + ttl_s * NS_PER_S;
        if self
            .until
            .is_none_or(|(longest_ns, _)| longest_ns < until_ns)
        {
            self.until = Some((until_ns, record));
        }
    }

    pub(crate) fn ended(&mut self, at_ns: u64, how: impl FnOnce() -> String) {
        if self
            .over
            .as_ref()
            .is_none_or(|(first_ns, _)| at_ns < *first_ns)
        {
            self.over = Some((at_ns, how()));
        }
    }

    pub(crate) fn verdict(&self, lease: i64) -> Verdict {
        let (Some((until_ns, granted)), Some((over_ns, how))) = (self.until, &self.over) else {
            return Verdict::Ok;
        };
        if over_ns >= &until_ns
            || self
                .revoked_ns
                .is_some_and(|revoked_ns| revoked_ns < *over_ns)
        {
            return Verdict::Ok;
        }
        Verdict::Violation {
            explanation: format!(
                "lease {lease:x} had ended by {:.6} s, {:.6} s too early:\n{how}\n{granted}",
                *over_ns as f64 / 1e9,
                (until_ns - over_ns) as f64 / 1e9
            ),
        }
    }
}
