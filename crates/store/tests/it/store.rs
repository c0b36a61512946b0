//! The store's public API: opening, syncing, snapshots, compaction.
//!
//! A generation is a directory with a complete copy of the data, and `CURRENT` names the live one.
//! A view is an open snapshot.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use bytes::Bytes;
use kv_core::{Caller, Command, Compact, KeyValue, Op, Put, Range, Txn};
use kv_store::{
    AppliedPoint, Drive, Install, OpenError, Options, ReadError, SledOptions, SnapshotError,
    SnapshotProgress, Store, StoreFault, SweepStep, sim::SimDir,
};

use crate::common::{
    CURRENT_REVISION, NO_RAFT_STATE, all_keys, apply_generated_log, options, sweep,
    transfer_snapshot,
};

const BATCH_SIZE: u64 = 32;

fn put(key: &str, value: impl Into<Bytes>) -> Option<Command> {
    Some(Command::Put(Put {
        key: Bytes::from(key.to_owned()),
        value: value.into(),
        ..Put::default()
    }))
}

fn open(dir: &Path) -> Store {
    Store::open(dir, options()).expect("opens")
}

/// Applies a compaction at the current revision as the log entry `index`.
fn compact_all(store: &Store, index: u64) {
    let compact = Command::Compact(Compact {
        revision: store.revision(),
    });
    store
        .apply(&[(index, Some(compact))], NO_RAFT_STATE)
        .expect("applies");
}

fn generation_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .expect("a directory")
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .into_string()
                .expect("text")
        })
        .filter(|name| name.starts_with("generation"))
        .collect();
    names.sort();
    names
}

#[test]
fn new_store_is_empty() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(&dir.path().join("made/on/the/way"));

    // As in etcd, the revision starts at 1, and the compacted revision at -1.
    assert_eq!(store.applied(), None);
    assert_eq!(
        (
            store.revision(),
            store.compacted(),
            store.keys(),
            store.durable_index()
        ),
        (1, -1, 0, 0)
    );
    assert_eq!(store.range(&all_keys()).expect("reads").result.count, 0);
    assert_eq!(store.sync().expect("syncs"), 0);
    assert_eq!(store.sweep_step().expect("sweeps"), SweepStep::Clean);
}

#[test]
fn applied_point_and_durable_index_survive_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    // An entry without a command has no outcome, but it advances the applied index.
    let entries = vec![(0, None), (1, put("a", "1")), (2, put("a", "2"))];
    assert_eq!(
        store
            .apply(&entries, Bytes::from_static(b"two"))
            .expect("applies")
            .outcomes
            .len(),
        2
    );

    assert_eq!(store.durable_index(), 0);
    assert_eq!(store.sync().expect("syncs"), 2);
    store
        .apply(&[(3, None)], Bytes::from_static(b"three"))
        .expect("applies");
    drop(store);

    // Entry 3 was written when the store closed, but only entries up to 2 were synced.
    let store = open(dir.path());
    assert_eq!(store.durable_index(), 2);
    assert_eq!(
        store.applied(),
        Some(AppliedPoint {
            index: 3,
            raft: Bytes::from_static(b"three")
        })
    );

    let first_version = Range {
        key: "a".into(),
        revision: 2,
        ..Range::default()
    };
    assert_eq!(
        store.range(&first_version).expect("reads").result.kvs[0].value,
        "1"
    );
    let records_found_at_open = store.loaded().records;
    assert_eq!(records_found_at_open, 2);
}

#[test]
#[should_panic(expected = "entries follow the applied one")]
fn gap_in_the_log_panics() {
    let store = Store::in_memory(options()).expect("opens");
    store.apply(&[(1, None)], NO_RAFT_STATE).expect("applies");
    let _ = store.apply(&[(3, None)], NO_RAFT_STATE);
}

#[test]
fn open_store_locks_its_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let second = Store::open(dir.path(), options());
    assert!(matches!(second, Err(OpenError::Locked { .. })));

    drop(store);
    open(dir.path());
}

