//! The counts of leases, the detection of replaced ones, and their revocation in bulk.
//!
//! An *implicit* lease is granted for a single put with a TTL, and ends with the next write of the
//! key. In a log of release 0.1.5, the next such put leaves it without keys instead, as *replaced*.
//! It is *derived* if the put itself has created it.

use std::net::Ipv4Addr;

use kv_core::{
    Caller, Command, DeleteRange, Effects, Error, GRANTORS_MAX, Grantor, LeaseExpire, LeaseGrant,
    LogCommand, Op, Put, State, Txn, derived_ttl_s, implicit_lease_id, raise_requested_ttls,
    ttl_request,
};

use crate::memory_store::MemoryStore;

const NO_ADDRESS: &str = "";
const CLIENT_ADDRESS: &str = "10.0.0.1";
const CLOCK_MS: u64 = 5000;

#[derive(Default)]
struct Fixture {
    state: State,
    store: MemoryStore,
}

impl Fixture {
    fn apply(&mut self, entry: &LogCommand<'_>) {
        self.try_apply(entry).expect("it is valid");
    }

    fn try_apply(&mut self, entry: &LogCommand<'_>) -> Result<(), Error> {
        let command = entry.command().expect("the entry has a command");
        let mut effects = Effects::default();
        let outcome = entry.apply_resolved(
            &mut self.state,
            &self.store,
            command,
            &mut effects,
            &mut Vec::new(),
        );

        self.store.save_effects(effects);
        outcome.expect("no read fails").result.map(drop)
    }

    fn grant(&mut self, id: i64, address: &str) {
        let grant = Command::LeaseGrant(LeaseGrant {
            id,
            ttl_s: 60,
            now_ms: 0,
        });
        let unix_ms = 0;
        let grant_with_origin = grant.sent(Caller::Anonymous, unix_ms, address.into());
        self.apply(&LogCommand::Plain(grant_with_origin));
    }

    fn put(&mut self, key: &'static str, lease: i64) {
        self.apply(&LogCommand::Plain(Command::Put(Put {
            key: key.into(),
            lease,
            ..Put::default()
        })));
    }

    /// Tries to revoke all leases, and returns those that remain. A lease is not revoked if it has
    /// a key that was written after the revision `key_revision_max`, or with `None`, any key.
    fn revoke_all(&mut self, key_revision_max: Option<i64>) -> Vec<i64> {
        let ids = self.state.leases().collect();
        let command = Command::LeaseExpire(LeaseExpire { ids, now_ms: 0 });
        self.apply(&LogCommand::RevokeLeases {
            command,
            key_revision_max,
        });
        self.state.leases().collect()
    }
}

#[test]
fn only_an_empty_implicit_lease_counts_as_replaced() {
    let mut fixture = Fixture::default();
    let explicit = 7;
    let [shared, replaced, current, never_used] =
        [1, 2, 3, 4].map(|nonce| implicit_lease_id(b"k", nonce));
    for id in [explicit, shared, replaced, current, never_used] {
        fixture.grant(id, NO_ADDRESS);
    }

    // The key "k" moves through four leases. `explicit` is not implicit, and `shared` keeps another
    // key, so only `replaced` counts.
    fixture.put("other", shared);
    for id in [explicit, shared, replaced, current] {
        fixture.put("k", id);
    }
    assert!(fixture.state.lease_grants().replaced().eq([replaced]));
    assert_eq!(fixture.state.lease_usage().without_keys, 3);

    // A lease that receives a key again no longer counts as replaced.
    fixture.put("late", replaced);
    assert_eq!(fixture.state.lease_grants().replaced().count(), 0);
    assert_eq!(fixture.state.lease_grants().total().replaced, 0);
}

