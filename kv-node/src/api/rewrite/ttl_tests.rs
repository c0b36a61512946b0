//! Undo, revert and import of keys that were written with a TTL, on an in-memory store.

use bytes::Bytes;
use kv_core::{
    Caller, Command, Compact, DeleteRange, KeySelector, LeaseExpire, LeaseGrant, LeaseRevoke,
    LogCommand, Put, Range, Response, implicit_lease_id, ttl_request,
};
use kv_store::Store;

use super::{
    ConflictPolicy, Options, Rewrite,
    error::RewriteError,
    plan::{RewritePlan, plan},
    request::ImportEntry,
};

const MINUTE: i64 = 60;
const DAY: i64 = 86_400;
const NO_LEASE: i64 = 0;

/// The oldest release among the members, or that of the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Release {
    /// Writes end no leases.
    V0_1_5,
    /// Leases are granted before their puts.
    V0_1_6,
    Current,
}

/// A store with a clock, and the calls of its clients.
struct Fixture {
    store: Store,
    now_ms: u64,
    nonce: i32,
    cluster: Release,
    clients: Release,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            store: Store::in_memory(kv_store::Options::default()).unwrap(),
            now_ms: 1_000_000,
            nonce: 0,
            cluster: Release::Current,
            clients: Release::Current,
        }
    }

    /// One fixture for each way in which writes create and end implicit leases.
    fn all() -> [Fixture; 3] {
        let releases = [
            (Release::Current, Release::Current),
            (Release::Current, Release::V0_1_6),
            (Release::V0_1_6, Release::V0_1_6),
        ];
        releases.map(|(cluster, clients)| Fixture {
            cluster,
            clients,
            ..Fixture::new()
        })
    }

    fn wait(&mut self, seconds: i64) {
        self.now_ms += seconds.unsigned_abs() * 1000;
    }

    fn apply(&self, command: Command) -> Response {
        let is_write = matches!(
            command,
            Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_)
        );
        let command = command.sent(Caller::Anonymous, self.now_ms, "10.0.0.1".into());
        let entry = match self.cluster {
            Release::Current if is_write => LogCommand::DerivingLeases {
                command,
                origin: None,
                has_quotas: false,
                clock_ms: Some(self.now_ms),
            },
            Release::V0_1_6 if is_write => LogCommand::EndingLeases {
                command,
                origin: None,
                has_quotas: false,
            },
            _ => LogCommand::Plain(command),
        };

        let index = self.store.applied().map_or(1, |point| point.index + 1);
        let applied = self
            .store
            .apply_entries(&[(index, Some(entry))], Bytes::new());
        applied.unwrap().outcomes.remove(0).result.unwrap()
    }

    fn grant(&self, id: i64, ttl_s: i64) {
        let now_ms = self.now_ms;
        self.apply(Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms }));
    }

    fn put(&self, key: &str, value: &str, lease: i64) {
        self.apply(Command::Put(Put {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            lease,
            ..Put::default()
        }));
    }

    /// Returns the lease.
    fn put_with_ttl(&mut self, key: &str, value: &str, ttl_s: i64) -> i64 {
        if (self.cluster, self.clients) == (Release::Current, Release::Current) {
            self.put(key, value, ttl_request(ttl_s).unwrap());
        } else {
            self.nonce += 1;
            let lease = implicit_lease_id(key.as_bytes(), self.nonce);
            self.grant(lease, ttl_s);
            self.put(key, value, lease);
        }
        self.lease_of(key)
    }

    fn lease_of(&self, key: &str) -> i64 {
        self.store
            .with_state(|state| state.lease_of_key(key.as_bytes()))
    }

    fn compact(&self) {
        let revision = self.revision();
        self.apply(Command::Compact(Compact { revision }));
    }

    /// Reverts the key `k` to a backup in which it has the value `good` and this lease.
    fn revert_from_backup(&self, lease: i64) {
        let import = Rewrite::Import {
            entries: vec![ImportEntry {
                key: "k".into(),
                value: "good".into(),
                lease: Some(lease),
            }],
            prune_scope: None,
            is_restore: true,
        };
        self.execute(self.plan(&import).unwrap());
    }

    fn delete_all(&self) {
        self.apply(Command::DeleteRange(DeleteRange {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        }));
    }

    fn expire(&self, lease: i64) {
        let (ids, now_ms) = (vec![lease], self.now_ms);
        let response = self.apply(Command::LeaseExpire(LeaseExpire { ids, now_ms }));
        let expired = vec![lease];
        assert_eq!(response, Response::LeaseExpire { expired });
    }

    fn revoke(&self, id: i64) {
        self.apply(Command::LeaseRevoke(LeaseRevoke { id }));
    }

    fn plan(&self, rewrite: &Rewrite) -> Result<RewritePlan, RewriteError> {
        let (caller, options) = (Caller::Anonymous, Options::default());
        let derives_leases = self.cluster == Release::Current;
        let (store, now_ms) = (&self.store, self.now_ms);
        plan(
            store,
            &caller,
            rewrite,
            &options,
            None,
            now_ms,
            derives_leases,
        )
    }

    fn execute(&self, plan: RewritePlan) {
        for lease in plan.grants {
            self.grant(lease.id, lease.ttl_s);
        }
        let response = self.apply(plan.txn);
        assert!(matches!(response, Response::Txn { succeeded, .. } if succeeded));
    }

    fn undo(&self, revision: i64) {
        self.execute(self.plan(&undo_of(revision)).unwrap());
    }

    fn revert(&self, to: i64) {
        self.execute(self.plan(&revert_to(to)).unwrap());
    }

    fn revision(&self) -> i64 {
        self.store.revision()
    }

    /// The keys as `key=value/ttl`, with a TTL of 0 for no lease.
    fn keys(&self) -> String {
        let all = Range {
            key: "k".into(),
            range_end: "l".into(),
            ..Range::default()
        };
        let kvs = self.store.range(&all).unwrap().result.kvs;
        let keys = kvs.iter().map(|kv| {
            let term = self.store.with_state(|state| state.lease(kv.lease));
            let [key, value] = [&kv.key, &kv.value].map(|text| String::from_utf8_lossy(text));
            format!("{key}={value}/{}", term.map_or(0, |term| term.ttl_s))
        });
        keys.collect::<Vec<_>>().join(" ")
    }

    fn leases(&self) -> Vec<i64> {
        self.store.with_state(|state| state.leases().collect())
    }
}

