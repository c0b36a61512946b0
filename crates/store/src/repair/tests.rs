//! Repairs of a damaged store with the records of its peers. A piece is any entry of the storage
//! engine, and a block is a piece with records. A member is unloaded if damage keeps it from
//! building its key index.

use std::ops::Bound;

use kv_core::{Caller, Compact, DeleteRange, LeaseGrant, Position, Put, Range};
use proptest::prelude::*;

use super::*;
use crate::{
    Drive, Options, Scrub, SweepStep,
    codec::{self, Key},
    current::NEWEST_FORMAT,
    retained,
    sim::SimDir,
};

const KEY_COUNT: usize = 40;
/// Makes `hash_kv` hash up to the current revision.
const CURRENT_REVISION: i64 = 0;
const SNAPSHOT_CHUNK_BYTES: usize = 1000;

struct TestMember {
    dir: SimDir,
    store: Store,
}

fn options() -> Options {
    Options {
        // No value fits in the cache, so reads and repairs cannot bypass a damaged block.
        cache_bytes: 1,
        // The store writes on the calling thread, instead of its own.
        drive: Drive::Caller,
        ..Options::default()
    }
}

fn key(number: usize) -> Bytes {
    format!("key{number:02}").into()
}

fn put(number: usize) -> Command {
    Command::Put(put_request(number))
}

fn put_with_prev_kv(number: usize) -> Command {
    Command::Put(Put {
        prev_kv: true,
        ..put_request(number)
    })
}

fn put_request(number: usize) -> Put {
    Put {
        key: key(number),
        value: format!("value {number}").into(),
        ..Put::default()
    }
}

fn delete(number: usize) -> Command {
    Command::DeleteRange(DeleteRange {
        key: key(number),
        ..DeleteRange::default()
    })
}

impl TestMember {
    fn open(dir: SimDir) -> TestMember {
        let store = Store::open_simulated_for_repair(&dir, options(), NEWEST_FORMAT).unwrap();
        TestMember { dir, store }
    }

    /// A member with `KEY_COUNT` keys. Key `n` is at revision `n + 2`.
    fn with_keys_per_block(keys_per_block: usize) -> TestMember {
        let member = TestMember::open(SimDir::new());
        let puts: Vec<_> = (0..KEY_COUNT).map(put).collect();
        for block in puts.chunks(keys_per_block) {
            member.apply(block).unwrap();
        }
        member
    }

    fn crash_and_reopen(self) -> TestMember {
        let unsynced_batches_kept = 0;
        self.dir.crash(unsynced_batches_kept);
        TestMember::open(self.dir)
    }

