//! Salvages real stores with damaged value files, applies further commands, and compares the result
//! with a store without damage.
//!
//! A salvage recovers what is still readable, starting from a candidate: a copy of the index that
//! locates the blocks. It reports a key as lost if its value is unreadable, and as doubtful if the
//! recovered value may be wrong.

use std::{
    collections::BTreeMap,
    fs,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use kv_core::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, LeaseGrant,
    LeaseRevoke, LogCommand, Op, Put, Record, Revision, Txn,
};
use kv_store::{
    Drive, Options, Store, SweepStep,
    salvage::{CandidateSearch, LossReport, Salvage},
};
use proptest::prelude::*;

use crate::common::NO_RAFT_STATE;

type Records = Vec<(Revision, Record)>;

/// The search for candidates stops after the first copy of the index.
const INDEX_COPIES_MAX: usize = 1;
/// No log entries are missing after the last one that is applied.
const IS_LOG_COMPLETE: bool = true;
/// Flipping these bits makes a block unreadable.
const ALL_BITS: u8 = 0xff;
/// A salvage can correct a single flipped bit.
const ONE_BIT: u8 = 0b100;

const KEY_A: u8 = 0;
const KEY_B: u8 = 1;
const KEY_C: u8 = 2;
const KEY_D: u8 = 3;
/// The number of the value with which [`puts_with_overwrite`] overwrites `b`, at revision 4.
const LAST_VALUE_OF_B: u8 = 3;

/// An incompressible value that fills a block, and depends only on `number`.
fn value(number: u8) -> Bytes {
    let mut value = vec![0; 9000];
    blake3::Hasher::new()
        .update(&[number])
        .finalize_xof()
        .fill(&mut value);
    value.into()
}

fn key(number: u8) -> Bytes {
    vec![b'a' + number].into()
}

fn put(key_number: u8, value_number: u8) -> Put {
    Put {
        key: key(key_number),
        value: value(value_number),
        ..Put::default()
    }
}

fn delete(key_number: u8) -> DeleteRange {
    DeleteRange {
        key: key(key_number),
        prev_kv: true,
        ..DeleteRange::default()
    }
}

/// A transaction that compares a key's value or revision with `target`. It puts if that is greater,
/// and deletes otherwise.
fn txn(key_number: u8, target: CompareTarget, success: Put, failure: DeleteRange) -> Command {
    Command::Txn(Txn {
        compare: vec![Compare {
            key: key(key_number),
            range_end: Bytes::new(),
            result: CompareResult::Greater,
            target,
        }],
        success: vec![Op::Put(success)],
        failure: vec![Op::DeleteRange(failure)],
    })
}

fn apply(store: &Store, commands: &[Command]) -> Records {
    let mut records = Vec::new();
    for command in commands {
        let index = store.applied().map_or(1, |point| point.index + 1);
        let applied = store
            .apply(&[(index, Some(command.clone()))], NO_RAFT_STATE)
            .expect("applies");
        records.extend_from_slice(&applied.records);
        // The store has no writer thread here; `drive` writes one batch.
        while store.drive().expect("writes") {}
    }
    records
}

/// The commands of a test, in three phases.
#[derive(Debug, Default)]
struct Workload {
    /// Applied before the store saves its key index.
    before_save: Vec<Command>,
    /// Applied to the store, but not covered by the saved key index.
    after_save: Vec<Command>,
    /// Never applied to the store. The salvage replays them as if they came from the Raft log.
    log_only: Vec<Command>,
}

fn options() -> Options {
    Options {
        drive: Drive::Caller,
        ..Options::default()
    }
}

impl Workload {
    fn expected_records(&self) -> Records {
        let all = [&self.before_save[..], &self.after_save, &self.log_only].concat();
        apply(&Store::in_memory(options()).expect("opens"), &all)
    }

    /// Creates the store, lets `corrupt` modify its value file, and salvages it.
    fn corrupt_and_salvage(&self, corrupt: impl FnOnce(&mut Vec<u8>)) -> (LossReport, Records) {
        let scratch = tempfile::tempdir().expect("a directory");
        let dir = scratch.path().join("store");
        let file = self.create_store(&dir);
        let mut bytes = fs::read(&file).expect("has values");
        corrupt(&mut bytes);
        fs::write(file, bytes).expect("writes");

        let mut search = CandidateSearch::default();
        search
            .search(&dir, INDEX_COPIES_MAX, scratch.path())
            .expect("searches");
        let mut salvage = Salvage::read(
            Some(&search.candidates[0]),
            scratch.path(),
            &mut |_done, _total| {},
        )
        .expect("reads");
        for command in &self.log_only {
            salvage
                .apply(&LogCommand::Plain(command.clone()))
                .expect("applies");
        }

        let losses = salvage.losses(IS_LOG_COMPLETE);
        let records = salvage.records(losses.compacted).collect::<Result<_, _>>();
        (losses, records.expect("reads again"))
    }

