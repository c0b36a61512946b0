//! Tests that a log detects the loss of its tail, and never mistakes a crash for such a loss.
//!
//! The watermark is a file that records how far the log is durable. It is updated before a vote is
//! acknowledged, and otherwise within an interval. A `SalvagedLog` is what can still be read of a
//! damaged log.
//!
//! In a log without a writer thread, each call of `drive` writes one batch. A `Workload` sends the
//! same random requests to the log and to a `Model` of its expected contents.
//! `SimDisk::fork` copies a simulated disk, and `entry` takes a term, an index and a payload.

use std::io::ErrorKind;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{Disk, Driven, OpenError, RewriteError, SalvagedLog, Wal, open_with_watermark};

use crate::repair::overwrite;
use crate::support::{
    HEADER_BLOCK_BYTES, LOG_ID, Model, Workload, entry, options_without_thread, records_end,
    segment_names, small_options,
};

const SEGMENT_BYTES: u64 = 12 << 10;
/// For `plan_rewrite`: no vote is supplied in place of one that may be lost.
const NO_FALLBACK_VOTE: Option<bytes::Bytes> = None;
const WATERMARK_FILE: &str = "watermark";
const LONG_INTERVAL: Duration = Duration::from_secs(3600);

fn open(disk: &SimDisk, watermark_interval: Duration) -> Result<Wal, OpenError> {
    open_with_watermark(
        disk.mount(),
        options_without_thread(SEGMENT_BYTES),
        watermark_interval,
    )
    .map(|(wal, _)| wal)
}

/// The newest segment, and where its records end.
fn log_end(disk: &SimDisk) -> (String, usize) {
    let name = segment_names(disk).pop().expect("a segment");
    let end = records_end(&disk.contents(&name).expect("a file"));
    (name, end)
}

/// A copy of the disk as a killed process leaves it, with the segment zeroed from `offset` on.
fn fork_with_zeroed_tail(disk: &SimDisk, name: &str, offset: usize) -> SimDisk {
    let disk = disk.fork();
    disk.crash(Crash::KeepAll);
    overwrite(
        &disk,
        name,
        offset as u64,
        &vec![0; SEGMENT_BYTES as usize - offset],
    );
    disk
}

fn append(wal: &Wal, index: u64) {
    wal.append(vec![entry(1, index, b"value")], |_| {});
    assert_eq!(wal.drive(), Driven::Worked);
}

#[test]
fn zeroed_acknowledged_tail_is_reported_as_damage_and_left_unchanged() {
    for seed in 0..20 {
        let disk = SimDisk::new();
        let mut workload =
            Workload::new(open(&disk, Duration::ZERO).unwrap(), Model::default(), seed);
        workload.run_requests(40);

        let (name, end) = log_end(&disk);
        for offset in (HEADER_BLOCK_BYTES..end).step_by(40) {
            let disk = fork_with_zeroed_tail(&disk, &name, offset);
            let before = disk.contents(&name);
            match open(&disk, Duration::ZERO) {
                Ok(wal) => assert_eq!(
                    &Model::from_wal(&wal).unwrap(),
                    workload.model(),
                    "{seed} {offset}"
                ),
                Err(error) => {
                    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
                    assert!(disk.contents(&name) == before);
                }
            }
        }
    }
}

#[test]
fn lost_acknowledged_vote_is_detected_and_cannot_be_repaired() {
    let disk = SimDisk::new();
    let wal = open(&disk, LONG_INTERVAL).unwrap();
    append(&wal, 0);
    let (name, before_vote) = log_end(&disk);

    // Copy the disk at the moment when the vote is acknowledged, and erase the vote in the copy.
    let (sender, disk_at_ack) = mpsc::channel();
    let live_disk = disk.clone();
    wal.save_vote("vote".into(), move |_| {
        sender.send(live_disk.fork()).unwrap()
    });
    wal.drive();

    let disk = fork_with_zeroed_tail(&disk_at_ack.recv().unwrap(), &name, before_vote);
    assert!(matches!(
        open(&disk, LONG_INTERVAL),
        Err(OpenError::Damaged { .. })
    ));
    let log = SalvagedLog::read(&disk, LOG_ID).unwrap();
    assert!(!log.is_end_certain);
    assert_eq!(
        log.plan_rewrite(log.last, NO_FALLBACK_VOTE).err(),
        Some(RewriteError::UnknownEnd)
    );
}