fn undo_of(revision: i64) -> Rewrite {
    let on_conflict = ConflictPolicy::Reject;
    Rewrite::Undo {
        revision,
        on_conflict,
    }
}

fn revert_to(to: i64) -> Rewrite {
    let keys = KeySelector {
        is_prefix: true,
        text: "k".into(),
        is_glob: false,
    };
    Rewrite::Revert { keys, to }
}

#[test]
fn undo_restores_value_and_ttl_after_any_write() {
    let mistakes: [fn(&mut Fixture); 4] = [
        |fixture| _ = fixture.put_with_ttl("k", "bad", DAY),
        |fixture| _ = fixture.put_with_ttl("k", "bad", MINUTE),
        |fixture| fixture.put("k", "bad", NO_LEASE),
        |fixture| fixture.delete_all(),
    ];

    let cases = mistakes.map(|mistake| Fixture::all().map(|fixture| (mistake, fixture)));
    for (mistake, mut fixture) in cases.into_iter().flatten() {
        let lease = fixture.put_with_ttl("k", "good", DAY);
        mistake(&mut fixture);
        assert!(!fixture.leases().contains(&lease));
        let after_mistake = fixture.keys();

        fixture.undo(fixture.revision());
        assert_eq!(fixture.keys(), "k=good/86400");
        assert_eq!(fixture.leases().len(), 1);

        fixture.undo(fixture.revision());
        assert_eq!(fixture.keys(), after_mistake);
    }
}

#[test]
fn undo_restores_a_value_after_the_mistake_has_expired() {
    let mut fixture = Fixture::new();
    fixture.put_with_ttl("k", "good", DAY);
    let short_lease = fixture.put_with_ttl("k", "bad", MINUTE);
    let mistake = fixture.revision();
    fixture.wait(MINUTE);
    fixture.expire(short_lease);

    fixture.undo(mistake);
    assert_eq!(fixture.keys(), "k=good/86400");
}