#[test]
fn store_rejects_another_cluster_id() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster_options = |cluster_id| Options {
        cluster_id: Some(cluster_id),
        ..options()
    };
    let store = Store::open(dir.path(), cluster_options(7)).expect("opens");
    let batch_size = 10;
    apply_generated_log(&store, 10, batch_size);
    drop(store);

    let reopened = Store::open(dir.path(), cluster_options(8));
    assert!(matches!(
        reopened,
        Err(OpenError::OtherCluster {
            found: 7,
            expected: 8,
            ..
        })
    ));

    // Opened without a cluster ID, the store keeps ID 7, and its snapshots carry it.
    let store = open(dir.path());
    let foreign_store = Store::in_memory(cluster_options(8)).expect("opens");
    let install = foreign_store.begin_install(store.snapshot().expect("a view").header().clone());
    assert!(matches!(
        install,
        Err(SnapshotError::OtherCluster {
            found: 7,
            expected: 8
        })
    ));

    // A store without a cluster ID adopts that of the snapshot.
    let unassigned_store = Store::in_memory(options()).expect("opens");
    let chunk_bytes = 1000;
    transfer_snapshot(&store, &unassigned_store, chunk_bytes);
    assert_eq!(
        unassigned_store
            .snapshot()
            .expect("a view")
            .header()
            .cluster_id,
        Some(7)
    );
}

#[test]
fn a_store_that_lost_durable_data_is_damaged_and_can_be_set_aside() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("store");
    let store = open(&dir);
    let batch_size = 10;
    apply_generated_log(&store, 50, batch_size);
    store.sync().expect("syncs");
    drop(store);

    fs::remove_dir_all(dir.join("generation-1")).expect("removes");
    let assert_open_fails = || {
        let result = Store::open(&dir, options());
        let Err(error @ OpenError::Damaged { .. }) = result else {
            panic!("opened")
        };
        assert!(
            error
                .to_string()
                .contains("log index 50 had been made durable"),
            "{error}"
        );
    };
    assert_open_fails();

    // A new store can take its place, and survives the loss of `CURRENT`.
    assert_eq!(
        Store::set_aside(&dir).expect("renames"),
        parent.path().join("store.damaged-1")
    );
    let store = open(&dir);
    apply_generated_log(&store, 60, batch_size);
    store.sync().expect("syncs");
    drop(store);
    fs::remove_file(dir.join("CURRENT")).expect("removes");
    assert_eq!(open(&dir).durable_index(), 60);

    // The first store is still damaged when it is moved back.
    assert_eq!(
        Store::set_aside(&dir).expect("renames"),
        parent.path().join("store.damaged-2")
    );
    fs::rename(parent.path().join("store.damaged-1"), &dir).expect("renames");
    assert_open_fails();
}

#[test]
fn opening_a_regular_file_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, "x").expect("writes");
    let error = Store::open(&file, options()).err().expect("refused");
    assert!(matches!(error, OpenError::Io { .. }), "{error}");
}

#[test]
fn a_snapshot_is_consistent_and_replaces_the_old_contents() {
    let parent = tempfile::tempdir().expect("a directory");
    let source = open(&parent.path().join("from"));
    let target = open(&parent.path().join("to"));
    apply_generated_log(&source, 400, BATCH_SIZE);
    apply_generated_log(&target, 30, BATCH_SIZE);
    let hash = source.hash_kv(CURRENT_REVISION).expect("hashes");
    let range = source.range(&all_keys()).expect("reads");
    let view = source.snapshot().expect("a view");

    // Writes continue, and everything in the view is compacted.
    apply_generated_log(&source, 900, BATCH_SIZE);
    compact_all(&source, 901);
    assert_eq!(
        source.sweep_step().expect("waits"),
        SweepStep::Pinned,
        "nothing is swept while a view exists"
    );

    let old_view = target.snapshot().expect("a view");
    let mut install = target.begin_install(view.header().clone()).expect("begins");
    for chunk in view.chunks(2_000) {
        install.push(&chunk.expect("a chunk")).expect("is accepted");
    }
    let prepared = install.finish().expect("complete");
    assert_eq!(
        target.applied().expect("applied").index,
        30,
        "not before it is installed"
    );

    target.install(prepared).expect("installs");
    assert_eq!(
        target.applied().expect("applied"),
        AppliedPoint {
            index: 400,
            raft: "raft 400".into()
        }
    );
    assert_eq!(target.durable_index(), 400);
    assert_eq!(target.hash_kv(CURRENT_REVISION).expect("hashes"), hash);
    assert_eq!(target.range(&all_keys()).expect("reads"), range);

    // A view of the old contents stays complete. Dropping it deletes the old files.
    let mut old_install = Store::in_memory(options())
        .expect("opens")
        .begin_install(old_view.header().clone())
        .expect("begins");
    for chunk in old_view.chunks(500) {
        old_install
            .push(&chunk.expect("a chunk"))
            .expect("is accepted");
    }
    old_install.finish().expect("complete");
    assert_eq!(
        generation_names(&parent.path().join("to")),
        ["generation-1", "generation-2"]
    );
    drop(old_view);
    assert_eq!(
        generation_names(&parent.path().join("to")),
        ["generation-2"]
    );

    // The store continues from there, also after a restart.
    drop(view);
    let batch_size = 50;
    apply_generated_log(&target, 900, batch_size);
    drop(target);
    let target = open(&parent.path().join("to"));
    compact_all(&target, 901);
    assert_eq!(
        target.hash_kv(CURRENT_REVISION).expect("hashes"),
        source.hash_kv(CURRENT_REVISION).expect("hashes")
    );
    sweep(&source);
    assert_eq!(
        target.hash_kv(CURRENT_REVISION).expect("hashes"),
        source.hash_kv(CURRENT_REVISION).expect("hashes")
    );
}