#[test]
fn watermark_covers_the_last_entries_after_close_or_idle_interval() {
    // Closing the log writes the watermark, however long the interval is.
    let disk = SimDisk::new();
    let wal = open(&disk, LONG_INTERVAL).unwrap();
    append(&wal, 0);
    let (name, before_last_entry) = log_end(&disk);
    append(&wal, 1);
    wal.close();
    assert!(
        open(
            &fork_with_zeroed_tail(&disk, &name, before_last_entry),
            LONG_INTERVAL
        )
        .is_err()
    );

    // The thread of an idle log writes the watermark once the interval has passed.
    let disk = SimDisk::new();
    let interval = Duration::from_millis(50);
    // Unlike `open`, `small_options` gives the log a writer thread.
    let (wal, _) =
        open_with_watermark(disk.mount(), small_options(SEGMENT_BYTES), interval).unwrap();
    let (sender, ends) = mpsc::channel();
    for index in 0..2 {
        let sender = sender.clone();
        let live_disk = disk.clone();
        wal.append(vec![entry(1, index, b"value")], move |_| {
            sender.send(log_end(&live_disk)).unwrap();
        });

        // Zeroing the last bytes of the entry is noticed only once the watermark covers it.
        let (name, end) = ends.recv().unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while open(&fork_with_zeroed_tail(&disk, &name, end - 8), LONG_INTERVAL).is_ok() {
            assert!(Instant::now() < deadline, "entry {index} is never covered");
            std::thread::yield_now();
        }
    }
}

#[test]
fn watermark_is_never_ahead_of_the_log_after_a_fault() {
    let seed = 1;
    let run_with_fault = |operation, fault| {
        let disk = SimDisk::new();
        let mut workload =
            Workload::new(open(&disk, Duration::ZERO).unwrap(), Model::default(), seed);
        disk.fail_at(operation, fault);
        workload.run_requests(60);
        (disk, workload)
    };

    // A run whose fault is never reached counts the disk operations.
    let (baseline, _workload) = run_with_fault(u64::MAX, Fault::PowerOff);
    for operation in 1..=baseline.operations() {
        for fault in [Fault::PowerOff, Fault::Error(ErrorKind::Other)] {
            let (disk, workload) = run_with_fault(operation, fault);
            for crash in [Crash::KeepAll, Crash::LoseAll, Crash::Random(operation)] {
                let disk = disk.fork();
                disk.crash(crash);
                workload.check_recovered(&open(&disk, Duration::ZERO).unwrap());
            }
        }
    }
}

#[test]
fn corrupt_or_stale_watermark_is_ignored() {
    let disk = SimDisk::new();
    let wal = open(&disk, LONG_INTERVAL).unwrap();
    append(&wal, 0);
    wal.close();

    for bit in 0..disk.contents(WATERMARK_FILE).unwrap().len() as u64 * 8 {
        let disk = disk.fork();
        disk.flip_bit(WATERMARK_FILE, bit);
        assert_eq!(open(&disk, LONG_INTERVAL).unwrap().last(), wal.last());
    }

    // Without its only segment, the log is created again. The second start would fail if the first
    // had kept the old watermark.
    let (only_segment, _) = log_end(&disk);
    disk.remove(&only_segment).unwrap();
    for _ in 0..2 {
        assert_eq!(open(&disk, LONG_INTERVAL).unwrap().last(), None);
    }
}
