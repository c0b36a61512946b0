//! Tests that a log detects the loss of its tail, and never mistakes a crash for such a loss.

use std::io::ErrorKind;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kv_wal::internals::{Loss, Salvaged, open_with_watermark};
use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{Disk, Driven, OpenError, Wal};

use crate::repair::overwrite;
use crate::support::{Model, Run, driven, entry, records_end, segments, small};

const SEGMENT_BYTES: u64 = 12 << 10;
const FILE: &str = "watermark";
const NEVER: Duration = Duration::from_secs(3600);

fn open(disk: &SimDisk, interval: Duration) -> Result<Wal, OpenError> {
    open_with_watermark(disk.mount(), driven(SEGMENT_BYTES), interval).map(|(wal, _)| wal)
}

/// The newest segment, and where its records end.
fn end(disk: &SimDisk) -> (String, usize) {
    let name = segments(disk).pop().expect("a segment");
    let end = records_end(&disk.contents(&name).expect("a file"));
    (name, end)
}

/// A copy of the disk as a killed process leaves it, with the segment zeroed from `offset` on.
fn cut(disk: &SimDisk, (name, offset): &(String, usize)) -> SimDisk {
    let disk = disk.fork();
    disk.crash(Crash::KeepAll);
    overwrite(
        &disk,
        name,
        *offset as u64,
        &vec![0; SEGMENT_BYTES as usize - offset],
    );
    disk
}

fn append(wal: &Wal, index: u64) {
    wal.append(vec![entry(1, index, b"value")], |_| {});
    assert_eq!(wal.drive(), Driven::Worked);
}

#[test]
fn zeros_in_place_of_any_acknowledged_end_are_damage_and_are_left_alone() {
    for seed in 0..20 {
        let disk = SimDisk::new();
        let mut run = Run::new(open(&disk, Duration::ZERO).unwrap(), Model::default(), seed);
        run.drive(40);
        let (name, end) = end(&disk);
        for offset in (4096..end).step_by(40) {
            let disk = cut(&disk, &(name.clone(), offset));
            let before = disk.contents(&name);
            match open(&disk, Duration::ZERO) {
                Ok(wal) => assert_eq!(&Model::of(&wal).unwrap(), run.model(), "{seed} {offset}"),
                Err(error) => {
                    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
                    assert!(disk.contents(&name) == before);
                }
            }
        }
    }
}

#[test]
fn a_vote_is_covered_at_once_and_cannot_be_mended_away() {
    let disk = SimDisk::new();
    let wal = open(&disk, NEVER).unwrap();
    append(&wal, 0);
    let before_vote = end(&disk);
    let (sender, acknowledged) = mpsc::channel();
    let live = disk.clone();
    wal.save_vote("vote".into(), move |_| sender.send(live.fork()).unwrap());
    wal.drive();
    let disk = cut(&acknowledged.recv().unwrap(), &before_vote);
    assert!(matches!(open(&disk, NEVER), Err(OpenError::Damaged { .. })));
    let log = Salvaged::read(&disk, driven(SEGMENT_BYTES).log_id).unwrap();
    assert!(!log.is_end_certain);
    assert_eq!(log.plan(log.last, None).err(), Some(Loss::End));
}

#[test]
fn the_last_entries_are_covered_when_the_log_closes_or_has_been_idle() {
    let disk = SimDisk::new();
    let wal = open(&disk, NEVER).unwrap();
    append(&wal, 0);
    let before = end(&disk);
    append(&wal, 1);
    wal.close();
    assert!(open(&cut(&disk, &before), NEVER).is_err());

    let disk = SimDisk::new();
    let interval = Duration::from_millis(50);
    let (wal, _) = open_with_watermark(disk.mount(), small(SEGMENT_BYTES), interval).unwrap();
    let (sender, ends) = mpsc::channel();
    for index in 0..2 {
        let sender = sender.clone();
        let live = disk.clone();
        wal.append(vec![entry(1, index, b"value")], move |_| {
            sender.send(end(&live)).unwrap();
        });
        // The last bytes of the entry.
        let (name, end) = ends.recv().unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while open(&cut(&disk, &(name.clone(), end - 8)), NEVER).is_ok() {
            assert!(Instant::now() < deadline, "entry {index} is never covered");
            std::thread::yield_now();
        }
    }
}

#[test]
fn no_power_cut_and_no_error_leaves_a_watermark_ahead_of_its_log() {
    let run_until = |operation, fault| {
        let disk = SimDisk::new();
        let mut run = Run::new(open(&disk, Duration::ZERO).unwrap(), Model::default(), 1);
        disk.fail_at(operation, fault);
        run.drive(60);
        (disk, run)
    };
    for operation in 1..=run_until(u64::MAX, Fault::PowerOff).0.operations() {
        for fault in [Fault::PowerOff, Fault::Error(ErrorKind::Other)] {
            let (disk, run) = run_until(operation, fault);
            for crash in [Crash::KeepAll, Crash::LoseAll, Crash::Random(operation)] {
                let disk = disk.fork();
                disk.crash(crash);
                run.check_recovered(&open(&disk, Duration::ZERO).unwrap());
            }
        }
    }
}

#[test]
fn a_damaged_watermark_or_that_of_an_earlier_log_counts_as_none() {
    let disk = SimDisk::new();
    let wal = open(&disk, NEVER).unwrap();
    append(&wal, 0);
    wal.close();
    for bit in 0..disk.contents(FILE).unwrap().len() as u64 * 8 {
        let disk = disk.fork();
        disk.flip_bit(FILE, bit);
        assert_eq!(open(&disk, NEVER).unwrap().last(), wal.last());
    }
    disk.remove(&end(&disk).0).unwrap();
    for _ in 0..2 {
        assert_eq!(open(&disk, NEVER).unwrap().last(), None);
    }
}
