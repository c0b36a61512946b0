//! The store's public API: opening, syncing, snapshots, compaction.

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

use crate::common::{all, apply_log, options, sweep, transfer};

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

fn generations(dir: &Path) -> Vec<String> {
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
fn an_empty_store_has_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(&dir.path().join("made/on/the/way"));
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
    assert_eq!(store.range(&all()).expect("reads").result.count, 0);
    assert_eq!(store.sync().expect("syncs"), 0);
    assert_eq!(store.sweep_step().expect("sweeps"), SweepStep::Clean);
}

#[test]
fn applied_and_durable_survive() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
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
    let store = open(dir.path());
    assert_eq!(store.durable_index(), 2);
    assert_eq!(
        store.applied(),
        Some(AppliedPoint {
            index: 3,
            raft: Bytes::from_static(b"three")
        })
    );
    let old = Range {
        key: "a".into(),
        revision: 2,
        ..Range::default()
    };
    assert_eq!(store.range(&old).expect("reads").result.kvs[0].value, "1");
    assert_eq!(store.loaded().records, 2);
}

#[test]
#[should_panic(expected = "entries follow the applied one")]
fn a_gap_in_the_log_stops_the_node() {
    let store = Store::in_memory(options()).expect("opens");
    store.apply(&[(1, None)], Bytes::new()).expect("applies");
    let _ = store.apply(&[(3, None)], Bytes::new());
}

#[test]
fn a_directory_is_open_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let second = Store::open(dir.path(), options());
    assert!(matches!(second, Err(OpenError::Locked { .. })));
    drop(store);
    open(dir.path());
}

#[test]
fn a_store_knows_its_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let of = |cluster_id| Options {
        cluster_id: Some(cluster_id),
        ..options()
    };
    let store = Store::open(dir.path(), of(7)).expect("opens");
    apply_log(&store, 10, 10);
    drop(store);
    let other = Store::open(dir.path(), of(8));
    assert!(matches!(
        other,
        Err(OpenError::OtherCluster {
            found: 7,
            expected: 8,
            ..
        })
    ));
    let store = open(dir.path());
    let elsewhere = Store::in_memory(of(8)).expect("opens");
    let refused = elsewhere.begin_install(store.snapshot().expect("a view").header().clone());
    assert!(matches!(
        refused,
        Err(SnapshotError::OtherCluster {
            found: 7,
            expected: 8
        })
    ));
    let unknown = Store::in_memory(options()).expect("opens");
    transfer(&store, &unknown, 1000);
    assert_eq!(
        unknown.snapshot().expect("a view").header().cluster_id,
        Some(7)
    );
}

#[test]
fn a_store_that_lost_durable_data_is_damaged_and_can_be_set_aside() {
    let parent = tempfile::tempdir().expect("a directory");
    let dir = parent.path().join("store");
    let store = open(&dir);
    apply_log(&store, 50, 10);
    store.sync().expect("syncs");
    drop(store);
    fs::remove_dir_all(dir.join("generation-1")).expect("removes");
    for number in 1..3 {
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
        if number == 1 {
            assert_eq!(
                Store::set_aside(&dir).expect("renames"),
                parent.path().join("store.damaged-1")
            );
            let store = open(&dir);
            apply_log(&store, 60, 10);
            store.sync().expect("syncs");
            drop(store);
            fs::remove_file(dir.join("CURRENT")).expect("removes");
            assert_eq!(open(&dir).durable_index(), 60);
            assert_eq!(
                Store::set_aside(&dir).expect("renames"),
                parent.path().join("store.damaged-2")
            );
            fs::rename(parent.path().join("store.damaged-1"), &dir).expect("renames");
        }
    }
}

#[test]
fn a_path_that_is_no_directory_is_an_error() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, "x").expect("writes");
    let error = Store::open(&file, options()).err().expect("refused");
    assert!(matches!(error, OpenError::Io { .. }), "{error}");
}

