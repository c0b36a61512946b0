//! States with enough keys for a tree of three levels, where counts and sweeps rely on the
//! summaries of subtrees.
//!
//! `State::plan` selects the records of a read from the index, and the plan then fetches them, at
//! once or in pieces.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, Compact, DeleteRange, Effects, KeyValue, LeaseGrant, Op, Put, Range, Record, State,
    Txn,
};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng};

use crate::memory_store::{MemoryStore, save_all_keys};

const KEY_COUNT: u32 = 12_000;
/// A sweep runs in steps, called slices, each of which visits at most this many keys.
const KEYS_PER_SWEEP_SLICE: usize = 200;

fn key(number: u32) -> Bytes {
    format!("/pods/{number:05}").into()
}

fn put(number: u32) -> Put {
    Put {
        key: key(number),
        ..Put::default()
    }
}

fn delete_keys(first: u32, count: u32) -> DeleteRange {
    DeleteRange {
        key: key(first),
        range_end: key(first + count),
        prev_kv: false,
    }
}

struct Fixture {
    state: State,
    store: MemoryStore,
    rng: TestRng,
}

impl Fixture {
    fn random_below(&mut self, end: u32) -> u32 {
        self.rng.next_u32() % end
    }

    fn apply_random_write(&mut self) {
        let number = self.random_below(KEY_COUNT);
        // Mostly puts, some deletions of one key, and rarely a large deletion or a rollback.
        let command = match self.random_below(2000) {
            0 => Command::DeleteRange(delete_keys(number, 700)),
            1..10 => return self.apply_failing_txn(number),
            10..300 => Command::DeleteRange(delete_keys(number, 1)),
            _ => Command::Put(put(number)),
        };
        self.store.apply(&mut self.state, &command);
    }

    /// Applies a transaction that deletes and creates keys, and is then rolled back because its
    /// final read fails.
    fn apply_failing_txn(&mut self, number: u32) {
        let read = Range {
            key: key(0),
            range_end: "\0".into(),
            revision: self.state.revision(),
            limit: 1,
            ..Range::default()
        };
        let mut success = vec![Op::DeleteRange(delete_keys(number, 100))];
        success.extend((100..200).map(|offset| Op::Put(put(number + offset))));
        success.push(Op::Range(read));
        let command = Command::Txn(Txn {
            success,
            ..Txn::default()
        });

        self.store.reads_before_failure.set(Some(0));
        assert!(
            self.state
                .apply(&self.store, &command, &mut Effects::default())
                .is_err()
        );
        self.store.reads_before_failure.set(None);
    }

    /// Reads the first page of random ranges at a revision, and compares each with the records.
    fn check_paginated_reads(&mut self, revision: i64) {
        let records = self
            .store
            .records
            .iter()
            .take_while(|(at, _)| at.main <= revision);
        // For each key, the revision of its last write, and whether that was a put.
        let last_writes: BTreeMap<_, _> = records
            .map(|(at, record)| {
                (
                    record.key().clone(),
                    (*at, matches!(record, Record::Put(_))),
                )
            })
            .collect();

        for _ in 0..10 {
            let first = self.random_below(KEY_COUNT);
            let range_end = key(first + 1 + self.random_below(KEY_COUNT));
            let key = key(first);
            let existing = last_writes
                .range(key.clone()..range_end.clone())
                .filter(|(_, (_, exists))| *exists);
            let expected: Vec<_> = existing.map(|(_, (at, _))| *at).collect();

            let range = Range {
                key,
                range_end,
                revision,
                limit: 50,
                ..Range::default()
            };
            let plan = self
                .state
                .plan(&range)
                .expect("the revision is not compacted");
            assert_eq!(plan.count(), expected.len() as i64, "{range:?}");
            assert_eq!(
                plan.revisions(),
                &expected[..expected.len().min(50)],
                "{range:?}"
            );
        }
    }

    /// Compacts and sweeps, and checks the remaining records. Returns the number of sweep slices.
    fn compact_and_sweep(&mut self, revision: i64) -> usize {
        self.store
            .apply(&mut self.state, &Command::Compact(Compact { revision }));
        let records = self.store.records.iter();
        let retained: Vec<_> = records
            .filter(|(at, record)| self.state.kept(**at, record.key()))
            .map(|(at, _)| *at)
            .collect();

        let slices = self.store.sweep(&mut self.state, KEYS_PER_SWEEP_SLICE);
        assert!(self.store.records.keys().eq(&retained));
        slices
    }
}