#[test]
fn an_abandoned_install_leaves_nothing_behind() {
    let parent = tempfile::tempdir().expect("a directory");
    let source = Store::in_memory(options()).expect("opens");
    let dir = parent.path().join("to");
    let target = open(&dir);
    apply_generated_log(&source, 300, BATCH_SIZE);
    let view = source.snapshot().expect("a view");

    let mut install = target.begin_install(view.header().clone()).expect("begins");
    install
        .push(&view.chunks(500).next().expect("one").expect("a chunk"))
        .expect("is accepted");
    assert!(matches!(install.finish(), Err(SnapshotError::Damaged(_))));
    assert_eq!(generation_names(&dir), ["generation-1"]);

    // As if the process had died before it could clean up.
    fs::create_dir(dir.join("generation-9")).expect("makes");
    drop(target);
    let target = open(&dir);
    assert_eq!(generation_names(&dir), ["generation-1"]);

    apply_generated_log(&target, 301, BATCH_SIZE);
    let stale = target.begin_install(view.header().clone());
    assert!(matches!(
        stale,
        Err(SnapshotError::Stale {
            snapshot: 300,
            applied: 301
        })
    ));
}

#[test]
fn an_interrupted_transfer_of_a_snapshot_is_resumed() {
    const CHUNK_BYTES: usize = 200;
    let source = Store::in_memory(options()).expect("opens");
    let target = Store::in_memory(options()).expect("opens");
    // Each sync ends a block. A chunk holds at least one block, so many chunks need many syncs.
    for last_index in (20..=3_000).step_by(20) {
        apply_generated_log(&source, last_index, BATCH_SIZE);
        source.sync().expect("syncs");
    }

    let hash = source.hash_kv(CURRENT_REVISION).expect("hashes");
    let view = source.snapshot().expect("a view");
    let unwrap_chunk = |chunk: Result<_, _>| chunk.expect("a chunk");
    let sent: Vec<_> = view.chunks(CHUNK_BYTES).map(unwrap_chunk).collect();
    assert!(
        sent.len() > 130,
        "too few chunks for the view to remember positions"
    );
    // `made` counts the chunks that the view has produced, except the trailer, which is the last.
    let chunks_without_trailer = view.made();
    assert_eq!(chunks_without_trailer, sent.len() as u64 - 1);

    // The sender continues to write, and compacts.
    apply_generated_log(&source, 3_300, BATCH_SIZE);
    compact_all(&source, 3_301);
    assert_eq!(
        source.sweep_step().expect("waits"),
        SweepStep::Pinned,
        "nothing is swept while a view exists"
    );

    // A view remembers its position every 64 chunks, so resume at and around those positions.
    for received in [0, 1, 63, 64, 65, 128, sent.len() - 1] {
        let mut install = target.begin_install(view.header().clone()).expect("begins");
        let push_all = |install: &mut Install, chunks: &[Bytes]| {
            for chunk in chunks {
                install.push(chunk).expect("is accepted");
            }
        };
        push_all(&mut install, &sent[..received]);
        let progress = install.progress();
        assert_eq!(progress.chunks, received as u64);

        let rest = view.chunks_after(&progress, CHUNK_BYTES).expect("reads");
        let rest: Vec<_> = rest.expect("the same chunks").map(unwrap_chunk).collect();
        assert!(rest == sent[received..], "other chunks after {received}");
        assert_eq!(
            kv_store::chunk_number(&rest[0]).expect("has one"),
            progress.chunks
        );

        push_all(&mut install, &rest);
        let prepared = install.finish().expect("complete");
        // Installing one of the results is enough, because all received the same chunks.
        if received == 64 {
            target.install(prepared).expect("installs");
            assert_eq!(target.hash_kv(CURRENT_REVISION).expect("hashes"), hash);
        }
    }

    // A transfer of chunks that this view did not send is not resumed.
    for (chunks, hash) in [(1, [0; 32]), (10_000, [0; 32])] {
        let progress = SnapshotProgress { chunks, hash };
        assert!(
            view.chunks_after(&progress, CHUNK_BYTES)
                .expect("reads")
                .is_none()
        );
    }
}

