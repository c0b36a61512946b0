//! Property tests of rewrites, on an in-memory store.
//!
//! A *rewrite* is an undo, a revert or an import. A large one runs in *parts*, one transaction
//! each.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Caller, Command, DeleteRange, LeaseGrant, LeaseRevoke, Op, Put, Range, Response, Txn,
    internals::KeySelector,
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

/// Values and leases by key. Revision 0 is the current one.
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
    plan(
        store,
        &Caller::Anonymous,
        rewrite,
        options,
        first_attempt_revision,
    )
}

fn into_txn(plan: RewritePlan) -> Txn {
    match plan.txn {
        Command::Txn(txn) => txn,
        other => panic!("{other:?}"),
    }
}

fn plan_txn(store: &Store, rewrite: &Rewrite) -> Result<Txn, RewriteError> {
    plan_rewrite(store, rewrite, &super::Options::default(), None).map(into_txn)
}

/// Sends each part twice, as a client does that has lost the answer.
fn run_in_parts(store: &Store, mut rewrite: Rewrite, bytes: usize) {
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        if let Rewrite::Import { entries, .. } = &mut rewrite {
            entries.retain(|entry| entry.key >= from);
        }
        let options = super::Options {
            part: Some(Part {
                from,
                before: None,
                bytes,
            }),
            ..Default::default()
        };

        assert!(apply_txn(
            store,
            into_txn(plan_rewrite(store, &rewrite, &options, None).unwrap())
        ));

        let retry = plan_rewrite(store, &rewrite, &options, None).unwrap();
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

/// A file with `a1=x` and `a2=x`.
fn pruning_import() -> Rewrite {
    let entry = |key: &'static str| ImportEntry {
        key: key.into(),
        value: "x".into(),
        lease: None,
    };
    Rewrite::Import {
        entries: vec![entry("a1"), entry("a2")],
        pruned: Some(prefix_a()),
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

        let mut expected = keys_at(&store, now);
        expected.retain(|key, _| !key.starts_with(b"a"));
        for (key, (value, lease)) in keys_at(&store, to).into_iter().filter(|(key, _)| key.starts_with(b"a")) {
            if lease == 0 || store.with_state(|state| state.lease(lease).is_some()) {
                expected.insert(key, (value, lease));
            }
        }

        prop_assert!(apply_txn(&store, plan_txn(&store, &revert(to)).unwrap()));
        prop_assert_eq!(keys_at(&store, 0), expected.clone());
        prop_assert_eq!(store.revision(), now + i64::from(expected != before));

        if expected != before {
            prop_assert!(apply_txn(&store, plan_txn(&store, &undo(now + 1, ConflictPolicy::Reject)).unwrap()));
            prop_assert_eq!(keys_at(&store, 0), before);
        }
    }

    #[test]
    fn multi_part_rewrite_equals_atomic_rewrite(commands in arbitrary_writes(), to: Index, kind in 0..4_usize, bytes in 1..1_000_usize) {
        let whole = store_after(commands.clone());
        let parts = store_after(commands);
        let to = 1 + to.index(whole.revision() as usize) as i64;
        let rewrite = [revert(to), undo(to, ConflictPolicy::Keep), undo(to, ConflictPolicy::Overwrite), pruning_import()].into_iter().nth(kind).unwrap();

        prop_assert!(apply_txn(&whole, plan_txn(&whole, &rewrite).unwrap()));
        run_in_parts(&parts, rewrite, bytes);
        prop_assert_eq!(keys_at(&parts, 0), keys_at(&whole, 0));
    }

    #[test]
    fn stale_transaction_succeeds_only_if_it_reaches_the_target_state(
        commands in arbitrary_writes(), later in prop::collection::vec(arbitrary_write(), 1..3), is_import: bool, is_second_attempt: bool,
    ) {
        let store = store_after(commands);
        let rewrite = if is_import { pruning_import() } else { revert(1 + store.revision() / 2) };
        let txn = into_txn(plan_rewrite(&store, &rewrite, &Default::default(), is_second_attempt.then_some(1)).unwrap());

        // A lease that comes into being changes what the keys should be.
        for command in later {
            if !matches!(command, Command::LeaseGrant(_)) {
                apply(&store, command);
            }
        }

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

        let is_new = |key: &Bytes| store.with_state(|state| state.last_write(key)).is_some_and(|at| at > previewed);
        let expected = plan_txn(&store, &rewrite).unwrap().success.into_iter().find_map(|op| match op {
            Op::Put(Put { key, .. }) | Op::DeleteRange(DeleteRange { key, .. }) => Some(key).filter(is_new),
            _ => None,
        });

        let actual = match plan_rewrite(&store, &rewrite, &super::Options { preview_revision: Some(previewed), ..Default::default() }, None) {
            Err(RewriteError::Changed { key, .. }) => Some(key),
            other => other.map(|_| None).unwrap(),
        };
        prop_assert_eq!(actual, expected);
    }
}

#[test]
fn import_tolerates_concurrent_writes_to_unchanged_and_leased_keys() {
    let store = store_after([
        grant(1),
        put("a1", "x", 0),
        put("a3/lock", "1", 1),
        put("a4", "surplus", 0),
    ]);
    // Planning this as a retry of an attempt at revision 1 guards unchanged keys by their value.
    let txn =
        into_txn(plan_rewrite(&store, &pruning_import(), &Default::default(), Some(1)).unwrap());

    for concurrent_write in [
        put("a1", "x", 0),
        put("a3/lock", "2", 1),
        put("a3/other", "1", 1),
    ] {
        apply(&store, concurrent_write);
    }

    assert!(apply_txn(&store, txn));
    assert_eq!(
        keys_at(&store, 0).into_keys().collect::<Vec<_>>(),
        ["a1", "a2", "a3/lock", "a3/other"]
    );
}

#[test]
fn undo_succeeds_after_a_lease_was_revoked() {
    // The good value would have gone with its lease.
    let store = store_after([grant(1), put("a", "good", 1), put("a", "bad", 0), revoke(1)]);
    assert!(apply_txn(
        &store,
        plan_txn(&store, &undo(3, ConflictPolicy::Reject)).unwrap()
    ));
    assert!(keys_at(&store, 0).is_empty());

    // The lease of the undone put has taken the key with it.
    for on_conflict in [ConflictPolicy::Reject, ConflictPolicy::Keep] {
        let store = store_after([grant(1), put("a", "good", 0), put("a", "bad", 1), revoke(1)]);
        assert!(apply_txn(
            &store,
            plan_txn(&store, &undo(3, on_conflict)).unwrap()
        ));
        assert_eq!(keys_at(&store, 0), keys_at(&store, 2));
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

    let result = plan_txn(&store, &undo(3, ConflictPolicy::Reject));
    assert!(
        matches!(result, Err(RewriteError::Changed { at: 5, .. })),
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

    let txn = plan_txn(&store, &revert(1 + puts_max as i64)).unwrap();
    assert!(Proposal::new(&Command::Txn(txn)).unwrap().fits_log());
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

    for rewrite in [revert(2), undo(3, ConflictPolicy::Reject)] {
        let txn = plan_txn(&store, &rewrite).unwrap();
        assert!(txn.success == fill.success, "{rewrite:?}");
        assert!(Proposal::new(&Command::Txn(txn)).unwrap().fits_log());
    }
}
