//! States with enough keys for a tree of three levels, where counts and sweeps rely on the
//! summaries of subtrees.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, Compact, DeleteRange, Effects, KeyValue, LeaseGrant, Op, Put, Range, Record, State,
    Txn,
};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng};

use crate::disk::{Disk, save};

const KEYS: u32 = 12_000;

fn key(number: u32) -> Bytes {
    format!("/pods/{number:05}").into()
}

fn put(number: u32) -> Put {
    Put {
        key: key(number),
        ..Put::default()
    }
}

fn delete(first: u32, count: u32) -> DeleteRange {
    DeleteRange {
        key: key(first),
        range_end: key(first + count),
        prev_kv: false,
    }
}

struct World {
    state: State,
    disk: Disk,
    rng: TestRng,
}

impl World {
    fn below(&mut self, end: u32) -> u32 {
        self.rng.next_u32() % end
    }

    fn write(&mut self) {
        let number = self.below(KEYS);
        let command = match self.below(2000) {
            0 => Command::DeleteRange(delete(number, 700)),
            1..10 => return self.fail(number),
            10..300 => Command::DeleteRange(delete(number, 1)),
            _ => Command::Put(put(number)),
        };
        self.disk.apply(&mut self.state, &command);
    }

    /// A transaction that is undone after it has deleted and created keys.
    fn fail(&mut self, number: u32) {
        let read = Range {
            key: key(0),
            range_end: "\0".into(),
            revision: self.state.revision(),
            limit: 1,
            ..Range::default()
        };
        let mut success = vec![Op::DeleteRange(delete(number, 100))];
        success.extend((100..200).map(|offset| Op::Put(put(number + offset))));
        success.push(Op::Range(read));
        let command = Command::Txn(Txn {
            success,
            ..Txn::default()
        });
        self.disk.reads_left.set(Some(0));
        assert!(
            self.state
                .apply(&self.disk, &command, &mut Effects::default())
                .is_err()
        );
        self.disk.reads_left.set(None);
    }

    /// Compares pages at a revision with what the records say.
    fn check_pages(&mut self, revision: i64) {
        let records = self
            .disk
            .records
            .iter()
            .take_while(|(at, _)| at.main <= revision);
        let last: BTreeMap<_, _> = records
            .map(|(at, record)| {
                (
                    record.key().clone(),
                    (*at, matches!(record, Record::Put(_))),
                )
            })
            .collect();
        for _ in 0..10 {
            let first = self.below(KEYS);
            let range_end = key(first + 1 + self.below(KEYS));
            let key = key(first);
            let existing = last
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

    fn compact(&mut self, revision: i64) -> usize {
        self.disk
            .apply(&mut self.state, &Command::Compact(Compact { revision }));
        let records = self.disk.records.iter();
        let kept: Vec<_> = records
            .filter(|(at, record)| self.state.kept(**at, record.key()))
            .map(|(at, _)| *at)
            .collect();
        let slices = self.disk.sweep(&mut self.state, 200);
        assert!(self.disk.records.keys().eq(&kept));
        slices
    }
}

fn world() -> World {
    World {
        state: State::new(),
        disk: Disk::default(),
        rng: TestRng::from_seed(RngAlgorithm::XorShift, &[7; 16]),
    }
}

#[test]
fn pages_and_sweeps_agree_with_the_records() {
    let mut world = world();
    for round in 1..=9 {
        (0..2500).for_each(|_| world.write());
        let now = world.state.revision();
        if round % 3 == 0 {
            world.compact(now - 2000);
        }
        if round == 7 {
            let slices = save(&mut world.state, now - 500, 1000, |_| {});
            let restored = world.disk.restore_from(&world.state, &slices, now - 500);
            assert!(restored == world.state);
            world.state = restored;
        }
        for age in [0, 20, 300, 2000] {
            world.check_pages(now - age);
        }
    }
}

#[test]
fn a_sweep_passes_over_keys_without_garbage() {
    let mut world = world();
    for number in (0..KEYS).chain(0..KEYS) {
        world
            .disk
            .apply(&mut world.state, &Command::Put(put(number)));
    }
    assert_eq!(world.compact(world.state.revision()), KEYS as usize / 200);
    for number in [5, KEYS - 5] {
        world
            .disk
            .apply(&mut world.state, &Command::Put(put(number)));
    }
    assert_eq!(world.compact(world.state.revision()), 1);
}

#[test]
fn a_read_of_keys_only_fetches_those_that_were_written_again() {
    let World {
        mut state,
        mut disk,
        ..
    } = world();
    disk.apply(
        &mut state,
        &Command::LeaseGrant(LeaseGrant {
            id: 7,
            ttl_s: 9,
            now_ms: 0,
        }),
    );
    for number in 0..3000 {
        let lease = if number % 3 == 0 { 7 } else { 0 };
        disk.apply(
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
    let expected = plan.clone().finish(&disk).unwrap().kvs;
    assert_eq!(
        plan.memory_bytes(),
        2900 * (key(0).len() + size_of::<KeyValue>())
    );

    disk.reads_left.set(Some(0));
    let mut found = plan
        .next_piece_with(|lookup| state.look_up(lookup), &disk, 100)
        .unwrap();
    for command in [
        Command::Put(put(4002)),
        Command::Put(put(4003)),
        Command::DeleteRange(delete(4008, 1)),
    ] {
        disk.apply(&mut state, &command);
    }
    let mut overtaken = plan.clone();
    disk.reads_left.set(Some(2));
    found.extend(
        plan.next_piece_with(|lookup| state.look_up(lookup), &disk, usize::MAX)
            .unwrap(),
    );
    assert!(found == expected);

    // After a compaction the index may lack keys of that revision, so only the values can tell.
    let revision = state.revision();
    disk.apply(&mut state, &Command::Compact(Compact { revision }));
    state.sweep(None, usize::MAX);
    disk.reads_left.set(None);
    let rest = overtaken
        .next_piece_with(|lookup| state.look_up(lookup), &disk, usize::MAX)
        .unwrap();
    assert!(rest.len() > 2800 && expected.ends_with(&rest));
}