    /// Creates the store in `dir`, and returns the path of its value file.
    fn create_store(&self, dir: &Path) -> PathBuf {
        let store = Store::open(dir, options()).expect("opens");
        // A workload that writes nothing in its first phase gets a store without a saved index.
        if !apply(&store, &self.before_save).is_empty() {
            while store.sweep_step().expect("sweeps") != SweepStep::Clean {}
            assert!(store.save_index().expect("saves"));
        }

        apply(&store, &self.after_save);
        while store.sweep_step().expect("sweeps") != SweepStep::Clean {}
        store.sync().expect("syncs");
        dir.join("generation-1/values/00000001.values")
    }
}

fn keys_at(records: &Records, revision: i64) -> BTreeMap<Bytes, KeyValue> {
    let mut keys = BTreeMap::new();
    for (_, record) in records
        .iter()
        .filter(|(written_at, _)| written_at.main <= revision)
    {
        match record {
            Record::Put(kv) => keys.insert(kv.key.clone(), kv.clone()),
            Record::Delete { key } => keys.remove(key),
        };
    }
    keys
}

/// Flips the bits of `mask` in the first byte of a stored value.
fn flip_bits(value_number: u8, mask: u8) -> impl FnOnce(&mut Vec<u8>) {
    move |bytes| {
        let value = value(value_number);
        let offset = bytes.windows(16).rposition(|part| part == &value[..16]);
        bytes[offset.expect("the value is there")] ^= mask;
    }
}

fn puts_with_overwrite() -> Vec<Command> {
    [
        put(KEY_A, 1),
        put(KEY_B, 2),
        put(KEY_B, LAST_VALUE_OF_B),
        put(KEY_C, 4),
    ]
    .map(Command::Put)
    .into()
}

#[test]
fn the_saved_index_names_a_lost_key_and_its_older_value_is_left_out() {
    let workload = Workload {
        before_save: puts_with_overwrite(),
        ..Workload::default()
    };

    let (losses, records) = workload.corrupt_and_salvage(flip_bits(LAST_VALUE_OF_B, ALL_BITS));
    assert_eq!(losses.lost_keys, ["b"]);
    assert!(
        losses.doubtful_keys.is_empty() && !losses.has_unknown_keys,
        "{losses:?}"
    );
    assert!(
        records
            .iter()
            .map(|(_, record)| record.key())
            .eq(["a", "c"])
    );
}

#[test]
fn without_a_saved_index_all_earlier_keys_are_doubtful() {
    let workload = Workload {
        after_save: puts_with_overwrite(),
        ..Workload::default()
    };

    let (losses, _) = workload.corrupt_and_salvage(flip_bits(LAST_VALUE_OF_B, ALL_BITS));
    assert_eq!(losses.doubtful_keys, ["a", "b"]);
    // It is unknown which key was written at revision 4.
    assert_eq!(losses.unknown_revisions, [RangeInclusive::new(4, 4)]);
}

#[test]
fn one_flipped_bit_is_corrected_and_reported() {
    let workload = Workload {
        after_save: puts_with_overwrite(),
        ..Workload::default()
    };

    let (losses, records) = workload.corrupt_and_salvage(flip_bits(LAST_VALUE_OF_B, ONE_BIT));
    assert_eq!(losses.doubtful_keys, ["b"]);
    assert!(records == workload.expected_records());
}

#[test]
fn a_transaction_that_compares_a_lost_value_makes_both_branches_doubtful() {
    let log_only = vec![
        txn(
            KEY_B,
            CompareTarget::Value(Bytes::new()),
            put(KEY_D, 5),
            delete(KEY_A),
        ),
        // This overwrites the lost value, so `b` itself is not reported.
        Command::Put(put(KEY_B, 6)),
    ];
    let workload = Workload {
        before_save: puts_with_overwrite(),
        log_only,
        ..Workload::default()
    };

    let (losses, _) = workload.corrupt_and_salvage(flip_bits(LAST_VALUE_OF_B, ALL_BITS));
    assert_eq!(losses.lost_keys, ["d"]);
    assert_eq!(losses.doubtful_keys, ["a"]);
}

