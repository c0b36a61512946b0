//! A store of format 3 stays one until it is upgraded, and has the same contents either way.
//!
//! Format 4 adds compression and a saved key index. `sweep` deletes the records that compactions
//! have made obsolete.

use std::{fs, path::Path};

use kv_core::{Command, Put};
use kv_store::{Drive, Options, SnapshotEncoding, Store};

use crate::common::{
    CURRENT_REVISION, NO_RAFT_STATE, all_keys, apply_generated_log, install_snapshot_view, sweep,
    transfer_snapshot,
};

const ENTRIES: u64 = 1_000;
const BATCH_ENTRIES: u64 = 64;
const CHUNK_BYTES: usize = 10_000;

/// Options without a background thread. Its timing would decide where batches end, and therefore
/// which values a compression dictionary is trained on.
fn options() -> Options {
    Options {
        drive: Drive::Caller,
        ..crate::common::options()
    }
}

fn read_format_line(dir: &Path) -> String {
    let text = fs::read_to_string(dir.join("CURRENT")).expect("reads");
    text.lines().next().expect("a line").to_owned()
}

fn empty_store_of_format_3(dir: &Path) -> Store {
    let body = "quorate store 3\ngeneration 1\ndurable 0\n";
    let text = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()));
    fs::write(dir.join("CURRENT"), text).expect("writes");
    Store::open(dir, options()).expect("opens")
}

fn assert_equal(a: &Store, b: &Store) {
    assert_eq!(
        a.range(&all_keys()).expect("reads"),
        b.range(&all_keys()).expect("reads")
    );
    assert_eq!(
        a.hash_kv(CURRENT_REVISION).expect("hashes"),
        b.hash_kv(CURRENT_REVISION).expect("hashes")
    );
}

/// Bytes of the value files in use, once everything is written.
fn used_bytes(store: &Store) -> u64 {
    store.sync().expect("syncs");
    store.size().expect("a size").used_bytes
}

#[test]
fn format_3_has_no_compression_or_saved_index_until_upgraded() {
    let dir = tempfile::tempdir().expect("a directory");
    let reference = Store::in_memory(options()).expect("opens");
    let store = empty_store_of_format_3(dir.path());

    // The reference has the current format and compresses its records. The store of format 3 must
    // not compress any, whether they come from a snapshot or from the log.
    apply_generated_log(&reference, ENTRIES, BATCH_ENTRIES);
    transfer_snapshot(&reference, &store, CHUNK_BYTES);
    for store in [&store, &reference] {
        apply_generated_log(store, 2 * ENTRIES, BATCH_ENTRIES);
        sweep(store);
    }

    assert!(!store.save_index().expect("declines"));
    // `live_bytes` is the size of the keys and values before compression.
    assert!(used_bytes(&store) > store.live_bytes());
    assert!(used_bytes(&reference) < reference.live_bytes() / 2);
    assert_equal(&store, &reference);
    drop(store);
    assert_eq!(read_format_line(dir.path()), "quorate store 3");

    // Opening the store does not upgrade it. Only `upgrade_format` does.
    let store = Store::open(dir.path(), options()).expect("opens");
    assert!(!store.format_is_current());
    store.upgrade_format().expect("upgrades");
    assert_eq!(read_format_line(dir.path()), "quorate store 4");
    assert!(store.save_index().expect("saves"));

    // Records from before and after the upgrade must both be readable after a restart.
    for store in [&store, &reference] {
        apply_generated_log(store, 3 * ENTRIES, BATCH_ENTRIES);
        sweep(store);
    }
    drop(store);

    let store = Store::open(dir.path(), options()).expect("opens");
    assert!(store.format_is_current());
    assert_equal(&store, &reference);
    assert_eq!(
        store.live_bytes(),
        reference.live_bytes(),
        "quotas count the same"
    );
}

/// The seed of the bytes that objects have in common.
#[derive(Clone, Copy)]
struct ObjectKind(u8);

