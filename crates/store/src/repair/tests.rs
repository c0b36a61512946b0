use std::ops::Bound;

use kv_core::{Caller, Compact, DeleteRange, LeaseGrant, Put, Range};
use proptest::prelude::*;

use super::*;
use crate::{
    Drive, Options, Scrub, SweepStep,
    codec::{self, Key},
    current::FORMAT,
    internals,
    sim::SimDir,
};

const KEYS: usize = 40;

struct Member {
    dir: SimDir,
    store: Store,
}

fn options() -> Options {
    Options {
        cache_bytes: 1,
        drive: Drive::Caller,
        ..Options::default()
    }
}

fn key(number: usize) -> Bytes {
    format!("key{number:02}").into()
}

fn put(number: usize, prev_kv: bool) -> Command {
    Command::Put(Put {
        key: key(number),
        value: format!("value {number}").into(),
        prev_kv,
        ..Put::default()
    })
}

fn delete(number: usize) -> Command {
    Command::DeleteRange(DeleteRange {
        key: key(number),
        ..DeleteRange::default()
    })
}

impl Member {
    fn open(dir: SimDir) -> Member {
        let store = internals::open_simulated(&dir, options(), FORMAT).unwrap();
        Member { dir, store }
    }

    /// Key `n` is at revision `n + 2`.
    fn filled(per_block: usize) -> Member {
        let member = Member::open(SimDir::new());
        let puts: Vec<_> = (0..KEYS).map(|number| put(number, false)).collect();
        puts.chunks(per_block)
            .for_each(|block| member.apply(block).unwrap());
        member
    }

    fn after_power_cut(self) -> Member {
        self.dir.crash(0);
        Member::open(self.dir)
    }

    fn apply(&self, commands: &[Command]) -> Result<(), StoreFault> {
        let first = self.store.applied().map_or(1, |point| point.index + 1);
        let sent =
            |command: &Command| Some(command.clone().sent(Caller::Anonymous, 1, String::new()));
        let entries: Vec<_> = (first..).zip(commands.iter().map(sent)).collect();
        self.store.apply(&entries, Bytes::new())?;
        self.store.sync().map(drop)
    }

    fn compact(&self) {
        let revision = self.store.revision();
        self.apply(&[Command::Compact(Compact { revision })])
            .unwrap();
    }

    fn sweep(&self) {
        while self.store.sweep_step().unwrap() == SweepStep::Removed {}
        self.store.live().sync_engine().unwrap();
    }

    fn keys(&self) -> Vec<Bytes> {
        let live = self.store.live();
        let pairs = live.engine.scan((Bound::Unbounded, Bound::Unbounded));
        pairs.map(|pair| pair.unwrap().0).collect()
    }

    /// A second call undoes it.
    fn flip_block(&self, number: usize) {
        let mut blocks = self.keys();
        blocks.retain(|key| matches!(Key::from_bytes(key), Ok(Key::Block(_))));
        self.dir.flip(&blocks[number % blocks.len()]);
    }

    fn reads(&self, number: usize) -> bool {
        let range = Range {
            key: key(number),
            ..Range::default()
        };
        self.store.range(&range).is_ok()
    }

    fn search(&self) {
        let mut scrub = Scrub::default();
        while search(&self.store, &mut scrub, 1000).unwrap() {}
    }

    fn repair_from(&self, peers: &[&Member]) -> Progress {
        self.search();
        let step = |copies: &RepairRecords| step(&self.store, Revision::default(), copies).unwrap();
        step(&borrow(
            peers,
            &step(&RepairRecords::default()).wanted,
            true,
        ))
    }

    fn load_from(&self, peers: &[&Member]) -> Loading {
        let load =
            |copies: &RepairRecords| load(&self.store, "simulated".as_ref(), copies).unwrap();
        match load(&RepairRecords::default()) {
            Loading::Lacks(gaps) => load(&borrow(peers, &gaps, false)),
            Loading::Done => panic!("it needs no help"),
        }
    }

    /// Also with and without its saved index, which checks all tallies.
    fn assert_equals(&self, twin: &Member) {
        self.search();
        assert_eq!(self.store.damage(), None);
        let copy = self.dir.fork();
        for _ in 0..2 {
            let store = Store::open_simulated(&copy, options()).unwrap();
            assert_eq!(store.hash_kv(0).unwrap(), twin.store.hash_kv(0).unwrap());
            assert!(
                store
                    .snapshot()
                    .unwrap()
                    .chunks(1000)
                    .all(|chunk| chunk.is_ok())
            );
            store.distrust();
        }
    }
}

fn borrow(peers: &[&Member], spans: &[Span], with_values: bool) -> RepairRecords {
    let mut copies = RepairRecords::default();
    for peer in peers {
        copies
            .add(
                &read_for_peer(&peer.store, spans, with_values)
                    .unwrap()
                    .bytes,
            )
            .unwrap();
    }
    copies
}

#[test]
fn a_block_is_put_together_from_peers_that_each_have_a_part() {
    let [ours, a, b] = [10, 3, 4].map(Member::filled);
    ours.flip_block(0);
    a.flip_block(0);
    b.flip_block(1);
    assert_eq!(ours.repair_from(&[&a]).keys, [0, 1, 2].map(key));
    assert!(!ours.reads(0) && ours.reads(10));
    assert_eq!(ours.repair_from(&[&a, &b]).repaired, 1);
    ours.assert_equals(&Member::filled(1));
}

#[test]
fn a_record_that_contradicts_the_index_is_refused() {
    let ours = Member::filled(1);
    let stranger = Member::open(SimDir::new());
    stranger.apply(&[put(7, false)]).unwrap();
    ours.flip_block(0);
    assert_eq!(ours.repair_from(&[&stranger]).keys, [key(0)]);
}

