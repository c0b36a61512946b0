//! Fuzz targets for everything that reads stored bytes: the engine's pairs, blocks, the saved
//! index, snapshots, and `CURRENT`.
//!
//! The engine is the ordered key-value storage beneath the store, and holds the records in
//! *blocks*. The file `CURRENT` names the *generation*, the copy of the data that is in use. To
//! *seal* a value is to add its checksum. A *tally* is a count and a sum over stored items, which
//! reveals missing or extra ones.

use std::{ops::Bound, path::Path};

use bytes::Bytes;
use kv_core::{
    Caller, Command, Compact, DeleteRange, LeaseGrant, Op, Outcome, Put, Range, SortTarget, Txn,
};
use quorate_fuzzing::{join as join_parts, pieces as split_parts};

use crate::{
    Drive, HistoryLimits, Options, PreparedSnapshot, SnapshotError, SnapshotHeader, Store,
    SweepStep,
    block::UnpackedBlock,
    codec::{self, Key, Layout, take_bytes, take_i64, take_varint},
    compression::Dictionaries,
    current::{self, CurrentGeneration, FIRST_GENERATION},
    engine::{Batch, KeyRange},
    meta::{MetaRecord, MetadataTally, RecordTally},
    sim::SimDir,
    snapshot::{
        CHUNK_HEADER_BYTES, METADATA_CHUNK, PACKED_CHUNK, PLAIN_FORMAT, RECORDS_CHUNK,
        SnapshotEncoding, TRAILER_CHUNK, seal_chunk,
    },
};
pub use crate::{
    block::fuzz::{block, block_seeds},
    salvage::fuzz::store_salvage,
    saved_index::fuzz::{saved_index, saved_index_seeds},
};

/// Approximate size of a chunk. Small, so that there are several.
const CHUNK_BYTES: usize = 200;
const ALL_KEYS: KeyRange<'static> = (Bound::Unbounded, Bound::Unbounded);
const NO_LEASE: i64 = 0;

pub(crate) fn options() -> Options {
    Options {
        cache_bytes: 64 << 10,
        // No writer thread.
        drive: Drive::Caller,
        ..Options::default()
    }
}

/// Opens a store whose engine contains these pairs, first unchanged, then with correct checksums
/// and tallies.
///
/// The parts of the input are alternately keys and values.
///
/// # Panics
/// If a store opens, but cannot be read, written, or sent.
pub fn engine(input: &[u8]) {
    let pairs = split_pairs(input);
    open_and_exercise(&pairs);
    open_and_exercise(&seal_pairs(pairs));
}

pub(crate) fn split_pairs(input: &[u8]) -> Vec<(Bytes, Bytes)> {
    let parts: Vec<Bytes> = split_parts(input)
        .into_iter()
        .map(Bytes::copy_from_slice)
        .collect();
    parts
        .as_chunks()
        .0
        .iter()
        .map(|[key, value]| (key.clone(), value.clone()))
        .collect()
}

/// Installs a snapshot from these parts (the header, then the chunks), first unchanged, then with
/// correct numbers, checksums and trailer.
///
/// # Panics
/// If a snapshot is accepted, but the store cannot be read, written, or sent.
pub fn snapshot(input: &[u8]) {
    let mut parts = split_parts(input).into_iter();
    let Some(header) = parts.next().and_then(decode_header) else {
        return;
    };
    let chunks: Vec<Bytes> = parts.map(Bytes::copy_from_slice).collect();

    install_and_exercise(&header, &chunks);
    install_and_exercise(&header, &seal_chunks(&header, &chunks));
}

/// Parses these bytes as `CURRENT`, first unchanged, then with a correct checksum.
///
/// # Panics
/// If they are accepted, although this release would not write them.
pub fn current(input: &[u8]) {
    let check = |text: &[u8]| match current::parse_current(Path::new("d"), text) {
        Ok((format, current)) => {
            assert_eq!(current::encode_current(format, current).as_bytes(), text)
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    };
    check(input);

    let body = String::from_utf8_lossy(input);
    let body = body
        .rsplit_once("checksum ")
        .map_or(&body[..], |(body, _)| body);
    check(format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes())).as_bytes());
}