#[test]
fn a_later_deletion_conflicts_with_an_undo() {
    let mut fixture = Fixture::new();
    fixture.put_with_ttl("k", "good", DAY);
    fixture.put_with_ttl("k", "bad", DAY);
    let mistake = fixture.revision();
    fixture.delete_all();

    let result = fixture.plan(&undo_of(mistake));
    assert!(matches!(result, Err(RewriteError::Changed { .. })));
}

#[test]
fn a_deleted_key_returns_only_within_its_ttl() {
    let mut fixture = Fixture::new();
    fixture.put_with_ttl("k1", "v", MINUTE);
    fixture.put_with_ttl("k2", "v", DAY);
    fixture.delete_all();
    fixture.wait(MINUTE);

    fixture.undo(fixture.revision());
    assert_eq!(fixture.keys(), "k2=v/86400");
}

#[test]
fn a_deletion_of_keys_with_many_different_ttls_is_undone_exactly() {
    // A revision has room for the TTLs of four pregranted leases.
    for (mut fixture, leases_left) in Fixture::all().into_iter().zip([0, 5, 5]) {
        for number in 0..9 {
            fixture.put_with_ttl(&format!("k{number}"), "v", MINUTE + number);
        }
        let before = fixture.keys();
        fixture.delete_all();
        assert_eq!(fixture.leases().len(), leases_left);

        fixture.undo(fixture.revision());
        assert_eq!(fixture.keys(), before);
    }
}

#[test]
fn a_deletion_of_keys_from_old_and_new_clients_is_undone_without_grants() {
    let mut fixture = Fixture::new();
    for number in 0..10 {
        for (clients, ttl_s) in [(Release::V0_1_6, DAY), (Release::Current, MINUTE + number)] {
            fixture.clients = clients;
            fixture.put_with_ttl(&format!("k{number}{clients:?}"), "v", ttl_s);
        }
    }
    let before = fixture.keys();
    fixture.delete_all();
    assert!(fixture.leases().is_empty());

    let plan = fixture.plan(&undo_of(fixture.revision())).unwrap();
    assert!(plan.grants.is_empty());
    fixture.execute(plan);
    assert_eq!(fixture.keys(), before);
}

#[test]
fn a_deletion_is_undone_across_an_upgrade_or_a_rollback() {
    let (old, new) = (Release::V0_1_6, Release::Current);
    for (at_put, at_deletion, at_undo) in [
        (old, old, new),
        (old, new, new),
        (old, new, old),
        (new, new, old),
        (new, old, old),
        (new, old, new),
    ] {
        let mut fixture = Fixture::new();
        fixture.cluster = at_put;
        fixture.put_with_ttl("k", "v", DAY);
        fixture.cluster = at_deletion;
        fixture.delete_all();

        fixture.cluster = at_undo;
        fixture.undo(fixture.revision());
        assert_eq!(fixture.keys(), "k=v/86400");
        assert_eq!(fixture.leases().len(), 1);
    }
}

#[test]
fn keys_that_share_an_implicit_lease_return_together() {
    let mut fixture = Fixture::new();
    let lease = fixture.put_with_ttl("k1", "v", MINUTE);
    fixture.put("k2", "v", lease);
    fixture.delete_all();

    fixture.undo(fixture.revision());
    assert_eq!(fixture.keys(), "k1=v/60 k2=v/60");
}

#[test]
fn a_key_does_not_return_after_an_expiry_or_a_revocation() {
    for (refreshes, is_revoked) in [(0, false), (0, true), (2, false), (2, true)] {
        let mut fixture = Fixture::new();
        let mut lease = fixture.put_with_ttl("k", "v", MINUTE);
        let before = fixture.revision();
        for _ in 0..refreshes {
            lease = fixture.put_with_ttl("k", "v", MINUTE);
        }
        if is_revoked {
            fixture.revoke(lease);
        } else {
            fixture.wait(MINUTE);
            fixture.expire(lease);
        }

        fixture.revert(before);
        assert_eq!(fixture.keys(), "", "{refreshes}, {is_revoked}");
    }
}

