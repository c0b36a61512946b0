//! Expires leases: the leader proposes to revoke those whose TTL has elapsed.
//!
//! While there is no leader with a quorum, no client can renew its lease. So a new leader, or one that regained its
//! quorum, first restarts all leases with their full TTL, as in etcd.

use std::time::Duration;

use kv_core::{Caller, Command, LeaseExpire, LeaseRenew, State};
use kv_store::Store;
use tokio::time::Instant;

use crate::consensus::{
    clock::ClusterClock, raft::leader::Leadership, read_index::ReadIndex, write::propose::Proposer,
};

/// Maximum number of leases that one command expires: all their keys are deleted in one step of the state machine.
const IDS_MAX: usize = 256;
/// Maximum number of leases that one command renews.
const RENEWALS_MAX: usize = 4096;
/// Longest pause between two checks. It is shorter than any lease, so that new leases and a lost quorum are noticed
/// in time.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after an attempt that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The replicated clock advances at least this often while there are leases, so that little time is lost if all
/// nodes stop.
const TICK_MS: u64 = 10_000;
/// Timeout for confirming leadership and proposing a command.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Expires leases while this node leads.
pub(crate) struct Expiry {
    pub(crate) store: Store,
    pub(crate) clock: ClusterClock,
    pub(crate) leadership: Leadership,
    pub(crate) read_index: ReadIndex,
    pub(crate) proposer: Proposer,
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
enum Due {
    /// Nothing for this long.
    Nothing(Duration),
    /// Expire these leases. If there are none, only advance the replicated clock.
    Now(Vec<i64>),
}

impl Expiry {
    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        // The term in which this node leads and has renewed all leases.
        let mut renewed_in = None;
        loop {
            let term = self
                .leadership
                .own_term()
                .filter(|_| self.leadership.has_quorum());
            // In a standby, leases end when they end in the source. After its promotion they begin anew.
            let is_standby = self.store.with_state(|state| state.source().is_some());
            if term.is_none() || is_standby {
                renewed_in = None;
                self.leadership.changed(Instant::now() + LOOK_INTERVAL).await;
                continue;
            }
            if renewed_in != term {
                match self.renew_all().await {
                    true => renewed_in = term,
                    false => tokio::time::sleep(RETRY_PAUSE).await,
                }
                continue;
            }
            let now_ms = self.clock.now_ms();
            match self.store.with_state(|state| due(state, now_ms)) {
                Due::Nothing(pause) => tokio::time::sleep(pause).await,
                Due::Now(ids) => {
                    if !self.expire(ids).await {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                }
            }
        }
    }

    async fn renew_all(&self) -> bool {
        let ids: Vec<i64> = self.store.with_state(|state| state.leases().collect());
        for ids in ids.chunks(RENEWALS_MAX) {
            let ids = ids.to_vec();
            let command = Command::LeaseRenew(LeaseRenew { ids, now_ms: 0 });
            let deadline = Instant::now() + TIMEOUT;
            let renewed = self
                .proposer
                .propose_here(&command.by(Caller::Node), deadline)
                .await;
            if let Err(error) = renewed {
                tracing::debug!(%error, "cannot renew all leases yet");
                return false;
            }
        }
        true
    }

    async fn expire(&self, ids: Vec<i64>) -> bool {
        let deadline = Instant::now() + TIMEOUT;
        // A leader that was disconnected or suspended learns here that it no longer leads, or that leases were
        // renewed. Even without this check, it could not commit anything.
        if self.read_index.barrier(deadline).await.is_err() {
            return false;
        }
        let command = Command::LeaseExpire(LeaseExpire { ids, now_ms: 0 });
        let expired = self
            .proposer
            .propose_here(&command.by(Caller::Node), deadline)
            .await;
        if let Err(error) = &expired {
            tracing::debug!(%error, "cannot expire leases yet");
        }
        expired.is_ok()
    }
}

fn due(state: &State, now_ms: u64) -> Due {
    let over = state.lease_ends().take_while(|(end_ms, _)| *end_ms <= now_ms);
    let ids: Vec<i64> = over.take(IDS_MAX).map(|(_, id)| id).collect();
    let Some((next_ms, _)) = state.lease_ends().next() else {
        return Due::Nothing(LOOK_INTERVAL);
    };
    if !ids.is_empty() || now_ms >= state.clock_ms() + TICK_MS {
        return Due::Now(ids);
    }
    Due::Nothing(Duration::from_millis(next_ms - now_ms).min(LOOK_INTERVAL))
}
