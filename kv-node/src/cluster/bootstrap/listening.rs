//! Makes a node without data listen on its peer port before it creates a cluster.
//!
//! The flags of an initial member do not name the members that joined later. If it loses its disk,
//! only their calls reveal that the cluster still exists. Without listening, it would serve an
//! empty store beside them.

use std::{sync::Arc, time::Duration};

use http::HeaderMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use crate::consensus::peer::network::{CLUSTER_HEADER, caller_id};

/// Caps the election timeout from which the listening time is derived, so that a long timeout does
/// not delay a first start.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// The number of listening periods after its last call for which a caller counts as active. It is
/// more than one, because a few calls may get lost.
const CALLER_EXPIRY_PERIODS: u32 = 4;

/// How often members call a member that does not respond. A listening node waits for longer than
/// this.
pub(crate) fn call_interval(election_timeout: Duration) -> Duration {
    election_timeout.min(ELECTION_TIMEOUT_MAX) / 2
}

/// A node that expects another member of its cluster at the address that it calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerCaller {
    pub cluster_id: u64,
    pub member_id: u64,
}

impl PeerCaller {
    /// The sender of a Raft call.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<PeerCaller> {
        Some(PeerCaller {
            cluster_id: headers.get(CLUSTER_HEADER)?.to_str().ok()?.parse().ok()?,
            member_id: caller_id(headers)?,
        })
    }

    /// Tells the operator why the called node does not create a cluster.
    pub(super) fn describe_conflict(self) -> String {
        format!(
            "not creating a new cluster, because member {:x} of cluster {:x} expects another member at this \
             address. If this node has lost its data, stop it, run `quorate member remove` and `quorate member add`, \
             and start it with the settings that this prints. If that cluster has no quorum, run `quorate recover` on \
             a member that has data. To create a new cluster instead, stop the old one, and restart this node",
            self.member_id, self.cluster_id
        )
    }
}

/// Remembers the latest call from a cluster that expects a member at this peer port. Clones share
/// it.
#[derive(Clone)]
pub(crate) struct CallerTracker {
    opened_at: Instant,
    /// How long the port must be open without a call before the node may create a cluster.
    listening_period: Duration,
    latest_call: Arc<Mutex<Option<(PeerCaller, Instant)>>>,
}

impl CallerTracker {
    /// Starts listening on a port that has just been opened.
    pub(crate) fn new(election_timeout: Duration) -> CallerTracker {
        CallerTracker {
            opened_at: Instant::now(),
            // Longer than a call interval, and shorter than an election timeout.
            listening_period: call_interval(election_timeout) * 7 / 4,
            latest_call: Arc::default(),
        }
    }

    pub(crate) fn record(&self, caller: PeerCaller) {
        *self.latest_call.lock() = Some((caller, Instant::now()));
    }

    /// Waits until the port has been open for long enough to receive a call.
    pub(super) async fn wait_for_listening_period(&self) {
        test_only_bug!("empty-founder-serves" => return);
        sleep_until(self.opened_at + self.listening_period).await;
    }

    /// The latest caller, unless its cluster has stopped calling.
    pub(super) fn active_caller(&self) -> Option<PeerCaller> {
        test_only_bug!("empty-founder-serves" => return None);
        let (caller, called_at) = (*self.latest_call.lock())?;
        (called_at.elapsed() < self.listening_period * CALLER_EXPIRY_PERIODS).then_some(caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_listens_for_longer_than_a_call_interval_and_at_most_an_election_timeout() {
        for election_timeout in [20, 250, 1000, 50_000].map(Duration::from_millis) {
            let started = Instant::now();
            CallerTracker::new(election_timeout)
                .wait_for_listening_period()
                .await;

            assert!(started.elapsed() > call_interval(election_timeout));
            assert!(started.elapsed() <= election_timeout);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_counts_until_its_cluster_has_stopped_calling() {
        let election_timeout = Duration::from_secs(1);
        let callers = CallerTracker::new(election_timeout);
        let caller = PeerCaller {
            cluster_id: 1,
            member_id: 2,
        };
        assert_eq!(callers.active_caller(), None);

        callers.record(caller);
        tokio::time::sleep(call_interval(election_timeout) * 3).await;
        assert_eq!(callers.active_caller(), Some(caller));

        tokio::time::sleep(election_timeout * 4).await;
        assert_eq!(callers.active_caller(), None);
    }
}
