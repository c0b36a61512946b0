//! Full disks, disk errors, limits, and closing a log.
//!
//! In a log without a writer thread, each call of `drive` writes one batch. A `Workload` sends the
//! same random requests to the log and to a `Model` of its expected contents.
//! `SimDisk::fork` copies a simulated disk, and `entry` takes a term, an index and a payload.
//! `small_options` differs from `options_without_thread` only in that it has the writer thread.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{Disk, Drive, Driven, MAX_STATE_BYTES, OpenError, Options, Position, Wal};

use crate::support::{
    HEADER_BLOCK_BYTES, Model, Workload, callback_channel, entry, options_without_thread,
    records_end, segment_names, small_options, write_queued_batches,
};

const SEGMENT_BYTES: u64 = 12 << 10;

type Callback = Box<dyn FnOnce(std::io::Result<()>) + Send>;

fn open(disk: &SimDisk, options: Options) -> Wal {
    Wal::open(disk.mount(), options).expect("it opens").0
}

#[test]
fn a_full_disk_loses_nothing_and_continues_when_there_is_space() {
    let seed = 3;
    for copy_on_write in [false, true] {
        let disk = SimDisk::new();
        let mut workload = Workload::new(
            open(&disk, options_without_thread(SEGMENT_BYTES)),
            Model::default(),
            seed,
        );
        workload.run_requests(10);

        if copy_on_write {
            // On such a file system, even a write to allocated space fails when the disk is full.
            disk.refuse_writes(true);
        } else {
            // There is room for two segments, but not for a third.
            disk.set_capacity(Some(2 * SEGMENT_BYTES + 100));
        }
        for _ in 0..150 {
            workload.send_random_request();
        }
        write_queued_batches(&workload.wal);

        assert_eq!(workload.wal.drive(), Driven::Full);
        assert_eq!(
            &Model::from_wal(&workload.wal).unwrap(),
            workload.model(),
            "all can be read"
        );
        let acked = workload.acked_changes();
        assert!(
            acked < workload.requested_changes(),
            "not everything is acknowledged"
        );
        assert!(workload.wal.stats().stalled_for.is_some());
        // The next segment, which is prepared as the file `spare`, could not be allocated.
        assert!(workload.wal.stats().no_room_ahead);
        let has_spare = disk.contents("spare").is_some();
        assert!(
            !has_spare || copy_on_write,
            "a failed allocation occupies the last free space"
        );

        // A crash here keeps what was acknowledged.
        let crashed = disk.fork();
        crashed.set_capacity(None);
        crashed.refuse_writes(false);
        crashed.crash(Crash::Random(1));
        workload.check_recovered(&open(&crashed, options_without_thread(SEGMENT_BYTES)));

        // Once there is space again, the waiting requests are written.
        disk.set_capacity(None);
        disk.refuse_writes(false);
        write_queued_batches(&workload.wal);
        assert_eq!(
            workload.acked_changes(),
            workload.requested_changes(),
            "everything is acknowledged"
        );

        let stats = workload.wal.stats();
        assert_eq!(
            (stats.stalled_for, stats.queued_bytes, stats.no_room_ahead),
            (None, 0, false)
        );

        disk.crash(Crash::LoseAll);
        assert_eq!(
            &Model::from_wal(&open(&disk, options_without_thread(SEGMENT_BYTES))).unwrap(),
            workload.model()
        );
    }
}

#[test]
fn the_thread_resumes_once_there_is_space() {
    let disk = SimDisk::new();
    let wal = open(&disk, small_options(SEGMENT_BYTES));

    disk.refuse_writes(true);
    let (done, result) = callback_channel();
    wal.append(vec![entry(1, 0, b"waits")], done);
    while wal.stats().stalled_for.is_none() {
        std::thread::yield_now();
    }
    assert!(result.try_recv().is_err(), "not acknowledged while full");

    disk.refuse_writes(false);
    result.recv().unwrap().unwrap();
    wal.close();
    assert_eq!(
        open(&disk, small_options(SEGMENT_BYTES)).last(),
        Some(Position::new(1, 0))
    );
}

