//! A sequence of commands has the same results on disk, in memory, after a restart, and from a
//! snapshot.
//!
//! A view is the consistent state of a store from which a snapshot is sent.

use bytes::Bytes;
use kv_core::{Command, MetadataEntry, Range};
use kv_store::{ReadError, SnapshotEncoding, SnapshotProgress, Store};
use proptest::{prelude::*, sample::Index};

use crate::common::{
    CURRENT_REVISION, NO_RAFT_STATE, all_keys, command, install_snapshot_view, metadata, options,
    range, sweep,
};

/// The progress of a receiver that has no chunks yet.
const FROM_START: Option<&SnapshotProgress> = None;

/// An operation on the stores.
#[derive(Debug, Clone)]
enum Step {
    Apply(Vec<Command>),
    Read(Range),
    /// Only on the store on disk: sweeping must not be visible.
    SweepOnce,
    SaveIndex,
    Sync,
    Reopen,
    Snapshot(SnapshotEncoding),
}

fn step_strategy() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => prop::collection::vec(command(), 1..12).prop_map(Step::Apply),
        4 => range(0..40).prop_map(Step::Read),
        2 => Just(Step::SweepOnce),
        2 => Just(Step::SaveIndex),
        1 => Just(Step::Sync),
        1 => Just(Step::Reopen),
        1 => encoding().prop_map(Step::Snapshot),
    ]
}

/// `Plain` sends records uncompressed, and `Packed` sends them compressed as they are in the store.
fn encoding() -> impl Strategy<Value = SnapshotEncoding> {
    prop_oneof![
        Just(SnapshotEncoding::Plain),
        Just(SnapshotEncoding::Packed)
    ]
}

/// The result of a read, for comparison. Stores must also return the same errors.
fn read_range(store: &Store, range: &Range) -> Result<kv_store::RangeRead, kv_core::Error> {
    store.range(range).map_err(|error| match error {
        ReadError::Refused(error) => error,
        fault => panic!("{fault}"),
    })
}