#[test]
fn a_key_does_not_return_again_after_its_restored_lease_was_revoked() {
    for is_refreshed in [false, true] {
        let mut fixture = Fixture::new();
        fixture.put_with_ttl("k", "v", DAY);
        let before = fixture.revision();
        fixture.delete_all();
        fixture.undo(fixture.revision());
        if is_refreshed {
            fixture.put_with_ttl("k", "v", DAY);
        }
        fixture.revoke(fixture.lease_of("k"));

        fixture.revert(before);
        assert_eq!(fixture.keys(), "", "{is_refreshed}");
    }
}

#[test]
fn revert_keeps_a_session_that_is_refreshed_before_and_during_it() {
    for cluster in [Release::V0_1_5, Release::V0_1_6, Release::Current] {
        let mut fixture = Fixture::new();
        fixture.cluster = cluster;
        fixture.put_with_ttl("k-session", "alive", MINUTE);
        fixture.put("k-setting", "good", NO_LEASE);
        let good = fixture.revision();
        fixture.put("k-setting", "bad", NO_LEASE);
        for _ in 0..100 {
            fixture.wait(20);
            fixture.put_with_ttl("k-session", "alive", MINUTE);
        }

        let plan = fixture.plan(&revert_to(good)).unwrap();
        assert_eq!(plan.report.changed(), 1);
        fixture.put_with_ttl("k-session", "alive", MINUTE);
        fixture.execute(plan);
        assert_eq!(fixture.keys(), "k-session=alive/60 k-setting=good/0");
    }
}

#[test]
fn revert_restores_a_session_that_was_refreshed_until_its_deletion() {
    let mut fixture = Fixture::new();
    fixture.put_with_ttl("k", "first", MINUTE);
    let good = fixture.revision();
    for _ in 0..10 {
        fixture.wait(20);
        fixture.put_with_ttl("k", "later", MINUTE);
    }
    fixture.delete_all();

    fixture.revert(good);
    assert_eq!(fixture.keys(), "k=first/60");
}

#[test]
fn a_value_does_not_return_if_its_lease_was_kept_by_a_put_and_then_revoked() {
    for mut fixture in Fixture::all() {
        let lease = fixture.put_with_ttl("k", "first", DAY);
        let before = fixture.revision();
        fixture.put("k", "second", lease);
        fixture.revoke(lease);

        fixture.revert(before);
        assert_eq!(fixture.keys(), "");
    }
}

#[test]
fn revert_leaves_a_key_to_its_next_holder() {
    let mut fixture = Fixture::new();
    let lease = fixture.put_with_ttl("k", "first holder", MINUTE);
    let before = fixture.revision();
    fixture.wait(MINUTE);
    fixture.expire(lease);
    fixture.put_with_ttl("k", "second holder", MINUTE);

    fixture.revert(before);
    assert_eq!(fixture.keys(), "k=second holder/60");
}

#[test]
fn a_revert_from_a_backup_restores_a_deleted_key_with_its_ttl() {
    for mut fixture in Fixture::all() {
        let lease = fixture.put_with_ttl("k", "good", DAY);
        fixture.delete_all();

        fixture.revert_from_backup(lease);
        assert_eq!(fixture.keys(), "k=good/86400");
    }
}

#[test]
fn a_revert_from_a_backup_never_deletes_an_overwritten_key_after_a_compaction() {
    // The TTL of a pregranted lease is compacted with the history.
    let results = ["k=good/86400", "k=bad/0", "k=bad/0"];
    for (mut fixture, expected) in Fixture::all().into_iter().zip(results) {
        let lease = fixture.put_with_ttl("k", "good", DAY);
        fixture.put("k", "bad", NO_LEASE);
        fixture.put("other", "", NO_LEASE);
        fixture.compact();

        fixture.revert_from_backup(lease);
        assert_eq!(fixture.keys(), expected);
    }
}

#[test]
fn a_revert_from_a_backup_does_not_revive_a_revoked_key_after_a_compaction() {
    let mut fixture = Fixture::new();
    let lease = fixture.put_with_ttl("k", "good", DAY);
    fixture.revoke(lease);
    fixture.compact();

    fixture.revert_from_backup(lease);
    assert_eq!(fixture.keys(), "");
}
