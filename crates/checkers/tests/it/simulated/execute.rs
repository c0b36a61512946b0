//! Executes requests on the simulated store.
//!
//! The store can have one deliberate `Bug`, which the checkers must detect. A set consists of the
//! keys under one prefix, one key for each element.

use quorate_checkers::history::*;

use super::random::Random;
use super::store::{Bug, Lease, NS_PER_S, Store};

const NO_LEASE: Option<i64> = None;
/// How often a bug occurs, out of 1000 opportunities.
const BUG_RATE_PER_MILLE: u64 = 30;
/// The rate for bugs that have few opportunities in a run.
const HIGH_BUG_RATE_PER_MILLE: u64 = 500;
/// How far a node that answers a serializable read can lag behind.
const LAG_REVISIONS: u64 = 20;
/// No bug occurs up to this revision.
const LAST_BUG_FREE_REVISION: u64 = 20;
/// How far apart the two states are that `Bug::MixedRead` combines in one response.
const MIXED_READ_LAG_REVISIONS: u64 = 15;

impl Store {
    /// Whether the bug occurs now.
    fn should_inject(&mut self, bug: Bug, random: &mut Random) -> bool {
        let per_mille = if bug == Bug::MixedRead || bug == Bug::TwoLockOwners {
            HIGH_BUG_RATE_PER_MILLE
        } else {
            BUG_RATE_PER_MILLE
        };

        let is_injected = self.bug == bug
            && self.revision > LAST_BUG_FREE_REVISION
            && random.chance_per_mille(per_mille);
        if is_injected {
            self.bug_occurrences += 1;
        }
        is_injected
    }

    /// Returns `None` if the request has to wait or its lease does not exist.
    pub(crate) fn execute(&mut self, request: &Request, random: &mut Random) -> Option<Answer> {
        let reply = match request {
            Request::Read { .. } | Request::SetRead { .. } => {
                return Some(self.execute_read(request, random));
            }
            // The lease does not exist, so the put fails.
            Request::Put {
                lease: Some(lease), ..
            } if !self.leases.contains_key(lease) => return None,
            Request::Put { key, value, lease } => {
                self.write(vec![put(key, value, *lease)], random);
                Reply::Put
            }
            Request::SetAdd { set, element } => {
                if self.should_inject(Bug::LostSetElement, random) {
                    // The addition is acknowledged with a new revision, but nothing is stored.
                    self.revision += 1;
                } else {
                    self.write(
                        vec![put(&format!("{set}{element}"), element, NO_LEASE)],
                        random,
                    );
                }
                Reply::SetAdd
            }
            Request::Delete { keys } => {
                match self.write(vec![Op::Delete(keys.clone())], random).results[..] {
                    [OpReply::Delete(deleted)] => Reply::Delete { deleted },
                    _ => unreachable!(),
                }
            }
            Request::CompareAndSet {
                key,
                expected,
                value,
            } => {
                let key_is_absent = RecordedCondition::Version(0);
                let condition = expected
                    .clone()
                    .map_or(key_is_absent, RecordedCondition::Value);
                let mut txn = Txn {
                    compares: vec![Compare {
                        key: key.clone(),
                        is: condition,
                    }],
                    then: vec![put(key, value, NO_LEASE)],
                    otherwise: Vec::new(),
                };
                if !self.evaluate_compare(&txn.compares[0])
                    && self.should_inject(Bug::SkippedCompare, random)
                {
                    txn.compares.clear();
                }
                Reply::CompareAndSet {
                    succeeded: self.apply_txn(&txn).succeeded,
                }
            }
            Request::Txn(txn) => self.execute_txn(txn, random),
            Request::LockAcquire {
                name,
                lease: Some(lease),
            } => return self.lock(name, *lease, random),
            Request::LockRelease { key, .. } => {
                self.write(vec![Op::Delete(Keys::Key(key.clone()))], random);
                Reply::LockReleased
            }
            Request::LeaseGrant { lease, ttl_s } => {
                let expires_at_ns = self.now_ns + ttl_s * NS_PER_S;
                self.leases.insert(
                    *lease,
                    Lease {
                        ttl_s: *ttl_s,
                        expires_at_ns,
                    },
                );
                Reply::Lease { ttl_s: *ttl_s }
            }
            Request::LeaseKeepAlive { lease } => {
                let at_ns = self.now_ns;
                let ttl_s = self.leases.get_mut(lease).map_or(0, |lease| {
                    lease.expires_at_ns = at_ns + lease.ttl_s * NS_PER_S;
                    lease.ttl_s
                });
                Reply::Lease { ttl_s }
            }
            Request::LeaseRevoke { lease } => {
                self.revoke_lease(*lease);
                Reply::LeaseRevoked
            }
            _ => unreachable!("clients do not send this request"),
        };

        // A lost write is acknowledged with the revision that it had before it was undone.
        Some(Answer {
            revision: self.lost_write_revision.take().unwrap_or(self.revision),
            reply,
        })
    }

