//! Property tests of rewrites, on an in-memory store.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Caller, Command, DeleteRange, KeySelector, LeaseGrant, LeaseRevoke, Op, Put, Range, Response,
    Txn,
};
use kv_proto::rewrite::REWRITE_BYTES_MAX;
use kv_store::{Options, Store};
use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

use super::{
    ConflictPolicy, Part, Rewrite,
    error::RewriteError,
    plan::{RewritePlan, plan},
    request::ImportEntry,
};
use crate::format::types::Proposal;

const NO_LEASE: i64 = 0;
const LEASE_ID: i64 = 1;
/// Stands for the current revision in a read.
const CURRENT: i64 = 0;
/// The `first_attempt_revision` of a plan that is not a retry.
const NOT_A_RETRY: Option<i64> = None;

/// The time of a plan. It matters only for keys with a TTL.
const NOW_MS: u64 = 0;

/// Applies a command as the next log entry; `None` if the store refuses it.
fn apply(store: &Store, command: Command) -> Option<Response> {
    let index = store.applied().map_or(1, |point| point.index + 1);
    let mut applied = store
        .apply(&[(index, Some(command))], Bytes::new())
        .unwrap();
    applied.outcomes.pop().unwrap().result.ok()
}

/// A store that has applied these commands. It begins at revision 1, so the first write is at 2.
fn store_after(commands: impl IntoIterator<Item = Command>) -> Store {
    let store = Store::in_memory(Options::default()).unwrap();
    for command in commands {
        apply(&store, command);
    }
    store
}

/// Values and leases by key.
fn keys_at(store: &Store, revision: i64) -> BTreeMap<Bytes, (Bytes, i64)> {
    let all = Range {
        key: "a".into(),
        range_end: "c".into(),
        revision,
        ..Range::default()
    };
    let kvs = store.range(&all).unwrap().result.kvs.into_iter();
    kvs.map(|kv| (kv.key, (kv.value, kv.lease))).collect()
}

fn plan_rewrite(
    store: &Store,
    rewrite: &Rewrite,
    options: &super::Options,
    first_attempt_revision: Option<i64>,
) -> Result<RewritePlan, RewriteError> {
    let derives_leases = true;
    plan(
        store,
        &Caller::Anonymous,
        rewrite,
        options,
        first_attempt_revision,
        NOW_MS,
        derives_leases,
    )
}

fn into_txn(plan: RewritePlan) -> Txn {
    match plan.txn {
        Command::Txn(txn) => txn,
        other => panic!("{other:?}"),
    }
}

fn plan_txn(store: &Store, rewrite: &Rewrite) -> Result<Txn, RewriteError> {
    plan_rewrite(store, rewrite, &super::Options::default(), NOT_A_RETRY).map(into_txn)
}

/// Runs a rewrite part by part. Each part runs twice, as if the client had lost the first response.
fn run_in_parts(store: &Store, mut rewrite: Rewrite, part_bytes: usize) {
    let mut next = Some(Bytes::new());
    while let Some(start_key) = next {
        // The client sends only the entries that are still to be imported.
        if let Rewrite::Import { entries, .. } = &mut rewrite {
            entries.retain(|entry| entry.key >= start_key);
        }
        let options = super::Options {
            part: Some(Part {
                start_key,
                end_key: None,
                bytes_max: part_bytes,
            }),
            ..Default::default()
        };

        assert!(apply_txn(
            store,
            into_txn(plan_rewrite(store, &rewrite, &options, NOT_A_RETRY).unwrap())
        ));

        let retry = plan_rewrite(store, &rewrite, &options, NOT_A_RETRY).unwrap();
        next = retry.report.next.clone().map(|next| next.0);
        assert!(apply_txn(store, into_txn(retry)));
    }
}

/// Returns whether the transaction succeeded.
fn apply_txn(store: &Store, txn: Txn) -> bool {
    matches!(
        apply(store, Command::Txn(txn)),
        Some(Response::Txn {
            succeeded: true,
            ..
        })
    )
}

fn prefix_a() -> KeySelector {
    KeySelector {
        text: "a".into(),
        is_prefix: true,
        is_glob: false,
    }
}

/// Reverts the prefix `a` to the revision `to`.
fn revert(to: i64) -> Rewrite {
    Rewrite::Revert {
        keys: prefix_a(),
        to,
    }
}

fn undo(revision: i64, on_conflict: ConflictPolicy) -> Rewrite {
    Rewrite::Undo {
        revision,
        on_conflict,
    }
}

