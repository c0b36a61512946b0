//! Salvages real stores with damaged value files, applies further commands, and compares the result
//! with a store without damage.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use kv_core::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, LeaseGrant,
    LeaseRevoke, Op, Put, Record, Revision, Txn, internals::LogCommand,
};
use kv_store::{
    Drive, Options, Store, SweepStep,
    internals::salvage::{Losses, Remains, Salvage},
};
use proptest::prelude::*;

type Records = Vec<(Revision, Record)>;

/// An incompressible value that fills a block.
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

fn put(name: u8, content: u8) -> Put {
    Put {
        key: key(name),
        value: value(content),
        ..Put::default()
    }
}

fn delete(name: u8) -> DeleteRange {
    DeleteRange {
        key: key(name),
        prev_kv: true,
        ..DeleteRange::default()
    }
}

fn txn(name: u8, target: CompareTarget, success: Put, failure: DeleteRange) -> Command {
    Command::Txn(Txn {
        compare: vec![Compare {
            key: key(name),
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
            .apply(&[(index, Some(command.clone()))], Bytes::new())
            .expect("applies");
        records.extend_from_slice(&applied.records);
        while store.drive().expect("writes") {}
    }
    records
}

/// Commands before the index is saved, after that, and only in the log.
#[derive(Debug, Default)]
struct Life {
    saved: Vec<Command>,
    stored: Vec<Command>,
    logged: Vec<Command>,
}

fn options() -> Options {
    Options {
        drive: Drive::Caller,
        ..Options::default()
    }
}

impl Life {
    fn truth(&self) -> Records {
        let all = [&self.saved[..], &self.stored, &self.logged].concat();
        apply(&Store::in_memory(options()).expect("opens"), &all)
    }

    fn salvaged(&self, harm: impl FnOnce(&mut Vec<u8>)) -> (Losses, Records) {
        let scratch = tempfile::tempdir().expect("a directory");
        let dir = scratch.path().join("store");
        let file = self.store_in(&dir);
        let mut bytes = fs::read(&file).expect("has values");
        harm(&mut bytes);
        fs::write(file, bytes).expect("writes");
        let mut remains = Remains::default();
        remains.search(&dir, 1, scratch.path()).expect("searches");
        let mut salvage =
            Salvage::read(Some(&remains.candidates[0]), scratch.path(), &mut |_, _| {})
                .expect("reads");
        for command in &self.logged {
            salvage
                .apply(&LogCommand::Plain(command.clone()))
                .expect("applies");
        }
        let losses = salvage.losses(true);
        let records = salvage.records(losses.compacted).collect::<Result<_, _>>();
        (losses, records.expect("reads again"))
    }

    /// Creates the store in `dir`, and returns the path of its value file.
    fn store_in(&self, dir: &Path) -> PathBuf {
        let store = Store::open(dir, options()).expect("opens");
        if !apply(&store, &self.saved).is_empty() {
            while store.sweep_step().expect("sweeps") != SweepStep::Clean {}
            assert!(store.save_index().expect("saves"));
        }
        apply(&store, &self.stored);
        while store.sweep_step().expect("sweeps") != SweepStep::Clean {}
        store.sync().expect("syncs");
        dir.join("generation-1/values/00000001.values")
    }
}

fn keys_at(records: &Records, revision: i64) -> BTreeMap<Bytes, KeyValue> {
    let mut keys = BTreeMap::new();
    for (_, record) in records.iter().filter(|(at, _)| at.main <= revision) {
        match record {
            Record::Put(kv) => keys.insert(kv.key.clone(), kv.clone()),
            Record::Delete { key } => keys.remove(key),
        };
    }
    keys
}

fn flip(content: u8, mask: u8) -> impl FnOnce(&mut Vec<u8>) {
    move |bytes| {
        let value = value(content);
        let at = bytes.windows(16).rposition(|part| part == &value[..16]);
        bytes[at.expect("the value is there")] ^= mask;
    }
}

/// The second value of `b` is number 3, at revision 4.
fn overwriting() -> Vec<Command> {
    [put(0, 1), put(1, 2), put(1, 3), put(2, 4)]
        .map(Command::Put)
        .into()
}

#[test]
fn the_saved_index_names_a_lost_key_and_its_older_value_is_left_out() {
    let life = Life {
        saved: overwriting(),
        ..Life::default()
    };
    let (losses, records) = life.salvaged(flip(3, 0xff));
    assert_eq!(losses.lost, ["b"]);
    assert!(
        losses.doubtful.is_empty() && !losses.has_unnamed_keys,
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
fn without_it_all_earlier_keys_are_doubtful() {
    let life = Life {
        stored: overwriting(),
        ..Life::default()
    };
    let (losses, _) = life.salvaged(flip(3, 0xff));
    assert_eq!(losses.doubtful, ["a", "b"]);
    assert_eq!(losses.unknown_revisions, [4..=4]);
}

#[test]
fn one_wrong_bit_is_corrected_and_reported() {
    let life = Life {
        stored: overwriting(),
        ..Life::default()
    };
    let (losses, records) = life.salvaged(flip(3, 4));
    assert_eq!(losses.doubtful, ["b"]);
    assert!(records == life.truth());
}

#[test]
fn a_transaction_that_compares_a_lost_value_makes_both_branches_doubtful() {
    let logged = vec![
        txn(1, CompareTarget::Value(Bytes::new()), put(3, 5), delete(0)),
        Command::Put(put(1, 6)),
    ];
    let life = Life {
        saved: overwriting(),
        logged,
        ..Life::default()
    };
    let (losses, _) = life.salvaged(flip(3, 0xff));
    assert_eq!(losses.lost, ["d"]);
    assert_eq!(losses.doubtful, ["a"]);
}

#[test]
fn a_wrong_bit_in_the_only_index_costs_nothing() {
    let life = Life {
        stored: overwriting(),
        ..Life::default()
    };
    let dir = tempfile::tempdir().expect("a directory");
    life.store_in(dir.path());
    fs::remove_file(dir.path().join("generation-1/MANIFEST")).expect("exists");
    let file = dir.path().join("generation-1/index-1/db");
    let right = fs::read(&file).expect("exists");
    for at in (5..right.len()).step_by(right.len() / 16) {
        let mut wrong = right.clone();
        wrong[at] ^= 4;
        fs::write(&file, wrong).expect("writes");
        let scratch = tempfile::tempdir().expect("a directory");
        let mut remains = Remains::default();
        remains
            .search(dir.path(), 1, scratch.path())
            .expect("searches");
        let salvage = Salvage::read(remains.candidates.first(), scratch.path(), &mut |_, _| {});
        let losses = salvage.expect("reads").losses(true);
        assert!(
            losses.is_whole() && losses.keys == 3,
            "byte {at}: {losses:?}"
        );
    }
}

fn command((kind, name, other, number): (u8, u8, u8, u8)) -> Command {
    let id = i64::from(other % 2) + 1;
    match kind {
        0 => Command::DeleteRange(delete(name)),
        1 => Command::LeaseGrant(LeaseGrant {
            id,
            ttl_s: 60,
            now_ms: 0,
        }),
        2 => Command::LeaseRevoke(LeaseRevoke { id }),
        3 => Command::Put(Put {
            lease: id,
            ..put(name, number)
        }),
        4 => Command::Put(Put {
            ignore_value: true,
            ..put(name, number)
        }),
        5 => txn(
            name,
            CompareTarget::Value(value(number)),
            put(other, number),
            delete(name),
        ),
        6 => txn(
            name,
            CompareTarget::Mod(number.into()),
            put(name, number),
            delete(other),
        ),
        7 => Command::Compact(Compact {
            revision: number.into(),
        }),
        _ => Command::Put(put(name, number)),
    }
}

fn steps() -> impl Strategy<Value = Vec<(u8, u8, u8, u8)>> {
    prop::collection::vec((0..11_u8, 0..6_u8, 0..6_u8, 0..20_u8), 0..20)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn what_is_not_reported_is_right(parts in [steps(), steps(), steps()], places: [prop::sample::Index; 2]) {
        let [saved, mut stored, logged] = parts.map(|part| part.into_iter().map(command).collect::<Vec<_>>());
        stored.insert(0, Command::Put(put(6, 0)));
        let life = Life { saved, stored, logged };
        let (losses, records) = life.salvaged(|bytes| places.iter().for_each(|at| *at.get_mut(bytes) ^= 0xff));
        let truth = life.truth();
        let last = records.last().map_or(0, |(at, _)| at.main);
        for revision in (losses.compacted..=last).chain([i64::MAX]) {
            let found = keys_at(&records, revision);
            let right = keys_at(&truth, revision);
            for key in (0..7).map(key).filter(|key| !losses.doubtful.contains(key)) {
                let content = |keys: &BTreeMap<Bytes, KeyValue>| keys.get(&key).map(|kv| (kv.value.clone(), kv.lease));
                let is_excused = !found.contains_key(&key) && (losses.has_unnamed_keys || losses.lost.contains(&key));
                prop_assert!(is_excused || content(&found) == content(&right), "{key:?} at {revision}: {losses:?}");
            }
        }
    }
}
