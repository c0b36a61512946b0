//! Tests that erasing removes compacted values from all files of a store.
//!
//! A sweep only drops compacted records from their blocks. Traces stay in the compression
//! dictionaries, the saved index and the garbage of the engine (the underlying key-value storage).
//! An erase pass replaces each of these. `erase` returns `false` if an open snapshot prevents that.
//!
//! A generation is one complete copy of the store's data, and `Store::live` is the current one.
//! `SimDir::fork` copies a simulated directory.

use std::{
    collections::BTreeSet,
    fs,
    ops::{Bound, Range},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use kv_core::{Command, Compact, DeleteRange, Put, Revision};
use proptest::prelude::*;

use super::EraseStep;
use crate::{
    Batch, Drive, Options, SnapshotEncoding, SnapshotView, Store, StoreFault,
    block::Block,
    codec::{self, Key, take_varint},
    compression::{Coding, Dictionaries},
    erase_state::EraseStage,
    sim::SimDir,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Key prefixes of two kinds of test objects, which are key-value pairs: those to erase and those
/// to keep. Each prefix also occurs throughout the objects' values.
const SECRET: &str = "s3cr3t-pw";
const KEPT: &str = "kept";
/// A revision near the end of the 200 objects of `store_with_compacted_secrets`, which
/// `run_until_partly_recompressed` does not reach.
const LATE_REVISION: i64 = 195;
/// The first bytes of every zstd frame.
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";

/// `drive` says who writes applied entries to the engine: the store's thread, or the caller.
fn options(drive: Drive) -> Options {
    Options {
        cache_bytes: 1,
        drive,
        ..Options::default()
    }
}

fn open_store(dir: &SimDir) -> Store {
    Store::open_simulated(dir, options(Drive::Caller)).unwrap()
}

fn apply(store: &Store, commands: impl IntoIterator<Item = Command>) {
    let first = store.applied().map_or(1, |point| point.index + 1);
    let entries: Vec<_> = (first..).zip(commands.into_iter().map(Some)).collect();
    let raft_state = Bytes::new();
    store.apply(&entries, raft_state).unwrap();
    // Wait until the engine has all queued writes.
    let live = store.live();
    live.wait_written(live.queue.pushed_count()).unwrap();
}

/// The text that all objects of a kind share.
fn shared_text(kind: &str) -> String {
    (0..12)
        .map(|word| format!("{kind}{}", blake3::hash(format!("{kind}{word}").as_bytes())))
        .collect()
}

/// Puts one object for each number, taking the kinds in turn. Values of one kind share most of
/// their text, but contain little repetition, so they compress well only with a dictionary.
fn put_objects(store: &Store, kinds: &[&str], numbers: Range<usize>) {
    let texts: Vec<_> = kinds.iter().copied().map(shared_text).collect();
    for first in numbers.clone().step_by(10) {
        let puts = (first..numbers.end).take(10).map(|number| {
            Command::Put(Put {
                key: format!("{}/{number:05}", kinds[number % kinds.len()]).into(),
                value: format!("{number} {}", texts[number % kinds.len()]).into(),
                ..Put::default()
            })
        });
        apply(store, puts);
    }
}

fn compact(store: &Store) {
    // Write one more revision first, because a compaction keeps a deletion at the compacted
    // revision, including its key.
    apply(
        store,
        [Command::Put(Put {
            key: "later".into(),
            ..Put::default()
        })],
    );
    apply(
        store,
        [Command::Compact(Compact {
            revision: store.revision(),
        })],
    );
}

fn delete_and_compact(store: &Store, kind: &str) {
    let deletion = DeleteRange {
        key: format!("{kind}/").into(),
        range_end: format!("{kind}0").into(),
        prev_kv: false,
    };
    apply(store, [Command::DeleteRange(deletion)]);
    compact(store);
}

fn write_and_compact_secrets(store: &Store, objects: usize) {
    put_objects(store, &[SECRET, KEPT, KEPT], 0..objects);
    assert!(store.save_index().unwrap());
    delete_and_compact(store, SECRET);
    store.sync().unwrap();

    assert_eq!(
        find_traces(store, SECRET),
        ["block", "dictionary", "index", "other"].into()
    );
}

fn store_with_compacted_secrets() -> (SimDir, Store) {
    let dir = SimDir::new();
    let store = open_store(&dir);
    write_and_compact_secrets(&store, 200);
    (dir, store)
}

fn contains(bytes: &[u8], word: &str) -> bool {
    bytes
        .windows(word.len())
        .any(|window| window == word.as_bytes())
}

fn engine_pairs(store: &Store) -> Vec<(Bytes, Bytes)> {
    store
        .live()
        .engine
        .scan((Bound::Unbounded, Bound::Unbounded))
        .map(Result::unwrap)
        .collect()
}

/// The kinds of engine values that contain a word once they are decompressed.
fn find_traces(store: &Store, word: &str) -> BTreeSet<&'static str> {
    let dictionaries = Dictionaries::load(&*store.live().engine).unwrap();
    engine_pairs(store)
        .iter()
        .filter_map(|(key, value)| match Key::from_bytes(key).unwrap() {
            Key::Block(_) => {
                let unpacked = Block::decode(key, value)
                    .unwrap()
                    .unpack(&dictionaries)
                    .unwrap();
                unpacked
                    .records()
                    .any(|record| {
                        let (_revision, encoded) = record.unwrap();
                        contains(encoded, word)
                    })
                    .then_some("block")
            }
            Key::IndexPart { .. } => {
                let mut input = &value[codec::ENVELOPE_BYTES..];
                let coding = Coding::from_number(take_varint(&mut input).unwrap()).unwrap();
                let plain_bytes = take_varint(&mut input).unwrap() as usize;
                let keys = dictionaries.decompress(coding, &value.slice_ref(input), plain_bytes);
                contains(&keys.unwrap(), word).then_some("index")
            }
            Key::Dictionary(_) => contains(value, word).then_some("dictionary"),
            _ => contains(value, word).then_some("other"),
        })
        .collect()
}

/// Decompresses the zstd frame at the start of `input`.
fn decompress_frame(input: &[u8]) -> Option<Vec<u8>> {
    let length = zstd::zstd_safe::find_frame_compressed_size(input).ok()?;
    zstd::decode_all(&input[..length]).ok()
}

/// Whether a file contains a word, as it is or in anything that zstd can decompress without a
/// dictionary.
fn is_in_files(path: &Path, word: &str) -> bool {
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .any(|entry| is_in_files(&entry.unwrap().path(), word));
    }

    let bytes = fs::read(path).unwrap();
    let frames = (0..bytes.len())
        .map(|offset| &bytes[offset..])
        .filter(|rest| rest.starts_with(ZSTD_MAGIC));
    contains(&bytes, word)
        || frames
            .filter_map(decompress_frame)
            .any(|plain| contains(&plain, word))
}