    fn apply(&self, commands: &[Command]) -> Result<(), StoreFault> {
        let first = self.store.applied().map_or(1, |point| point.index + 1);
        let unix_ms = 1;
        // `sent` attaches the caller, time and client address to a command.
        let commands = commands.iter().map(|command| {
            Some(
                command
                    .clone()
                    .sent(Caller::Anonymous, unix_ms, String::new()),
            )
        });
        let entries: Vec<_> = (first..).zip(commands).collect();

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

    fn engine_keys(&self) -> Vec<Bytes> {
        let live = self.store.live();
        let pairs = live.engine.scan((Bound::Unbounded, Bound::Unbounded));
        pairs.map(|pair| pair.unwrap().0).collect()
    }

    /// Flips a bit in the `number`th block, counted from 0. A second call undoes it.
    fn flip_bit_in_block(&self, number: usize) {
        let mut blocks = self.engine_keys();
        blocks.retain(|key| matches!(Key::from_bytes(key), Ok(Key::Block(_))));
        self.dir.flip_bit(&blocks[number % blocks.len()]);
    }

    fn can_read_key(&self, number: usize) -> bool {
        let range = Range {
            key: key(number),
            ..Range::default()
        };
        self.store.range(&range).is_ok()
    }

    fn scan_for_damage(&self) {
        let mut scrub = Scrub::default();
        let bytes_max = 1000;
        while scan_for_damage(&self.store, &mut scrub, bytes_max).unwrap() {}
    }

    fn repair_from(&self, peers: &[&TestMember]) -> RepairProgress {
        self.scan_for_damage();

        // The first repair step finds out what is missing, and the second one fills it in.
        let from = Revision::default();
        let progress = step(&self.store, from, &RepairRecords::default()).unwrap();
        let with_values = true;
        let peer_records = fetch_from_peers(peers, &progress.missing_spans, with_values);
        step(&self.store, from, &peer_records).unwrap()
    }

    /// Loads an unloaded member: asks which records it needs, and supplies them from `peers`.
    fn load_from(&self, peers: &[&TestMember]) -> LoadOutcome {
        let try_load = |peer_records: &RepairRecords| {
            load(&self.store, "simulated".as_ref(), peer_records).unwrap()
        };
        let with_values = false;
        match try_load(&RepairRecords::default()) {
            LoadOutcome::NeedsRecords(gaps) => {
                try_load(&fetch_from_peers(peers, &gaps, with_values))
            }
            LoadOutcome::Loaded => panic!("it needs no help"),
        }
    }

    /// Asserts that this member has no damage, and the same keys and values as `reference`. A copy
    /// of its directory is opened twice: normally, and then with a full verification.
    fn assert_equals(&self, reference: &TestMember) {
        self.scan_for_damage();
        assert_eq!(self.store.damage(), None);

        let copy = self.dir.fork();
        for _ in 0..2 {
            let store = Store::open_simulated(&copy, options()).unwrap();
            assert_eq!(
                store.hash_kv(CURRENT_REVISION).unwrap(),
                reference.store.hash_kv(CURRENT_REVISION).unwrap()
            );
            assert!(
                store
                    .snapshot()
                    .unwrap()
                    .chunks(SNAPSHOT_CHUNK_BYTES)
                    .all(|chunk| chunk.is_ok())
            );
            // Makes the next open read and verify everything, instead of using the saved index.
            store.distrust();
        }
    }
}

fn fetch_from_peers(
    peers: &[&TestMember],
    spans: &[RevisionSpan],
    with_values: bool,
) -> RepairRecords {
    let mut peer_records = RepairRecords::default();
    for peer in peers {
        let page = read_for_peer(&peer.store, spans, with_values).unwrap();
        peer_records.add(&page.bytes).unwrap();
    }
    peer_records
}

#[test]
fn block_is_rebuilt_from_partial_copies_on_several_peers() {
    let [local, a, b] = [10, 3, 4].map(TestMember::with_keys_per_block);
    // This costs `local` the keys 0 to 9, `a` the keys 0 to 2, and `b` the keys 4 to 7.
    local.flip_bit_in_block(0);
    a.flip_bit_in_block(0);
    b.flip_bit_in_block(1);

    assert_eq!(local.repair_from(&[&a]).missing_keys, [0, 1, 2].map(key));
    assert!(!local.can_read_key(0) && local.can_read_key(10));

    assert_eq!(local.repair_from(&[&a, &b]).repaired_count, 1);
    local.assert_equals(&TestMember::with_keys_per_block(1));
}

#[test]
fn a_repair_during_a_sweep_keeps_the_revisions_that_the_archive_needs() {
    // More garbage than one step of a sweep removes, and more authors than one group holds.
    let overwrites = vec![put(KEY_COUNT - 1); 1200];
    let [local, peer] = [10, 10].map(TestMember::with_keys_per_block);
    local.apply(&overwrites).unwrap();
    peer.apply(&overwrites).unwrap();
    local.compact();
    local.store.sweep_step().unwrap();
    assert!(local.store.live().maintenance.lock().sweep.has_backlog());

    // A second compaction overtakes the archive.
    let archived = Position {
        revision: local.store.revision(),
        index: local.store.applied().unwrap().index,
    };
    retained::limit_sweeps(&local.store, archived.revision);
    local.apply(&overwrites).unwrap();
    local.compact();

    local.flip_bit_in_block(0);
    assert_eq!(local.repair_from(&[&peer]).repaired_count, 1);

    let unarchived = retained::changes(&local.store, archived, usize::MAX).unwrap();
    assert_eq!(unarchived.records.len(), overwrites.len());
    assert_eq!(unarchived.authors.len(), overwrites.len());
}

#[test]
fn record_that_contradicts_the_index_is_rejected() {
    let local = TestMember::with_keys_per_block(1);
    let diverged = TestMember::open(SimDir::new());
    // The peer's first revision has key 7, where the local key index expects key 0.
    diverged.apply(&[put(7)]).unwrap();
    local.flip_bit_in_block(0);

    assert_eq!(local.repair_from(&[&diverged]).missing_keys, [key(0)]);
}

#[test]
fn an_entry_that_needs_a_damaged_value_is_applied_after_the_repair() {
    let [local, peer] = [5, 7].map(TestMember::with_keys_per_block);
    let commands = [put(20), put_with_prev_kv(0)];
    local.flip_bit_in_block(0);
    assert!(matches!(
        local.apply(&commands),
        Err(StoreFault::Damaged(_))
    ));

    peer.apply(&commands).unwrap();
    local.repair_from(&[&peer]);
    local.apply(&commands).unwrap();
    local.assert_equals(&peer);
}

#[test]
fn without_peers_the_store_opens_and_a_compaction_removes_the_damage() {
    let [local, reference] = [2, 2].map(TestMember::with_keys_per_block);
    let last_block = KEY_COUNT / 2 - 1;
    local.flip_bit_in_block(last_block);
    assert_eq!(local.repair_from(&[]).missing_keys, [38, 39].map(key));

    // The failed repair has saved the key index, so the store still opens with all keys.
    let local = local.crash_and_reopen();
    assert_eq!(local.store.keys(), KEY_COUNT);
    assert!(!local.can_read_key(39) && local.can_read_key(37));

    // Once both damaged records are superseded and swept, the repair no longer needs them.
    for member in [&local, &reference] {
        member.apply(&[delete(38), put(39)]).unwrap();
        member.compact();
        member.sweep();
    }

    local.repair_from(&[]);
    local.assert_equals(&reference);
}

#[test]
fn a_key_that_was_swept_while_its_block_could_not_be_read_stays_deleted() {
    let [local, reference] = [5, 5].map(TestMember::with_keys_per_block);
    local.flip_bit_in_block(0);
    for member in [&local, &reference] {
        member.apply(&[delete(0), put(39)]).unwrap();
        member.compact();
        member.sweep();
    }

    // Undo the damage. The put of key 0 is readable again, but must not bring the key back.
    local.flip_bit_in_block(0);
    let local = local.crash_and_reopen();
    assert_eq!(local.store.keys(), KEY_COUNT - 1);

    // The block is readable again, but still contains the swept put, so snapshots are refused.
    assert!(
        local
            .store
            .snapshot()
            .unwrap()
            .records()
            .next()
            .unwrap()
            .is_err()
    );
    assert!(
        local
            .store
            .snapshot()
            .unwrap()
            .chunks(SNAPSHOT_CHUNK_BYTES)
            .any(|chunk| chunk.is_err())
    );

    local.repair_from(&[]);
    local.assert_equals(&reference);
}

#[test]
fn pieces_that_are_not_blocks_need_no_peer() {
    let [local, reference] = [5, 5].map(TestMember::with_keys_per_block);
    let grant = LeaseGrant {
        id: 1,
        ttl_s: 60,
        now_ms: 5,
    };
    local.apply(&[Command::LeaseGrant(grant)]).unwrap();
    assert!(local.store.save_index().unwrap());

    let mut keys = local.engine_keys();
    keys.retain(|key| !matches!(Key::from_bytes(key), Ok(Key::Block(_))));
    keys.iter().for_each(|key| local.dir.flip_bit(key));
    local.scan_for_damage();
    assert_eq!(damaged_piece_count(&local.store), keys.len());

    local.repair_from(&[]);
    local.assert_equals(&reference);
}

#[test]
fn unloaded_members_load_with_records_from_each_other() {
    // `a` loses the keys 0 to 9, `b` the keys 3 to 5, and `c` the keys 36 to 39.
    let members = [(10, 0), (3, 1), (4, 9)].map(|(keys_per_block, damaged_block)| {
        let member = TestMember::with_keys_per_block(keys_per_block);
        member.flip_bit_in_block(damaged_block);
        member.crash_and_reopen()
    });
    let [a, b, c] = &members;

    assert!(a.apply(&[put(0)]).is_err());
    assert_ne!(
        a.load_from(&[b]),
        LoadOutcome::Loaded,
        "three records are missing"
    );

    for (local, peers) in [(a, [b, c]), (b, [a, c]), (c, [a, b])] {
        assert_eq!(local.load_from(&peers), LoadOutcome::Loaded);
        local.repair_from(&peers);
        local.assert_equals(&TestMember::with_keys_per_block(1));
    }
}

#[test]
fn unloaded_member_loads_from_a_peer_that_has_swept_less() {
    let [local, peer] = [KEY_COUNT, 3].map(TestMember::with_keys_per_block);
    for member in [&local, &peer] {
        member.apply(&[put(1), put(2)]).unwrap();
        member.compact();
    }

    local.sweep();
    local.flip_bit_in_block(0);
    let local = local.crash_and_reopen();

    assert_eq!(local.load_from(&[&peer]), LoadOutcome::Loaded);
    local.repair_from(&[&peer]);
    local.assert_equals(&peer);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn damage_between_writes_sweeps_and_restarts_is_repaired(steps in prop::collection::vec((0..9, 0..KEY_COUNT), 1..40)) {
        let [mut local, peer] = [3, 7].map(TestMember::with_keys_per_block);

        for (action, number) in steps {
            let members = [&local, &peer];
            let both = members.iter().copied();
            match action {
                0 => both.for_each(|member| member.apply(&[put(number), put(number / 2)]).unwrap()),
                1 => both.for_each(|member| member.apply(&[delete(number)]).unwrap()),
                2 => both.for_each(TestMember::compact),
                3 => local.sweep(),
                4 => peer.sweep(),
                5 | 6 => local.flip_bit_in_block(number),
                7 => prop_assert!(local.repair_from(&[&peer]).missing_keys.is_empty()),
                _ => {
                    // A repair that fails saves the index, which lets the damaged store load.
                    local.repair_from(&[]);
                    local = local.crash_and_reopen();
                    prop_assert_eq!(load_error(&local.store), None);
                }
            }
        }

        local.sweep();
        local.repair_from(&[&peer]);
        local.assert_equals(&peer);
    }

    #[test]
    fn malformed_page_never_panics(payload in prop::collection::vec(0..4_u8, 0..60)) {
        let mut peer_records = RepairRecords::default();
        // `seal` adds a valid version and checksum, so that the payload gets decoded.
        let _ = peer_records.add(&codec::seal(b"records", &payload));
        prop_assert_eq!(peer_records.record_heads(Revision::default()..crate::walk::REVISION_END).count(), peer_records.count());
    }
}