#[test]
fn a_snapshot_is_consistent_and_replaces_the_old_contents() {
    let parent = tempfile::tempdir().expect("a directory");
    let from = open(&parent.path().join("from"));
    let to = open(&parent.path().join("to"));
    apply_log(&from, 400, 32);
    apply_log(&to, 30, 32);
    let hash = from.hash_kv(0).expect("hashes");
    let range = from.range(&all()).expect("reads");
    let view = from.snapshot().expect("a view");
    // Writes continue, and everything in the view is compacted.
    apply_log(&from, 900, 32);
    let compact = Command::Compact(Compact {
        revision: from.revision(),
    });
    from.apply(&[(901, Some(compact))], Bytes::new())
        .expect("applies");
    assert_eq!(
        from.sweep_step().expect("waits"),
        SweepStep::Pinned,
        "nothing is swept while a view exists"
    );

    let old_view = to.snapshot().expect("a view");
    let mut install = to.begin_install(view.header().clone()).expect("begins");
    for chunk in view.chunks(2_000) {
        install.push(&chunk.expect("a chunk")).expect("is accepted");
    }
    let prepared = install.finish().expect("complete");
    assert_eq!(
        to.applied().expect("applied").index,
        30,
        "not before it is installed"
    );
    to.install(prepared).expect("installs");
    assert_eq!(
        to.applied().expect("applied"),
        AppliedPoint {
            index: 400,
            raft: "raft 400".into()
        }
    );
    assert_eq!(to.durable_index(), 400);
    assert_eq!(to.hash_kv(0).expect("hashes"), hash);
    assert_eq!(to.range(&all()).expect("reads"), range);

    // A view of the old contents stays complete. Dropping it deletes the old files.
    let mut again = Store::in_memory(options())
        .expect("opens")
        .begin_install(old_view.header().clone())
        .expect("begins");
    old_view
        .chunks(500)
        .for_each(|chunk| again.push(&chunk.expect("a chunk")).expect("is accepted"));
    again.finish().expect("complete");
    assert_eq!(
        generations(&parent.path().join("to")),
        ["generation-1", "generation-2"]
    );
    drop(old_view);
    assert_eq!(generations(&parent.path().join("to")), ["generation-2"]);

    // The store continues from there, also after a restart.
    drop(view);
    apply_log(&to, 900, 50);
    drop(to);
    let to = open(&parent.path().join("to"));
    to.apply(
        &[(
            901,
            Some(Command::Compact(Compact {
                revision: to.revision(),
            })),
        )],
        Bytes::new(),
    )
    .expect("applies");
    assert_eq!(
        to.hash_kv(0).expect("hashes"),
        from.hash_kv(0).expect("hashes")
    );
    sweep(&from);
    assert_eq!(
        to.hash_kv(0).expect("hashes"),
        from.hash_kv(0).expect("hashes")
    );
}

#[test]
fn an_abandoned_install_leaves_nothing_behind() {
    let parent = tempfile::tempdir().expect("a directory");
    let from = Store::in_memory(options()).expect("opens");
    let dir = parent.path().join("to");
    let to = open(&dir);
    apply_log(&from, 300, 32);
    let view = from.snapshot().expect("a view");
    let mut install = to.begin_install(view.header().clone()).expect("begins");
    install
        .push(&view.chunks(500).next().expect("one").expect("a chunk"))
        .expect("is accepted");
    assert!(matches!(install.finish(), Err(SnapshotError::Damaged(_))));
    assert_eq!(generations(&dir), ["generation-1"]);
    // As if the process had died before it could clean up.
    fs::create_dir(dir.join("generation-9")).expect("makes");
    drop(to);
    let to = open(&dir);
    assert_eq!(generations(&dir), ["generation-1"]);
    apply_log(&to, 301, 32);
    let stale = to.begin_install(view.header().clone());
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
    let from = Store::in_memory(options()).expect("opens");
    let to = Store::in_memory(options()).expect("opens");
    // A sync ends a block, and a chunk has at least one.
    for through in (20..=3_000).step_by(20) {
        apply_log(&from, through, 32);
        from.sync().expect("syncs");
    }
    let hash = from.hash_kv(0).expect("hashes");
    let view = from.snapshot().expect("a view");
    let whole = |chunk: Result<_, _>| chunk.expect("a chunk");
    let sent: Vec<_> = view.chunks(CHUNK_BYTES).map(whole).collect();
    assert!(
        sent.len() > 130,
        "too few chunks for the view to remember positions"
    );
    assert_eq!(view.made(), sent.len() as u64 - 1);
    // The sender continues to write, and compacts.
    apply_log(&from, 3_300, 32);
    let compact = Command::Compact(Compact {
        revision: from.revision(),
    });
    from.apply(&[(3_301, Some(compact))], Bytes::new())
        .expect("applies");
    assert_eq!(
        from.sweep_step().expect("waits"),
        SweepStep::Pinned,
        "nothing is swept while a view exists"
    );

    for taken in [0, 1, 63, 64, 65, 128, sent.len() - 1] {
        let mut install = to.begin_install(view.header().clone()).expect("begins");
        let push = |install: &mut Install, chunks: &[Bytes]| {
            chunks
                .iter()
                .for_each(|chunk| install.push(chunk).expect("is accepted"));
        };
        push(&mut install, &sent[..taken]);
        let has = install.progress();
        assert_eq!(has.chunks, taken as u64);
        let rest = view.chunks_after(&has, CHUNK_BYTES).expect("reads");
        let rest: Vec<_> = rest.expect("the same chunks").map(whole).collect();
        assert!(rest == sent[taken..], "other chunks after {taken}");
        assert_eq!(
            kv_store::chunk_number(&rest[0]).expect("has one"),
            has.chunks
        );
        push(&mut install, &rest);
        let prepared = install.finish().expect("complete");
        if taken == 64 {
            to.install(prepared).expect("installs");
            assert_eq!(to.hash_kv(0).expect("hashes"), hash);
        }
    }
    // A transfer of chunks that this view did not send is not resumed.
    for (chunks, hash) in [(1, [0; 32]), (10_000, [0; 32])] {
        let has = SnapshotProgress { chunks, hash };
        assert!(
            view.chunks_after(&has, CHUNK_BYTES)
                .expect("reads")
                .is_none()
        );
    }
}