#[test]
fn snapshot_install_is_atomic_for_readers() {
    let parent = tempfile::tempdir().expect("a directory");
    let store = open(&parent.path().join("to"));
    let source = Store::in_memory(options()).expect("opens");
    let stop = AtomicBool::new(false);

    thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    let mut nonempty_reads: usize = 0;
                    while !stop.load(Ordering::Relaxed) {
                        let result = store.range(&all_keys()).expect("reads").result;
                        assert!(
                            result
                                .kvs
                                .windows(2)
                                .all(|pair| pair[0].value == pair[1].value),
                            "a mix"
                        );
                        if !result.kvs.is_empty() {
                            nonempty_reads += 1;
                        }
                    }
                    nonempty_reads
                })
            })
            .collect();

        for round in 0..15 {
            // All keys have the same value in each round. The store receives only complete rounds.
            let first = source.applied().map_or(1, |point| point.index + 1);
            let puts = (0..50).map(|n| put(&format!("k{n}"), format!("{round}")));
            let entries: Vec<_> = (first..).zip(puts).collect();
            source.apply(&entries, NO_RAFT_STATE).expect("applies");
            let chunk_bytes = 700;
            transfer_snapshot(&source, &store, chunk_bytes);
        }

        stop.store(true, Ordering::Relaxed);
        let total_reads: usize = readers
            .into_iter()
            .map(|reader| reader.join().expect("no mix"))
            .sum();
        assert!(total_reads > 0);
    });
}

#[test]
fn full_disk_rejects_writes_but_serves_reads() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let batch_size = 20;
    apply_generated_log(&store, 20, batch_size);
    store.sync().expect("syncs");
    drop(store);

    // No disk has this much free space.
    let full_disk_options = Options {
        sled: SledOptions {
            reserve_bytes: 1 << 60,
            ..SledOptions::default()
        },
        ..options()
    };
    let store = Store::open(dir.path(), full_disk_options).expect("opens");
    let before = store.range(&all_keys()).expect("reads");

    let mut index = 20;
    let fault = loop {
        let value = vec![b'x'; 1 << 20];
        match store.apply(&[(index + 1, put("big", value))], NO_RAFT_STATE) {
            Ok(_) => index += 1,
            Err(fault) => break fault,
        }
        assert!(index < 100, "the queue is bounded");
    };

    assert!(matches!(fault, StoreFault::NoSpace { .. }), "{fault}");
    assert_eq!(
        store.applied().expect("applied").index,
        index,
        "the refused entry is not applied"
    );
    assert!(matches!(store.sync(), Err(StoreFault::NoSpace { .. })));
    // `trouble` returns the fault that currently prevents writes.
    assert!(matches!(store.trouble(), Some(StoreFault::NoSpace { .. })));
    assert_eq!(store.durable_index(), 20);

    let earlier_range = Range {
        revision: before.header_revision,
        ..all_keys()
    };
    assert_eq!(
        store.range(&earlier_range).expect("reads").result,
        before.result
    );
    assert_eq!(
        store.range(&all_keys()).expect("reads").header_revision,
        store.revision()
    );

    drop(store);
    let store = open(dir.path());
    assert_eq!(
        store.applied().expect("applied").index,
        20,
        "the log has the rest"
    );
    assert_eq!(store.range(&all_keys()).expect("reads"), before);
}