#[test]
fn closing_on_a_full_disk_notifies_the_waiters() {
    let disk = SimDisk::new();
    let wal = open(&disk, small_options(SEGMENT_BYTES));

    disk.refuse_writes(true);
    let (done, result) = callback_channel();
    wal.append(vec![entry(1, 0, b"waits")], done);
    wal.close();

    assert_eq!(
        result.recv().unwrap().unwrap_err().kind(),
        ErrorKind::StorageFull
    );

    disk.refuse_writes(false);
    assert_eq!(open(&disk, small_options(SEGMENT_BYTES)).last(), None);
}

#[test]
fn io_error_at_any_operation_fails_the_log_and_keeps_acknowledged_writes() {
    let seed = 9;
    let baseline = SimDisk::new();
    Workload::new(
        open(&baseline, options_without_thread(SEGMENT_BYTES)),
        Model::default(),
        seed,
    )
    .run_requests(40);

    let mut failed_runs = 0;
    for operation in 1..=baseline.operations() {
        let disk = SimDisk::new();
        disk.fail_at(operation, Fault::Error(ErrorKind::Other));
        let Ok((wal, _)) = Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES)) else {
            continue;
        };
        let mut workload = Workload::new(wal, Model::default(), seed);
        workload.run_requests(40);
        if workload.wal.stats().failed.is_none() {
            // Either the failing operation belongs to closing the log, which has not happened yet,
            // or it was the removal of a spare file, whose errors are not fatal.
            continue;
        }
        failed_runs += 1;

        // The failed log rejects a new request without touching the disk.
        let operations = disk.operations();
        let (done, result) = callback_channel();
        workload.wal.save_vote(Bytes::from_static(b"late"), done);
        workload.wal.drive();
        result.recv().unwrap().unwrap_err();
        workload.wal.close();
        assert_eq!(disk.operations(), operations, "nothing is retried");

        disk.crash(Crash::Random(operation));
        workload.check_recovered(&open(&disk, options_without_thread(SEGMENT_BYTES)));
    }
    assert!(failed_runs > 50, "{failed_runs}");
}

#[test]
fn after_a_failed_sync_all_waiters_are_notified_in_order() {
    let disk = SimDisk::new();
    let wal = open(&disk, options_without_thread(SEGMENT_BYTES));
    let (sender, results) = channel();
    for index in 0..5 {
        let sender = sender.clone();
        wal.append(vec![entry(1, index, &[1; 1000])], move |result| {
            sender.send((index, result.is_ok())).unwrap();
        });
    }

    // The next operation is the first write. The one after it, its sync, fails.
    disk.fail_at(disk.operations() + 2, Fault::Error(ErrorKind::Other));
    let written_bytes = wal.stats().written_bytes;
    assert_eq!(wal.drive(), Driven::Failed);
    assert_eq!(wal.stats().written_bytes, written_bytes);

    let reported: Vec<(u64, bool)> = results.try_iter().collect();
    assert_eq!(
        reported,
        (0..5).map(|index| (index, false)).collect::<Vec<_>>()
    );
    assert!(
        wal.stats()
            .failed
            .unwrap()
            .starts_with("the log failed and no longer accepts writes")
    );
}

#[test]
fn recovery_rewrites_records_that_were_only_in_the_page_cache() {
    let disk = SimDisk::new();
    let wal = open(&disk, options_without_thread(SEGMENT_BYTES));
    wal.append(vec![entry(1, 0, b"lost by the disk")], |_| {});
    // The write succeeds, and its sync fails.
    disk.fail_at(disk.operations() + 2, Fault::Error(ErrorKind::Other));
    assert_eq!(wal.drive(), Driven::Failed);
    drop(wal);

    // The process restarts without a power cut: the entry is visible, although it never reached the
    // disk.
    let wal = open(&disk, options_without_thread(SEGMENT_BYTES));
    assert_eq!(wal.last(), Some(Position::new(1, 0)));

    disk.crash(Crash::LoseAll);
    assert_eq!(
        open(&disk, options_without_thread(SEGMENT_BYTES)).last(),
        Some(Position::new(1, 0)),
        "it counted as durable"
    );
}