fn hash(store: &Store) -> u32 {
    let latest_revision = 0;
    store.hash_kv(latest_revision).unwrap().hash
}

fn snapshot_chunks(view: &SnapshotView) -> Vec<Bytes> {
    let resume_from = None;
    let chunk_bytes = 4096;
    view.chunks_in(SnapshotEncoding::Packed, resume_from, chunk_bytes)
        .unwrap()
        .map(Result::unwrap)
        .collect()
}

fn install_snapshot(view: &SnapshotView, to: &Store) {
    let mut install = to
        .begin_install(view.header_in(SnapshotEncoding::Packed))
        .unwrap();
    for chunk in &snapshot_chunks(view) {
        install.push(chunk).unwrap();
    }
    to.install(install.finish().unwrap()).unwrap();
}

fn copy_by_snapshot(from: &Store) -> Store {
    let receiver = open_store(&SimDir::new());
    install_snapshot(&from.snapshot().unwrap(), &receiver);
    receiver
}

fn run_erase_step(store: &Store) -> EraseStep {
    let now = DAY;
    let delay = Duration::ZERO;
    store.erase_step(now, delay).unwrap()
}

fn current_stage(store: &Store) -> Option<EraseStage> {
    store
        .live()
        .erasure
        .lock()
        .pass
        .as_ref()
        .map(|pass| pass.stage)
}