#[test]
fn an_entry_that_needs_a_damaged_value_is_applied_after_the_repair() {
    let [ours, peer] = [5, 7].map(Member::filled);
    let commands = [put(20, false), put(0, true)];
    ours.flip_block(0);
    assert!(matches!(ours.apply(&commands), Err(StoreFault::Damaged(_))));
    peer.apply(&commands).unwrap();
    ours.repair_from(&[&peer]);
    ours.apply(&commands).unwrap();
    ours.assert_equals(&peer);
}

#[test]
fn without_peers_the_store_opens_and_a_compaction_removes_the_damage() {
    let [ours, twin] = [2, 2].map(Member::filled);
    ours.flip_block(KEYS / 2 - 1);
    assert_eq!(ours.repair_from(&[]).keys, [38, 39].map(key));
    let ours = ours.after_power_cut();
    assert_eq!(ours.store.keys(), KEYS);
    assert!(!ours.reads(39) && ours.reads(37));
    for member in [&ours, &twin] {
        member.apply(&[delete(38), put(39, false)]).unwrap();
        member.compact();
        member.sweep();
    }
    ours.repair_from(&[]);
    ours.assert_equals(&twin);
}

#[test]
fn a_key_that_was_swept_while_its_block_could_not_be_read_stays_deleted() {
    let [ours, twin] = [5, 5].map(Member::filled);
    ours.flip_block(0);
    for member in [&ours, &twin] {
        member.apply(&[delete(0), put(39, false)]).unwrap();
        member.compact();
        member.sweep();
    }
    ours.flip_block(0);
    let ours = ours.after_power_cut();
    assert_eq!(ours.store.keys(), KEYS - 1);
    assert!(
        ours.store
            .snapshot()
            .unwrap()
            .records()
            .next()
            .unwrap()
            .is_err()
    );
    assert!(
        ours.store
            .snapshot()
            .unwrap()
            .chunks(1000)
            .any(|chunk| chunk.is_err())
    );
    ours.repair_from(&[]);
    ours.assert_equals(&twin);
}

#[test]
fn pieces_that_are_not_blocks_need_no_peer() {
    let [ours, twin] = [5, 5].map(Member::filled);
    let grant = LeaseGrant {
        id: 1,
        ttl_s: 60,
        now_ms: 5,
    };
    ours.apply(&[Command::LeaseGrant(grant)]).unwrap();
    assert!(ours.store.save_index().unwrap());
    let mut keys = ours.keys();
    keys.retain(|key| !matches!(Key::from_bytes(key), Ok(Key::Block(_))));
    keys.iter().for_each(|key| ours.dir.flip(key));
    ours.search();
    assert_eq!(pieces(&ours.store), keys.len());
    ours.repair_from(&[]);
    ours.assert_equals(&twin);
}

#[test]
fn members_that_do_not_know_their_keys_help_each_other() {
    let members = [(10, 0), (3, 1), (4, 9)].map(|(per_block, damaged)| {
        let member = Member::filled(per_block);
        member.flip_block(damaged);
        member.after_power_cut()
    });
    let [a, b, c] = &members;
    assert!(a.apply(&[put(0, false)]).is_err());
    assert_ne!(
        a.load_from(&[b]),
        Loading::Done,
        "three records are missing"
    );
    for (ours, peers) in [(a, [b, c]), (b, [a, c]), (c, [a, b])] {
        assert_eq!(ours.load_from(&peers), Loading::Done);
        ours.repair_from(&peers);
        ours.assert_equals(&Member::filled(1));
    }
}

#[test]
fn unknown_keys_can_come_from_a_peer_that_has_swept_less() {
    let [ours, peer] = [KEYS, 3].map(Member::filled);
    for member in [&ours, &peer] {
        member.apply(&[put(1, false), put(2, false)]).unwrap();
        member.compact();
    }
    ours.sweep();
    ours.flip_block(0);
    let ours = ours.after_power_cut();
    assert_eq!(ours.load_from(&[&peer]), Loading::Done);
    ours.repair_from(&[&peer]);
    ours.assert_equals(&peer);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn damage_between_writes_sweeps_and_restarts_is_repaired(steps in prop::collection::vec((0..9, 0..KEYS), 1..40)) {
        let [mut ours, peer] = [3, 7].map(Member::filled);
        for (step, number) in steps {
            let members = [&ours, &peer];
            let both = members.iter().copied();
            match step {
                0 => both.for_each(|member| member.apply(&[put(number, false), put(number / 2, false)]).unwrap()),
                1 => both.for_each(|member| member.apply(&[delete(number)]).unwrap()),
                2 => both.for_each(Member::compact),
                3 => ours.sweep(),
                4 => peer.sweep(),
                5 | 6 => ours.flip_block(number),
                7 => prop_assert!(ours.repair_from(&[&peer]).keys.is_empty()),
                _ => {
                    ours.repair_from(&[]);
                    ours = ours.after_power_cut();
                    prop_assert_eq!(unloaded(&ours.store), None);
                }
            }
        }
        ours.sweep();
        ours.repair_from(&[&peer]);
        ours.assert_equals(&peer);
    }

    #[test]
    fn no_page_causes_a_panic(tail in prop::collection::vec(0..4_u8, 0..60)) {
        let mut copies = RepairRecords::default();
        let _ = copies.add(&codec::seal(b"records", &tail));
        prop_assert_eq!(copies.heads(Revision::default()..crate::walk::END).count(), copies.count());
    }
}