#[test]
fn a_sweep_frees_space_and_continues_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let entries: Vec<_> = (1..=3000)
        .map(|index| (index, put(&format!("k{}", index % 10), vec![b'v'; 200])))
        .collect();
    store.apply(&entries, NO_RAFT_STATE).expect("applies");
    let compact = Command::Compact(Compact { revision: 2900 });
    store
        .apply(&[(3001, Some(compact))], NO_RAFT_STATE)
        .expect("applies");

    // The compaction takes effect for reads at once. The sweep only frees the space, so it must not
    // change the hash.
    let hash = store.hash_kv(CURRENT_REVISION).expect("hashes");
    let live_bytes = store.live_bytes();
    let compacted_range = Range {
        revision: 2899,
        ..all_keys()
    };
    assert!(matches!(
        store.range(&compacted_range),
        Err(ReadError::Refused(kv_core::Error::Compacted))
    ));

    assert_eq!(store.sweep_step().expect("sweeps"), SweepStep::Removed);
    drop(store);

    let store = open(dir.path());
    assert!(
        store.loaded().records > 1000,
        "one slice does not remove everything"
    );
    assert_eq!(store.sweep_step().expect("continues"), SweepStep::Removed);
    sweep(&store);
    assert!(store.live_bytes() < live_bytes / 10);
    assert_eq!(store.hash_kv(CURRENT_REVISION).expect("hashes"), hash);
    drop(store);

    let store = open(dir.path());
    assert_eq!(store.hash_kv(CURRENT_REVISION).expect("hashes"), hash);
    assert!(
        store.loaded().records < 200,
        "{} records",
        store.loaded().records
    );
    assert_eq!(
        store.sweep_step().expect("nothing"),
        SweepStep::Clean,
        "a finished sweep is remembered"
    );
}

#[test]
fn a_sweep_reports_an_open_snapshot() {
    let store = Store::in_memory(options()).expect("opens");
    let view = store.snapshot().expect("a view");
    let entries: Vec<_> = (1..=10)
        .map(|index| (index, put("k", Vec::new())))
        .collect();
    store.apply(&entries, NO_RAFT_STATE).expect("applies");
    assert_eq!(
        store.sweep_step().expect("nothing"),
        SweepStep::Clean,
        "there is no garbage yet"
    );

    compact_all(&store, 11);
    assert_eq!(store.sweep_step().expect("waits"), SweepStep::Pinned);

    drop(view);
    assert_eq!(store.sweep_step().expect("sweeps"), SweepStep::Removed);
    assert_eq!(store.sweep_step().expect("nothing"), SweepStep::Clean);
}

/// Each compaction happens while the previous one is still being swept.
#[test]
fn frequent_compactions_do_not_starve_the_sweep() {
    let store = Store::in_memory(options()).expect("opens");
    // These keys never change. There are so many that a sweep needs several steps to scan them.
    let static_entries: Vec<_> = (1..=3000)
        .map(|index| (index, put(&format!("a{index}"), Vec::new())))
        .collect();
    store
        .apply(&static_entries, NO_RAFT_STATE)
        .expect("applies");
    let static_bytes = store.live_bytes();

    let mut index = 3000;
    for _ in 0..60 {
        for _ in 0..10 {
            index += 1;
            let entry = (index, put("z", vec![b'v'; 1000]));
            store.apply(&[entry], NO_RAFT_STATE).expect("applies");
        }
        index += 1;
        compact_all(&store, index);
        assert_eq!(
            store.sweep_step().expect("sweeps"),
            SweepStep::Removed,
            "there is always more"
        );
    }

    let garbage_bytes = store.live_bytes() - static_bytes;
    assert!(
        garbage_bytes < 200_000,
        "{garbage_bytes} of 600,000 bytes are left"
    );
}