/// An import of `a1=x` and `a2=x` that deletes the other keys with the prefix `a`.
fn pruning_import() -> Rewrite {
    let entry = |key: &'static str| ImportEntry {
        key: key.into(),
        value: "x".into(),
        lease: None,
    };
    Rewrite::Import {
        entries: vec![entry("a1"), entry("a2")],
        prune_scope: Some(prefix_a()),
        // The entries do not come from a backup or an archive.
        is_restore: false,
    }
}

fn put(key: &'static str, value: &'static str, lease: i64) -> Command {
    Command::Put(Put {
        key: key.into(),
        value: value.into(),
        lease,
        ..Put::default()
    })
}

fn grant(id: i64) -> Command {
    Command::LeaseGrant(LeaseGrant {
        id,
        ttl_s: 60,
        now_ms: 0,
    })
}

fn revoke(id: i64) -> Command {
    Command::LeaseRevoke(LeaseRevoke { id })
}

/// A put or deletion of keys that begin with `a` or `b`, or a grant or revocation of lease 1 or 2.
fn arbitrary_write() -> impl Strategy<Value = Command> {
    let key = || "[ab][0-3]?".prop_map(Bytes::from);
    let put = (key(), "[xy]?", prop_oneof![3 => Just(0_i64), 1 => 1..3_i64]);
    prop_oneof![
        8 => put.prop_map(|(key, value, lease)| Command::Put(Put { key, value: value.into(), lease, ..Put::default() })),
        2 => (key(), prop_oneof![Just(Bytes::new()), key()])
            .prop_map(|(key, range_end)| Command::DeleteRange(DeleteRange { key, range_end, prev_kv: false })),
        2 => (1..3_i64).prop_map(|id| Command::LeaseGrant(LeaseGrant { id, ttl_s: 60, now_ms: 0 })),
        1 => (1..3_i64).prop_map(|id| Command::LeaseRevoke(LeaseRevoke { id })),
    ]
}