    /// Applies operations as one transaction, which a bug may apply twice or lose.
    fn write(&mut self, ops: Vec<Op>, random: &mut Random) -> TxnReply {
        let txn = Txn {
            then: ops,
            ..Txn::default()
        };
        let previous_revision = self.revision;
        let mut reply = self.apply_txn(&txn);

        if self.revision > previous_revision {
            if self.should_inject(Bug::DoubleApply, random) {
                reply = self.apply_txn(&txn);
            } else if self.should_inject(Bug::LostWrite, random) {
                self.lost_write_revision = Some(self.revision);
                self.undo_last_revision();
            }
        }
        reply
    }

    fn execute_txn(&mut self, txn: &Txn, random: &mut Random) -> Reply {
        let put_count = txn
            .then
            .iter()
            .filter(|op| matches!(op, Op::Put { .. }))
            .count();
        // A torn transaction executes only the first of its two puts, but reports both.
        if put_count == 2 && self.should_inject(Bug::TornTxn, random) {
            let first_put_only = Txn {
                then: txn.then[..1].to_vec(),
                ..txn.clone()
            };
            let mut reply = self.apply_txn(&first_put_only);
            if reply.succeeded {
                reply.results = vec![OpReply::Put; 2];
            }
            return Reply::Txn(reply);
        }

        Reply::Txn(self.apply_txn(txn))
    }

    fn execute_read(&mut self, request: &Request, random: &mut Random) -> Answer {
        let keys = match request {
            Request::Read { keys, .. } => keys.clone(),
            Request::SetRead { set, .. } => Keys::Prefix(set.clone()),
            _ => unreachable!(),
        };

        let mut revision = self.revision;
        if request.is_serializable() {
            revision = revision.saturating_sub(random.below(LAG_REVISIONS)).max(1);
        } else if self.should_inject(Bug::StaleRead, random) {
            revision = revision.saturating_sub(LAG_REVISIONS).max(1);
        }

        // A read that names a revision returns the state at that one.
        let read_revision = request.as_of().unwrap_or(revision);
        let mut kvs = if read_revision == self.revision {
            Store::read(&self.current, &keys)
        } else {
            Store::read(&self.state_at(read_revision), &keys)
        };

        // `Bug::MixedRead` takes the first key from an older state, if that key has changed since.
        if request.is_serializable() && kvs.len() > 1 {
            let older_kvs = Store::read(
                &self.state_at(revision.saturating_sub(MIXED_READ_LAG_REVISIONS).max(1)),
                &keys,
            );
            let has_first_key_changed = older_kvs
                .iter()
                .any(|older| older.key == kvs[0].key && *older != kvs[0]);
            if has_first_key_changed && self.should_inject(Bug::MixedRead, random) {
                kvs[0] = older_kvs[0].clone();
            }
        }

        let reply = match request {
            Request::SetRead { set, .. } => Reply::SetRead(
                kvs.into_iter()
                    .map(|kv| kv.key[set.len()..].to_owned())
                    .collect(),
            ),
            _ => Reply::Read(kvs),
        };
        Answer { revision, reply }
    }

    /// Joins the queue of a lock, unless the lease already has a key in it. Returns `None` if an
    /// older key still holds the lock, or if the lease does not exist.
    fn lock(&mut self, name: &str, lease: i64, random: &mut Random) -> Option<Answer> {
        let key = format!("{name}/{lease:x}");
        if !self.leases.contains_key(&lease) {
            return None;
        }

        if !self.current.contains_key(&key) {
            self.apply_txn(&Txn {
                then: vec![put(&key, "", Some(lease))],
                ..Txn::default()
            });
        }

        let create_revision = self.current[&key].create_revision;
        let contenders = Store::read(&self.current, &Keys::Prefix(format!("{name}/")));
        let is_first = contenders
            .iter()
            .all(|other| other.create_revision >= create_revision);
        if !is_first && !self.should_inject(Bug::TwoLockOwners, random) {
            return None;
        }
        Some(Answer {
            revision: self.revision,
            reply: Reply::Lock {
                key,
                fencing: create_revision,
            },
        })
    }
}

fn put(key: &str, value: &str, lease: Option<i64>) -> Op {
    Op::Put {
        key: key.into(),
        value: value.into(),
        lease,
    }
}