fn new_fixture() -> Fixture {
    Fixture {
        state: State::new(),
        store: MemoryStore::default(),
        rng: TestRng::from_seed(RngAlgorithm::XorShift, &[7; 16]),
    }
}

#[test]
fn pages_and_sweeps_agree_with_the_records() {
    let mut fixture = new_fixture();
    for round in 1..=9 {
        (0..2500).for_each(|_| fixture.apply_random_write());
        let revision = fixture.state.revision();

        if round % 3 == 0 {
            fixture.compact_and_sweep(revision - 2000);
        }
        // Restore from saved keys once, so that the later rounds test a restored index.
        if round == 7 {
            let keys_per_slice = 1000;
            let slices = save_all_keys(&mut fixture.state, revision - 500, keys_per_slice, |_| {});
            let restored =
                fixture
                    .store
                    .restore_with_saved_keys(&fixture.state, &slices, revision - 500);
            assert!(restored == fixture.state);
            fixture.state = restored;
        }

        // The oldest of these revisions is the first one that the compaction above keeps.
        for age in [0, 20, 300, 2000] {
            fixture.check_paginated_reads(revision - age);
        }
    }
}

#[test]
fn sweep_skips_keys_without_garbage() {
    let mut fixture = new_fixture();
    // Each key is written twice, so each has a record to remove and the sweep visits them all.
    for number in (0..KEY_COUNT).chain(0..KEY_COUNT) {
        fixture
            .store
            .apply(&mut fixture.state, &Command::Put(put(number)));
    }
    assert_eq!(
        fixture.compact_and_sweep(fixture.state.revision()),
        KEY_COUNT as usize / KEYS_PER_SWEEP_SLICE
    );

    // With only two overwritten keys, one slice is enough, however far apart they are.
    for number in [5, KEY_COUNT - 5] {
        fixture
            .store
            .apply(&mut fixture.state, &Command::Put(put(number)));
    }
    assert_eq!(fixture.compact_and_sweep(fixture.state.revision()), 1);
}

#[test]
fn keys_only_read_fetches_only_keys_that_were_written_again() {
    let Fixture {
        mut state,
        mut store,
        ..
    } = new_fixture();
    store.apply(
        &mut state,
        &Command::LeaseGrant(LeaseGrant {
            id: 7,
            ttl_s: 9,
            now_ms: 0,
        }),
    );
    // Only keys with even numbers exist, and every third one has a lease.
    for number in 0..3000 {
        let lease = if number % 3 == 0 { 7 } else { 0 };
        store.apply(
            &mut state,
            &Command::Put(Put {
                lease,
                value: "value".into(),
                ..put(number * 2)
            }),
        );
    }

    let range = Range {
        key: key(0),
        range_end: "\0".into(),
        keys_only: true,
        min_mod_revision: 5,
        limit: 2900,
        ..Range::default()
    };
    let mut plan = state.plan(&range).unwrap();
    let expected = plan.clone().finish(&store).unwrap().kvs;
    assert_eq!(
        plan.memory_bytes(),
        2900 * (key(0).len() + size_of::<KeyValue>())
    );

    // The first piece comes from the index alone: any read of the store would fail.
    store.reads_before_failure.set(Some(0));
    let bytes_max = 100;
    let mut actual = plan
        .next_piece_with(|lookup| state.look_up(lookup), &store, bytes_max)
        .unwrap();

    // In the middle of the read, overwrite one key, create one and delete one.
    for command in [
        Command::Put(put(4002)),
        Command::Put(put(4003)),
        Command::DeleteRange(delete_keys(4008, 1)),
    ] {
        store.apply(&mut state, &command);
    }

    // The leases of the overwritten and the deleted key are no longer known, so only these two
    // records must be fetched.
    let mut stale_plan = plan.clone();
    store.reads_before_failure.set(Some(2));
    actual.extend(
        plan.next_piece_with(|lookup| state.look_up(lookup), &store, usize::MAX)
            .unwrap(),
    );
    assert!(actual == expected);

    // After a compaction the index may lack keys of the read's revision, so the plan must fetch the
    // remaining records from the store.
    let revision = state.revision();
    store.apply(&mut state, &Command::Compact(Compact { revision }));
    state.sweep(None, usize::MAX);
    store.reads_before_failure.set(None);
    let rest = stale_plan
        .next_piece_with(|lookup| state.look_up(lookup), &store, usize::MAX)
        .unwrap();
    assert!(rest.len() > 2800 && expected.ends_with(&rest));
}
