//! Generates the requests of clients.
//!
//! Keys under `r/` are read and written individually. Those under `s/` are elements of sets, those
//! under `t/` are written by transactions, and those under `l/` are attached to leases.

use quorate_checkers::history::*;

use super::{Client, Simulation};

const TXN_KEY_COUNT: u64 = 3;
const LEASED_KEY_COUNT: u64 = 3;
const LOCK_COUNT: u64 = 3;
/// Lease IDs are above this arbitrary number.
const LEASE_ID_BASE: i64 = 0x1000;

impl Simulation {
    pub(super) fn next_request(&mut self, client: &Client) -> Request {
        if self.plan.uses_advanced_requests && self.random.chance_per_mille(350) {
            return self.lease_or_lock_request(client);
        }

        let key = self.random_key();
        // Each range is the share of a kind of request, in percent.
        match self.random.below(100) {
            0..30 => Request::Read {
                keys: Keys::Key(key),
                serializable: false,
                revision: None,
            },
            30..50 => Request::Put {
                key,
                value: self.next_value(),
                lease: None,
            },
            50..68 => Request::CompareAndSet {
                expected: self.expected_value(&key),
                value: self.next_value(),
                key,
            },
            68..74 => Request::Delete {
                keys: Keys::Key(key),
            },
            74..84 => Request::Txn(self.random_txn()),
            84..92 => Request::SetAdd {
                set: format!("s/{}/", self.random.below(self.plan.sets)),
                element: self.next_value(),
            },
            92..94 => Request::SetRead {
                set: format!("s/{}/", self.random.below(self.plan.sets)),
                serializable: self.plan.uses_advanced_requests && self.random.chance_per_mille(500),
            },
            _ if self.plan.uses_advanced_requests => self.stale_or_historical_read(),
            _ => Request::Read {
                keys: Keys::Prefix("t/".into()),
                serializable: false,
                revision: None,
            },
        }
    }

    /// A serializable read, or a read at a random past revision.
    fn stale_or_historical_read(&mut self) -> Request {
        let is_historical = self.random.chance_per_mille(300);
        Request::Read {
            keys: Keys::Prefix(
                if self.random.chance_per_mille(500) {
                    "r/"
                } else {
                    "t/"
                }
                .into(),
            ),
            serializable: !is_historical,
            revision: is_historical.then(|| 1 + self.random.below(self.store.revision)),
        }
    }

    fn random_key(&mut self) -> String {
        format!("r/{}", self.random.below(self.plan.keys))
    }

    fn next_value(&mut self) -> String {
        self.value_counter += 1;
        format!("v{}", self.value_counter)
    }

    /// The value that a comparison expects, usually the key's current one.
    fn expected_value(&mut self, key: &str) -> Option<String> {
        let current = self.store.current.get(key).map(|kv| kv.value.clone());
        if self.random.chance_per_mille(800) {
            current
        } else {
            // The first value of the run, with which the comparison almost always fails.
            Some("v1".into())
        }
    }

    /// A transaction on two keys that only transactions use.
    fn random_txn(&mut self) -> Txn {
        let key = |index| format!("t/{index}");
        let first = self.random.below(TXN_KEY_COUNT);
        let second = self.random.below(TXN_KEY_COUNT);

        let current = self.store.current.get(&key(first));
        // Compare the value, the modification revision or the version, chosen at random.
        let condition = match (self.random.below(3), current) {
            (0, Some(kv)) => RecordedCondition::Value(kv.value.clone()),
            (1, Some(kv)) => RecordedCondition::ModRevision(kv.mod_revision),
            (_, kv) => {
                // Sometimes expect a wrong version, so that the comparison fails.
                let version = kv.map_or(0, |kv| kv.version);
                if self.random.chance_per_mille(200) {
                    RecordedCondition::Version(version + 1)
                } else {
                    RecordedCondition::Version(version)
                }
            }
        };

        let mut put = |index| Op::Put {
            key: key(index),
            value: self.next_value(),
            lease: None,
        };
        // A transaction must not put the same key twice.
        let then = if first == second {
            vec![Op::Read(Keys::Prefix("t/".into())), put(first)]
        } else {
            vec![put(first), put(second)]
        };
        let otherwise = if self.random.chance_per_mille(300) {
            vec![Op::Delete(Keys::Prefix("t/".into()))]
        } else {
            vec![Op::Read(Keys::Key(key(second)))]
        };

        Txn {
            compares: vec![Compare {
                key: key(first),
                is: condition,
            }],
            then,
            otherwise,
        }
    }

    /// A request of a client that uses leases and locks.
    fn lease_or_lock_request(&mut self, client: &Client) -> Request {
        let Some(lease) = client.lease else {
            self.value_counter += 1;
            return Request::LeaseGrant {
                lease: LEASE_ID_BASE + self.value_counter as i64,
                ttl_s: 1,
            };
        };

        // Each range is the share of a kind of request, in tenths.
        match (&client.held_lock, self.random.below(10)) {
            (_, 0..4) => Request::LeaseKeepAlive { lease },
            (_, 4) => Request::Put {
                key: format!("l/{}", self.random.below(LEASED_KEY_COUNT)),
                value: self.next_value(),
                lease: Some(lease),
            },
            (Some(_), 5) => Request::LeaseRevoke { lease },
            // A write that succeeds only while the client still holds the lock.
            (Some(lock), 6..8) => Request::Txn(Txn {
                compares: vec![Compare {
                    key: lock.key.clone(),
                    is: RecordedCondition::CreateRevision(lock.fencing_token),
                }],
                then: vec![Op::Put {
                    key: "guarded".into(),
                    value: self.next_value(),
                    lease: None,
                }],
                otherwise: Vec::new(),
            }),
            (Some(lock), _) => Request::LockRelease {
                name: lock.name.clone(),
                key: lock.key.clone(),
            },
            (None, _) => Request::LockAcquire {
                name: format!("lock{}", self.random.below(LOCK_COUNT)),
                lease: Some(lease),
            },
        }
    }
}