/// Writes objects that only a dictionary can compress: those of a kind share most of their bytes.
fn write_objects(store: &Store, kind: ObjectKind, count: u64) {
    let random_bytes = |seed: &[u8], bytes: usize| {
        let mut buffer = vec![0; bytes];
        blake3::Hasher::new()
            .update(seed)
            .finalize_xof()
            .fill(&mut buffer);
        buffer
    };

    let first = store.applied().map_or(1, |point| point.index + 1);
    for index in first..first + count {
        // Two in five objects are small enough to share a frame, which is the unit of compression.
        let shared = random_bytes(&[kind.0], if index % 5 < 2 { 1_500 } else { 3_000 });
        let put = Put {
            key: format!("object-{index}").into(),
            value: [random_bytes(&index.to_le_bytes(), 50), shared]
                .concat()
                .into(),
            ..Put::default()
        };
        store
            .apply(&[(index, Some(Command::Put(put)))], NO_RAFT_STATE)
            .expect("applies");
        if index % 100 == 0 {
            store.sync().expect("syncs");
        }
    }
}

/// This many objects take 1.2 MB without a dictionary, and 50 kB with one. They are too few for the
/// store to learn one from them.
const PROBE_OBJECTS: u64 = 500;

/// Writes more objects of the last kind, and returns whether a dictionary compressed them.
///
/// The threshold is half of their size without a dictionary. It leaves room for sled's file, which
/// can grow by up to 300 kB at any time.
fn compresses_new_objects(store: &Store) -> bool {
    let before = used_bytes(store);
    write_objects(store, ObjectKind(3), PROBE_OBJECTS);
    used_bytes(store) < before + 600_000
}

#[test]
fn a_packed_snapshot_is_as_small_as_the_store_and_fits_either_format() {
    let [source_dir, format_4_dir, format_3_dir] =
        [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    // The source has uncompressed values of format 3, and a dictionary for each of kinds 2 and 3.
    // The receiver learns another from the uncompressed values, so it numbers them differently.
    let source = empty_store_of_format_3(source_dir.path());
    write_objects(&source, ObjectKind(1), 600);
    source.upgrade_format().expect("upgrades");
    write_objects(&source, ObjectKind(2), 3_000);
    write_objects(&source, ObjectKind(3), 3_050);

    let reference = Store::in_memory(options()).expect("opens");
    let view = source.snapshot().expect("a view");
    let plain_bytes =
        install_snapshot_view(SnapshotEncoding::Plain, &view, &reference, CHUNK_BYTES);
    let stored_bytes = used_bytes(&source);
    assert!(compresses_new_objects(&source));

    // The packed encoding sends values as they are stored, so it is at most 10% larger than the
    // source. Stores of both formats can install it.
    let format_4 = Store::open(format_4_dir.path(), options()).expect("opens");
    let format_3 = empty_store_of_format_3(format_3_dir.path());
    for target in [&format_4, &format_3] {
        let packed_bytes =
            install_snapshot_view(SnapshotEncoding::Packed, &view, target, CHUNK_BYTES);
        assert!(
            packed_bytes < plain_bytes / 2
                && (packed_bytes as u64) < stored_bytes + stored_bytes / 10,
            "{packed_bytes} of {plain_bytes}, {stored_bytes} stored"
        );
        assert_equal(target, &reference);
    }

    // The values stay compressed in format 4, and are decompressed for format 3.
    assert!(used_bytes(&format_4) < stored_bytes + stored_bytes / 10);
    assert!(used_bytes(&format_3) > format_3.live_bytes());

    assert!(
        compresses_new_objects(&format_4),
        "it uses the newest dictionary"
    );
    write_objects(&reference, ObjectKind(3), PROBE_OBJECTS);
    drop(format_4);
    assert_equal(
        &Store::open(format_4_dir.path(), options()).expect("opens"),
        &reference,
    );
}
