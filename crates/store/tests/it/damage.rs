//! Flips bits on disk. Each flip must be detected or harmless, and must never lead to a wrong
//! value. `QUORATE_FLIPS` sets the number of flips.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use kv_core::{Caller, Command, Op, Put, Range, Txn};
use kv_store::{HistoryLimits, OpenError, ReadError, Scrub, Store, StoreFault};

use crate::common::{
    CURRENT_REVISION, NO_RAFT_STATE, SeededRng, all_keys, apply_generated_log, options, sweep,
};

const ENTRIES: u64 = 1_500;
const BATCH_SIZE: u64 = 64;
const DEFAULT_FLIPS: u64 = 150;

fn list_nonempty_files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            paths.extend(list_nonempty_files(&path));
        } else if fs::metadata(&path).expect("a file").len() > 0 {
            paths.push(path);
        }
    }
    paths.sort();
    paths
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("makes a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("an entry");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("copies");
        }
    }
}

/// Compares all keys with the reference store at some revisions, from the compacted to the current
/// one. Returns false if a read failed.
fn verify_reads(store: &Store, reference: &Store) -> bool {
    let mut all_succeeded = true;
    for revision in (reference.compacted()..=reference.revision())
        .rev()
        .step_by(60)
    {
        match store.range(&Range {
            revision,
            ..all_keys()
        }) {
            Ok(read) => assert_eq!(
                read.result,
                reference
                    .range(&Range {
                        revision,
                        ..all_keys()
                    })
                    .expect("reads")
                    .result
            ),
            Err(ReadError::StoreFault(_)) => all_succeeded = false,
            Err(error) => panic!("revision {revision}: {error}"),
        }
    }
    all_succeeded
}

fn is_value_file(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "values")
}

#[test]
fn flipped_bits_are_found_or_harmless() {
    let dir = tempfile::tempdir().expect("a directory");
    let intact_dir = dir.path().join("good");
    let reference = Store::in_memory(options()).expect("opens");
    apply_generated_log(&reference, ENTRIES, BATCH_SIZE);
    {
        let store = Store::open(&intact_dir, options()).expect("opens");
        apply_generated_log(&store, ENTRIES * 3 / 4, BATCH_SIZE);
        // Write the index of keys to disk, so that flips can hit it too.
        assert!(store.save_index().expect("saves"));
        apply_generated_log(&store, ENTRIES, BATCH_SIZE);
        sweep(&store);
        assert_eq!(store.sync().expect("syncs"), ENTRIES);
    }

    let configured = std::env::var("QUORATE_FLIPS").ok();
    let flips = configured.map_or(DEFAULT_FLIPS, |flips| {
        flips.parse().expect("QUORATE_FLIPS is a number")
    });
    let mut rng = SeededRng::new(7);
    let mut detected_at_open = 0;
    let mut detected_by_reads = 0;
    let mut harmless = 0;

    for flip in 0..flips {
        let damaged_dir = dir.path().join(format!("bad-{flip}"));
        copy_dir(&intact_dir, &damaged_dir);

        let mut files = list_nonempty_files(&damaged_dir);
        // A third of the flips hits sled's file `db`, which locates the values, a third hits the
        // values, and a third any file.
        let target = files.iter().position(|path| match flip % 3 {
            0 => path.ends_with("db"),
            1 => is_value_file(path),
            _ => false,
        });
        if let Some(target) = target {
            files = vec![files.swap_remove(target)];
        }

        let file = &files[usize::try_from(rng.next_below(files.len() as u64)).expect("small")];
        let mut bytes = fs::read(file).expect("reads");
        let offset = rng.next_below(bytes.len() as u64);
        bytes[usize::try_from(offset).expect("small")] ^= 1 << rng.next_below(8);
        fs::write(file, bytes).expect("writes");

        match Store::open(&damaged_dir, options()) {
            Err(OpenError::Damaged { .. }) => detected_at_open += 1,
            Err(error) => panic!("{}, byte {offset}: {error}", file.display()),
            Ok(store) if verify_reads(&store, &reference) => {
                assert_eq!(store.applied(), reference.applied());
                match store.hash_kv(CURRENT_REVISION) {
                    Err(ReadError::StoreFault(_)) => detected_by_reads += 1,
                    hash => {
                        assert_eq!(
                            hash.expect("hashes"),
                            reference.hash_kv(CURRENT_REVISION).expect("hashes")
                        );
                        harmless += 1;
                    }
                }
            }
            // A read in `verify_reads` has failed.
            Ok(_) => detected_by_reads += 1,
        }
        fs::remove_dir_all(&damaged_dir).expect("removes");
    }

    println!(
        "{flips} flips: {detected_at_open} detected at open, {detected_by_reads} detected by reads, \
         {harmless} harmless"
    );
    assert!(detected_at_open > 0, "some flips are detected at open");
}

