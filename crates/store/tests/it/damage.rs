//! Flips bits on disk. Each flip must be detected or harmless, and must never lead to a wrong
//! value. `QUORATE_FLIPS` sets the number of flips.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use kv_core::{Caller, Command, Op, Put, Range, Txn};
use kv_store::{HistoryLimits, OpenError, ReadError, Scrub, Store, StoreFault};

use crate::common::{Numbers, all, apply_log, options, sweep};

const ENTRIES: u64 = 1_500;
/// Default number of flips.
const FLIPS: u64 = 150;

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if fs::metadata(&path).expect("a file").len() > 0 {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("makes a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("copies");
        }
    }
}

/// Compares all keys with the twin at some revisions, from the compacted to the current one.
/// Returns false if a read failed.
fn reads_right(store: &Store, twin: &Store) -> bool {
    let mut complete = true;
    for revision in (twin.compacted()..=twin.revision()).rev().step_by(60) {
        match store.range(&Range { revision, ..all() }) {
            Ok(read) => assert_eq!(
                read.result,
                twin.range(&Range { revision, ..all() })
                    .expect("reads")
                    .result
            ),
            Err(ReadError::StoreFault(_)) => complete = false,
            Err(error) => panic!("revision {revision}: {error}"),
        }
    }
    complete
}

#[test]
fn flipped_bits_are_found_or_harmless() {
    let dir = tempfile::tempdir().expect("a directory");
    let good = dir.path().join("good");
    let twin = Store::in_memory(options()).expect("opens");
    apply_log(&twin, ENTRIES, 64);
    {
        let store = Store::open(&good, options()).expect("opens");
        apply_log(&store, ENTRIES * 3 / 4, 64);
        assert!(store.save_index().expect("saves"));
        apply_log(&store, ENTRIES, 64);
        sweep(&store);
        assert_eq!(store.sync().expect("syncs"), ENTRIES);
    }
    let given = std::env::var("QUORATE_FLIPS").ok();
    let flips = given.map_or(FLIPS, |flips| {
        flips.parse().expect("QUORATE_FLIPS is a number")
    });
    let mut numbers = Numbers::new(7);
    let mut refused = 0;
    let mut faulty = 0;
    let mut harmless = 0;
    for flip in 0..flips {
        let bad = dir.path().join(format!("bad-{flip}"));
        copy(&good, &bad);
        let mut files = files(&bad);
        // A third of the flips hits the index, a third the values, and a third any file.
        let data = files.iter().position(|path| match flip % 3 {
            0 => path.ends_with("db"),
            1 => path
                .extension()
                .is_some_and(|extension| extension == "values"),
            _ => false,
        });
        if let Some(data) = data {
            files = vec![files.swap_remove(data)];
        }
        let file = &files[usize::try_from(numbers.below(files.len() as u64)).expect("small")];
        let mut bytes = fs::read(file).expect("reads");
        let at = numbers.below(bytes.len() as u64);
        bytes[usize::try_from(at).expect("small")] ^= 1 << numbers.below(8);
        fs::write(file, bytes).expect("writes");
        match Store::open(&bad, options()) {
            Err(OpenError::Damaged { .. }) => refused += 1,
            Err(error) => panic!("{}, byte {at}: {error}", file.display()),
            Ok(store) if reads_right(&store, &twin) => {
                assert_eq!(store.applied(), twin.applied());
                match store.hash_kv(0) {
                    Err(ReadError::StoreFault(_)) => faulty += 1,
                    hash => {
                        assert_eq!(hash.expect("hashes"), twin.hash_kv(0).expect("hashes"));
                        harmless += 1;
                    }
                }
            }
            Ok(_) => faulty += 1,
        }
        fs::remove_dir_all(&bad).expect("removes");
    }
    println!(
        "{flips} flips: {refused} detected at open, {faulty} detected by reads, {harmless} harmless"
    );
    assert!(refused > 0, "some flips are detected at open");
}