/// The engine pairs of some stores.
pub fn engine_seeds() -> Vec<Vec<u8>> {
    sample_stores()
        .map(|(_, dir)| {
            let engine = dir.engine(FIRST_GENERATION.generation);
            let pairs = engine
                .scan(ALL_KEYS)
                .map(|pair| pair.expect("it is in memory"));
            join_parts(pairs.flat_map(|(key, value)| [key, value]))
        })
        .into()
}

/// The snapshots of some stores.
pub fn snapshot_seeds() -> Vec<Vec<u8>> {
    sample_stores()
        .map(|(store, _)| {
            let view = store.snapshot().expect("nothing fails in memory");
            // `Plain` sends records uncompressed, and `Packed` compressed as they are in the store.
            [SnapshotEncoding::Plain, SnapshotEncoding::Packed].map(|encoding| {
                let resume_from = None;
                let chunks = view
                    .chunks_in(encoding, resume_from, CHUNK_BYTES)
                    .expect("nothing fails in memory");
                let chunks = chunks.map(|chunk| chunk.expect("nothing fails in memory"));
                join_parts(
                    [encode_header(view.header()).into()]
                        .into_iter()
                        .chain(chunks),
                )
            })
        })
        .concat()
}

/// Valid contents of `CURRENT`.
pub fn current_seeds() -> Vec<Vec<u8>> {
    let later = CurrentGeneration {
        generation: 12,
        durable_index: 34_567,
    };
    [FIRST_GENERATION, later]
        .map(|current| current::encode_current(current::NEWEST_FORMAT, current).into_bytes())
        .into()
}

/// Four stores: an empty one; one with keys, superseded values and deletions; one with leases and
/// users; a compacted one.
fn sample_stores() -> [(Store, SimDir); 4] {
    let put = |key: &str, value: &str, lease| {
        Command::Put(Put {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            lease,
            ..Put::default()
        })
    };
    let delete = |key: &str| {
        Command::DeleteRange(DeleteRange {
            key: key.to_owned().into(),
            ..DeleteRange::default()
        })
    };
    let grant = |id| {
        Command::LeaseGrant(LeaseGrant {
            id,
            ttl_s: 60,
            now_ms: 5_000,
        })
    };

    let two_puts = Command::Txn(Txn {
        success: vec![
            Op::Put(Put {
                key: "a".into(),
                ..Put::default()
            }),
            Op::Put(Put {
                key: "c".into(),
                value: "3".into(),
                ..Put::default()
            }),
        ],
        ..Txn::default()
    });

    let keys = vec![
        put("a", "1", NO_LEASE),
        put("b", "two", NO_LEASE),
        two_puts,
        delete("a"),
        put("a", "again", NO_LEASE),
    ];
    let metadata = vec![
        grant(7),
        grant(-9),
        put("leased", "x", 7),
        Command::Auth(kv_core::AuthCommand::RoleAdd { name: "r".into() }),
        Command::Auth(kv_core::AuthCommand::UserAdd {
            name: "root".into(),
            password: Some(kv_core::PasswordHash("hash".into())),
            no_password: false,
        }),
    ];
    let compacted = [
        keys.clone(),
        vec![Command::Compact(Compact { revision: 5 }), delete("b")],
    ]
    .concat();

    [Vec::new(), keys, metadata, compacted].map(store_from_commands)
}

fn store_from_commands(commands: Vec<Command>) -> (Store, SimDir) {
    let dir = SimDir::new();
    let store = Store::open_simulated(&dir, options()).expect("an empty directory");
    for (index, command) in (1..).zip(commands) {
        let applied = store.apply(&[(index, Some(command))], Bytes::from_static(b"raft"));
        applied.expect("nothing fails in memory");
    }
    store.sync().expect("nothing fails in memory");
    (store, dir)
}