#[test]
fn flipped_bit_in_the_only_index_loses_no_data() {
    let workload = Workload {
        after_save: puts_with_overwrite(),
        ..Workload::default()
    };
    let dir = tempfile::tempdir().expect("a directory");
    workload.create_store(dir.path());
    // The manifest is the second copy of the index. Without it, only sled's file `db` is left.
    fs::remove_file(dir.path().join("generation-1/MANIFEST")).expect("exists");
    let file = dir.path().join("generation-1/index-1/db");
    let original = fs::read(&file).expect("exists");

    for offset in (5..original.len()).step_by(original.len() / 16) {
        let mut corrupted = original.clone();
        corrupted[offset] ^= ONE_BIT;
        fs::write(&file, corrupted).expect("writes");

        let scratch = tempfile::tempdir().expect("a directory");
        let mut search = CandidateSearch::default();
        search
            .search(dir.path(), INDEX_COPIES_MAX, scratch.path())
            .expect("searches");
        let salvage = Salvage::read(
            search.candidates.first(),
            scratch.path(),
            &mut |_done, _total| {},
        );
        let losses = salvage.expect("reads").losses(IS_LOG_COMPLETE);

        assert!(
            losses.is_lossless() && losses.key_count == 3,
            "byte {offset}: {losses:?}"
        );
    }
}

/// The random choices from which a command is built.
#[derive(Debug, Clone, Copy)]
struct CommandSeed {
    kind: u8,
    key_number: u8,
    other_key_number: u8,
    /// A value number or a revision.
    number: u8,
}

fn command(seed: CommandSeed) -> Command {
    let CommandSeed {
        kind,
        key_number,
        other_key_number,
        number,
    } = seed;
    let lease_id = i64::from(other_key_number % 2) + 1;

    match kind {
        0 => Command::DeleteRange(delete(key_number)),
        1 => Command::LeaseGrant(LeaseGrant {
            id: lease_id,
            ttl_s: 60,
            now_ms: 0,
        }),
        2 => Command::LeaseRevoke(LeaseRevoke { id: lease_id }),
        3 => Command::Put(Put {
            lease: lease_id,
            ..put(key_number, number)
        }),
        4 => Command::Put(Put {
            ignore_value: true,
            ..put(key_number, number)
        }),
        5 => txn(
            key_number,
            CompareTarget::Value(value(number)),
            put(other_key_number, number),
            delete(key_number),
        ),
        6 => txn(
            key_number,
            CompareTarget::Mod(number.into()),
            put(key_number, number),
            delete(other_key_number),
        ),
        7 => Command::Compact(Compact {
            revision: number.into(),
        }),
        _ => Command::Put(put(key_number, number)),
    }
}

fn command_seeds() -> impl Strategy<Value = Vec<CommandSeed>> {
    let seed = (0..11_u8, 0..6_u8, 0..6_u8, 0..20_u8).prop_map(
        |(kind, key_number, other_key_number, number)| CommandSeed {
            kind,
            key_number,
            other_key_number,
            number,
        },
    );
    prop::collection::vec(seed, 0..20)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn keys_that_are_not_reported_have_correct_values(
        phases in [command_seeds(), command_seeds(), command_seeds()],
        offsets: [prop::sample::Index; 2]
    ) {
        let [before_save, mut after_save, log_only] =
            phases.map(|phase| phase.into_iter().map(command).collect::<Vec<_>>());
        // This put ensures that there is a value file to damage. No random command has its key.
        after_save.insert(0, Command::Put(put(6, 0)));
        let workload = Workload { before_save, after_save, log_only };

        let (losses, records) = workload.corrupt_and_salvage(|bytes| {
            for offset in &offsets {
                *offset.get_mut(bytes) ^= ALL_BITS;
            }
        });

        // At every readable revision, each key is correct unless reported as doubtful or lost.
        let expected_records = workload.expected_records();
        let last_revision = records.last().map_or(0, |(revision, _)| revision.main);
        for revision in (losses.compacted..=last_revision).chain([i64::MAX]) {
            let actual = keys_at(&records, revision);
            let expected = keys_at(&expected_records, revision);
            for key in (0..7).map(key).filter(|key| !losses.doubtful_keys.contains(key)) {
                let value_and_lease = |keys: &BTreeMap<Bytes, KeyValue>| {
                    keys.get(&key).map(|kv| (kv.value.clone(), kv.lease))
                };
                let is_reported_lost = !actual.contains_key(&key)
                    && (losses.has_unknown_keys || losses.lost_keys.contains(&key));
                prop_assert!(
                    is_reported_lost || value_and_lease(&actual) == value_and_lease(&expected),
                    "{key:?} at {revision}: {losses:?}"
                );
            }
        }
    }
}
