//! Property tests of rewrites, on an in-memory store.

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
    Later, Part, Rewrite,
    error::RewriteError,
    plan::{Planned, plan},
    request::Entry,
};
use crate::format::types::Proposal;

fn apply(store: &Store, command: Command) -> Option<Response> {
    let index = store.applied().map_or(1, |point| point.index + 1);
    let mut applied = store
        .apply(&[(index, Some(command))], Bytes::new())
        .unwrap();
    applied.outcomes.pop().unwrap().result.ok()
}

fn store_after(commands: impl IntoIterator<Item = Command>) -> Store {
    let store = Store::in_memory(Options::default()).unwrap();
    commands
        .into_iter()
        .for_each(|command| drop(apply(&store, command)));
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

fn planned(
    store: &Store,
    rewrite: &Rewrite,
    options: &super::Options,
    began: Option<i64>,
) -> Result<Planned, RewriteError> {
    plan(store, &Caller::Anonymous, rewrite, options, began)
}

fn txn_in(planned: Planned) -> Txn {
    match planned.txn {
        Command::Txn(txn) => txn,
        other => panic!("{other:?}"),
    }
}

fn txn_of(store: &Store, rewrite: &Rewrite) -> Result<Txn, RewriteError> {
    planned(store, rewrite, &super::Options::default(), None).map(txn_in)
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
        assert!(succeeds(
            store,
            txn_in(planned(store, &rewrite, &options, None).unwrap())
        ));
        let again = planned(store, &rewrite, &options, None).unwrap();
        next = again.report.next.clone().map(|next| next.0);
        assert!(succeeds(store, txn_in(again)));
    }
}

fn succeeds(store: &Store, txn: Txn) -> bool {
    matches!(
        apply(store, Command::Txn(txn)),
        Some(Response::Txn {
            succeeded: true,
            ..
        })
    )
}

fn below_a() -> KeySelector {
    KeySelector {
        text: "a".into(),
        is_prefix: true,
        is_glob: false,
    }
}

fn revert(to: i64) -> Rewrite {
    Rewrite::Revert {
        keys: below_a(),
        to,
    }
}

fn undo(revision: i64, later: Later) -> Rewrite {
    Rewrite::Undo { revision, later }
}

