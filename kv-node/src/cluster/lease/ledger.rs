//! The leader's in-memory record of lease renewals and pending expiries. Has no I/O and no clock.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{LeaseTerm, State};

/// The renewals and the pending expiries of one term. They mean nothing in the next: other leaders
/// may have set the cluster clock back meanwhile.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    term: u64,
    /// Whether all leases were restarted since this node last gained its quorum.
    pub(super) is_restarted: bool,
    /// When each lease was last renewed. Not its deadline, which a shorter lease with the same ID
    /// would inherit.
    renewed_ms: BTreeMap<i64, u64>,
    /// Leases whose expiry is about to be proposed, or may be in the log.
    expiring: BTreeSet<i64>,
}

/// The result of a scan for expired leases.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// Expire these leases.
    Now(Vec<i64>),
    /// No existing lease ends before `next_ms`. `scanned` is the number of leases that were
    /// examined.
    Later { next_ms: u64, scanned: usize },
}

impl Ledger {
    /// The ledger of a term; `None` if a later one has begun.
    pub(super) fn of(&mut self, term: u64) -> Option<&mut Ledger> {
        if term > self.term {
            *self = Ledger {
                term,
                ..Ledger::default()
            };
        }
        (term == self.term).then_some(self)
    }

    /// Renews a lease and returns its TTL in seconds, or 0 if there is no such lease. `None` if the
    /// lease is expiring, so that only the log can decide.
    pub(super) fn renew(&mut self, state: &State, id: i64, now_ms: u64) -> Option<u64> {
        let Some(lease) = state.lease(id) else {
            return Some(0);
        };
        let is_expiring = self.expiring.contains(&id);
        planted!("lease-renewed-while-expiring" => let is_expiring = false);
        if is_expiring {
            return None;
        }
        let renewed_ms = self.renewed_ms.entry(id).or_default();
        *renewed_ms = now_ms.max(*renewed_ms);
        Some(lease.ttl_s.unsigned_abs())
    }

    /// The time that a lease has left, if it exists.
    pub(super) fn left_ms(&self, state: &State, id: i64, now_ms: u64) -> Option<u64> {
        let lease = state.lease(id)?;
        Some(if self.is_restarted {
            self.end_ms(id, lease).saturating_sub(now_ms)
        } else {
            // The previous leader may have renewed the lease a moment ago.
            ttl_ms(lease)
        })
    }

    /// Marks the leases whose time is up, and returns up to `max` of the marked ones. They are
    /// returned again until [`Ledger::settle`] is called for them.
    pub(super) fn due(&mut self, state: &State, now_ms: u64, max: usize) -> Due {
        if self.expiring.is_empty() {
            let later = self.mark(state, now_ms);
            if self.expiring.is_empty() {
                return later;
            }
        }
        Due::Now(self.expiring.iter().copied().take(max).collect())
    }

    /// Notes that an expiry of these leases has been applied, and so has any earlier attempt that
    /// reached the log.
    pub(super) fn settle(&mut self, ids: &[i64]) {
        for id in ids {
            self.expiring.remove(id);
        }
    }

    /// Marks the leases whose time is up, and returns when the next of the others ends.
    fn mark(&mut self, state: &State, now_ms: u64) -> Due {
        if self.renewed_ms.len() > 2 * state.leases().len() {
            self.renewed_ms.retain(|id, _| state.lease(*id).is_some());
        }
        let mut next_ms = u64::MAX;
        let mut scanned = 0;
        for (replicated_ms, id) in state.lease_ends() {
            if replicated_ms > now_ms {
                next_ms = next_ms.min(replicated_ms);
                break;
            }
            scanned += 1;
            let end_ms = self.end_ms(id, state.lease(id).expect("it is listed"));
            if end_ms <= now_ms {
                self.expiring.insert(id);
            } else {
                next_ms = next_ms.min(end_ms);
            }
        }
        Due::Later { next_ms, scanned }
    }

    fn end_ms(&self, id: i64, lease: LeaseTerm) -> u64 {
        let renewed = self.renewed_ms.get(&id);
        let end_ms = renewed.map_or(0, |at_ms| at_ms.saturating_add(ttl_ms(lease)));
        end_ms.max(lease.expires_at_ms)
    }
}

