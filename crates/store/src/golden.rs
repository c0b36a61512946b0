//! Checks that a store of format 4 stays readable. The file `golden/format-4` never changes. It has
//! the engine's keys and values after [`write_golden_history`]: blocks with and without a
//! compression dictionary, a saved key index, and the writes and sweeps that followed the save.
//!
//! The engine is the ordered key-value storage below the store. With `Drive::Caller`, the store has
//! no writer thread, and `Store::drive` writes the applied entries to the engine.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use kv_core::{Command, Compact, DeleteRange, LeaseGrant, Put, Range};
use quorate_fuzzing::pieces as split_parts;

use crate::{
    Batch, Drive, Options, Store, SweepStep,
    current::FIRST_GENERATION,
    load::{LoadMode, load},
    sim::SimDir,
};

fn open_store(dir: &SimDir) -> Store {
    let options = Options {
        drive: Drive::Caller,
        ..Options::default()
    };
    Store::open_simulated(dir, options).unwrap()
}

fn write_golden_history(store: &Store) {
    let apply = |command| {
        let index = store.applied().map_or(1, |point| point.index + 1);
        store
            .apply(&[(index, Some(command))], Bytes::new())
            .unwrap();
        store.drive().unwrap();
    };
    let put = |number: i64| {
        // All values share this random-looking text, so only a dictionary compresses it well.
        let words = (0..40_u8).map(|word| blake3::hash(&[word]).to_hex()[..12].to_owned());
        Command::Put(Put {
            key: format!("/objects/{}", number % 60).into(),
            value: format!("{number} {}", words.collect::<Vec<_>>().join(" ")).into(),
            // Odd puts use lease 1, and even ones no lease.
            lease: number % 2,
            ..Put::default()
        })
    };

    apply(Command::LeaseGrant(LeaseGrant {
        id: 1,
        ttl_s: 60,
        now_ms: 0,
    }));
    (0..100).map(put).for_each(apply);
    assert!(store.save_index().unwrap());

    (100..110).map(put).for_each(apply);
    apply(Command::DeleteRange(DeleteRange {
        key: "/objects/7".into(),
        ..DeleteRange::default()
    }));

    apply(Command::Compact(Compact { revision: 105 }));
    while store.sweep_step().unwrap() == SweepStep::Removed {}
    store.sync().unwrap();
}

#[test]
fn golden_store_of_format_4_opens_with_all_its_data() {
    let dir = SimDir::new();
    let mut batch = Batch::default();
    // The parts of the file alternate between keys and values.
    let keys_and_values = split_parts(include_bytes!("golden/format-4"));
    for pair in keys_and_values.chunks(2) {
        batch.put(Bytes::from_static(pair[0]), Bytes::from_static(pair[1]));
    }
    // A generation is one complete copy of a store's data, and a new store uses the first.
    let engine = dir.engine(FIRST_GENERATION.generation);
    engine.batch(&batch).unwrap();

    let key_prefixes = engine
        .scan((Bound::Unbounded, Bound::Unbounded))
        .map(Result::unwrap)
        .map(|(key, _)| key[0]);
    // The first byte of a key gives its kind: the store's summary record, a dictionary, a part of
    // the saved index, revisions swept since the save, metadata such as a lease, or a block.
    assert_eq!(
        key_prefixes.collect::<BTreeSet<_>>().len(),
        6,
        "every kind of key"
    );
    let durable_index = 0;
    // `Quick` reads the saved index and the later blocks, instead of all blocks.
    let contents = load(&*engine, durable_index, LoadMode::Quick).unwrap();
    assert!(
        contents.meta.saved_index.is_some(),
        "the saved index is used"
    );

    // The old store must match one that this release builds from the same commands.
    let store = open_store(&dir);
    let reference = open_store(&SimDir::new());
    write_golden_history(&reference);

    assert!(reference.with_state(|state| *state == contents.state));
    let current_revision = 0;
    assert_eq!(
        store.hash_kv(current_revision).unwrap(),
        reference.hash_kv(current_revision).unwrap()
    );
    let all_keys = Range {
        key: "/".into(),
        range_end: "0".into(),
        ..Range::default()
    };
    assert_eq!(
        store.range(&all_keys).unwrap(),
        reference.range(&all_keys).unwrap()
    );
}
