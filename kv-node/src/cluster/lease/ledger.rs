//! The leader's in-memory record of lease renewals and pending expiries. Has no I/O and no clock.
//!
//! A new leader *restarts* leases: it gives each its full TTL again.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{LeaseTerm as LeaseTiming, State};

/// A lease with a longer TTL is *long*. It is renewed through the log, and survives a change of the
/// leader with its remaining time.
const SHORT_TTL_MAX_S: i64 = 3600;
/// After an election or the loss of the quorum, a long lease lasts at least this long, because its
/// client could not renew it meanwhile.
const LONG_LEASE_GRACE_MS: u64 = 5 * 60 * 1000;

pub(super) fn is_long(lease: LeaseTiming) -> bool {
    lease.ttl_s > SHORT_TTL_MAX_S
}

/// The renewals and the pending expiries of one term. They mean nothing in the next: other leaders
/// may have set the cluster clock back meanwhile.
#[derive(Debug, Default)]
pub(super) struct LeaseLedger {
    term: u64,
    /// Whether the leases were restarted since this node last gained its quorum.
    pub(super) has_restarted_leases: bool,
    /// Whether the replicated deadlines of long leases include all their renewals. `None` until
    /// this term's first restart, which has to find that out.
    pub(super) are_long_deadlines_exact: Option<bool>,
    /// No long lease ends before this time.
    long_lease_grace_until_ms: u64,
    /// When each lease was last renewed. Storing a deadline instead would be wrong: a later,
    /// shorter lease with the same ID would inherit it.
    renewed_at_ms: BTreeMap<i64, u64>,
    /// Leases whose expiry is about to be proposed, or may be in the log.
    expiring: BTreeSet<i64>,
}

/// The result of a scan for expired leases.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ExpiryScan {
    /// Expire these leases.
    Expired(Vec<i64>),
    /// No existing lease ends before `next_expiry_ms`. `scanned` is the number of leases that were
    /// examined.
    NoneExpired { next_expiry_ms: u64, scanned: usize },
}

impl LeaseLedger {
    /// The ledger of a term; `None` if a later one has begun.
    pub(super) fn enter_term(&mut self, term: u64) -> Option<&mut LeaseLedger> {
        if term > self.term {
            *self = LeaseLedger {
                term,
                ..LeaseLedger::default()
            };
        }
        (term == self.term).then_some(self)
    }

    /// Notes that the leases have been restarted, except for long ones with an exact deadline.
    pub(super) fn finish_restart(&mut self, now_ms: u64) {
        self.has_restarted_leases = true;
        self.are_long_deadlines_exact = Some(true);
        self.long_lease_grace_until_ms = now_ms.saturating_add(LONG_LEASE_GRACE_MS);
    }

    /// Renews a lease and returns its TTL in seconds, or 0 if there is no such lease. `None` if the
    /// renewal must go through the log: the lease is long, or it is expiring, and the log orders
    /// the renewal with the expiry.
    pub(super) fn renew(&mut self, state: &State, id: i64, now_ms: u64) -> Option<u64> {
        let Some(lease) = state.lease(id) else {
            return Some(0);
        };
        let is_expiring = self.expiring.contains(&id);
        test_only_bug!("lease-renewed-while-expiring" => let is_expiring = false);
        if is_expiring {
            return None;
        }

        let renewed_ms = self.renewed_at_ms.entry(id).or_default();
        *renewed_ms = now_ms.max(*renewed_ms);
        (!is_long(lease)).then_some(lease.ttl_s.unsigned_abs())
    }

    /// The time that a lease has left, if it exists.
    pub(super) fn remaining_ms(&self, state: &State, id: i64, now_ms: u64) -> Option<u64> {
        let lease = state.lease(id)?;
        Some(if self.has_restarted_leases {
            self.deadline_ms(id, lease).saturating_sub(now_ms)
        } else if is_long(lease) && self.are_long_deadlines_exact != Some(false) {
            // The lease gets at least this much, whether or not it is restarted.
            let remaining_ms = lease.expires_at_ms.saturating_sub(now_ms);
            remaining_ms.max(LONG_LEASE_GRACE_MS)
        } else {
            // The previous leader may have renewed the lease a moment ago.
            ttl_ms(lease)
        })
    }