/// Flips a byte of the first value file, in place. `choose_offset` gets the length of the file.
fn corrupt_value_file(dir: &Path, choose_offset: impl FnOnce(u64) -> u64) {
    let path = list_nonempty_files(dir)
        .into_iter()
        .find(|path| is_value_file(path))
        .expect("a value file");
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("opens");

    let offset = choose_offset(file.metadata().expect("a file").len());
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("reads");
    file.write_all_at(&[!byte[0]], offset).expect("writes");
}

fn scrub(store: &Store) -> Result<(), StoreFault> {
    let mut scrub = Scrub::default();
    let step_bytes = 10_000;
    while store.scrub_step(&mut scrub, step_bytes)? {}
    Ok(())
}

/// If the damage survived a reopen undetected, a node would restart in a loop.
#[test]
fn damage_found_by_a_scrub_is_rejected_or_gone_after_reopening() {
    let dir = tempfile::tempdir().expect("a directory");
    let intact_dir = dir.path().join("good");
    let reference = Store::in_memory(options()).expect("opens");
    apply_generated_log(&reference, ENTRIES, BATCH_SIZE);
    {
        let store = Store::open(&intact_dir, options()).expect("opens");
        apply_generated_log(&store, ENTRIES, BATCH_SIZE);
        store.sync().expect("syncs");
        scrub(&store).expect("intact");
    }

    let mut rng = SeededRng::new(7);
    let mut detected = 0;
    for flip in 0..12 {
        let damaged_dir = dir.path().join(format!("bad-{flip}"));
        copy_dir(&intact_dir, &damaged_dir);
        let store = Store::open(&damaged_dir, options()).expect("opens");
        corrupt_value_file(&damaged_dir, |file_bytes| rng.next_below(file_bytes));

        if scrub(&store).is_ok() {
            assert!(
                verify_reads(&store, &reference),
                "flip {flip} was overlooked"
            );
            continue;
        }

        detected += 1;
        // Make the next open verify everything.
        store.distrust();
        drop(store);
        match Store::open(&damaged_dir, options()) {
            Ok(store) => scrub(&store).expect("the damaged value is gone"),
            Err(error) => assert!(matches!(error, OpenError::Damaged { .. }), "{error}"),
        }
    }

    assert!(detected > 0, "some flips hit live values");
}

#[test]
fn every_operation_reports_the_damage_it_encounters() {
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

    // Each returns whether it failed.
    let operations: [fn(&Store) -> bool; 10] = [
        |store| scrub(store).is_err(),
        |store| store.range(&all_keys()).is_err(),
        // A range that is read incrementally.
        |store| {
            let bytes_max = 1;
            store
                .range_pieces_by(&Caller::Node, &all_keys())
                .expect("plans")
                .next_piece(bytes_max)
                .is_err()
        },
        |store| {
            let txn = Txn {
                compare: Vec::new(),
                success: vec![Op::Range(all_keys())],
                failure: Vec::new(),
            };
            store.read_txn(&txn).is_err()
        },
        // The history of all keys from revision 1.
        |store| store.history(1, |_key| true, LIMITS).is_err(),
        // The value of the key before revision 3.
        |store| store.previous([(&b"key"[..], 3)]).is_err(),
        |store| store.hash_kv(CURRENT_REVISION).is_err(),
        |store| {
            store
                .snapshot()
                .expect("a view")
                .chunks(LIMITS.bytes_max)
                .any(|chunk| chunk.is_err())
        },
        |store| {
            store
                .snapshot()
                .expect("a view")
                .records()
                .any(|record| record.is_err())
        },
        // A put that returns the previous value, as the second log entry.
        |store| store.apply(&[(2, put(Vec::new()))], NO_RAFT_STATE).is_err(),
    ];

    let dir = tempfile::tempdir().expect("a directory");
    for (number, operation_fails) in operations.into_iter().enumerate() {
        let dir = dir.path().join(number.to_string());
        let mut rng = SeededRng::new(1);
        // Random bytes do not compress, so offset 1000 of the value file lies within this value.
        let value = (0..2000).map(|_| rng.next_u64() as u8).collect();
        let store = Store::open(&dir, options()).expect("opens");
        store
            .apply(&[(1, put(value))], NO_RAFT_STATE)
            .expect("applies");

        // Opened again, so that the value is in no cache.
        drop(store);
        let store = Store::open(&dir, options()).expect("opens again");
        corrupt_value_file(&dir, |_| 1000);
        assert_eq!(store.damage(), None);

        assert!(operation_fails(&store), "operation {number} succeeds");
        assert!(
            store.damage().is_some(),
            "operation {number} reports nothing"
        );
    }
}