fn arbitrary_writes() -> impl Strategy<Value = Vec<Command>> {
    prop::collection::vec(arbitrary_write(), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn revert_restores_a_prefix_and_can_be_undone(commands in arbitrary_writes(), to: Index) {
        let store = store_after(commands);
        let now = store.revision();
        let to = 1 + to.index(now as usize) as i64;
        let before = keys_at(&store, now);

        // Keys under `a` return to their state at `to`, unless their lease has ended since. None
        // is deleted while it has a lease.
        let mut expected = keys_at(&store, now);
        expected.retain(|key, (_, lease)| !key.starts_with(b"a") || *lease != NO_LEASE);
        for (key, (value, lease)) in keys_at(&store, to).into_iter().filter(|(key, _)| key.starts_with(b"a")) {
            if lease == NO_LEASE || store.with_state(|state| state.lease(lease).is_some()) {
                expected.insert(key, (value, lease));
            }
        }

        prop_assert!(apply_txn(&store, plan_txn(&store, &revert(to)).unwrap()));
        prop_assert_eq!(keys_at(&store, CURRENT), expected.clone());
        // The revert takes one revision, or none if it changes nothing.
        prop_assert_eq!(store.revision(), now + i64::from(expected != before));

        // Undoing the revert restores the state before it.
        if expected != before {
            prop_assert!(apply_txn(&store, plan_txn(&store, &undo(now + 1, ConflictPolicy::Reject)).unwrap()));
            prop_assert_eq!(keys_at(&store, CURRENT), before);
        }
    }

    #[test]
    fn multi_part_rewrite_equals_atomic_rewrite(commands in arbitrary_writes(), to: Index, kind in 0..4_usize, part_bytes in 1..1_000_usize) {
        let atomic_store = store_after(commands.clone());
        let multi_part_store = store_after(commands);
        let to = 1 + to.index(atomic_store.revision() as usize) as i64;
        let rewrite = [revert(to), undo(to, ConflictPolicy::KeepLaterChange), undo(to, ConflictPolicy::Overwrite), pruning_import()].into_iter().nth(kind).unwrap();

        prop_assert!(apply_txn(&atomic_store, plan_txn(&atomic_store, &rewrite).unwrap()));
        run_in_parts(&multi_part_store, rewrite, part_bytes);
        prop_assert_eq!(keys_at(&multi_part_store, CURRENT), keys_at(&atomic_store, CURRENT));
    }

    #[test]
    fn stale_transaction_succeeds_only_if_it_reaches_the_target_state(
        commands in arbitrary_writes(), later in prop::collection::vec(arbitrary_write(), 1..3), is_import: bool, is_second_attempt: bool,
    ) {
        let store = store_after(commands);
        let rewrite = if is_import { pruning_import() } else { revert(1 + store.revision() / 2) };
        let first_attempt_revision = is_second_attempt.then_some(1);
        let txn = into_txn(plan_rewrite(&store, &rewrite, &Default::default(), first_attempt_revision).unwrap());

        // Make the plan stale. Grants are skipped, because a new lease changes the target state.
        for command in later {
            if !matches!(command, Command::LeaseGrant(_)) {
                apply(&store, command);
            }
        }

        // If the stale transaction succeeds, a new plan must have nothing to write.
        if apply_txn(&store, txn) {
            prop_assert_eq!(plan_txn(&store, &rewrite).unwrap().success, []);
        }
    }

    #[test]
    fn preview_conflicts_only_with_writes_that_it_would_overwrite(commands in arbitrary_writes(), later in arbitrary_write()) {
        let store = store_after(commands);
        let previewed = store.revision();
        let rewrite = revert(1 + previewed / 2);
        apply(&store, later);

        // The expected conflict is the first key to be written that has changed since the preview.
        let is_changed_since_preview = |key: &Bytes| store.with_state(|state| state.last_write(key)).is_some_and(|at| at > previewed);
        let expected = plan_txn(&store, &rewrite).unwrap().success.into_iter().find_map(|op| match op {
            Op::Put(Put { key, .. }) | Op::DeleteRange(DeleteRange { key, .. }) => Some(key).filter(is_changed_since_preview),
            _ => None,
        });

        let actual = match plan_rewrite(&store, &rewrite, &super::Options { preview_revision: Some(previewed), ..Default::default() }, NOT_A_RETRY) {
            Err(RewriteError::Changed { key, .. }) => Some(key),
            other => other.map(|_| None).unwrap(),
        };
        prop_assert_eq!(actual, expected);
    }
}

#[test]
fn import_tolerates_concurrent_writes_to_unchanged_and_leased_keys() {
    let store = store_after([
        grant(LEASE_ID),
        put("a1", "x", NO_LEASE),
        put("a3/lock", "1", LEASE_ID),
        put("a4", "surplus", NO_LEASE),
    ]);
    // Planning this as a retry of an attempt at revision 1 guards unchanged keys by their value.
    let first_attempt_revision = Some(1);
    let txn = into_txn(
        plan_rewrite(
            &store,
            &pruning_import(),
            &Default::default(),
            first_attempt_revision,
        )
        .unwrap(),
    );

    for concurrent_write in [
        put("a1", "x", NO_LEASE),
        put("a3/lock", "2", LEASE_ID),
        put("a3/other", "1", LEASE_ID),
    ] {
        apply(&store, concurrent_write);
    }

    assert!(apply_txn(&store, txn));
    assert_eq!(
        keys_at(&store, CURRENT).into_keys().collect::<Vec<_>>(),
        ["a1", "a2", "a3/lock", "a3/other"]
    );
}

#[test]
fn import_succeeds_on_a_retry_if_the_last_leased_key_has_expired() {
    let store = store_after([grant(LEASE_ID), put("a3/lock", "1", LEASE_ID)]);
    let stale_txn = plan_txn(&store, &pruning_import()).unwrap();
    apply(&store, revoke(LEASE_ID));

    assert!(!apply_txn(&store, stale_txn));
    assert!(apply_txn(
        &store,
        plan_txn(&store, &pruning_import()).unwrap()
    ));
    let keys: Vec<_> = keys_at(&store, CURRENT).into_keys().collect();
    assert_eq!(keys, ["a1", "a2"]);
}

#[test]
fn a_lock_is_deleted_only_by_the_undo_of_its_own_revision() {
    const SUCCESSOR: i64 = 2;
    // Revision 2 writes the lock, 3 deletes it with its lease, and 4 writes it for its successor.
    let store = store_after([
        grant(LEASE_ID),
        put("a/lock", "first", LEASE_ID),
        revoke(LEASE_ID),
        grant(SUCCESSOR),
        put("a/lock", "second", SUCCESSOR),
    ]);

    let forced_undo = |revision| undo(revision, ConflictPolicy::Overwrite);
    for rewrite in [revert(1), revert(2), forced_undo(2), forced_undo(3)] {
        let plan = plan_rewrite(&store, &rewrite, &Default::default(), NOT_A_RETRY).unwrap();
        let reported = plan.report.kept_leased + plan.report.left_out;
        assert_eq!(reported, 1, "{rewrite:?}");
        assert_eq!(into_txn(plan).success, [], "{rewrite:?}");
    }

    let txn = plan_txn(&store, &undo(4, ConflictPolicy::Reject)).unwrap();
    assert!(apply_txn(&store, txn));
    assert!(keys_at(&store, CURRENT).is_empty());
}

#[test]
fn undo_succeeds_after_a_lease_was_revoked() {
    // Revision 2 writes "good", and revision 3, which is undone, writes "bad". The lease of "good"
    // has ended, so the undo deletes the key instead of restoring it.
    let store = store_after([
        grant(LEASE_ID),
        put("a", "good", LEASE_ID),
        put("a", "bad", NO_LEASE),
        revoke(LEASE_ID),
    ]);
    assert!(apply_txn(
        &store,
        plan_txn(&store, &undo(3, ConflictPolicy::Reject)).unwrap()
    ));
    assert!(keys_at(&store, CURRENT).is_empty());

    // The lease of "bad" has deleted the key. That is no conflict, so "good" is restored.
    for on_conflict in [ConflictPolicy::Reject, ConflictPolicy::KeepLaterChange] {
        let store = store_after([
            grant(LEASE_ID),
            put("a", "good", NO_LEASE),
            put("a", "bad", LEASE_ID),
            revoke(LEASE_ID),
        ]);
        assert!(apply_txn(
            &store,
            plan_txn(&store, &undo(3, on_conflict)).unwrap()
        ));
        assert_eq!(keys_at(&store, CURRENT), keys_at(&store, 2));
    }
}

#[test]
fn undo_conflicts_with_a_key_that_was_recreated_and_deleted() {
    let put = || {
        Command::Put(Put {
            key: "a".into(),
            ..Put::default()
        })
    };
    let delete = || {
        Command::DeleteRange(DeleteRange {
            key: "a".into(),
            ..DeleteRange::default()
        })
    };
    let store = store_after([put(), delete(), put(), delete()]);

    // Revision 3 is the first deletion, and revision 5 the second.
    let result = plan_txn(&store, &undo(3, ConflictPolicy::Reject));
    assert!(
        matches!(
            result,
            Err(RewriteError::Changed {
                written_at_revision: 5,
                ..
            })
        ),
        "{result:?}"
    );
}

#[test]
fn the_largest_rewrite_fits_into_the_log() {
    let put = |number: usize| {
        // Just under 1 MiB, which leaves room for the key and the overhead of its operations.
        let value = Bytes::from(vec![0; (1 << 20) - 100]);
        Command::Put(Put {
            key: format!("a{number}").into(),
            value,
            ..Put::default()
        })
    };
    let delete = Command::DeleteRange(DeleteRange {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv: false,
    });

    let puts_max = REWRITE_BYTES_MAX >> 20;
    let store = store_after((0..=puts_max).map(put).chain([delete]));

    // Revision `1 + n` has `n` keys. Restoring `puts_max` of them fits, and one more does not.
    let txn = plan_txn(&store, &revert(1 + puts_max as i64)).unwrap();
    assert!(
        Proposal::new(&Command::Txn(txn))
            .unwrap()
            .fits_in_log_entry()
    );
    assert!(matches!(
        plan_txn(&store, &revert(2 + puts_max as i64)),
        Err(RewriteError::TooLarge)
    ));
}

#[test]
fn deletion_of_100_000_keys_with_200_bytes_each_can_be_undone() {
    let value = Bytes::from(vec![0; 200]);
    let put = |number: usize| {
        Op::Put(Put {
            key: format!("a{number:031}").into(),
            value: value.clone(),
            ..Put::default()
        })
    };
    let fill = Txn {
        success: (0..100_000).map(put).collect(),
        ..Txn::default()
    };
    let delete = DeleteRange {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv: false,
    };

    let store = store_after([Command::Txn(fill.clone()), Command::DeleteRange(delete)]);
    store.sync().unwrap();

    // Revision 2 has written the keys, and revision 3 has deleted them.
    for rewrite in [revert(2), undo(3, ConflictPolicy::Reject)] {
        let txn = plan_txn(&store, &rewrite).unwrap();
        assert!(txn.success == fill.success, "{rewrite:?}");
        assert!(
            Proposal::new(&Command::Txn(txn))
                .unwrap()
                .fits_in_log_entry()
        );
    }
}
