//! A store of format 3 stays one until it is upgraded, and has the same contents either way.

mod common;

use std::{fs, path::Path};

use common::{all, apply_log, options, sweep, transfer};
use kv_store::Store;

const ENTRIES: u64 = 1_000;

fn format_of(dir: &Path) -> String {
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
    assert_eq!(a.range(&all()).expect("reads"), b.range(&all()).expect("reads"));
    assert_eq!(a.hash_kv(0).expect("hashes"), b.hash_kv(0).expect("hashes"));
}

/// Bytes of the value files in use, once everything is written.
fn used_bytes(store: &Store) -> u64 {
    store.sync().expect("syncs");
    store.size().expect("a size").used_bytes
}

#[test]
fn nothing_is_compressed_or_saved_before_the_upgrade() {
    let dir = tempfile::tempdir().expect("a directory");
    let twin = Store::in_memory(options()).expect("opens");
    let store = empty_store_of_format_3(dir.path());
    apply_log(&twin, ENTRIES, 64);
    transfer(&twin, &store, 10_000);
    for store in [&store, &twin] {
        apply_log(store, 2 * ENTRIES, 64);
        sweep(store);
    }
    assert!(!store.save_index().expect("declines"));
    assert!(used_bytes(&store) > store.live_bytes());
    assert!(used_bytes(&twin) < twin.live_bytes() / 2);
    assert_equal(&store, &twin);
    drop(store);
    assert_eq!(format_of(dir.path()), "quorate store 3");

    let store = Store::open(dir.path(), options()).expect("opens");
    assert!(!store.format_is_current());
    store.upgrade_format().expect("upgrades");
    assert_eq!(format_of(dir.path()), "quorate store 4");
    assert!(store.save_index().expect("saves"));
    for store in [&store, &twin] {
        apply_log(store, 3 * ENTRIES, 64);
        sweep(store);
    }
    drop(store);
    let store = Store::open(dir.path(), options()).expect("opens");
    assert!(store.format_is_current());
    assert_equal(&store, &twin);
    assert_eq!(store.live_bytes(), twin.live_bytes(), "quotas count the same");
}