#[test]
fn readers_see_the_old_content_or_the_new_one() {
    let parent = tempfile::tempdir().expect("a directory");
    let store = open(&parent.path().join("to"));
    let source = Store::in_memory(options()).expect("opens");
    let generation = |round: u64| (0..50).map(move |n| put(&format!("k{n}"), format!("{round}")));
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    let mut seen = 0;
                    while !stop.load(Ordering::Relaxed) {
                        let result = store.range(&all()).expect("reads").result;
                        assert!(
                            result
                                .kvs
                                .windows(2)
                                .all(|two| two[0].value == two[1].value),
                            "a mix"
                        );
                        seen += usize::from(!result.kvs.is_empty());
                    }
                    seen
                })
            })
            .collect();
        for round in 0..15 {
            // All keys have the same value in each round. The store receives only complete rounds.
            let first = source.applied().map_or(1, |point| point.index + 1);
            source
                .apply(
                    &(first..).zip(generation(round)).collect::<Vec<_>>(),
                    Bytes::new(),
                )
                .expect("applies");
            transfer(&source, &store, 700);
        }
        stop.store(true, Ordering::Relaxed);
        assert!(
            readers
                .into_iter()
                .map(|reader| reader.join().expect("no mix"))
                .sum::<usize>()
                > 0
        );
    });
}