#[test]
fn invalid_requests_are_rejected_and_change_nothing() {
    let disk = SimDisk::new();
    let wal = open(
        &disk,
        Options {
            queue_bytes: 5000,
            ..options_without_thread(SEGMENT_BYTES)
        },
    );
    let expect_rejection = |request: &dyn Fn(Callback)| {
        let (done, result) = callback_channel();
        request(Box::new(done));
        let error = result.try_recv().expect("at once").unwrap_err();
        (error.kind(), error.to_string())
    };
    wal.append(vec![entry(1, 5, b"first")], |_| {});

    let gap = expect_rejection(&|done| wal.append(vec![entry(1, 6, b""), entry(1, 8, b"")], done));
    assert_eq!(
        gap,
        (
            ErrorKind::InvalidInput,
            "entry 1/8 would leave a gap: 7 is next".to_string()
        )
    );

    let (_, long_entry_message) =
        expect_rejection(&|done| wal.append(vec![entry(1, 6, &[0; 2001])], done));
    assert_eq!(
        long_entry_message,
        "entry 1/6 has 2001 bytes, at most 2000 are allowed"
    );

    let (_, long_vote_message) =
        expect_rejection(&|done| wal.save_vote(vec![0; MAX_STATE_BYTES + 1].into(), done));
    assert_eq!(
        long_vote_message,
        "the vote has 1025 bytes, at most 1024 are allowed"
    );
    wal.save_committed(vec![0; MAX_STATE_BYTES + 1].into())
        .unwrap_err();

    let (_, purge_message) = expect_rejection(&|done| wal.purge(Position::new(1, 3), done));
    assert_eq!(
        purge_message,
        "a purge up to 1/3 would leave a gap: the first entry is 5"
    );

    let expected_message =
        "entry 1/18446744073709551615 exceeds the largest possible index, 4611686018427387904";
    let large_index = expect_rejection(&|done| wal.purge(Position::new(1, u64::MAX), done));
    assert_eq!(
        large_index,
        (ErrorKind::InvalidInput, expected_message.to_string())
    );

    assert_eq!(
        (wal.last(), wal.vote(), wal.committed(), wal.purged()),
        (Some(Position::new(1, 5)), None, None, None)
    );

    // Nothing is written until `drive` is called, so a third large entry exceeds `queue_bytes`.
    wal.append(
        vec![entry(1, 6, &[0; 2000]), entry(1, 7, &[0; 2000])],
        |_| {},
    );
    let (full_queue_kind, _) =
        expect_rejection(&|done| wal.append(vec![entry(1, 8, &[0; 2000])], done));
    assert_eq!(full_queue_kind, ErrorKind::QuotaExceeded);
    assert!(wal.queued_bytes() > 4000);

    write_queued_batches(&wal);
    assert_eq!(wal.queued_bytes(), 0);

    wal.close();
    let closed = expect_rejection(&|done| wal.append(vec![entry(1, 8, b"")], done));
    assert_eq!(
        closed,
        (ErrorKind::NotConnected, "the log is closed".to_string())
    );
    assert_eq!(
        wal.read(5..9, 1 << 20).unwrap().len(),
        3,
        "entries can still be read"
    );
}

#[test]
fn queued_requests_share_one_sync() {
    let disk = SimDisk::new();
    let wal = open(
        &disk,
        Options {
            batch_bytes: 1 << 20,
            ..options_without_thread(1 << 20)
        },
    );
    let operations = disk.operations();
    for index in 0..100 {
        wal.append(vec![entry(1, index, &[1; 100])], |_| {});
    }

    assert_eq!(wal.drive(), Driven::Worked);
    assert_eq!(wal.stats().syncs, 1);
    // One write, one sync, and the write of a record that says that the batch is durable.
    assert_eq!(disk.operations() - operations, 3);
    assert_eq!(wal.drive(), Driven::Idle);
}

