//! Expires leases: the leader proposes to revoke those whose TTL has elapsed.
//!
//! A new leader does not know the renewals that the previous one kept in memory, and while there is
//! no leader with a quorum, no client can renew its lease. So a new leader, or one that regained
//! its quorum, first restarts the leases with their full TTL, as in etcd. Long leases keep their
//! remaining time.
//!
//! A put with a TTL gets an implicit lease, which the next write of the key ends. A cluster that
//! stays compatible with release 0.1.5 cannot use such writes. There, the next put with a TTL
//! leaves the lease without keys, and the leader revokes it as *replaced*, as that release does.
//!
//! The ledger is the leader's in-memory record of renewals and pending expiries in its term.

use std::time::Duration;

use kv_core::{Caller, Command, LeaseExpire, LeaseRenew, LogCommand};
use tokio::{sync::watch, time::Instant};

use super::{
    keeper::LeaseKeeper,
    ledger::{ExpiryScan, is_long},
};
use crate::{
    cluster::leader_transfer::LeaderTransfer,
    consensus::{raft::term_history::TermHistory, write::propose::Proposer},
    format::{protocol::Feature, types::AppliedClusterConfig},
};

/// Maximum number of leases that one command expires: all their keys are deleted in one step of the
/// state machine.
const EXPIRED_IDS_MAX: usize = 256;
/// Maximum number of leases that one command renews.
const RENEWALS_MAX: usize = 4096;
/// Maximum number of replaced leases that one command revokes.
const REPLACED_IDS_MAX: usize = 1024;
/// Longest pause between two checks. It is shorter than any lease, so that new leases and a lost
/// quorum are noticed in time.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after an attempt that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum pause between two checks, in microseconds per lease that the previous check scanned. A
/// check scans all leases that are kept alive, and blocks the state machine meanwhile.
const PAUSE_PER_SCANNED_LEASE_US: u64 = 20;
/// Members before release 0.1.2 compute a lease's remaining time with their own clocks, which fall
/// behind when they restart. For them, the replicated clock advances at least this often while
/// there are leases.
const CLOCK_ADVANCE_INTERVAL_MS: u64 = 10_000;
/// Timeout for confirming leadership and proposing a command.
pub(super) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The `now_ms` of a command that has not been given a time. [`LeaseExpirer::propose`] fills it in.
pub(super) const TIME_NOT_SET: u64 = 0;

/// Expires leases while this node leads, and writes the checkpoints of long ones.
pub(crate) struct LeaseExpirer {
    pub(crate) keeper: LeaseKeeper,
    pub(crate) proposer: Proposer,
    pub(crate) leader_transfer: LeaderTransfer,
    pub(crate) cluster_config: watch::Receiver<AppliedClusterConfig>,
    pub(crate) term_history: TermHistory,
}

