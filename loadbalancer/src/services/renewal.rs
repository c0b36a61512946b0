//! Finds out whether the program that holds the lease of an announcement is still alive.
//!
//! The store does not report renewals, but the time that a lease has left shows them. A new leader
//! also extends all leases, so only readings from the same Raft term can be compared.

use std::time::{Duration, Instant};

use kv_proto::etcdserverpb::LeaseTimeToLiveResponse;

use super::source::{AnnouncementSources, SourceNode};

/// A longer lease is renewed too rarely to wait for, or was granted by hand and is never renewed.
const RENEWED_TTL_MAX_S: i64 = 60;
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Watches a lease for a renewal.
pub(crate) struct RenewalWatch {
    pub started_at: Instant,
    sources: AnnouncementSources,
    lease: i64,
    /// Kept between readings, because a new client may have to log in.
    node: Option<SourceNode>,
    attempts: usize,
    baseline: Option<Expiry>,
}

/// When a lease would have expired without a renewal, according to one reading.
#[derive(Debug, Clone, Copy)]
struct Expiry {
    raft_term: u64,
    earliest: Instant,
    latest: Instant,
}

impl RenewalWatch {
    pub(crate) fn new(sources: AnnouncementSources, lease: i64) -> RenewalWatch {
        RenewalWatch {
            started_at: Instant::now(),
            sources,
            lease,
            node: None,
            attempts: 0,
            baseline: None,
        }
    }

    /// Reads the lease once. Returns whether it has been renewed since this watch began, or its
    /// renewals cannot be observed at all.
    pub(crate) async fn is_holder_alive(&mut self) -> bool {
        let Some(node) = self.node.take().or_else(|| self.next_node()) else {
            return false;
        };

        let sent_at = Instant::now();
        let with_keys = false;
        let reading = node.client.lease_time_to_live(self.lease, with_keys);
        let lease = match tokio::time::timeout(READ_TIMEOUT, reading).await {
            Ok(Ok(lease)) => lease,
            // A refusal, such as a missing permission, is permanent.
            Ok(Err(error)) if error.is_refusal() => return true,
            // A leader may extend leases after an outage, even within its term.
            Ok(Err(_)) | Err(_) => {
                self.baseline = None;
                return false;
            }
        };
        self.node = Some(node);

        let expiry = Expiry::new(&lease, sent_at, Instant::now());
        lease.granted_ttl > RENEWED_TTL_MAX_S
            || expiry.is_some_and(|expiry| record_expiry(&mut self.baseline, expiry))
    }

    fn next_node(&mut self) -> Option<SourceNode> {
        let mut candidates = self.sources.candidates();
        self.attempts += 1;
        let index = self.attempts.checked_rem(candidates.len())?;
        Some(candidates.swap_remove(index))
    }
}

impl Expiry {
    /// `None` if the lease has ended, or is not one whose renewals are awaited.
    fn new(
        lease: &LeaseTimeToLiveResponse,
        sent_at: Instant,
        received_at: Instant,
    ) -> Option<Expiry> {
        let remaining_s = u64::try_from(lease.ttl)
            .ok()
            .filter(|_| lease.ttl <= RENEWED_TTL_MAX_S)?;
        Some(Expiry {
            raft_term: lease.header?.raft_term,
            earliest: sent_at + Duration::from_secs(remaining_s),
            // The store reports whole seconds.
            latest: received_at + Duration::from_secs(remaining_s + 1),
        })
    }
}

/// Compares a reading with the first of its term. Returns whether there was a renewal in between.
fn record_expiry(baseline: &mut Option<Expiry>, expiry: Expiry) -> bool {
    baseline.take_if(|baseline| baseline.raft_term != expiry.raft_term);
    expiry.earliest > baseline.get_or_insert(expiry).latest
}

#[cfg(test)]
mod tests {
    use kv_proto::etcdserverpb::ResponseHeader;

    use super::*;

    /// Whether any of these readings shows a renewal. Each has its time in milliseconds, its term,
    /// and the seconds that the lease has left.
    fn shows_renewal(readings: &[(u64, u64, i64)]) -> bool {
        let start = Instant::now();
        let mut baseline = None;
        readings.iter().any(|&(at_ms, raft_term, ttl)| {
            let lease = LeaseTimeToLiveResponse {
                header: Some(ResponseHeader {
                    raft_term,
                    ..ResponseHeader::default()
                }),
                ttl,
                ..LeaseTimeToLiveResponse::default()
            };
            let at = start + Duration::from_millis(at_ms);
            Expiry::new(&lease, at, at).is_some_and(|expiry| record_expiry(&mut baseline, expiry))
        })
    }

    #[test]
    fn only_a_later_expiry_in_the_same_term_is_a_renewal() {
        assert!(shows_renewal(&[(0, 2, 3), (500, 2, 4)]));
        assert!(shows_renewal(&[(0, 2, 4), (900, 2, 4), (1800, 2, 4)]));

        let expiring = [(0, 2, 4), (900, 2, 4), (1800, 2, 3), (6000, 2, -1)];
        assert!(!shows_renewal(&expiring));
        let extended_by_an_election = [(0, 2, 1), (500, 3, 5), (1000, 3, 5), (1500, 3, 4)];
        assert!(!shows_renewal(&extended_by_an_election));
    }
}
