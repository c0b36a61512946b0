//! Tests of the saved index: a copy of the key index in the engine, which lets a store open without
//! reading every block of records.
//!
//! `Key::SweptRevisions` lists the records swept since the index was saved. With `Drive::Caller`,
//! there is no background writer: `Store::drive` writes one batch of applied entries to the engine.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use kv_core::{Caller, Command, Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Range};
use proptest::prelude::*;

use crate::{
    Batch, Drive, Engine, OpenError, Options, ReadError, Store, SweepStep,
    codec::Key,
    current::FIRST_GENERATION,
    load::{LoadMode, load},
    meta::MetaRecord,
    sim::SimDir,
};

/// More keys than fit into one part of the saved index, or into one step of a sweep.
const KEY_COUNT: usize = 2_500;
const NO_LEASE: i64 = 0;

fn try_open(dir: &SimDir) -> Result<Store, OpenError> {
    let options = Options {
        // No value fits in the cache, so every read reaches the engine.
        cache_bytes: 1,
        drive: Drive::Caller,
        ..Options::default()
    };
    Store::open_simulated(dir, options)
}

fn open(dir: &SimDir) -> Store {
    try_open(dir).unwrap()
}

fn apply(store: &Store, commands: impl IntoIterator<Item = Command>) {
    let first = store.applied().map_or(1, |point| point.index + 1);
    let unix_ms = 1;
    // With a time and a client address, each revision gets an author. The keys of authors lie next
    // to those of the index.
    let commands = commands
        .into_iter()
        .map(|command| Some(command.sent(Caller::Anonymous, unix_ms, "10.0.0.1".to_owned())));
    let entries: Vec<_> = (first..).zip(commands).collect();
    store.apply(&entries, Bytes::new()).unwrap();
}

fn key(number: usize) -> Bytes {
    format!("/keys/{number:04}").into()
}

fn put(number: usize, lease: i64) -> Command {
    Command::Put(Put {
        key: key(number),
        value: format!("the value of key {number}").into(),
        lease,
        ..Put::default()
    })
}

fn populated_store() -> (SimDir, Store) {
    let dir = SimDir::new();
    let store = open(&dir);
    apply(&store, (0..KEY_COUNT).map(|number| put(number, NO_LEASE)));
    (dir, store)
}

fn engine(dir: &SimDir) -> Arc<dyn Engine> {
    dir.mount().engine(FIRST_GENERATION.generation)
}

fn engine_keys(dir: &SimDir, is_wanted: impl Fn(Key<'_>) -> bool) -> Vec<Bytes> {
    let engine = engine(dir);
    let keys = engine
        .scan((Bound::Unbounded, Bound::Unbounded))
        .map(|pair| pair.unwrap().0);
    keys.filter(|key| is_wanted(Key::from_bytes(key).unwrap()))
        .collect()
}

fn has_saved_index(dir: &SimDir) -> bool {
    let meta = engine(dir).get(&Key::Meta.to_bytes()).unwrap();
    meta.is_some_and(|meta| MetaRecord::decode(&meta).unwrap().saved_index.is_some())
}

#[derive(Debug, Clone)]
enum Step {
    /// Puts every `stride`th key, starting at the key number `from`.
    Put {
        from: usize,
        stride: usize,
        lease: i64,
    },
    Delete {
        from: usize,
        key_count: usize,
    },
    Grant(i64),
    Revoke(i64),
    Compact,
    /// This many steps of the sweep.
    Sweep(usize),
    /// This many steps of saving the index.
    Save(usize),
    Sync,
    /// A power cut that keeps this many of the unsynced batches.
    Crash(usize),
}

fn step_strategy() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..KEY_COUNT, 5..200_usize, 0..3_i64).prop_map(|(from, stride, lease)| Step::Put { from, stride, lease }),
        2 => (0..KEY_COUNT, 1..700_usize).prop_map(|(from, key_count)| Step::Delete { from, key_count }),
        2 => (1..3_i64).prop_map(Step::Grant),
        1 => (1..3_i64).prop_map(Step::Revoke),
        2 => Just(Step::Compact),
        4 => (1..10_usize).prop_map(Step::Sweep),
        4 => (1..4_usize).prop_map(Step::Save),
        2 => Just(Step::Sync),
        1 => (0..8_usize).prop_map(Step::Crash),
    ]
}