    /// Marks the leases whose time is up, and returns up to `max_ids` of the marked ones. They are
    /// returned again until [`LeaseLedger::finish_expiry`] is called for them.
    pub(super) fn find_expired(
        &mut self,
        state: &State,
        now_ms: u64,
        max_ids: usize,
    ) -> ExpiryScan {
        if self.expiring.is_empty() {
            let scan = self.mark_expired(state, now_ms);
            if self.expiring.is_empty() {
                return scan;
            }
        }
        ExpiryScan::Expired(self.expiring.iter().copied().take(max_ids).collect())
    }

    /// Notes that an expiry of these leases has been applied, and so has any earlier attempt that
    /// reached the log.
    pub(super) fn finish_expiry(&mut self, ids: &[i64]) {
        for id in ids {
            self.expiring.remove(id);
        }
    }

    /// Adds the leases whose time is up to `expiring`. The result only describes the other leases,
    /// so it is `NoneExpired` even if some were added.
    fn mark_expired(&mut self, state: &State, now_ms: u64) -> ExpiryScan {
        // Forget the renewals of leases that no longer exist, once they are the majority.
        if self.renewed_at_ms.len() > 2 * state.leases().len() {
            self.renewed_at_ms
                .retain(|id, _| state.lease(*id).is_some());
        }

        let mut next_expiry_ms = u64::MAX;
        let mut scanned = 0;
        // The leases are sorted by their replicated deadlines, which renewals in memory can only
        // extend. So the scan ends at the first one in the future.
        for (replicated_deadline_ms, id) in state.lease_ends() {
            if replicated_deadline_ms > now_ms {
                next_expiry_ms = next_expiry_ms.min(replicated_deadline_ms);
                break;
            }

            scanned += 1;
            let deadline_ms = self.deadline_ms(id, state.lease(id).expect("it is listed"));
            if deadline_ms <= now_ms {
                self.expiring.insert(id);
            } else {
                next_expiry_ms = next_expiry_ms.min(deadline_ms);
            }
        }

        ExpiryScan::NoneExpired {
            next_expiry_ms,
            scanned,
        }
    }

    /// When a lease ends: a TTL after its last renewal in memory, or at its replicated deadline if
    /// that is later.
    fn deadline_ms(&self, id: i64, lease: LeaseTiming) -> u64 {
        let renewed = self.renewed_at_ms.get(&id);
        let deadline_ms = renewed.map_or(0, |at_ms| at_ms.saturating_add(ttl_ms(lease)));
        let grace_until_ms = if is_long(lease) {
            self.long_lease_grace_until_ms
        } else {
            0
        };
        deadline_ms.max(lease.expires_at_ms).max(grace_until_ms)
    }
}