impl LeaseExpirer {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        tokio::select! {
            biased;
            () = Box::pin(self.run_expiry()) => {}
            () = Box::pin(self.run_replaced_lease_revocation()) => {}
            () = Box::pin(self.run_checkpoints()) => {}
        }
    }

    async fn run_replaced_lease_revocation(&self) {
        loop {
            // After a full batch, more leases may be waiting, so continue without a pause.
            if self.revoke_replaced().await != Some(REPLACED_IDS_MAX) {
                self.keeper.leadership.timer().sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Revokes a batch of replaced leases. Returns its size, or `None` if nothing was done.
    async fn revoke_replaced(&self) -> Option<usize> {
        let term = self.keeper.leadership.leading_term()?;
        let ids: Vec<i64> = self.keeper.store.with_state(|state| {
            let replaced = state.lease_grants().replaced().take(REPLACED_IDS_MAX);
            // A standby copies the revocations of its source.
            let is_standby = state.source().is_some();
            (!is_standby).then(|| replaced.collect())
        })?;
        let count = ids.len();
        if count == 0
            || !self
                .keeper
                .releases
                .all_members_support(Feature::BulkRevocation)
        {
            return None;
        }

        let revocation = LogCommand::RevokeLeases {
            command: Command::LeaseExpire(LeaseExpire {
                ids,
                now_ms: TIME_NOT_SET,
            })
            .by(Caller::Node),
            // No keys are deleted: a lease that has received one meanwhile is kept.
            key_revision_max: None,
        };
        let outcome = self
            .proposer
            .propose_as_leader(&revocation, term, Instant::now() + PROPOSAL_TIMEOUT)
            .await;
        outcome.ok()?.result.is_ok().then_some(count)
    }

    async fn run_expiry(&self) {
        let mut leadership = self.keeper.leadership.clone();
        loop {
            let pause = match leadership.leading_term() {
                Some(term) => self
                    .check_leases_while_quorum_lasts(term)
                    .await
                    .unwrap_or(RETRY_INTERVAL),
                None => CHECK_INTERVAL,
            };
            if pause == CHECK_INTERVAL {
                let next_check = leadership.timer().deadline(CHECK_INTERVAL);
                leadership.wait_for_change(next_check).await;
            } else if !pause.is_zero() {
                leadership.wait_for_change(Instant::now() + pause).await;
            }
        }
    }

    /// Runs [`LeaseExpirer::check_leases`], and cancels it if the quorum is lost. Otherwise the
    /// check could outlast the outage, and the leases would not be restarted afterwards.
    async fn check_leases_while_quorum_lasts(&self, term: u64) -> Option<Duration> {
        let quorum_lost = async {
            while self.keeper.leadership.has_quorum() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };

        tokio::select! {
            biased;
            () = quorum_lost => {
                self.require_lease_restart(term);
                None
            }
            pause = self.check_leases(term) => pause,
        }
    }

    /// Restarts the leases if that is due in `term`, or else expires those whose TTL has elapsed.
    /// Returns the pause until the next check, or `None` after a failure.
    async fn check_leases(&self, term: u64) -> Option<Duration> {
        let keeper = &self.keeper;
        // In a standby, leases end when they end in the source. After its promotion, they are
        // restarted with their full TTL.
        let is_standby = keeper.store.with_state(|state| state.source().is_some());
        if is_standby {
            keeper.with_ledger(term, |ledger, _, _| {
                ledger.has_restarted_leases = false;
                ledger.are_long_deadlines_exact = Some(false);
            });
            return Some(CHECK_INTERVAL);
        }

        let scan = keeper.with_ledger(term, |ledger, state, now_ms| {
            let should_advance_clock =
                state.leases().len() > 0 && now_ms >= state.clock_ms() + CLOCK_ADVANCE_INTERVAL_MS;
            if !ledger.has_restarted_leases {
                return None;
            }
            Some((
                ledger.find_expired(state, now_ms, EXPIRED_IDS_MAX),
                now_ms,
                should_advance_clock,
            ))
        });
        // There is no scan until this node has applied an entry of its term, and has restarted the
        // leases.
        let Some((scan, now_ms, should_advance_clock)) = scan.flatten() else {
            self.restart_leases(term).await?;
            return Some(Duration::ZERO);
        };

        match scan {
            // Renewals of these leases may be stuck at a faulty voter, and the next leader would
            // restart the leases.
            ExpiryScan::Expired(_) if self.leader_transfer.expects_transfer() => {
                return Some(RETRY_INTERVAL);
            }
            ExpiryScan::Expired(ids) => self.expire(term, ids).await?,
            // Members without this feature need the replicated clock to advance, and an expiry
            // without IDs does that.
            _ if should_advance_clock
                && !keeper
                    .releases
                    .all_members_support(Feature::RenewalsInMemory) =>
            {
                self.expire(term, Vec::new()).await?
            }
            ExpiryScan::NoneExpired {
                next_expiry_ms,
                scanned,
            } => {
                let pause_min = Duration::from_micros(scanned as u64 * PAUSE_PER_SCANNED_LEASE_US);
                let until_next_expiry = Duration::from_millis(next_expiry_ms - now_ms);
                return Some(until_next_expiry.max(pause_min).min(CHECK_INTERVAL));
            }
        }
        Some(Duration::ZERO)
    }

    /// Makes the next check restart the leases before it expires any.
    fn require_lease_restart(&self, term: u64) {
        self.keeper
            .with_ledger(term, |ledger, _, _| ledger.has_restarted_leases = false);
    }

    /// Restarts all leases with their full TTL, except for long ones whose replicated deadlines are
    /// exact. Returns `None` after a failure.
    async fn restart_leases(&self, term: u64) -> Option<()> {
        // Without the barrier, the list could lack a lease of an earlier term.
        self.keeper
            .read_index
            .barrier(Instant::now() + PROPOSAL_TIMEOUT)
            .await
            .ok()?;

        let checkpoint = self.cluster_config.borrow().lease_checkpoint_term_id;
        let has_checkpoint =
            checkpoint.is_some_and(|id| self.term_history.has_only_tagged_terms_after(id));
        let ids: Vec<i64> = self.keeper.with_ledger(term, |ledger, state, _| {
            let keeps_long = ledger.are_long_deadlines_exact.unwrap_or(has_checkpoint);
            let is_kept = |id: &i64| keeps_long && state.lease(*id).is_some_and(is_long);
            state.leases().filter(|id| !is_kept(id)).collect()
        })?;
        for ids in ids.chunks(RENEWALS_MAX) {
            let ids = ids.to_vec();
            self.propose(
                term,
                Command::LeaseRenew(LeaseRenew {
                    ids,
                    now_ms: TIME_NOT_SET,
                }),
            )
            .await?;
        }

        self.keeper
            .with_ledger(term, |ledger, _, now_ms| ledger.finish_restart(now_ms))
    }

    /// Proposes the expiry of leases. Without IDs, the command only advances the replicated clock.
    async fn expire(&self, term: u64, ids: Vec<i64>) -> Option<()> {
        // A leader that was disconnected or suspended learns here that it has no quorum. An expiry
        // that it appended nevertheless could be committed later, although the clients had no
        // chance to renew.
        self.keeper
            .read_index
            .barrier(Instant::now() + PROPOSAL_TIMEOUT)
            .await
            .ok()?;

        let expire = LeaseExpire {
            ids: ids.clone(),
            now_ms: TIME_NOT_SET,
        };
        self.propose(term, Command::LeaseExpire(expire)).await?;

        self.keeper
            .with_ledger(term, |ledger, _, _| ledger.finish_expiry(&ids))
    }

    /// Proposes a command if this node still leads in `term`, and sets its `now_ms` from the
    /// cluster clock. Returns `None` after a failure.
    pub(super) async fn propose(&self, term: u64, command: Command) -> Option<()> {
        let client_address = String::new();
        let command = self
            .proposer
            .with_origin(command, Caller::Node, client_address);
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let result = self
            .proposer
            .stamp_and_propose_as_leader(command, term, deadline)
            .await;
        result
            .inspect_err(|error| tracing::debug!(%error, "cannot update leases yet"))
            .ok()
    }
}