fn run_step(step: &Step, store: &Store) {
    match *step {
        Step::Put {
            from,
            stride,
            lease,
        } => apply(
            store,
            (from..KEY_COUNT)
                .step_by(stride)
                .map(|number| put(number, lease)),
        ),
        Step::Delete { from, key_count } => {
            let range_end = key(from + key_count);
            let key = key(from);
            apply(
                store,
                [Command::DeleteRange(DeleteRange {
                    key,
                    range_end,
                    prev_kv: false,
                })],
            );
        }
        Step::Grant(id) => apply(
            store,
            [Command::LeaseGrant(LeaseGrant {
                id,
                ttl_s: 60,
                now_ms: 0,
            })],
        ),
        Step::Revoke(id) => apply(store, [Command::LeaseRevoke(LeaseRevoke { id })]),
        Step::Compact => apply(
            store,
            [Command::Compact(Compact {
                revision: store.revision(),
            })],
        ),
        Step::Sweep(steps) => {
            for _ in 0..steps {
                store.sweep_step().unwrap();
            }
        }
        Step::Save(steps) => {
            for _ in 0..steps {
                store.save_index_step().unwrap();
            }
        }
        Step::Sync => _ = store.sync().unwrap(),
        // Only writes the queued batches. The caller, which has the directory, cuts the power.
        Step::Crash(_) => while store.drive().unwrap() {},
    }
}

/// Asserts that loading from the saved index gives the same state as reading all blocks.
fn assert_load_modes_agree(dir: &SimDir) {
    let copy = dir.fork();
    // `load` fails if the applied index is below this one, so 0 skips that check.
    let durable_index = 0;
    let quick = load(&*engine(&copy), durable_index, LoadMode::Quick).unwrap();
    assert_eq!(
        quick.meta.saved_index.is_some(),
        has_saved_index(dir),
        "the saved index was not rejected"
    );

    let full = load(&*engine(&copy), durable_index, LoadMode::Full).unwrap();
    assert!(quick.state == full.state, "the states differ");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn loading_the_saved_index_matches_a_full_load(steps in prop::collection::vec(step_strategy(), 10..40)) {
        let (dir, mut store) = populated_store();
        for step in &steps {
            run_step(step, &store);
            if let Step::Crash(unsynced_batches_kept) = step {
                dir.crash(*unsynced_batches_kept);
                assert_load_modes_agree(&dir);
                store = open(&dir);
            }
        }

        store.sync().unwrap();
        assert_load_modes_agree(&dir);
    }
}

fn compact_and_sweep(store: &Store) {
    run_step(&Step::Compact, store);
    while store.sweep_step().unwrap() == SweepStep::Removed {}
}

#[test]
fn saving_the_index_deletes_earlier_copies() {
    let (dir, store) = populated_store();
    assert!(store.save_index().unwrap());

    run_step(
        &Step::Delete {
            from: 1,
            key_count: KEY_COUNT,
        },
        &store,
    );
    apply(&store, [put(0, NO_LEASE)]);
    compact_and_sweep(&store);

    let index_keys = || {
        engine_keys(&dir, |key| {
            matches!(key, Key::IndexPart { .. } | Key::SweptRevisions(_))
        })
    };
    assert!(index_keys().len() > 2);
    assert_load_modes_agree(&dir);

    // The second copy has one key, and replaces the first copy and the lists of swept revisions.
    assert!(store.save_index().unwrap());
    assert_eq!(
        index_keys(),
        [Key::IndexPart { copy: 1, part: 0 }.to_bytes()]
    );
    assert!(
        !store.save_index_step().unwrap(),
        "a quiet store saves nothing"
    );
    // Deleting the old copy has left the author of the only uncompacted revision in place. Any
    // limit above 1 would do.
    let limit = 9;
    assert_eq!(store.authors(0..=i64::MAX, limit).unwrap().len(), 1);
}

