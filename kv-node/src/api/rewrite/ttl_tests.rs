//! Undo, revert and import of keys that were written with a TTL, on an in-memory store.

use bytes::Bytes;
use kv_core::{
    Caller, Command, DeleteRange, LeaseExpire, LeaseGrant, LeaseRevoke, Put, Range, Response,
    internals::{KeySelector, LogCommand, implicit_lease_id},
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

/// A store with a clock, and the calls of its clients.
struct Fixture {
    store: Store,
    now_ms: u64,
    nonce: i32,
    /// Whether the log has only entries that release 0.1.5 can read.
    is_held_back: bool,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            store: Store::in_memory(kv_store::Options::default()).unwrap(),
            now_ms: 1_000_000,
            nonce: 0,
            is_held_back: false,
        }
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
        let entry = if is_write && !self.is_held_back {
            LogCommand::EndingLeases {
                command,
                origin: None,
                has_quotas: false,
            }
        } else {
            LogCommand::Plain(command)
        };

        let index = self.store.applied().map_or(1, |point| point.index + 1);
        let applied =
            kv_store::internals::apply(&self.store, &[(index, Some(entry))], Bytes::new());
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
        self.nonce += 1;
        let lease = implicit_lease_id(key.as_bytes(), self.nonce);
        self.grant(lease, ttl_s);
        self.put(key, value, lease);
        lease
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
        plan(&self.store, &caller, rewrite, &options, None, self.now_ms)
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

    for mistake in mistakes {
        let mut fixture = Fixture::new();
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
    let mut fixture = Fixture::new();
    for number in 0..9 {
        fixture.put_with_ttl(&format!("k{number}"), "v", MINUTE + number);
    }
    let before = fixture.keys();
    fixture.delete_all();
    // The revision has room for four TTLs.
    assert_eq!(fixture.leases().len(), 5);

    fixture.undo(fixture.revision());
    assert_eq!(fixture.keys(), before);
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
        let mut lease = fixture.put_with_ttl("k", "v", DAY);
        let before = fixture.revision();
        fixture.delete_all();
        fixture.undo(fixture.revision());
        if is_refreshed {
            lease = fixture.put_with_ttl("k", "v", DAY);
        }
        fixture.revoke(lease);

        fixture.revert(before);
        assert_eq!(fixture.keys(), "", "{is_refreshed}");
    }
}

#[test]
fn revert_keeps_a_session_that_is_refreshed_before_and_during_it() {
    for is_held_back in [false, true] {
        let mut fixture = Fixture::new();
        fixture.is_held_back = is_held_back;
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
    let mut fixture = Fixture::new();
    let lease = fixture.put_with_ttl("k", "v", DAY);
    fixture.delete_all();

    let import = Rewrite::Import {
        entries: vec![ImportEntry {
            key: "k".into(),
            value: "v".into(),
            lease: Some(lease),
        }],
        prune_scope: None,
        is_restore: true,
    };
    fixture.execute(fixture.plan(&import).unwrap());
    assert_eq!(fixture.keys(), "k=v/86400");
}