fn erase_in_steps(store: &Store) {
    // The first step only starts the delay, and reports that it is idle.
    run_erase_step(store);
    while run_erase_step(store) != EraseStep::Idle {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Runs a pass until it has recompressed the blocks up to revision 100.
fn run_until_partly_recompressed(store: &Store) {
    assert_eq!(run_erase_step(store), EraseStep::Idle, "notes the time");
    while !matches!(current_stage(store), Some(EraseStage::Recompress { from, .. }) if from.main > 100)
    {
        assert_eq!(run_erase_step(store), EraseStep::Worked);
    }
}

/// Flips one bit in the payload of a stored value. A second call restores the value.
fn flip_bit(store: &Store, key: Key<'_>) {
    let engine = store.live().engine.clone();
    let mut value = engine.get(&key.to_bytes()).unwrap().unwrap().to_vec();
    value[20] ^= 1;

    let mut batch = Batch::default();
    batch.put(key.to_bytes(), value.into());
    engine.batch(&batch).unwrap();
}

fn block_at(store: &Store, main: i64) -> Block {
    Block::find(&*store.live().engine, Revision { main, sub: 0 })
        .unwrap()
        .unwrap()
}

/// Checks what release 0.1.2 requires: dictionaries are numbered without gaps, and the last one is
/// usable for compression. Returns their count.
fn check_dictionary_numbers(store: &Store) -> usize {
    let mut stored = engine_pairs(store);
    stored.retain(|(key, _)| matches!(Key::from_bytes(key), Ok(Key::Dictionary(_))));

    for ((key, value), number) in stored.iter().zip(0..) {
        assert_eq!(Key::from_bytes(key), Ok(Key::Dictionary(number)));
        assert!(zstd::zstd_safe::DDict::try_create(&codec::unseal(key, value).unwrap()).is_some());
    }
    // The last one must not be the placeholder text that a retired dictionary leaves.
    assert!(
        stored
            .last()
            .is_none_or(|(_, value)| !contains(value, "retired"))
    );
    stored.len()
}

#[test]
fn erase_removes_compacted_values_from_files_and_snapshots_during_reads() {
    let erase_methods: [fn(&Store); 2] = [|store| store.defragment().unwrap(), erase_in_steps];
    for erase_method in erase_methods {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), options(Drive::Thread)).unwrap();
        write_and_compact_secrets(&store, 1800);
        assert!(is_in_files(dir.path(), SECRET));
        let hash_before = hash(&store);

        std::thread::scope(|scope| {
            let eraser = scope.spawn(|| erase_method(&store));
            // Objects 0, 3, 6 and so on are secrets, so these numbers belong to kept ones.
            for number in (1..1800)
                .step_by(3)
                .cycle()
                .take_while(|_| !eraser.is_finished())
            {
                // `put_at` reads the put of a revision. The first object has revision 2.
                let kv = store
                    .put_at(Revision {
                        main: number + 2,
                        sub: 0,
                    })
                    .unwrap()
                    .unwrap();
                assert!(kv.value.starts_with(format!("{number} {KEPT}").as_bytes()));
            }
        });

        assert!(!is_in_files(dir.path(), SECRET));
        assert!(find_traces(&store, SECRET).is_empty());
        assert!(find_traces(&store, KEPT).is_superset(&["dictionary", "index"].into()));
        assert!(find_traces(&copy_by_snapshot(&store), SECRET).is_empty());

        drop(store);
        assert_eq!(
            hash(&Store::open(dir.path(), Options::default()).unwrap()),
            hash_before
        );
    }
}

#[test]
fn store_of_release_0_1_2_gets_dictionary_replicas_and_is_erased() {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/fixtures/0.1.2/history.tar.gz"
    );
    let tar = std::process::Command::new("tar")
        .args(["xzf", archive, "n1/store"])
        .current_dir(&dir)
        .status();
    assert!(tar.unwrap().success());

    let store = Store::open(&dir.path().join("n1/store"), options(Drive::Thread)).unwrap();
    // The beginning of the text that all its objects share.
    let word = "7f9c2ba4e88f827d";
    assert_eq!(find_traces(&store, word), ["block", "dictionary"].into());

    // The first step writes the second replica, so the blocks survive damage to the first.
    run_erase_step(&store);
    flip_bit(&store, Key::Dictionary(0));
    assert!(find_traces(&store, word).contains("block"));

    delete_and_compact(&store, "objects");
    let hash_before = hash(&store);
    store.defragment().unwrap();

    for word in [word, "objects/"] {
        assert!(find_traces(&store, word).is_empty());
        assert!(!is_in_files(dir.path(), word));
    }
    assert_eq!(hash(&store), hash_before);
}

#[test]
fn training_sample_does_not_reintroduce_erased_values() {
    let store = open_store(&SimDir::new());
    put_objects(&store, &[SECRET], 0..30);
    assert_eq!(find_traces(&store, SECRET), ["block"].into());

    delete_and_compact(&store, SECRET);
    assert!(store.erase().unwrap());

    put_objects(&store, &[KEPT], 0..100);
    assert!(find_traces(&store, KEPT).contains("dictionary"));
    assert!(find_traces(&store, SECRET).is_empty());
}