/// A durability mark is a record that proves that the batch before it was synced. It is written
/// after the batch is acknowledged, so the test must poll for it.
#[test]
fn the_last_batch_gets_its_durability_mark_when_the_log_is_idle() {
    let disk = SimDisk::new();
    let wal = open(&disk, small_options(SEGMENT_BYTES));
    let (done, receiver) = callback_channel();
    wal.append(vec![entry(1, 0, &[1; 8])], done);
    receiver.recv().unwrap().unwrap();

    let name = segment_names(&disk).remove(0);
    let deadline = Instant::now() + Duration::from_secs(30);
    let entry_record_bytes = 48;
    while records_end(&disk.contents(&name).unwrap()) == HEADER_BLOCK_BYTES + entry_record_bytes {
        assert!(Instant::now() < deadline, "there is no mark");
        std::thread::sleep(Duration::from_millis(5));
    }

    disk.crash(Crash::KeepAll);
    // Damage the entry's payload. Without the mark, recovery would take this for a torn write.
    let payload_offset = HEADER_BLOCK_BYTES as u64 + 40;
    disk.flip_bit(&name, payload_offset * 8);
    let result = Wal::open(disk.mount(), small_options(SEGMENT_BYTES)).map(|_| ());
    assert!(
        matches!(result, Err(OpenError::Damaged { .. })),
        "{result:?}"
    );
}

#[test]
fn syncs_are_observed() {
    let (sender, observed) = channel();
    let on_sync = Arc::new(move |duration: Duration| sender.send(duration).unwrap());
    let disk = SimDisk::new();
    let wal = open(
        &disk,
        Options {
            on_sync: Some(on_sync),
            ..small_options(SEGMENT_BYTES)
        },
    );

    let (done, result) = callback_channel();
    wal.append(vec![entry(1, 0, b"")], done);
    result.recv().unwrap().unwrap();
    assert_eq!(wal.stats().last_sync, observed.recv().unwrap());
}

#[test]
fn a_callback_may_use_and_even_close_the_log() {
    let disk = SimDisk::new();
    let wal = open(&disk, small_options(SEGMENT_BYTES));

    let (done, second_result) = callback_channel();
    let handle = wal.clone();
    wal.append(vec![entry(1, 0, b"")], move |result| {
        result.expect("acknowledged");
        handle.append(vec![entry(1, 1, b"")], done);
        handle.close();
    });

    second_result.recv().unwrap().unwrap();
    wal.close();
    drop(wal);
    assert_eq!(
        open(&disk, small_options(SEGMENT_BYTES)).last(),
        Some(Position::new(1, 1))
    );
}

#[test]
fn writer_panic_fails_pending_and_later_requests() {
    let disk = SimDisk::new();
    let wal = open(&disk, small_options(SEGMENT_BYTES));

    let (done, result) = callback_channel();
    let handle = wal.clone();
    wal.append(vec![entry(1, 0, b"")], move |_| {
        handle.append(vec![entry(1, 1, b"")], done);
        panic!("a callback that fails");
    });
    assert_eq!(
        result.recv().unwrap().unwrap_err().to_string(),
        "the log's thread panicked"
    );

    let (done, result) = callback_channel();
    wal.append(vec![entry(1, 2, b"")], done);
    result.recv().unwrap().unwrap_err();
}

