//! Laws of rewrites, on a store in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{Caller, Command, DeleteRange, LeaseGrant, LeaseRevoke, Op, Put, Range, Response, Txn};
use kv_proto::rewrite::REWRITE_BYTES_MAX;
use kv_store::{Options, Store};
use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

use super::{Rewrite, draft::RewriteError, plan::plan};
use crate::format::types::Proposal;

fn apply(store: &Store, command: Command) -> Option<Response> {
    let index = store.applied().map_or(1, |point| point.index + 1);
    let mut applied = store.apply(&[(index, Some(command))], Bytes::new()).unwrap();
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

fn txn_of(store: &Store, rewrite: &Rewrite) -> Result<Txn, RewriteError> {
    Ok(plan(store, &Caller::Anonymous, rewrite, None)?.finish().0)
}

fn succeeds(store: &Store, txn: Txn) -> bool {
    matches!(
        apply(store, Command::Txn(txn)),
        Some(Response::Txn { succeeded: true, .. })
    )
}

fn revert(to: i64) -> Rewrite {
    Rewrite::Revert {
        key: "a".into(),
        is_prefix: true,
        to,
    }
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
        let (before, mut expected) = (keys_at(&store, now), keys_at(&store, now));
        expected.retain(|key, _| !key.starts_with(b"a"));
        for (key, was) in keys_at(&store, to).into_iter().filter(|(key, _)| key.starts_with(b"a")) {
            let has_ended = was.1 != 0 && store.with_state(|state| state.lease(was.1).is_none());
            let kept = if has_ended { before.get(&key).cloned() } else { Some(was) };
            expected.extend(kept.map(|kept| (key, kept)));
        }
        prop_assert!(succeeds(&store, txn_of(&store, &revert(to)).unwrap()));
        prop_assert_eq!(keys_at(&store, 0), expected.clone());
        prop_assert_eq!(store.revision(), now + i64::from(expected != before));
        if expected != before {
            let undo = Rewrite::Undo { revision: now + 1, force: false };
            prop_assert!(succeeds(&store, txn_of(&store, &undo).unwrap()));
            prop_assert_eq!(keys_at(&store, 0), before);
        }
    }

    #[test]
    fn any_write_below_the_prefix_defeats_a_preview_and_a_transaction_on_its_way(commands in writes(), later in write()) {
        let store = store_after(commands);
        let previewed = store.revision();
        let txn = txn_of(&store, &revert(1 + previewed / 2)).unwrap();
        apply(&store, later);
        let limits = kv_store::HistoryLimits { bytes_max: 1 << 20, records_max: 1 << 20 };
        let written = store.history(previewed + 1, |key| key.starts_with(b"a"), limits).unwrap().records;
        let named = match plan(&store, &Caller::Anonymous, &revert(1), Some(previewed)) {
            Err(RewriteError::Changed { key, .. }) => Some(key),
            other => other.map(|_| None).unwrap(),
        };
        prop_assert_eq!(named.as_ref(), written.first().map(|(_, record)| record.key()));
        prop_assert!(written.is_empty() || !succeeds(&store, txn));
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
    let refused = txn_of(
        &store,
        &Rewrite::Undo {
            revision: 3,
            force: false,
        },
    );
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
    let undo = Rewrite::Undo {
        revision: 3,
        force: false,
    };
    for rewrite in [revert(2), undo] {
        let txn = txn_of(&store, &rewrite).unwrap();
        assert!(txn.success == fill.success, "{rewrite:?}");
        assert!(Proposal::new(&Command::Txn(txn)).unwrap().fits_log());
    }
}