#[test]
fn erase_delay_survives_restarts_and_a_wrong_clock_and_the_pass_runs_once() {
    let (dir, mut store) = store_with_compacted_secrets();
    // The clock is far ahead at first. The delay restarts on day 10, and ends on day 11.
    for now in [9000 * DAY, 10 * DAY, 11 * DAY - Duration::from_secs(1)] {
        assert_eq!(store.erase_step(now, DAY).unwrap(), EraseStep::Idle);
        drop(store);
        store = open_store(&dir);
    }

    while store.erase_step(11 * DAY, DAY).unwrap() == EraseStep::Worked {}
    assert!(find_traces(&store, SECRET).is_empty());

    // After a complete pass, further calls queue no work for the writer.
    let pushed_before = store.live().queue.pushed_count();
    for days in 12..20 {
        assert_eq!(store.erase_step(days * DAY, DAY).unwrap(), EraseStep::Idle);
    }
    assert!(store.erase().unwrap());
    assert_eq!(store.live().queue.pushed_count(), pushed_before);
}

#[test]
fn a_power_cut_after_any_batch_loses_nothing_and_the_next_pass_completes() {
    let (original, store) = store_with_compacted_secrets();
    let hash_before = hash(&store);
    for kept_batches in 0.. {
        let dir = original.fork();
        let store = open_store(&dir);
        assert!(store.erase().unwrap());
        let unsynced_batches = dir.unsynced();
        assert!(unsynced_batches > 10);

        dir.crash(kept_batches);
        let store = open_store(&dir);
        assert_eq!(hash(&store), hash_before);
        check_dictionary_numbers(&store);

        assert!(store.erase().unwrap());
        assert!(
            find_traces(&store, SECRET).is_empty(),
            "after {kept_batches} batches"
        );
        if kept_batches == unsynced_batches {
            break;
        }
    }
}

#[test]
fn erase_keeps_open_snapshots_unchanged_and_fetched_blocks_readable() {
    let (_dir, store) = store_with_compacted_secrets();
    run_until_partly_recompressed(&store);
    let fetched_block = block_at(&store, LATE_REVISION);
    let view = store.snapshot().unwrap();
    let chunks_before = snapshot_chunks(&view);

    // An open snapshot blocks erasing, and its contents do not change.
    assert!(!store.erase().unwrap());
    assert_eq!(snapshot_chunks(&view), chunks_before);
    drop(view);

    // A snapshot of a partly erased store carries the old dictionary, which its receiver erases.
    let receiver = copy_by_snapshot(&store);
    assert!(find_traces(&receiver, SECRET).contains("dictionary"));
    assert!(receiver.erase().unwrap());
    assert!(find_traces(&receiver, SECRET).is_empty());

    // A block that a reader fetched before it was recompressed stays readable for several passes.
    let read_fetched = || {
        format!(
            "{:?}",
            fetched_block.unpack(&store.live().dictionaries).unwrap()
        )
    };
    let records_before = read_fetched();
    for _ in 0..3 {
        assert!(store.erase().unwrap());
        assert_eq!(read_fetched(), records_before);
        compact(&store);
    }
}

#[test]
fn an_old_generation_counts_as_not_erased() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), options(Drive::Thread)).unwrap();
    put_objects(&store, &[SECRET], 0..10);
    let view = store.snapshot().unwrap();
    install_snapshot(&view, &store);

    delete_and_compact(&store, SECRET);
    assert!(!store.erase().unwrap());

    drop(view);
    assert!(store.erase().unwrap());
    assert!(!is_in_files(dir.path(), SECRET));
}

#[test]
fn a_damaged_block_keeps_the_dictionaries_and_does_not_stop_the_writer() {
    let (_dir, store) = store_with_compacted_secrets();
    run_until_partly_recompressed(&store);
    let damaged = Key::Block(block_at(&store, LATE_REVISION).first_revision());
    flip_bit(&store, damaged);
    let numbers = store.live().dictionaries.numbers();

    for _ in 0..3 {
        assert!(matches!(store.erase(), Err(StoreFault::Damaged(_))));
        put_objects(&store, &["more"], 0..1);
    }
    assert_eq!(store.live().dictionaries.numbers(), numbers);

    // Flipping the bit back repairs the block.
    flip_bit(&store, damaged);
    assert!(store.erase().unwrap());
    assert!(find_traces(&store, SECRET).is_empty());
}