#[test]
fn a_write_ends_the_implicit_lease_only_if_its_entry_says_so() {
    let explicit = 7;
    let [old, new] = [1, 2].map(|nonce| implicit_lease_id(b"k", nonce));
    let put = |lease| Put {
        key: "k".into(),
        lease,
        ..Put::default()
    };
    let delete = DeleteRange {
        key: "k".into(),
        ..DeleteRange::default()
    };
    let in_txn = Txn {
        success: vec![Op::DeleteRange(delete.clone())],
        ..Txn::default()
    };

    // The lease of the key, a write, and whether that ends the lease.
    for (lease, write, ends_lease) in [
        (old, Command::Put(put(new)), true),
        (old, Command::Put(put(explicit)), true),
        (old, Command::Put(put(0)), true),
        (old, Command::DeleteRange(delete.clone()), true),
        (old, Command::Txn(in_txn), true),
        (old, Command::Put(put(old)), false),
        (explicit, Command::DeleteRange(delete), false),
    ] {
        let command = write.sent(Caller::Anonymous, 0, "10.0.0.1".into());
        let released = LogCommand::Plain(command.clone());
        let ending = LogCommand::EndingLeases {
            command,
            origin: None,
            has_quotas: false,
        };

        for (entry, ends_lease) in [(released, false), (ending, ends_lease)] {
            let mut fixture = Fixture::default();
            for id in [explicit, old, new] {
                fixture.grant(id, NO_ADDRESS);
            }
            fixture.put("k", lease);

            fixture.apply(&entry);
            let mut expected = vec![explicit, old, new];
            expected.retain(|id| *id != lease || !ends_lease);
            assert!(fixture.state.leases().eq(expected), "{entry:?}");
        }
    }
}

fn put_with_ttl(key: &str, ttl_s: i64) -> Put {
    Put {
        key: key.to_owned().into(),
        lease: ttl_request(ttl_s).expect("the TTL is valid"),
        ..Put::default()
    }
}

fn txn_of(puts: impl IntoIterator<Item = Put>) -> Command {
    Command::Txn(Txn {
        success: puts.into_iter().map(Op::Put).collect(),
        ..Txn::default()
    })
}

fn delete_all() -> Command {
    Command::DeleteRange(DeleteRange {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    })
}

fn deriving(write: Command) -> LogCommand<'static> {
    LogCommand::DerivingLeases {
        command: write.sent(Caller::Anonymous, 0, CLIENT_ADDRESS.into()),
        origin: None,
        has_quotas: false,
        clock_ms: Some(CLOCK_MS),
    }
}

fn ending_pregranted(write: Command) -> LogCommand<'static> {
    LogCommand::EndingLeases {
        command: write.sent(Caller::Anonymous, 0, CLIENT_ADDRESS.into()),
        origin: None,
        has_quotas: false,
    }
}

#[test]
fn each_put_with_a_ttl_replaces_the_lease_of_its_key() {
    let mut fixture = Fixture::default();
    let mut earlier_leases = Vec::new();
    for _ in 0..3 {
        fixture.apply(&deriving(Command::Put(put_with_ttl("k", 60))));

        let lease = fixture.state.lease_of_key(b"k");
        assert_eq!(derived_ttl_s(lease, b"k"), Some(60));
        assert!(fixture.state.lease_ends().eq([(CLOCK_MS + 60_000, lease)]));
        assert!(!earlier_leases.contains(&lease));
        earlier_leases.push(lease);
    }

    let client = Grantor::Address(CLIENT_ADDRESS.parse().unwrap());
    assert_eq!(fixture.state.lease_grants().counts_for(&client).count, 1);
}

#[test]
fn a_write_that_is_rejected_or_takes_another_branch_creates_no_lease() {
    let mut fixture = Fixture::default();
    let without_lease = Put {
        key: "k2".into(),
        lease: 7,
        ..Put::default()
    };
    let rejected = txn_of([put_with_ttl("k1", 60), without_lease]);
    let other_branch = Command::Txn(Txn {
        failure: vec![Op::Put(put_with_ttl("k1", 60))],
        ..Txn::default()
    });

    let result = fixture.try_apply(&deriving(rejected));
    assert_eq!(result, Err(Error::LeaseNotFound));
    fixture.apply(&deriving(other_branch));
    assert_eq!((fixture.state.keys(), fixture.state.leases().len()), (0, 0));
}