fn assert_equal(a: &Store, b: &Store) {
    assert_eq!(a.applied(), b.applied());
    assert_eq!(
        (a.revision(), a.compacted(), a.keys()),
        (b.revision(), b.compacted(), b.keys())
    );
    assert_eq!(read_range(a, &all_keys()), read_range(b, &all_keys()));
    assert_eq!(metadata(a), metadata(b));

    for entry in metadata(a) {
        let MetadataEntry::Lease { id, .. } = entry else {
            continue;
        };
        let lease_keys = |store: &Store| {
            store.with_state(|state| state.lease_keys(id).map(<[u8]>::to_vec).collect::<Vec<_>>())
        };
        assert_eq!(lease_keys(a), lease_keys(b));
    }

    assert_eq!(
        a.hash_kv(CURRENT_REVISION).expect("hashes"),
        b.hash_kv(CURRENT_REVISION).expect("hashes")
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn disk_memory_restart_and_snapshot_agree(steps in prop::collection::vec(step_strategy(), 1..25), chunk_bytes in 1..4_000_usize) {
        let dir = tempfile::tempdir().expect("a directory");
        let mut disk = Store::open(dir.path(), options()).expect("opens");
        let memory = Store::in_memory(options()).expect("opens");
        let mut index = 0;

        for step in steps {
            match step {
                Step::Apply(commands) => {
                    // Every third entry is internal to Raft, and has no command.
                    let mut entries = Vec::new();
                    for command in commands {
                        if index % 3 == 2 {
                            index += 1;
                            entries.push((index, None));
                        }
                        index += 1;
                        entries.push((index, Some(command)));
                    }

                    let raft_state = Bytes::from(format!("raft {index}"));
                    let outcomes = disk.apply(&entries, raft_state.clone()).expect("applies");
                    prop_assert_eq!(outcomes, memory.apply(&entries, raft_state).expect("applies"));
                }
                Step::Read(range) => prop_assert_eq!(read_range(&disk, &range), read_range(&memory, &range)),
                Step::SweepOnce => drop(disk.sweep_step().expect("sweeps")),
                Step::SaveIndex => drop(disk.save_index().expect("saves")),
                Step::Sync => prop_assert_eq!(disk.sync().expect("syncs"), index),
                Step::Reopen => {
                    drop(disk);
                    disk = Store::open(dir.path(), options()).expect("opens");
                }
                Step::Snapshot(encoding) => {
                    let copy = Store::in_memory(options()).expect("opens");
                    install_snapshot_view(encoding, &disk.snapshot().expect("a view"), &copy, chunk_bytes);
                    // Before the first entry, the applied points differ: the source has none, and
                    // the copy has index 0.
                    if index > 0 {
                        assert_equal(&disk, &copy);
                    }
                }
            }
        }

        assert_equal(&disk, &memory);
        sweep(&disk);
        assert_equal(&disk, &memory);
        drop(disk);
        assert_equal(&Store::open(dir.path(), options()).expect("opens"), &memory);
    }

    #[test]
    fn slices_of_a_hash_do_not_depend_on_blocks_and_sweeps(
        commands in prop::collection::vec(command(), 20..60),
        batch_size in 1..10_usize,
        bytes_max in 0..300_u64,
    ) {
        let [unswept, swept] = [(); 2].map(|()| Store::in_memory(options()).expect("opens"));
        let entries: Vec<_> = (1..).zip(commands.into_iter().map(Some)).collect();
        unswept.apply(&entries, NO_RAFT_STATE).expect("applies");
        for entries in entries.chunks(batch_size) {
            swept.apply(entries, NO_RAFT_STATE).expect("applies");
            swept.sync().expect("syncs");
        }
        sweep(&swept);

        // `hash_slice` hashes revisions until it reaches a size limit, and returns the last one
        // that it included. The other store must compute the same hash for those revisions.
        let mut from = 0;
        let last = unswept.revision();
        prop_assert_eq!(unswept.hash_slice(0..=last, u64::MAX).expect("hashes"), swept.hash_kv(CURRENT_REVISION).expect("hashes"));
        while from <= last {
            let slice = unswept.hash_slice(from..=last, bytes_max).expect("hashes");
            prop_assert!((from..=last).contains(&slice.revision));
            prop_assert_eq!(swept.hash_slice(from..=slice.revision, u64::MAX).expect("hashes"), slice);
            from = slice.revision + 1;
        }
    }

    #[test]
    fn a_snapshot_arrives_completely_after_many_interruptions(
        commands in prop::collection::vec(command(), 20..60),
        chunks_per_attempt in prop::collection::vec(0..40_usize, 1..6),
        chunk_bytes in 1..400_usize,
        encoding in encoding(),
    ) {
        let store = Store::in_memory(options()).expect("opens");
        let entries: Vec<_> = (1..).zip(commands.into_iter().map(Some)).collect();
        store.apply(&entries, NO_RAFT_STATE).expect("applies");
        let view = store.snapshot().expect("a view");

        let target = Store::in_memory(options()).expect("opens");
        let mut install = target.begin_install(view.header_in(encoding)).expect("begins");

        // The view caches the positions of chunks for resuming. Those of a transfer in the other
        // encoding must not affect this transfer.
        for other in [SnapshotEncoding::Plain, SnapshotEncoding::Packed] {
            if other != encoding {
                view.chunks_in(other, FROM_START, chunk_bytes).expect("reads").for_each(drop);
            }
        }

        let total_chunks = view.chunks_in(encoding, FROM_START, chunk_bytes).expect("reads").count() as u64;
        for chunk_limit in chunks_per_attempt.into_iter().chain([usize::MAX]) {
            let progress = install.progress();
            // After the trailer there is nothing to resume.
            if progress.chunks == total_chunks {
                break;
            }
            let chunks = view.chunks_in(encoding, Some(&progress), chunk_bytes).expect("reads");
            for chunk in chunks.take(chunk_limit) {
                install.push(&chunk.expect("a chunk")).expect("is accepted");
            }
        }

        target.install(install.finish().expect("complete")).expect("installs");
        assert_equal(&target, &store);
    }

    #[test]
    fn a_snapshot_that_was_tampered_with_is_rejected(
        commands in prop::collection::vec(command(), 20..60),
        tampering_kind in 0..5,
        position in any::<Index>(),
        other_position in any::<Index>(),
        bit in 0..8_u8,
        encoding in encoding(),
    ) {
        let store = Store::in_memory(options()).expect("opens");
        let entries: Vec<_> = (1..).zip(commands.into_iter().map(Some)).collect();
        store.apply(&entries, NO_RAFT_STATE).expect("applies");
        let view = store.snapshot().expect("a view");
        let chunk_bytes = 200;
        let sent: Vec<Bytes> = view
            .chunks_in(encoding, FROM_START, chunk_bytes)
            .expect("reads")
            .map(|chunk| chunk.expect("a chunk"))
            .collect();

        let mut chunks = sent.clone();
        let position = position.index(chunks.len());
        let other_position = other_position.index(chunks.len());
        // Flip a bit, end the stream early, or swap, omit or repeat a chunk.
        match tampering_kind {
            0 => {
                let mut bytes = chunks[position].to_vec();
                // Scaling `other_position` gives a random offset within the chunk.
                let offset = other_position * bytes.len() / chunks.len();
                bytes[offset] ^= 1 << bit;
                chunks[position] = bytes.into();
            }
            1 => chunks.truncate(position),
            2 => chunks.swap(position, other_position),
            3 => drop(chunks.remove(position)),
            _ => chunks.insert(position, chunks[other_position].clone()),
        }

        let target = Store::in_memory(options()).expect("opens");
        let prepared = target.begin_install(view.header_in(encoding)).and_then(|mut install| {
            chunks.iter().try_for_each(|chunk| install.push(chunk))?;
            install.finish()
        });
        // Swapping a chunk with itself changes nothing, so that stream is accepted.
        prop_assert_eq!(prepared.is_err(), chunks != sent);
        drop(prepared);
        prop_assert_eq!(target.applied(), None);
    }
}