#[test]
fn a_block_that_the_sweep_could_not_read_counts_as_not_erased() {
    let (_dir, store) = store_with_compacted_secrets();
    let damaged = Key::Block(block_at(&store, LATE_REVISION).first_revision());
    flip_bit(&store, damaged);
    while store.sweep_step().unwrap() == crate::SweepStep::Removed {}
    flip_bit(&store, damaged);

    assert!(matches!(store.erase(), Err(StoreFault::Damaged(_))));
}

#[test]
fn dictionary_numbers_and_store_size_stay_bounded_over_many_passes() {
    let (_dir, store) = store_with_compacted_secrets();
    let mut sizes = Vec::new();
    for _ in 0..20 {
        put_objects(&store, &[SECRET], 0..100);
        delete_and_compact(&store, SECRET);
        assert!(store.erase().unwrap());
        assert!(check_dictionary_numbers(&store) <= 6);
        sizes.push(store.size().unwrap().used_bytes);
    }

    assert!(find_traces(&store, KEPT).contains("dictionary"));
    // `live_bytes` is the size of all keys and values that have not been swept.
    assert!(
        sizes.iter().all(|size| *size < store.live_bytes() / 2),
        "{sizes:?}"
    );
}

#[test]
fn either_copy_of_a_dictionary_restores_the_other() {
    let (original, store) = store_with_compacted_secrets();
    // The second copy of a dictionary is stored in pieces, under `Key::DictionaryPiece`.
    for key in [
        Key::Dictionary(0),
        Key::DictionaryPiece {
            number: 0,
            piece: 1,
        },
    ] {
        let dir = original.fork();
        flip_bit(&open_store(&dir), key);
        let damaged = open_store(&dir);
        assert_eq!(hash(&copy_by_snapshot(&damaged)), hash(&store));

        let repair_result = damaged.live().run_job(|edit| {
            edit.builder
                .compressor
                .dictionaries()
                .repair(edit.engine, edit.batch)
        });
        repair_result.unwrap();
        assert_eq!(engine_pairs(&damaged), engine_pairs(&store));
    }
}

#[test]
fn lost_dictionary_affects_only_its_frames_and_can_be_reloaded() {
    let (_dir, store) = store_with_compacted_secrets();
    let flip_bit_in_both_copies = || {
        flip_bit(&store, Key::Dictionary(0));
        flip_bit(
            &store,
            Key::DictionaryPiece {
                number: 0,
                piece: 1,
            },
        );
    };

    flip_bit_in_both_copies();
    let dictionaries = Dictionaries::load(&*store.live().engine).unwrap();
    // Revision 5 was written before the dictionary was trained, and revision 70 after.
    assert!(block_at(&store, 5).unpack(&dictionaries).is_ok());
    assert!(block_at(&store, 70).unpack(&dictionaries).is_err());

    flip_bit_in_both_copies();
    dictionaries
        .repair(&*store.live().engine, &mut Batch::default())
        .unwrap();
    assert!(block_at(&store, 70).unpack(&dictionaries).is_ok());
}

#[derive(Debug, Clone)]
enum Event {
    /// Runs this many steps of a pass.
    Erase(usize),
    /// Writes 40 objects from this number on, and compacts.
    Overwrite(usize),
    Sweep,
    Restart,
}

fn arbitrary_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (1..8_usize).prop_map(Event::Erase),
        2 => (0..200_usize).prop_map(Event::Overwrite),
        2 => Just(Event::Sweep),
        1 => Just(Event::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn writes_sweeps_and_restarts_during_a_pass_lose_nothing(
        events in prop::collection::vec(arbitrary_event(), 10..40),
    ) {
        let (dir, mut store) = store_with_compacted_secrets();
        let reference = open_store(&dir.fork());

        for event in events {
            match event {
                Event::Erase(steps) => for _ in 0..steps {
                    assert_ne!(run_erase_step(&store), EraseStep::Waiting);
                },
                Event::Overwrite(from) => for store in [&store, &reference] {
                    put_objects(store, &[KEPT, "other"], from..from + 40);
                    compact(store);
                },
                Event::Sweep => drop(store.sweep_step().unwrap()),
                Event::Restart => {
                    drop(store);
                    store = open_store(&dir);
                }
            }
            check_dictionary_numbers(&store);
        }

        prop_assert!(store.erase().unwrap());
        prop_assert!(find_traces(&store, SECRET).is_empty());
        prop_assert_eq!(hash(&open_store(&dir.fork())), hash(&reference));
    }
}