/// Flips a byte of the first value file, in place.
fn flip_value(dir: &Path, place: impl FnOnce(u64) -> u64) {
    let is_values = |path: &PathBuf| {
        path.extension()
            .is_some_and(|extension| extension == "values")
    };
    let path = files(dir)
        .into_iter()
        .find(is_values)
        .expect("a value file");
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("opens");
    let at = place(file.metadata().expect("a file").len());
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("reads");
    file.write_all_at(&[!byte[0]], at).expect("writes");
}

fn scrub(store: &Store) -> Result<(), StoreFault> {
    let mut scrub = Scrub::default();
    while store.scrub_step(&mut scrub, 10_000)? {}
    Ok(())
}

/// If the damage survived a reopen undetected, a node would restart in a loop.
#[test]
fn what_a_scrub_finds_is_rejected_or_gone_after_the_next_open() {
    let dir = tempfile::tempdir().expect("a directory");
    let good = dir.path().join("good");
    let twin = Store::in_memory(options()).expect("opens");
    apply_log(&twin, ENTRIES, 64);
    {
        let store = Store::open(&good, options()).expect("opens");
        apply_log(&store, ENTRIES, 64);
        store.sync().expect("syncs");
        scrub(&store).expect("intact");
    }
    let mut numbers = Numbers::new(7);
    let mut found = 0;
    for flip in 0..12 {
        let bad = dir.path().join(format!("bad-{flip}"));
        copy(&good, &bad);
        let store = Store::open(&bad, options()).expect("opens");
        flip_value(&bad, |bytes| numbers.below(bytes));
        if scrub(&store).is_ok() {
            assert!(reads_right(&store, &twin), "flip {flip} was overlooked");
            continue;
        }
        found += 1;
        store.distrust();
        drop(store);
        match Store::open(&bad, options()) {
            Ok(store) => scrub(&store).expect("the damaged value is gone"),
            Err(error) => assert!(matches!(error, OpenError::Damaged { .. }), "{error}"),
        }
    }
    assert!(found > 0, "some flips hit live values");
}

#[test]
fn whatever_meets_damage_reports_it() {
    fn put(value: Vec<u8>) -> Option<Command> {
        Some(Command::Put(Put {
            key: "key".into(),
            value: value.into(),
            prev_kv: true,
            ..Put::default()
        }))
    }
    const LIMITS: HistoryLimits = HistoryLimits {
        bytes_max: 1 << 20,
        records_max: 10,
    };
    let fails: [fn(&Store) -> bool; 10] = [
        |store| scrub(store).is_err(),
        |store| store.range(&all()).is_err(),
        |store| {
            store
                .range_pieces_by(&Caller::Node, &all())
                .expect("plans")
                .next_piece(1)
                .is_err()
        },
        |store| {
            let txn = Txn {
                compare: Vec::new(),
                success: vec![Op::Range(all())],
                failure: Vec::new(),
            };
            store.read_txn(&txn).is_err()
        },
        |store| store.history(1, |_| true, LIMITS).is_err(),
        |store| store.previous([(&b"key"[..], 3)]).is_err(),
        |store| store.hash_kv(0).is_err(),
        |store| {
            store
                .snapshot()
                .expect("a view")
                .chunks(1 << 20)
                .any(|chunk| chunk.is_err())
        },
        |store| {
            store
                .snapshot()
                .expect("a view")
                .records()
                .any(|record| record.is_err())
        },
        |store| store.apply(&[(2, put(Vec::new()))], "".into()).is_err(),
    ];
    let dir = tempfile::tempdir().expect("a directory");
    for (number, fails) in fails.into_iter().enumerate() {
        let dir = dir.path().join(number.to_string());
        let mut numbers = Numbers::new(1);
        let value = (0..2000).map(|_| numbers.next() as u8).collect();
        let store = Store::open(&dir, options()).expect("opens");
        store.apply(&[(1, put(value))], "".into()).expect("applies");
        // Opened again, so that the value is in no cache.
        drop(store);
        let store = Store::open(&dir, options()).expect("opens again");
        flip_value(&dir, |_| 1000);
        assert_eq!(store.damage(), None);
        assert!(fails(&store), "operation {number} succeeds");
        assert!(
            store.damage().is_some(),
            "operation {number} reports nothing"
        );
    }
}
