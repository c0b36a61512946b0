//! Checks the reader of the saved index, for a fuzz target and a property test.
//!
//! Only checksums tie the keys in a saved index to those in the blocks. So with corrected
//! checksums, a start may give other keys, but never other revisions.
//!
//! The saved index is a stored copy of the key index. `LoadMode::Quick` starts from it, while
//! `LoadMode::Full` reads all blocks of records. `Key::SweptRevisions` lists the revisions that
//! were swept (removed after a compaction) since it was saved.

use std::{ops::Bound, sync::LazyLock};

use bytes::Bytes;
use kv_core::{Command, Compact, DeleteRange, LeaseGrant, Put, Restorer, Revision, State};
use quorate_fuzzing::{join as join_payloads, pieces as split_payloads};

use crate::{
    Batch, Drive, Engine, MemEngine, Options, Store, SweepStep,
    codec::{self, ENVELOPE_BYTES, Key, put_varint},
    compression::Coding,
    current::FIRST_GENERATION,
    load::{LoadMode, load},
    meta::MetaRecord,
    sim::SimDir,
};

const INFALLIBLE_IN_MEMORY: &str = "nothing fails in memory";
/// The log index that a store must have reached to be loaded.
const DURABLE_INDEX: u64 = 0;
const LEASE_ID: i64 = 7;
const NO_LEASE: i64 = 0;

/// A store that was written to and swept after its index was saved.
struct SampleStore {
    pairs: Vec<(Bytes, Bytes)>,
    /// The saved index as `State::save_keys` encodes it, in slices of a few keys each.
    slices: Vec<Vec<u8>>,
}

static SAMPLE: LazyLock<SampleStore> = LazyLock::new(build_sample);

/// Loads the sample store, whose blocks are intact, with `input` as its saved index. It is loaded
/// first with the sample's original checksums, and then with checksums that match the input.
///
/// The input's first payload has the swept revisions, and the others are the parts of the index.
///
/// # Panics
/// If the start fails, or gives a state that the blocks contradict.
pub fn saved_index(input: &[u8]) {
    let engine = engine_from_input(input, Checksums::Original);
    let unchanged = load(&engine, DURABLE_INDEX, LoadMode::Quick).expect("the blocks are intact");
    let expected = load(&engine, DURABLE_INDEX, LoadMode::Full)
        .expect("the blocks are intact")
        .state;
    assert_eq!(unchanged.state, expected);

    let corrected = load(
        &engine_from_input(input, Checksums::Corrected),
        DURABLE_INDEX,
        LoadMode::Quick,
    )
    .expect("the blocks are intact");
    // If the saved index was accepted, only the revisions must match. If it was rejected, the state
    // comes from the blocks and must be identical.
    if corrected.meta.saved_index.is_some() {
        assert_eq!(
            revisions_after_round_trip(&corrected.state),
            revisions_after_round_trip(&expected)
        );
    } else {
        assert_eq!(corrected.state, expected);
    }
}

/// The index of the sample: in one part, in several, and compressed.
///
/// # Panics
/// If a start would not use one of them.
pub fn saved_index_seeds() -> Vec<Vec<u8>> {
    let encode_part = |coding: Coding, keys: &[u8], stored: &[u8]| {
        let mut head = Vec::new();
        put_varint(&mut head, coding.to_number());
        put_varint(&mut head, keys.len() as u64);
        [&head[..], stored].concat()
    };

    let keys = SAMPLE.slices.concat();
    let level = 1;
    let compressed = zstd::bulk::compress(&keys, level).expect(INFALLIBLE_IN_MEMORY);
    let encodings = [
        vec![encode_part(Coding::Plain, &keys, &keys)],
        SAMPLE
            .slices
            .iter()
            .map(|keys| encode_part(Coding::Plain, keys, keys))
            .collect(),
        vec![encode_part(Coding::Zstd, &keys, &compressed)],
    ];

    let (_, swept_value) = find_sample_pair(|key| matches!(key, Key::SweptRevisions(_)));
    let swept_payload = &swept_value[ENVELOPE_BYTES..];
    let seeds =
        encodings.map(|parts| join_payloads([swept_payload.to_vec()].into_iter().chain(parts)));

    for seed in &seeds {
        let loaded = load(
            &engine_from_input(seed, Checksums::Corrected),
            DURABLE_INDEX,
            LoadMode::Quick,
        )
        .expect(INFALLIBLE_IN_MEMORY);
        assert!(loaded.meta.saved_index.is_some());
    }
    seeds.into()
}

/// Checks that a state can be saved and restored. Returns the revisions of its writes, in order.
fn revisions_after_round_trip(state: &State) -> Vec<Revision> {
    let mut restorer = Restorer::new();
    let mut revisions = Vec::new();
    for slice in save_index_slices(state) {
        restorer
            .push_saved(&slice, |revision| {
                revisions.push(revision);
                // Keep this write.
                true
            })
            .expect("what was saved can be read");
    }
    for entry in state.metadata() {
        restorer
            .push_metadata(entry)
            .expect("the entries are in order");
    }

    assert_eq!(
        restorer
            .finish(state.revision(), state.compacted())
            .as_ref(),
        Ok(state)
    );
    revisions.sort();
    revisions
}