pub(crate) fn dir_with_pairs(pairs: &[(Bytes, Bytes)]) -> SimDir {
    let dir = SimDir::new();
    let mut batch = Batch::default();
    for (key, value) in pairs {
        batch.put(key.clone(), value.clone());
    }
    let engine = dir.engine(FIRST_GENERATION.generation);
    engine.batch(&batch).expect("nothing fails in memory");
    engine.sync().expect("nothing fails in memory");
    dir
}

fn open_and_exercise(pairs: &[(Bytes, Bytes)]) {
    let dir = dir_with_pairs(pairs);
    match Store::open_simulated(&dir, options()) {
        // A store can open despite a damaged block, as long as no key is missing. It then reports
        // the damage.
        Ok(store) if store.damage().is_some() => {}
        Ok(store) => {
            exercise(&store);

            // The writes may have exceeded the largest numbers that are accepted when a store
            // opens.
            let applied_index = store.applied().map_or(0, |point| point.index);
            let exceeds_limits = applied_index > u64::MAX / 2 || store.revision() > i64::MAX / 2;
            drop(store);
            match Store::open_simulated(&dir, options()) {
                Ok(_) => {}
                Err(error) => assert!(
                    exceeds_limits,
                    "a store does not open again after writes: {error}"
                ),
            }
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Corrects all checksums, and makes the tallies match the pairs.
pub(crate) fn seal_pairs(mut pairs: Vec<(Bytes, Bytes)>) -> Vec<(Bytes, Bytes)> {
    pairs.sort();
    pairs.dedup_by(|later, first| later.0 == first.0);

    let mut record_tally = RecordTally::default();
    let mut metadata_tally = MetadataTally::default();
    let mut meta_record = None;
    for (key, value) in &mut pairs {
        // The envelope precedes the payload: a layout byte and the checksum.
        let payload = value.slice(codec::ENVELOPE_BYTES.min(value.len())..);
        // Blocks of store format 4 consist of separately compressed frames.
        let is_framed = value.first() == Some(&(Layout::Frames as u8));
        let layout = if is_framed {
            Layout::Frames
        } else {
            Layout::Plain
        };
        *value = codec::seal_with_layout(layout, key, &payload);

        match Key::from_bytes(key) {
            Ok(Key::Metadata(key)) => metadata_tally.add(key, &payload),
            Ok(Key::Block(_)) => {
                let Ok(block) = UnpackedBlock::decode(key, value, &Dictionaries::default()) else {
                    continue;
                };
                for (revision, _) in block.records().map_while(Result::ok) {
                    record_tally.add(revision);
                }
            }
            // Unlike `Key::Metadata` (leases, users and so on), this is the store's own summary
            // record. It contains the tallies, so it is updated last.
            Ok(Key::Meta) => meta_record = Some(value),
            Ok(_) | Err(_) => {}
        }
    }

    if let Some(value) = meta_record
        && let Ok(decoded) = MetaRecord::decode(value)
    {
        *value = MetaRecord {
            record_tally,
            metadata_tally,
            // Drop the saved index: only its checksums tie it to the keys in the blocks, so with
            // corrected checksums it could contradict the blocks unnoticed.
            saved_index: None,
            ..decoded
        }
        .encode();
    }
    pairs
}

/// Encodes a header as the first part of a fuzz input. This is not the format that nodes send. The
/// cluster ID is cut to one byte, and 0 stands for none.
fn encode_header(header: &SnapshotHeader) -> Vec<u8> {
    let numbers = [
        header.revision,
        header.compacted,
        header.index.cast_signed(),
    ];
    let numbers = numbers.map(i64::to_le_bytes).concat();
    [
        &[header.cluster_id.unwrap_or(0) as u8],
        &numbers[..],
        &header.raft,
    ]
    .concat()
}

fn decode_header(part: &[u8]) -> Option<SnapshotHeader> {
    let (&[cluster_id], rest) = part.split_first_chunk()?;
    let (revision, rest) = rest.split_first_chunk()?;
    let (compacted, rest) = rest.split_first_chunk()?;
    let (index, raft) = rest.split_first_chunk()?;
    Some(SnapshotHeader {
        format: PLAIN_FORMAT,
        cluster_id: (cluster_id > 0).then_some(cluster_id.into()),
        index: u64::from_le_bytes(*index),
        raft: Bytes::copy_from_slice(raft),
        revision: i64::from_le_bytes(*revision),
        compacted: i64::from_le_bytes(*compacted),
        bytes_estimate: 0,
    })
}

/// Rebuilds the chunks before the first trailer, with correct checksums, and adds a trailer that
/// matches them.
fn seal_chunks(header: &SnapshotHeader, chunks: &[Bytes]) -> Vec<Bytes> {
    let mut hasher = header.hasher();
    let mut metadata_count = 0;
    let mut record_count = 0;
    let mut sealed = Vec::new();
    for (number, chunk) in (0..).zip(chunks) {
        let kind = chunk.first().copied().unwrap_or(TRAILER_CHUNK);
        let payload = chunk
            .get(CHUNK_HEADER_BYTES + codec::ENVELOPE_BYTES..)
            .unwrap_or_default();
        if kind == TRAILER_CHUNK {
            break;
        }

        if kind == METADATA_CHUNK {
            metadata_count += count_items(payload, skip_metadata_entry);
        }
        record_count += match kind {
            RECORDS_CHUNK => count_items(payload, skip_record),
            PACKED_CHUNK => {
                crate::block::packed::decode_items(&Bytes::copy_from_slice(payload)).count() as u64
            }
            _ => 0,
        };

        let chunk = seal_chunk(kind, number, payload);
        hasher.update(&chunk);
        sealed.push(chunk);
    }

    let mut trailer = Vec::new();
    codec::put_varint(&mut trailer, metadata_count);
    codec::put_varint(&mut trailer, record_count);
    trailer.extend_from_slice(hasher.finalize().as_bytes());
    sealed.push(seal_chunk(TRAILER_CHUNK, sealed.len() as u64, &trailer));
    sealed
}

fn count_items(mut payload: &[u8], skip_item: fn(&mut &[u8]) -> Result<(), codec::Damage>) -> u64 {
    let mut count = 0;
    while !payload.is_empty() && skip_item(&mut payload).is_ok() {
        count += 1;
    }
    count
}

fn skip_metadata_entry(payload: &mut &[u8]) -> Result<(), codec::Damage> {
    for _ in ["key", "value"] {
        let length = take_varint(payload)?;
        take_bytes(payload, length)?;
    }
    Ok(())
}

/// Skips a record: its main and sub revision, its length, and its bytes.
fn skip_record(payload: &mut &[u8]) -> Result<(), codec::Damage> {
    take_i64(payload)?;
    take_i64(payload)?;
    let length = take_varint(payload)?;
    take_bytes(payload, length).map(|_| ())
}

fn receive_snapshot(
    store: &Store,
    header: &SnapshotHeader,
    chunks: &[Bytes],
) -> Result<PreparedSnapshot, SnapshotError> {
    let mut install = store.begin_install(header.clone())?;
    for chunk in chunks {
        install.push(chunk)?;
    }
    install.finish()
}

fn install_and_exercise(header: &SnapshotHeader, chunks: &[Bytes]) {
    let store = Store::in_memory(options()).expect("an empty store");
    match receive_snapshot(&store, header, chunks) {
        Ok(prepared) => {
            store.install(prepared).expect("the store is empty");
            exercise(&store);
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Uses a store in every way. It was accepted as intact, so nothing may fail.
fn exercise(store: &Store) {
    let hash_before = fingerprint(store);
    exercise_reads(store);

    let copy = Store::in_memory(options()).expect("an empty store");
    send_snapshot(store, &copy);
    assert_eq!(
        fingerprint(&copy),
        hash_before,
        "the copy has the same contents"
    );

    exercise_writes(store);
    exercise_reads(store);
}

/// The revision, the compacted revision, and the hash of the history between them.
fn fingerprint(store: &Store) -> (i64, i64, Option<u32>) {
    let current_revision = 0;
    let hashed = store
        .hash_kv(current_revision)
        .expect("the store is intact");
    (hashed.revision, hashed.compacted, Some(hashed.hash))
}

fn exercise_reads(store: &Store) {
    for sort_target in [SortTarget::Key, SortTarget::Value] {
        // Starts at the empty key, which no validated command writes.
        let range = Range {
            key: Bytes::new(),
            range_end: Bytes::from_static(b"\0"),
            sort_target,
            ..Range::default()
        };
        let response = store
            .range_by(&Caller::Node, &range)
            .expect("the store is intact");
        assert_eq!(response.result.kvs.len(), store.keys());
    }

    let limits = HistoryLimits {
        bytes_max: 1 << 20,
        records_max: 10_000,
    };
    let history = store.history(store.compacted().max(1), |_| true, limits);
    let history = history.expect("the store is intact");
    let writes = history
        .records
        .iter()
        .map(|(revision, record)| (&record.key()[..], revision.main));
    store.previous(writes).expect("the store is intact");
}

fn send_snapshot(from: &Store, to: &Store) {
    let view = from.snapshot().expect("the store is intact");
    let mut install = to
        .begin_install(view.header().clone())
        .expect("the other store is empty");
    for chunk in view.chunks(CHUNK_BYTES) {
        let chunk = chunk.expect("the store is intact");
        install.push(&chunk).expect("the snapshot is intact");
    }

    let prepared = install.finish().expect("the snapshot is intact");
    to.install(prepared).expect("the other store is empty");
}

/// Writes, compacts, and removes the compacted records.
fn exercise_writes(store: &Store) {
    let apply = |command: Command| -> Outcome {
        let index = store.applied().map_or(1, |point| point.index + 1);
        let applied = store.apply(&[(index, Some(command.by(Caller::Node)))], Bytes::new());
        let mut applied = applied.expect("the store is intact");
        applied.outcomes.pop().expect("one command has one outcome")
    };

    let delete_all = DeleteRange {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        prev_kv: true,
    };
    let put = Put {
        key: Bytes::from_static(b"a"),
        prev_kv: true,
        ..Put::default()
    };
    apply(Command::Put(put.clone()));
    apply(Command::DeleteRange(delete_all));
    apply(Command::Put(put));

    let leases: Vec<i64> = store.with_state(|state| state.leases().collect());
    apply(Command::LeaseExpire(kv_core::LeaseExpire {
        ids: leases,
        now_ms: u64::MAX,
    }));

    apply(Command::Compact(Compact {
        revision: store.revision(),
    }));
    while store.sweep_step().expect("the store is intact") == SweepStep::Removed {}
    store.sync().expect("the store is intact");
}

#[cfg(test)]
mod tests {
    use quorate_fuzzing::run_as_property_test;

    #[test]
    fn engine_target_passes_on_seeds_and_mutations() {
        run_as_property_test("store", super::engine_seeds(), super::engine);
    }

    #[test]
    fn store_salvage_target_passes_on_seeds_and_mutations() {
        run_as_property_test("store-salvage", super::engine_seeds(), super::store_salvage);
    }

    #[test]
    fn block_target_passes_on_seeds_and_mutations() {
        run_as_property_test("block", super::block_seeds(), super::block);
    }

    #[test]
    fn saved_index_target_passes_on_seeds_and_mutations() {
        run_as_property_test(
            "saved-index",
            super::saved_index_seeds(),
            super::saved_index,
        );
    }

    #[test]
    fn snapshot_target_passes_on_seeds_and_mutations() {
        run_as_property_test("snapshot", super::snapshot_seeds(), super::snapshot);
    }

    #[test]
    fn current_file_target_passes_on_seeds_and_mutations() {
        run_as_property_test("current", super::current_seeds(), super::current);
    }
}