#[test]
fn a_deletion_ends_any_number_of_leases_with_any_ttls() {
    let mut fixture = Fixture::default();
    let ttls_s = (0..300).map(|number| [60, 86_400, 100_000_000 + number][number as usize % 3]);
    let puts = ttls_s
        .enumerate()
        .map(|(number, ttl_s)| put_with_ttl(&format!("k{number}"), ttl_s));
    fixture.apply(&deriving(txn_of(puts)));
    assert_eq!(fixture.state.leases().len(), 300);

    fixture.apply(&deriving(delete_all()));
    assert_eq!(fixture.state.leases().len(), 0);
}

#[test]
fn a_derived_lease_never_takes_an_id_that_is_in_use() {
    let put = deriving(Command::Put(put_with_ttl("k", 60)));
    let mut undisturbed = Fixture::default();
    undisturbed.apply(&put);
    let taken = undisturbed.state.lease_of_key(b"k");

    let mut fixture = Fixture::default();
    fixture.grant(taken, NO_ADDRESS);
    fixture.apply(&put);
    assert_ne!(fixture.state.lease_of_key(b"k"), taken);
}

#[test]
fn entries_of_earlier_releases_neither_derive_leases_nor_end_derived_ones() {
    let put = Command::Put(put_with_ttl("k", 60));
    for entry in [LogCommand::Plain, ending_pregranted] {
        let mut fixture = Fixture::default();
        let result = fixture.try_apply(&entry(put.clone()));
        assert_eq!(result, Err(Error::LeaseNotFound));

        fixture.apply(&deriving(put.clone()));
        fixture.apply(&entry(delete_all()));
        assert_eq!(fixture.state.leases().len(), 1);
    }
}

#[test]
fn only_requested_ttls_below_the_minimum_are_raised() {
    let with_ttls = |short_ttl_s| {
        let puts = [put_with_ttl("k1", short_ttl_s), put_with_ttl("k2", 60)];
        txn_of(puts.into_iter().chain([Put::default()]))
    };

    let mut command = with_ttls(1);
    raise_requested_ttls(&mut command, 8);
    assert_eq!(command, with_ttls(8));
}

#[test]
fn bulk_revocation_spares_keys_written_after_the_preview() {
    let mut fixture = Fixture::default();
    for id in 1..=3 {
        fixture.grant(id, NO_ADDRESS);
    }
    fixture.put("a", 2);
    fixture.put("b", 3);
    // The revision at which an operator has seen the list of leases to revoke.
    let previewed = fixture.state.revision();
    fixture.put("c", 3);

    assert_eq!(fixture.revoke_all(None), [2, 3]);
    assert_eq!(fixture.revoke_all(Some(previewed)), [3]);
    assert_eq!(fixture.state.keys(), 2);
}

#[test]
fn grantors_are_bounded_and_forgotten_with_their_leases() {
    let mut fixture = Fixture::default();
    for number in 1..=GRANTORS_MAX as u32 + 5 {
        fixture.grant(
            number.into(),
            // The client's address, followed by that of a proxy.
            &format!("{} 10.0.0.1", Ipv4Addr::from(number)),
        );
    }

    let grants = fixture.state.lease_grants();
    // The five grantors above the limit share the additional entry `Unknown`.
    assert_eq!(grants.by_grantor().count(), GRANTORS_MAX + 1);
    assert_eq!(grants.counts_for(&Grantor::Unknown).count, 5);
    // Leases without keys do not count towards the store's quota.
    assert_eq!(fixture.state.quota_memory_bytes(), 0);

    assert!(fixture.revoke_all(None).is_empty());
    assert_eq!(fixture.state.lease_grants().by_grantor().count(), 0);
}