#[test]
fn a_full_disk_stops_writes_and_nothing_else() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    apply_log(&store, 20, 20);
    store.sync().expect("syncs");
    drop(store);
    // No disk has this much free space.
    let full = Options {
        sled: SledOptions {
            reserve_bytes: 1 << 60,
            ..SledOptions::default()
        },
        ..options()
    };
    let store = Store::open(dir.path(), full).expect("opens");
    let before = store.range(&all()).expect("reads");
    let mut index = 20;
    let fault = loop {
        let value = vec![b'x'; 1 << 20];
        match store.apply(&[(index + 1, put("big", value))], Bytes::new()) {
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
    assert!(matches!(store.trouble(), Some(StoreFault::NoSpace { .. })));
    assert_eq!(store.durable_index(), 20);
    let at_before = Range {
        revision: before.header_revision,
        ..all()
    };
    assert_eq!(
        store.range(&at_before).expect("reads").result,
        before.result
    );
    assert_eq!(
        store.range(&all()).expect("reads").header_revision,
        store.revision()
    );
    drop(store);
    let store = open(dir.path());
    assert_eq!(
        store.applied().expect("applied").index,
        20,
        "the log has the rest"
    );
    assert_eq!(store.range(&all()).expect("reads"), before);
}

#[test]
fn a_sweep_frees_space_and_continues_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let entries: Vec<_> = (1..=3000)
        .map(|index| (index, put(&format!("k{}", index % 10), vec![b'v'; 200])))
        .collect();
    store.apply(&entries, Bytes::new()).expect("applies");
    let compact = Command::Compact(Compact { revision: 2900 });
    store
        .apply(&[(3001, Some(compact))], Bytes::new())
        .expect("applies");
    let hash = store.hash_kv(0).expect("hashes");
    let live = store.live_bytes();
    let gone = Range {
        revision: 2899,
        ..all()
    };
    assert!(matches!(
        store.range(&gone),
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
    assert!(store.live_bytes() < live / 10);
    assert_eq!(store.hash_kv(0).expect("hashes"), hash);
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.hash_kv(0).expect("hashes"), hash);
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
    store.apply(&entries, Bytes::new()).expect("applies");
    assert_eq!(
        store.sweep_step().expect("nothing"),
        SweepStep::Clean,
        "there is no garbage yet"
    );
    let compact = Command::Compact(Compact {
        revision: store.revision(),
    });
    store
        .apply(&[(11, Some(compact))], Bytes::new())
        .expect("applies");
    assert_eq!(store.sweep_step().expect("waits"), SweepStep::Pinned);
    drop(view);
    assert_eq!(store.sweep_step().expect("sweeps"), SweepStep::Removed);
    assert_eq!(store.sweep_step().expect("nothing"), SweepStep::Clean);
}

/// Each compaction happens while the previous one is still being swept.
#[test]
fn frequent_compactions_do_not_keep_the_sweep_from_its_end() {
    let store = Store::in_memory(options()).expect("opens");
    let at_rest: Vec<_> = (1..=3000)
        .map(|index| (index, put(&format!("a{index}"), Vec::new())))
        .collect();
    store.apply(&at_rest, Bytes::new()).expect("applies");
    let at_rest_bytes = store.live_bytes();
    let mut index = 3000;
    for _ in 0..60 {
        for _ in 0..10 {
            index += 1;
            let entry = (index, put("z", vec![b'v'; 1000]));
            store.apply(&[entry], Bytes::new()).expect("applies");
        }
        index += 1;
        let compact = Command::Compact(Compact {
            revision: store.revision(),
        });
        store
            .apply(&[(index, Some(compact))], Bytes::new())
            .expect("applies");
        assert_eq!(
            store.sweep_step().expect("sweeps"),
            SweepStep::Removed,
            "there is always more"
        );
    }
    let garbage_bytes = store.live_bytes() - at_rest_bytes;
    assert!(
        garbage_bytes < 200_000,
        "{garbage_bytes} of 600,000 bytes are left"
    );
}

/// The node only opens the store again in the same process if it knows why it must.
#[test]
fn a_failed_sync_is_known_before_the_next_write() {
    let dir = SimDir::new();
    let options = Options {
        drive: Drive::Caller,
        ..options()
    };
    let store = Store::open_simulated(&dir, options).expect("opens");
    store
        .apply(&[(1, put("a", "1"))], Bytes::new())
        .expect("applies");
    assert!(store.drive().expect("writes"));
    dir.crash(0);
    assert!(store.trouble().is_none());
    store.sync().expect_err("the power is off");
    assert!(matches!(store.trouble(), Some(StoreFault::Engine(_))));
}

#[test]
fn a_read_knows_its_size_before_it_is_admitted() {
    let store = Store::in_memory(options()).expect("opens");
    let log = [
        put("a", vec![0; 5000]),
        put("a", vec![0; 1000]),
        put("b", vec![0; 2000]),
    ];
    let entries: Vec<_> = (1..).zip(log).collect();
    store.apply(&entries, Bytes::new()).expect("applies");
    let list = |limit, revision, count_only| Range {
        key: "a".into(),
        range_end: "z".into(),
        limit,
        revision,
        count_only,
        ..Range::default()
    };
    let pair = 1 + size_of::<KeyValue>();
    for (range, expected) in [
        (list(0, 0, false), 3000 + 2 * pair),
        (list(1, 0, false), 1000 + pair),
        (list(0, 2, false), 5000 + pair),
        (list(0, 0, true), 0),
    ] {
        let refuse = |bytes| Err(Refusal::Bytes(bytes));
        let read = store.range_if(&Caller::Node, &range, refuse);
        assert_eq!(read, Err(Refusal::Bytes(expected)));
        let pieces = store.range_pieces_by(&Caller::Node, &range).expect("plans");
        assert_eq!(pieces.memory_bytes(), expected);
        let txn = Txn {
            success: vec![Op::Range(range); 2],
            ..Txn::default()
        };
        let read = store.read_txn_if(&Caller::Node, &txn, refuse);
        assert_eq!(read, Err(Refusal::Bytes(2 * expected)));
    }
}

#[test]
fn keys_without_values_come_from_the_index() {
    let store = Store::in_memory(options()).expect("opens");
    let entries = [(1, put("a", vec![0; 1000])), (2, put("b", vec![0; 2000]))];
    store.apply(&entries, Bytes::new()).expect("applies");
    let range = Range {
        key: "a".into(),
        range_end: "z".into(),
        keys_only: true,
        ..Range::default()
    };
    let mut pieces = store.range_pieces_by(&Caller::Node, &range).expect("plans");
    assert_eq!(pieces.memory_bytes(), 2 * (1 + size_of::<KeyValue>()));
    let whole = store.range(&range).expect("reads").result.kvs;
    for kvs in [whole, pieces.next_piece(100).expect("reads")] {
        let found: Vec<_> = kvs
            .iter()
            .map(|kv| (&kv.key[..], kv.value.len(), kv.mod_revision))
            .collect();
        assert_eq!(found, [(&b"a"[..], 0, 2), (&b"b"[..], 0, 3)]);
        // The keys of fetched records would each have a buffer of their own.
        assert_eq!(kvs[0].key.as_ptr_range().end, kvs[1].key.as_ptr());
    }
}

#[derive(Debug, PartialEq)]
enum Refusal {
    Bytes(usize),
    Store(String),
}

impl From<ReadError> for Refusal {
    fn from(error: ReadError) -> Refusal {
        Refusal::Store(error.to_string())
    }
}