fn save_index_slices(state: &State) -> Vec<Vec<u8>> {
    const KEYS_PER_SLICE: usize = 2;

    let mut saved_slices = Vec::new();
    let mut cursor = None;
    loop {
        let slice = state.save_keys(cursor, state.revision(), KEYS_PER_SLICE);
        saved_slices.push(slice.bytes);
        cursor = slice.next;
        if cursor.is_none() {
            return saved_slices;
        }
    }
}

/// The first pair of a kind in the sample.
fn find_sample_pair(is_kind: fn(Key<'_>) -> bool) -> &'static (Bytes, Bytes) {
    let found = SAMPLE
        .pairs
        .iter()
        .find(|(key, _)| Key::from_bytes(key).is_ok_and(is_kind));
    found.expect("the sample has every kind")
}

/// Which checksums the values from the fuzzer's input get.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checksums {
    /// Those of the sample's values.
    Original,
    /// Those that match the input.
    Corrected,
}

/// The sample's engine, with its saved index replaced by the fuzzer's input.
fn engine_from_input(input: &[u8], checksums: Checksums) -> MemEngine {
    let payloads = split_payloads(input);
    let (_, meta_value) = find_sample_pair(|key| key == Key::Meta);
    let mut meta = MetaRecord::decode(meta_value).expect(INFALLIBLE_IN_MEMORY);
    let saved = meta
        .saved_index
        .as_mut()
        .expect("the sample has a saved index");
    // The first payload is the list of swept revisions, not a part of the index.
    saved.part_count = payloads.len().saturating_sub(1) as u32;
    let copy = saved.copy_number;

    let mut batch = Batch::default();
    for (key, value) in &SAMPLE.pairs {
        batch.put(key.clone(), value.clone());
    }
    batch.put(Key::Meta.to_bytes(), meta.encode());

    let swept_pair = find_sample_pair(|key| matches!(key, Key::SweptRevisions(_))).clone();
    let (_, original_part) = find_sample_pair(|key| matches!(key, Key::IndexPart { .. }));
    let parts = (0..).map(|part| {
        (
            Key::IndexPart { copy, part }.to_bytes(),
            original_part.clone(),
        )
    });
    for ((key, original), payload) in [swept_pair].into_iter().chain(parts).zip(payloads) {
        // The envelope of a value is its version byte and checksum, which `seal` computes.
        let value = if checksums == Checksums::Corrected {
            codec::seal(&key, payload)
        } else {
            [&original[..ENVELOPE_BYTES], payload].concat().into()
        };
        batch.put(key, value);
    }

    let engine = MemEngine::default();
    engine.batch(&batch).expect(INFALLIBLE_IN_MEMORY);
    engine
}

fn build_sample() -> SampleStore {
    let dir = SimDir::new();
    let options = Options {
        // No background threads: this function sweeps and syncs the store itself.
        drive: Drive::Caller,
        ..Options::default()
    };
    let store = Store::open_simulated(&dir, options).expect(INFALLIBLE_IN_MEMORY);

    let apply = |command| {
        let index = store.applied().map_or(1, |point| point.index + 1);
        store
            .apply(&[(index, Some(command))], Bytes::new())
            .expect(INFALLIBLE_IN_MEMORY);
    };
    let put = |key: &'static str, lease| {
        apply(Command::Put(Put {
            key: key.into(),
            value: "value".into(),
            lease,
            ..Put::default()
        }));
    };

    apply(Command::LeaseGrant(LeaseGrant {
        id: LEASE_ID,
        ttl_s: 60,
        now_ms: 0,
    }));
    for key in [
        "/pods/a", "/pods/a", "/pods/a", "/pods/ab", "/pods/b", "/pods/b", "z",
    ] {
        put(key, NO_LEASE);
    }
    put("/services/leased", LEASE_ID);
    apply(Command::DeleteRange(DeleteRange {
        key: "/pods/b".into(),
        ..DeleteRange::default()
    }));

    assert!(store.save_index().expect(INFALLIBLE_IN_MEMORY));
    let slices = store.with_state(save_index_slices);

    put("/pods/ab", LEASE_ID);
    put("new", NO_LEASE);
    // This discards the first two puts of `/pods/a`, so the sweep writes a `Key::SweptRevisions`.
    apply(Command::Compact(Compact { revision: 5 }));
    while store.sweep_step().expect(INFALLIBLE_IN_MEMORY) == SweepStep::Removed {}
    store.sync().expect(INFALLIBLE_IN_MEMORY);

    let engine = dir.engine(FIRST_GENERATION.generation);
    let pairs = engine.scan((Bound::Unbounded, Bound::Unbounded));
    let pairs = pairs
        .map(|pair| pair.expect(INFALLIBLE_IN_MEMORY))
        .collect();
    SampleStore { pairs, slices }
}