fn ttl_ms(lease: LeaseTerm) -> u64 {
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

    fn grant(id: i64, ttl_s: i64, now_ms: u64) -> Command {
        Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms })
    }

    #[test]
    fn a_lease_does_not_inherit_the_time_of_one_with_the_same_id() {
        let mut state = State::new();
        let mut ledger = Ledger::default();
        apply(&mut state, &grant(7, 600, 0));
        assert_eq!(ledger.renew(&state, 7, 1000), Some(600));
        apply(&mut state, &Command::LeaseRevoke(LeaseRevoke { id: 7 }));
        assert_eq!(ledger.renew(&state, 7, 1500), Some(0));
        apply(&mut state, &grant(7, 2, 2000));
        assert!(matches!(
            ledger.due(&state, 3999, 9),
            Due::Later { next_ms: 4000, .. }
        ));
        assert_eq!(ledger.due(&state, 4000, 9), Due::Now(vec![7]));
    }

    #[test]
    fn a_new_term_forgets_renewals_and_reports_full_ttls_until_its_restart() {
        let mut state = State::new();
        let mut ledger = Ledger::default();
        apply(&mut state, &grant(7, 10, 0));
        let first = ledger.of(1).unwrap();
        first.is_restarted = true;
        first.renew(&state, 7, 50_000);
        assert_eq!(first.left_ms(&state, 7, 54_000), Some(6000));
        let second = ledger.of(3).unwrap();
        assert_eq!(second.left_ms(&state, 7, 54_000), Some(10_000));
        assert!(second.renewed_ms.is_empty());
        assert!(ledger.of(1).is_none());
    }

    #[derive(Debug, Clone)]
    enum Step {
        Pass(u64),
        Grant(i64, i64),
        Revoke(i64),
        Renew(i64),
        /// The leader looks for leases to expire, whatever has become of its last attempt.
        Choose,
        /// The leader appends the expiry of the chosen leases, and may miss the outcome.
        Propose {
            learns_outcome: bool,
        },
        Apply,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => (1..2000u64).prop_map(Step::Pass),
            2 => (1..3i64, 2..5i64).prop_map(|(id, ttl_s)| Step::Grant(id, ttl_s)),
            1 => (1..3i64).prop_map(Step::Revoke),
            3 => (1..3i64).prop_map(Step::Renew),
            3 => Just(Step::Choose),
            3 => any::<bool>().prop_map(|learns_outcome| Step::Propose { learns_outcome }),
            6 => Just(Step::Apply),
        ]
    }

    /// A leader within one term.
    struct Leader {
        state: State,
        ledger: Ledger,
        now_ms: u64,
        chosen: Option<Vec<i64>>,
        /// Commands that are not applied yet, and whether expiry waits for them.
        log: VecDeque<(Command, bool)>,
        /// Until when clients can count on each lease.
        promised_ms: BTreeMap<i64, u64>,
    }

    impl Leader {
        fn take(&mut self, step: Step) {
            let now_ms = self.now_ms;
            match step {
                Step::Pass(ms) => self.now_ms += ms,
                Step::Grant(id, ttl_s) => self.log.push_back((grant(id, ttl_s, now_ms), false)),
                Step::Revoke(id) => self
                    .log
                    .push_back((Command::LeaseRevoke(LeaseRevoke { id }), false)),
                Step::Renew(id) => match self.ledger.renew(&self.state, id, now_ms) {
                    Some(ttl_s) => self.promise(id, ttl_s, now_ms),
                    None => {
                        let renew = LeaseRenew {
                            ids: vec![id],
                            now_ms,
                        };
                        self.log.push_back((Command::LeaseRenew(renew), false));
                    }
                },
                Step::Choose if self.log.iter().any(|(_, is_awaited)| *is_awaited) => {}
                Step::Choose => {
                    if let Due::Now(ids) = self.ledger.due(&self.state, now_ms, 1) {
                        self.chosen = Some(ids);
                    }
                }
                Step::Propose { learns_outcome } => {
                    let expire = |ids| {
                        (
                            Command::LeaseExpire(LeaseExpire { ids, now_ms }),
                            learns_outcome,
                        )
                    };
                    self.log.extend(self.chosen.take().map(expire));
                }
                Step::Apply => self.apply_next(),
            }
        }

        fn promise(&mut self, id: i64, ttl_s: u64, from_ms: u64) {
            if ttl_s > 0 {
                let until_ms = self.promised_ms.entry(id).or_default();
                *until_ms = (from_ms + ttl_s * 1000).max(*until_ms);
            }
        }

        fn apply_next(&mut self) {
            let Some((command, is_awaited)) = self.log.pop_front() else {
                return;
            };
            match (apply(&mut self.state, &command), command) {
                (Some(Response::LeaseGrant { id, ttl_s }), Command::LeaseGrant(grant)) => {
                    self.promised_ms.remove(&id);
                    self.promise(id, ttl_s.unsigned_abs(), grant.now_ms);
                }
                (Some(Response::LeaseRenew { ttls_s }), Command::LeaseRenew(renew)) => {
                    self.promise(renew.ids[0], ttls_s[0].unsigned_abs(), renew.now_ms);
                }
                (Some(Response::LeaseExpire { expired }), Command::LeaseExpire(expire)) => {
                    for id in expired {
                        assert!(
                            self.promised_ms[&id] <= self.now_ms,
                            "lease {id} ends early"
                        );
                    }
                    if is_awaited {
                        self.ledger.settle(&expire.ids);
                    }
                }
                _ => {}
            }
        }
    }

    proptest! {
        #[test]
        fn leases_end_but_never_early(steps in prop::collection::vec(step(), 1..200)) {
            let mut leader = Leader {
                state: State::new(),
                ledger: Ledger::default(),
                now_ms: 0,
                chosen: None,
                log: VecDeque::new(),
                promised_ms: BTreeMap::new(),
            };
            steps.into_iter().for_each(|step| leader.take(step));
            for _ in 0..5 {
                while !leader.log.is_empty() {
                    leader.apply_next();
                }
                let propose = Step::Propose { learns_outcome: true };
                for step in [Step::Pass(4000), Step::Choose, propose] {
                    leader.take(step);
                }
            }
            prop_assert_eq!(leader.state.leases().len(), 0);
            prop_assert!(leader.ledger.expiring.is_empty() && leader.ledger.renewed_ms.is_empty());
        }
    }
}