fn ttl_ms(lease: LeaseTiming) -> u64 {
    lease.ttl_s.unsigned_abs() * 1000
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, convert::Infallible};

    use kv_core::{
        Command, Effects, KeyValue, LeaseExpire, LeaseGrant, LeaseRenew, LeaseRevoke, Response,
        Revision, Values,
    };
    use proptest::prelude::*;

    use super::*;

    struct NoKeys;

    impl Values for NoKeys {
        type Error = Infallible;

        fn get(&self, _: Revision) -> Result<KeyValue, Infallible> {
            unreachable!("these leases have no keys")
        }
    }

    fn apply(state: &mut State, command: &Command) -> Option<Response> {
        let Ok(outcome) = state.apply(&NoKeys, command, &mut Effects::default());
        outcome.result.ok()
    }

    const LEASE_ID: i64 = 7;

    fn grant(id: i64, ttl_s: i64, now_ms: u64) -> Command {
        Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms })
    }

    #[test]
    fn a_lease_does_not_inherit_the_time_of_one_with_the_same_id() {
        let mut state = State::new();
        let mut ledger = LeaseLedger::default();
        // A lease with a TTL of 600 s is granted at 0 ms, renewed at 1000 ms, and revoked.
        apply(&mut state, &grant(LEASE_ID, 600, 0));
        assert_eq!(ledger.renew(&state, LEASE_ID, 1000), Some(600));

        apply(
            &mut state,
            &Command::LeaseRevoke(LeaseRevoke { id: LEASE_ID }),
        );
        assert_eq!(ledger.renew(&state, LEASE_ID, 1500), Some(0));

        // Its ID is granted again at 2000 ms with a TTL of 2 s, which must end at 4000 ms.
        apply(&mut state, &grant(LEASE_ID, 2, 2000));
        let max_ids = 9;
        assert!(matches!(
            ledger.find_expired(&state, 3999, max_ids),
            ExpiryScan::NoneExpired {
                next_expiry_ms: 4000,
                ..
            }
        ));
        assert_eq!(
            ledger.find_expired(&state, 4000, max_ids),
            ExpiryScan::Expired(vec![LEASE_ID])
        );
    }

    #[test]
    fn a_new_term_forgets_renewals_and_reports_full_ttls_until_its_restart() {
        let mut state = State::new();
        let mut ledger = LeaseLedger::default();
        apply(&mut state, &grant(LEASE_ID, 10, 0));

        // The lease has a TTL of 10 s. Four seconds after a renewal, six remain.
        let first_term = ledger.enter_term(1).unwrap();
        first_term.has_restarted_leases = true;
        first_term.renew(&state, LEASE_ID, 50_000);
        assert_eq!(
            first_term.remaining_ms(&state, LEASE_ID, 54_000),
            Some(6000)
        );

        let later_term = ledger.enter_term(3).unwrap();
        assert_eq!(
            later_term.remaining_ms(&state, LEASE_ID, 54_000),
            Some(10_000)
        );
        assert!(later_term.renewed_at_ms.is_empty());
        assert!(ledger.enter_term(1).is_none());
    }

    #[derive(Debug, Clone)]
    enum Step {
        AdvanceClock(u64),
        Grant {
            id: i64,
            ttl_s: i64,
        },
        Revoke(i64),
        Renew(i64),
        /// The leader looks for leases to expire, even if the outcome of its last expiry is
        /// unknown.
        ScanForExpired,
        /// The leader appends the expiry of the chosen leases, and may miss the outcome.
        Propose {
            learns_outcome: bool,
        },
        ApplyNextEntry,
    }

    fn any_step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => (1..2000u64).prop_map(Step::AdvanceClock),
            2 => (1..3i64, 2..5i64).prop_map(|(id, ttl_s)| Step::Grant { id, ttl_s }),
            1 => (1..3i64).prop_map(Step::Revoke),
            3 => (1..3i64).prop_map(Step::Renew),
            3 => Just(Step::ScanForExpired),
            3 => any::<bool>().prop_map(|learns_outcome| Step::Propose { learns_outcome }),
            6 => Just(Step::ApplyNextEntry),
        ]
    }

    /// A leader within one term.
    struct LeaderModel {
        state: State,
        ledger: LeaseLedger,
        now_ms: u64,
        ids_to_expire: Option<Vec<i64>>,
        /// Commands that are not applied yet. The flag marks an expiry whose outcome the leader
        /// waits for before it scans again.
        log: VecDeque<(Command, bool)>,
        /// Until when clients can count on each lease.
        promised_until_ms: BTreeMap<i64, u64>,
    }

    impl LeaderModel {
        fn run_step(&mut self, step: Step) {
            let now_ms = self.now_ms;
            match step {
                Step::AdvanceClock(ms) => self.now_ms += ms,
                Step::Grant { id, ttl_s } => self.append(grant(id, ttl_s, now_ms)),
                Step::Revoke(id) => self.append(Command::LeaseRevoke(LeaseRevoke { id })),
                Step::Renew(id) => match self.ledger.renew(&self.state, id, now_ms) {
                    Some(ttl_s) => self.record_promise(id, ttl_s, now_ms),
                    None => {
                        let renew = LeaseRenew {
                            ids: vec![id],
                            now_ms,
                        };
                        self.append(Command::LeaseRenew(renew));
                    }
                },
                Step::ScanForExpired if self.log.iter().any(|(_, is_awaited)| *is_awaited) => {}
                Step::ScanForExpired => {
                    let max_ids = 1;
                    if let ExpiryScan::Expired(ids) =
                        self.ledger.find_expired(&self.state, now_ms, max_ids)
                    {
                        self.ids_to_expire = Some(ids);
                    }
                }
                Step::Propose { learns_outcome } => {
                    if let Some(ids) = self.ids_to_expire.take() {
                        let expire = Command::LeaseExpire(LeaseExpire { ids, now_ms });
                        self.log.push_back((expire, learns_outcome));
                    }
                }
                Step::ApplyNextEntry => self.apply_next(),
            }
        }

        /// Appends a command whose outcome the leader does not wait for.
        fn append(&mut self, command: Command) {
            let is_awaited = false;
            self.log.push_back((command, is_awaited));
        }

        fn record_promise(&mut self, id: i64, ttl_s: u64, from_ms: u64) {
            if ttl_s > 0 {
                let until_ms = self.promised_until_ms.entry(id).or_default();
                *until_ms = (from_ms + ttl_s * 1000).max(*until_ms);
            }
        }

        fn apply_next(&mut self) {
            let Some((command, is_awaited)) = self.log.pop_front() else {
                return;
            };

            match (apply(&mut self.state, &command), command) {
                (Some(Response::LeaseGrant { id, ttl_s }), Command::LeaseGrant(grant)) => {
                    self.promised_until_ms.remove(&id);
                    self.record_promise(id, ttl_s.unsigned_abs(), grant.now_ms);
                }
                (Some(Response::LeaseRenew { ttls_s }), Command::LeaseRenew(renew)) => {
                    self.record_promise(renew.ids[0], ttls_s[0].unsigned_abs(), renew.now_ms);
                }
                (Some(Response::LeaseExpire { expired }), Command::LeaseExpire(expire)) => {
                    for id in expired {
                        assert!(
                            self.promised_until_ms[&id] <= self.now_ms,
                            "lease {id} ends early"
                        );
                    }
                    if is_awaited {
                        self.ledger.finish_expiry(&expire.ids);
                    }
                }
                _ => {}
            }
        }
    }

    proptest! {
        #[test]
        fn leases_expire_eventually_and_never_early(steps in prop::collection::vec(any_step(), 1..200)) {
            let mut leader = LeaderModel {
                state: State::new(),
                ledger: LeaseLedger::default(),
                now_ms: 0,
                ids_to_expire: None,
                log: VecDeque::new(),
                promised_until_ms: BTreeMap::new(),
            };
            steps.into_iter().for_each(|step| leader.run_step(step));

            // Let both leases run out. Each round waits for the longest TTL and expires at most one
            // lease, and the extra rounds finish what the steps have left pending.
            for _ in 0..5 {
                while !leader.log.is_empty() {
                    leader.apply_next();
                }
                let propose = Step::Propose { learns_outcome: true };
                for step in [Step::AdvanceClock(4000), Step::ScanForExpired, propose] {
                    leader.run_step(step);
                }
            }

            prop_assert_eq!(leader.state.leases().len(), 0);
            prop_assert!(leader.ledger.expiring.is_empty() && leader.ledger.renewed_at_ms.is_empty());
        }
    }
}