#[test]
fn sweep_merges_small_blocks() {
    let dir = SimDir::new();
    let store = open(&dir);
    // Each block gets one put that stays, and one that the next block supersedes. The sweep thus
    // rewrites the blocks without emptying them.
    for number in 0..200 {
        apply(&store, [put(number, NO_LEASE), put(KEY_COUNT, NO_LEASE)]);
        store.drive().unwrap();
    }

    let block_count = || engine_keys(&dir, |key| matches!(key, Key::Block(_))).len();
    assert_eq!(block_count(), 200);

    let range_end = key(KEY_COUNT + 1);
    let key = key(0);
    let all = Range {
        key,
        range_end,
        ..Range::default()
    };
    let before = store.range(&all).unwrap();

    compact_and_sweep(&store);
    assert!(block_count() <= 4, "{} blocks", block_count());
    assert_eq!(store.range(&all).unwrap(), before);
    assert_load_modes_agree(&dir);
}

/// A store with a saved index, and 10 keys deleted and swept since. The first engine value whose
/// key satisfies `is_kind` has a flipped bit, or is missing.
fn damaged_store(is_kind: fn(Key<'_>) -> bool, is_missing: bool) -> SimDir {
    let (dir, store) = populated_store();
    assert!(store.save_index().unwrap());
    run_step(
        &Step::Delete {
            from: 2_000,
            key_count: 10,
        },
        &store,
    );
    compact_and_sweep(&store);
    drop(store);

    let engine = engine(&dir);
    let key = engine_keys(&dir, is_kind).remove(0);
    let mut value = engine.get(&key).unwrap().unwrap().to_vec();
    *value.last_mut().unwrap() ^= 1;

    let mut batch = Batch::default();
    if is_missing {
        batch.delete(key)
    } else {
        batch.put(key, value.into())
    }
    engine.batch(&batch).unwrap();
    dir
}

#[test]
fn a_damaged_saved_index_is_discarded() {
    let kinds: [fn(Key<'_>) -> bool; 2] = [
        |key| matches!(key, Key::IndexPart { .. }),
        |key| matches!(key, Key::SweptRevisions(_)),
    ];
    for is_kind in kinds {
        for is_missing in [false, true] {
            let dir = damaged_store(is_kind, is_missing);
            assert_eq!(open(&dir).keys(), KEY_COUNT - 10);
            assert!(!has_saved_index(&dir) && engine_keys(&dir, is_kind).is_empty());
        }
    }
}

#[test]
fn missing_block_fails_the_open() {
    let is_missing = true;
    let dir = damaged_store(|key| matches!(key, Key::Block(_)), is_missing);
    assert!(matches!(try_open(&dir), Err(OpenError::Damaged { .. })));
}

#[test]
fn a_damaged_block_is_not_served_and_a_distrusted_store_does_not_open_with_it() {
    let is_missing = false;
    let dir = damaged_store(|key| matches!(key, Key::Block(_)), is_missing);
    let store = open(&dir);
    let read = |number| {
        store.range(&Range {
            key: key(number),
            ..Range::default()
        })
    };

    assert!(matches!(read(0), Err(ReadError::StoreFault(_))));
    assert_eq!(read(KEY_COUNT - 1).unwrap().result.count, 1);

    // Makes the next open verify everything.
    store.distrust();
    drop(store);
    // The second attempt shows that a failed open does not clear the request to verify.
    for _ in 0..2 {
        assert!(matches!(try_open(&dir), Err(OpenError::Damaged { .. })));
    }
}