/// A file with `a1=x` and `a2=x`.
fn pruning_import() -> Rewrite {
    let entry = |key: &'static str| Entry {
        key: key.into(),
        value: "x".into(),
        lease: None,
    };
    Rewrite::Import {
        entries: vec![entry("a1"), entry("a2")],
        pruned: Some(below_a()),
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

fn write() -> impl Strategy<Value = Command> {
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

fn writes() -> impl Strategy<Value = Vec<Command>> {
    prop::collection::vec(write(), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_reverted_prefix_reads_as_it_did_and_undo_takes_that_back(commands in writes(), to: Index) {
        let store = store_after(commands);
        let now = store.revision();
        let to = 1 + to.index(now as usize) as i64;
        let before = keys_at(&store, now);
        let mut expected = keys_at(&store, now);
        expected.retain(|key, _| !key.starts_with(b"a"));
        for (key, was) in keys_at(&store, to).into_iter().filter(|(key, _)| key.starts_with(b"a")) {
            let has_ended = was.1 != 0 && store.with_state(|state| state.lease(was.1).is_none());
            expected.extend((!has_ended).then_some((key, was)));
        }
        prop_assert!(succeeds(&store, txn_of(&store, &revert(to)).unwrap()));
        prop_assert_eq!(keys_at(&store, 0), expected.clone());
        prop_assert_eq!(store.revision(), now + i64::from(expected != before));
        if expected != before {
            prop_assert!(succeeds(&store, txn_of(&store, &undo(now + 1, Later::Refuse)).unwrap()));
            prop_assert_eq!(keys_at(&store, 0), before);
        }
    }

    #[test]
    fn parts_end_where_one_revision_does(commands in writes(), to: Index, kind in 0..4_usize, bytes in 1..1_000_usize) {
        let [whole, parts] = [(); 2].map(|()| store_after(commands.clone()));
        let to = 1 + to.index(whole.revision() as usize) as i64;
        let rewrite = [revert(to), undo(to, Later::Keep), undo(to, Later::Overwrite), pruning_import()].into_iter().nth(kind).unwrap();
        prop_assert!(succeeds(&whole, txn_of(&whole, &rewrite).unwrap()));
        run_in_parts(&parts, rewrite, bytes);
        prop_assert_eq!(keys_at(&parts, 0), keys_at(&whole, 0));
    }

    #[test]
    fn a_transaction_that_was_overtaken_succeeds_only_if_it_is_still_right(
        commands in writes(), later in prop::collection::vec(write(), 1..3), is_import: bool, is_second_attempt: bool,
    ) {
        let store = store_after(commands);
        let rewrite = if is_import { pruning_import() } else { revert(1 + store.revision() / 2) };
        let txn = txn_in(planned(&store, &rewrite, &Default::default(), is_second_attempt.then_some(1)).unwrap());
        // A lease that comes into being changes what the keys should be.
        later.into_iter().filter(|command| !matches!(command, Command::LeaseGrant(_))).for_each(|command| drop(apply(&store, command)));
        if succeeds(&store, txn) {
            prop_assert_eq!(txn_of(&store, &rewrite).unwrap().success, []);
        }
    }

    #[test]
    fn a_preview_is_defeated_by_exactly_the_writes_that_it_would_overwrite(commands in writes(), later in write()) {
        let store = store_after(commands);
        let previewed = store.revision();
        let rewrite = revert(1 + previewed / 2);
        apply(&store, later);
        let is_new = |key: &Bytes| store.with_state(|state| state.last_write(key)).is_some_and(|at| at > previewed);
        let expected = txn_of(&store, &rewrite).unwrap().success.into_iter().find_map(|op| match op {
            Op::Put(Put { key, .. }) | Op::DeleteRange(DeleteRange { key, .. }) => Some(key).filter(is_new),
            _ => None,
        });
        let named = match planned(&store, &rewrite, &super::Options { previewed: Some(previewed), ..Default::default() }, None) {
            Err(RewriteError::Changed { key, .. }) => Some(key),
            other => other.map(|_| None).unwrap(),
        };
        prop_assert_eq!(named, expected);
    }
}

#[test]
fn busy_keys_that_stay_as_they_are_do_not_stop_an_import() {
    let store = store_after([
        grant(1),
        put("a1", "x", 0),
        put("a3/lock", "1", 1),
        put("a4", "surplus", 0),
    ]);
    let txn = txn_in(planned(&store, &pruning_import(), &Default::default(), Some(1)).unwrap());
    for busy in [
        put("a1", "x", 0),
        put("a3/lock", "2", 1),
        put("a3/other", "1", 1),
    ] {
        apply(&store, busy);
    }
    assert!(succeeds(&store, txn));
    assert_eq!(
        keys_at(&store, 0).into_keys().collect::<Vec<_>>(),
        ["a1", "a2", "a3/lock", "a3/other"]
    );
}

#[test]
fn a_mistake_goes_whatever_has_happened_to_leases() {
    // The good value would have gone with its lease.
    let store = store_after([grant(1), put("a", "good", 1), put("a", "bad", 0), revoke(1)]);
    assert!(succeeds(
        &store,
        txn_of(&store, &undo(3, Later::Refuse)).unwrap()
    ));
    assert!(keys_at(&store, 0).is_empty());
    // The lease of the mistake has taken the key with it.
    for later in [Later::Refuse, Later::Keep] {
        let store = store_after([grant(1), put("a", "good", 0), put("a", "bad", 1), revoke(1)]);
        assert!(succeeds(&store, txn_of(&store, &undo(3, later)).unwrap()));
        assert_eq!(keys_at(&store, 0), keys_at(&store, 2));
    }
}

#[test]
fn a_key_that_came_and_went_since_has_changed() {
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
    let refused = txn_of(&store, &undo(3, Later::Refuse));
    assert!(
        matches!(refused, Err(RewriteError::Changed { at: 5, .. })),
        "{refused:?}"
    );
}

#[test]
fn the_largest_rewrite_fits_into_the_log() {
    let put = |number: usize| {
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
    let fitting = REWRITE_BYTES_MAX >> 20;
    let store = store_after((0..=fitting).map(put).chain([delete]));
    let txn = txn_of(&store, &revert(1 + fitting as i64)).unwrap();
    assert!(Proposal::new(&Command::Txn(txn)).unwrap().fits_log());
    assert!(matches!(
        txn_of(&store, &revert(2 + fitting as i64)),
        Err(RewriteError::TooLarge)
    ));
}

#[test]
fn the_deletion_of_100_000_keys_with_200_bytes_each_can_be_taken_back() {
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
    for rewrite in [revert(2), undo(3, Later::Refuse)] {
        let txn = txn_of(&store, &rewrite).unwrap();
        assert!(txn.success == fill.success, "{rewrite:?}");
        assert!(Proposal::new(&Command::Txn(txn)).unwrap().fits_log());
    }
}