/// A node reopens its store without a restart only if `Store::trouble` reports the fault.
#[test]
fn failed_sync_is_reported_before_the_next_write() {
    let dir = SimDir::new();
    let options = Options {
        drive: Drive::Caller,
        ..options()
    };
    let store = Store::open_simulated(&dir, options).expect("opens");
    store
        .apply(&[(1, put("a", "1"))], NO_RAFT_STATE)
        .expect("applies");
    // This store has no writer thread, so `drive` writes the applied entries.
    assert!(store.drive().expect("writes"));

    let kept_batches = 0;
    dir.crash(kept_batches);
    assert!(store.trouble().is_none());
    store.sync().expect_err("the power is off");
    assert!(matches!(store.trouble(), Some(StoreFault::Engine(_))));
}

#[test]
fn read_admission_receives_the_result_size() {
    let store = Store::in_memory(options()).expect("opens");
    let commands = [
        put("a", vec![0; 5000]),
        put("a", vec![0; 1000]),
        put("b", vec![0; 2000]),
    ];
    let entries: Vec<_> = (1..).zip(commands).collect();
    store.apply(&entries, NO_RAFT_STATE).expect("applies");

    let both_keys = Range {
        key: "a".into(),
        range_end: "z".into(),
        ..Range::default()
    };
    let first_key = Range {
        limit: 1,
        ..both_keys.clone()
    };
    let first_value_of_a = Range {
        revision: 2,
        ..both_keys.clone()
    };
    let count_only = Range {
        count_only: true,
        ..both_keys.clone()
    };

    // Besides its value, each pair takes one byte for its key, and the struct itself.
    let overhead_bytes = 1 + size_of::<KeyValue>();
    for (range, expected) in [
        (both_keys, 3000 + 2 * overhead_bytes),
        (first_key, 1000 + overhead_bytes),
        (first_value_of_a, 5000 + overhead_bytes),
        (count_only, 0),
    ] {
        // `range_if` and `read_txn_if` pass the size of the result to a callback, which may reject
        // the read. This one returns the size in its error.
        let reject = |result_bytes| Err(AdmissionError::Rejected { result_bytes });
        let read = store.range_if(&Caller::Node, &range, reject);
        assert_eq!(
            read,
            Err(AdmissionError::Rejected {
                result_bytes: expected
            })
        );

        // A range that is read in pieces reports the same size.
        let pieces = store.range_pieces_by(&Caller::Node, &range).expect("plans");
        assert_eq!(pieces.memory_bytes(), expected);

        let txn = Txn {
            success: vec![Op::Range(range); 2],
            ..Txn::default()
        };
        let read = store.read_txn_if(&Caller::Node, &txn, reject);
        assert_eq!(
            read,
            Err(AdmissionError::Rejected {
                result_bytes: 2 * expected
            })
        );
    }
}

#[test]
fn keys_without_values_come_from_the_index() {
    let store = Store::in_memory(options()).expect("opens");
    let entries = [(1, put("a", vec![0; 1000])), (2, put("b", vec![0; 2000]))];
    store.apply(&entries, NO_RAFT_STATE).expect("applies");
    let range = Range {
        key: "a".into(),
        range_end: "z".into(),
        keys_only: true,
        ..Range::default()
    };

    let mut pieces = store.range_pieces_by(&Caller::Node, &range).expect("plans");
    assert_eq!(pieces.memory_bytes(), 2 * (1 + size_of::<KeyValue>()));
    let all_at_once = store.range(&range).expect("reads").result.kvs;
    for kvs in [all_at_once, pieces.next_piece(100).expect("reads")] {
        let actual: Vec<_> = kvs
            .iter()
            .map(|kv| (&kv.key[..], kv.value.len(), kv.mod_revision))
            .collect();
        assert_eq!(actual, [(&b"a"[..], 0, 2), (&b"b"[..], 0, 3)]);
        // Keys that are copied from the index are adjacent in one buffer. Keys from stored records
        // would each have a separate buffer.
        assert_eq!(kvs[0].key.as_ptr_range().end, kvs[1].key.as_ptr());
    }
}

#[derive(Debug, PartialEq)]
enum AdmissionError {
    Rejected { result_bytes: usize },
    Store(String),
}

impl From<ReadError> for AdmissionError {
    fn from(error: ReadError) -> AdmissionError {
        AdmissionError::Store(error.to_string())
    }
}