#[test]
fn purged_segments_are_deleted_and_the_vote_outlives_them() {
    let disk = SimDisk::new();
    let wal = open(&disk, options_without_thread(SEGMENT_BYTES));
    wal.save_vote(Bytes::from_static(b"early"), |_| {});
    wal.save_committed(Bytes::from_static(b"mark")).unwrap();
    for index in 0..100 {
        wal.append(vec![entry(1, index, &[1; 500])], |_| {});
    }
    write_queued_batches(&wal);

    let before = wal.stats();
    wal.purge(Position::new(1, 97), |_| {});
    assert_eq!(wal.drive(), Driven::Worked);
    let after = wal.stats();

    assert!(
        before.segments > 5 && after.segments <= 2,
        "{before:?} {after:?}"
    );
    assert_eq!(
        (after.entries, after.disk_bytes),
        (2, SEGMENT_BYTES * after.segments as u64)
    );
    assert_eq!(
        disk.list()
            .unwrap()
            .iter()
            .filter(|name| name.ends_with(".wal"))
            .count(),
        after.segments
    );

    // The vote and the commit position were saved before the first entry, whose segment is gone.
    disk.crash(Crash::LoseAll);
    let wal = open(&disk, options_without_thread(SEGMENT_BYTES));
    assert_eq!(
        (wal.vote(), wal.committed()),
        (Some("early".into()), Some("mark".into()))
    );
    assert_eq!(
        (wal.purged(), wal.last()),
        (Some(Position::new(1, 97)), Some(Position::new(1, 99)))
    );
}

/// A background thread deletes purged segments one after another, with pauses, even without new
/// writes.
#[test]
fn purged_segments_are_deleted_automatically() {
    let disk = SimDisk::new();
    let options = Options {
        drive: Drive::Thread,
        ..options_without_thread(SEGMENT_BYTES)
    };
    let wal = open(&disk, options);
    let submit_and_wait = |submit: &dyn Fn(Callback)| {
        let (sender, result) = channel();
        submit(Box::new(move |outcome| sender.send(outcome).unwrap()));
        result.recv().unwrap().unwrap();
    };

    for index in 0..100 {
        submit_and_wait(&|done| wal.append(vec![entry(1, index, &[1; 500])], done));
    }
    assert!(wal.stats().segments > 5);

    submit_and_wait(&|done| wal.purge(Position::new(1, 97), done));
    let deadline = Instant::now() + Duration::from_secs(30);
    while wal.stats().segments > 2 {
        assert!(Instant::now() < deadline, "{:?}", wal.stats());
        std::thread::yield_now();
    }
    assert_eq!(wal.last(), Some(Position::new(1, 99)));
}

#[test]
fn repeated_reopening_adds_no_records() {
    let disk = SimDisk::new();
    let wal = open(&disk, options_without_thread(SEGMENT_BYTES));
    wal.save_vote(Bytes::from_static(b"vote"), |_| {});
    wal.close();

    for _ in 0..3 {
        open(&disk, options_without_thread(SEGMENT_BYTES)).close();
    }

    let (wal, recovery) = Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES)).unwrap();
    // The two records are the vote and one durability mark.
    assert_eq!(
        (recovery.segments, recovery.records, recovery.created),
        (1, 2, false)
    );
    drop(wal);
}

#[test]
fn invalid_options_are_rejected() {
    for options in [
        Options {
            segment_bytes: 5000,
            ..Options::default()
        },
        Options {
            segment_bytes: 2 << 30,
            ..Options::default()
        },
        Options {
            segment_bytes: 4096,
            ..Options::default()
        },
        Options {
            max_record_bytes: usize::MAX - 100,
            ..Options::default()
        },
        Options {
            queue_bytes: 1 << 20,
            ..Options::default()
        },
        Options {
            batch_bytes: 0,
            ..Options::default()
        },
    ] {
        let result = Wal::open(Arc::new(SimDisk::new()), options.clone()).map(|_| ());
        assert!(matches!(result, Err(OpenError::Options(_))), "{options:?}");
    }
}

#[test]
fn a_missing_log_is_created_only_if_the_options_allow_it() {
    let disk = SimDisk::new();
    let options = Options {
        create: false,
        ..options_without_thread(SEGMENT_BYTES)
    };

    let result = Wal::open(disk.mount(), options.clone()).map(|_| ());
    assert!(matches!(result, Err(OpenError::Missing)), "{result:?}");
    assert_eq!(disk.list().unwrap(), Vec::<String>::new());

    open(&disk, options_without_thread(SEGMENT_BYTES)).close();
    assert_eq!(open(&disk, options).last(), None);
}
