//! Sealing the segments and then purging them erases their entries from all files.
//!
//! A `Workload` sends the same requests to a log and to a `Model` of its expected contents.

use std::io;
use std::time::{Duration, Instant};

use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{Disk, Driven, Wal};

use crate::support::{
    Model, Workload, callback_channel, entry, options_without_thread, small_options,
    write_queued_batches,
};

const SEGMENT_BYTES: u64 = 12 << 10;
const SECRET: &[u8] = b"a secret";

fn open(disk: &SimDisk) -> Wal {
    Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES))
        .expect("it opens")
        .0
}

fn files_with_secret(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list().expect("a directory");
    names.retain(|name| {
        let contents = disk.contents(name).expect("a file");
        contents.windows(SECRET.len()).any(|part| part == SECRET)
    });
    names
}

/// Appends entries of 1,000 bytes that repeat `text`.
fn append(workload: &mut Workload, text: &[u8], count: usize) {
    for _ in 0..count {
        workload.append_payload(&text.repeat(1000 / text.len()));
        write_queued_batches(&workload.wal);
    }
}

/// A log with secrets in recycled spares, in live entries, and in truncated entries that span
/// segments. The seed varies their numbers.
fn log_with_secrets(seed: u64) -> (SimDisk, Workload) {
    let disk = SimDisk::new();
    let mut workload = Workload::new(open(&disk), Model::default(), seed);
    workload.run_requests(10);

    append(&mut workload, SECRET, 40);
    workload.purge_up_to(workload.model().last().expect("an entry"));
    append(&mut workload, SECRET, 1 + seed as usize);

    let last_kept = workload.model().last().map(|last| last.index);
    append(&mut workload, SECRET, 3 * seed as usize);
    workload.truncate_after(last_kept);
    write_queued_batches(&workload.wal);
    (disk, workload)
}

/// Seals the log, and purges it as far as that requires. Other entries are appended in between.
/// Returns whether the log reports the erasure as complete.
fn erase(workload: &mut Workload, entries_between: usize) -> bool {
    let Ok(last_index) = workload.wal.seal_segments() else {
        return false;
    };

    append(workload, b"public", entries_between);
    if let Some(last) = last_index.and_then(|index| workload.wal.position(index)) {
        workload.purge_up_to(last);
    }
    write_queued_batches(&workload.wal);
    !workload.wal.has_sealed_segments()
}

#[test]
fn sealed_entries_are_in_no_file_after_their_purge() {
    let mut has_seen_spare = false;
    for seed in 0..8 {
        for entries_between in [0, 30] {
            let (disk, mut workload) = log_with_secrets(seed);
            let names = files_with_secret(&disk);
            has_seen_spare |= names.iter().any(|name| name.starts_with("spare"));

            assert!(erase(&mut workload, entries_between), "seed {seed}");
            assert_eq!(files_with_secret(&disk), [""; 0], "seed {seed}");
            assert_eq!(&Model::from_wal(&workload.wal).unwrap(), workload.model());
            assert_eq!(workload.model().entries.len(), entries_between);
        }
    }
    assert!(has_seen_spare, "the test has become trivial");
}

#[test]
fn a_fault_at_any_operation_of_an_erasure_loses_nothing_and_fakes_nothing() {
    let faults = [
        Fault::PowerOff,
        Fault::Error(io::ErrorKind::Other),
        Fault::Error(io::ErrorKind::StorageFull),
    ];

    for (seed, entries_between) in [(0, 0), (1, 2), (5, 0), (7, 1)] {
        // A run without faults determines the range of disk operations to fail.
        let (baseline, mut workload) = log_with_secrets(seed);
        let first_operation = baseline.operations() + 1;
        assert!(erase(&mut workload, entries_between));

        for operation in first_operation..=baseline.operations() + 1 {
            for fault in faults {
                let (disk, mut workload) = log_with_secrets(seed);
                disk.fail_at(operation, fault);
                let is_erased = erase(&mut workload, entries_between);

                for crash in [Crash::LoseAll, Crash::KeepAll, Crash::Random(operation)] {
                    let crashed = disk.fork();
                    crashed.crash(crash);
                    assert!(!is_erased || files_with_secret(&crashed).is_empty());
                    check_recovery_and_erase_again(&crashed, &workload);
                }
            }
        }
    }
}

fn check_recovery_and_erase_again(disk: &SimDisk, interrupted: &Workload) {
    let wal = open(disk);
    let recovered = interrupted.check_recovered(&wal);

    let (seed, entries_between) = (0, 0);
    let mut workload = Workload::new(wal, recovered, seed);
    assert!(erase(&mut workload, entries_between));
    assert_eq!(files_with_secret(disk), [""; 0]);

    disk.crash(Crash::LoseAll);
    assert_eq!(
        &Model::from_wal(&open(disk)).expect("the log works"),
        workload.model()
    );
}

#[test]
fn sealing_on_a_full_disk_fails_and_does_not_stop_the_log() {
    let disk = SimDisk::new();
    let seed = 0;
    let mut workload = Workload::new(open(&disk), Model::default(), seed);
    disk.set_capacity(Some(SEGMENT_BYTES));
    let seal_error = |workload: &Workload| workload.wal.seal_segments().unwrap_err().kind();

    // There is no room for another segment.
    assert_eq!(seal_error(&workload), io::ErrorKind::StorageFull);
    append(&mut workload, SECRET, 1);
    assert_eq!(workload.acked_changes(), 1);

    // A batch waits for space.
    disk.set_capacity(None);
    disk.refuse_writes(true);
    workload.append_payload(SECRET);
    assert_eq!(workload.wal.drive(), Driven::Full);
    disk.refuse_writes(false);
    assert_eq!(seal_error(&workload), io::ErrorKind::StorageFull);

    write_queued_batches(&workload.wal);
    assert_eq!(workload.acked_changes(), 2);
}

#[test]
fn the_thread_of_an_idle_log_deletes_segments_that_were_purged_before_the_sealing() {
    let disk = SimDisk::new();
    let (wal, _) = Wal::open(disk.mount(), small_options(SEGMENT_BYTES)).unwrap();
    let secret = entry(1, 0, SECRET);
    let (done, purged) = callback_channel();
    wal.append(vec![secret.clone()], |_| {});
    wal.purge(secret.position, done);
    purged.recv().unwrap().unwrap();

    assert_eq!(wal.seal_segments().unwrap(), Some(0));
    let deadline = Instant::now() + Duration::from_secs(60);
    while wal.has_sealed_segments() {
        assert!(Instant::now() < deadline, "the segment is not deleted");
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(files_with_secret(&disk), [""; 0]);
}
