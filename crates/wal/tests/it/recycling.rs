//! The file of a purged segment is recycled: it is kept as a spare, and later becomes a new
//! segment. Its old records stay in the file, and must not affect the log.
//!
//! These logs have no writer thread: each `Wal::drive` writes one batch.

use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{Disk, Driven, OpenError, Options, Position, Wal};

use crate::support::{
    HEADER_BLOCK_BYTES, Model, Workload, entry, has_trailing_data, options_without_thread,
    records_end, segment_names, write_queued_batches,
};

const SEGMENT_BYTES: u64 = 20 << 10;
const TERM: u64 = 1;

fn open(disk: &SimDisk) -> (Wal, kv_wal::Recovery) {
    Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES)).expect("it opens")
}

/// A log that ends in a recycled segment.
fn recycled_log(seed: u64) -> (SimDisk, Workload) {
    let disk = SimDisk::new();
    let mut workload = Workload::new(open(&disk).0, Model::default(), seed);
    workload.run_until_recycled(&disk);
    (disk, workload)
}

/// Appends entries of 1,000 bytes, each in a batch of its own.
fn append(wal: &Wal, count: u64) {
    let next = wal.last().map_or(0, |last| last.index + 1);
    for index in next..next + count {
        wal.append(vec![entry(TERM, index, &[7; 1000])], |_| {});
        assert_eq!(wal.drive(), Driven::Worked);
    }
}

fn purge_all(wal: &Wal) {
    wal.purge(wal.last().expect("an entry"), |_| {});
    assert_eq!(wal.drive(), Driven::Worked);
}

fn spare_count(disk: &SimDisk) -> usize {
    disk.list().expect("a directory").len() - segment_names(disk).len()
}

#[test]
fn old_records_are_not_reported_as_a_torn_write() {
    for seed in 0..100 {
        let (disk, mut workload) = recycled_log(seed);
        workload.run_requests(seed as usize % 20);

        for crash in [Crash::KeepAll, Crash::LoseAll] {
            // `fork` makes an independent copy of the disk.
            let crashed = disk.fork();
            crashed.crash(crash);
            let (wal, recovery) = open(&crashed);
            assert_eq!(recovery.torn, None, "seed {seed}");
            assert_eq!(&Model::from_wal(&wal).unwrap(), workload.model());
        }
    }
}

/// Each run continues until the next segments have been recycled and used.
#[test]
fn a_power_cut_or_an_error_at_any_operation_loses_nothing_acknowledged() {
    let mut torn_count = 0;
    for seed in 0..2 {
        // A run without faults determines the range of disk operations to fail.
        let (baseline, mut workload) = recycled_log(seed);
        let first_operation = baseline.operations() + 1;
        let newest_at_start = segment_names(&baseline).pop();
        workload.run_requests(70);
        assert!(
            segment_names(&baseline).first() > newest_at_start.as_ref(),
            "nothing was recycled"
        );

        for operation in first_operation..=baseline.operations() {
            for fault in [Fault::PowerOff, Fault::Error(std::io::ErrorKind::Other)] {
                let (disk, mut workload) = recycled_log(seed);
                disk.fail_at(operation, fault);
                workload.run_requests(70);

                for crash in [Crash::LoseAll, Crash::KeepAll, Crash::Random(operation)] {
                    let crashed = disk.fork();
                    crashed.crash(crash);
                    let (wal, recovery) = open(&crashed);
                    workload.check_recovered(&wal);
                    torn_count += u64::from(recovery.torn.is_some());
                    assert!(!has_trailing_data(&crashed), "a torn write could come back");
                    assert_eq!(spare_count(&crashed), 0);
                }
            }
        }
    }

    assert!(torn_count > 10, "{torn_count}");
}

/// A disk that loses a write shows zeros or old records in its place.
#[test]
fn lost_write_is_reported_as_damage_or_as_torn() {
    let disk = SimDisk::new();
    let (wal, _) = open(&disk);
    // Continue until the newest segment is a recycled file, in which old records follow the new
    // ones as trailing data.
    while !has_trailing_data(&disk) {
        append(&wal, 1);
        purge_all(&wal);
    }

    let name = segment_names(&disk).pop().unwrap();
    let before_batch = disk.contents(&name).unwrap();
    let next = wal.last().unwrap().index + 1;
    let batch = (next..next + 10).map(|index| entry(TERM, index, &[7; 1000]));
    wal.append(batch.collect(), |_| {});
    assert_eq!(wal.drive(), Driven::Worked);

    let open_with_lost_write = |crash| {
        let crashed = disk.fork();
        crashed.crash(crash);
        let file = crashed.open(&name).unwrap();
        // Undo the start of the batch. Its last records, after the first 12 KiB, stay.
        file.write_all_at(&before_batch[..12 << 10], 0).unwrap();
        Wal::open(crashed.mount(), options_without_thread(SEGMENT_BYTES))
            .map(|(_, recovery)| recovery)
    };

    // After a sync, the writer appends an unsynced record that proves the batch durable. If this
    // record survives the crash, the lost write is recognized as damage.
    assert!(matches!(
        open_with_lost_write(Crash::KeepAll),
        Err(OpenError::Damaged { .. })
    ));
    // Without that record, nothing proves that the batch was acknowledged.
    let torn = open_with_lost_write(Crash::LoseAll).unwrap().torn.unwrap();
    assert_eq!(torn.offset, records_end(&before_batch) as u64);
}

#[test]
fn a_log_that_is_purged_needs_no_new_space() {
    let disk = SimDisk::new();
    let (wal, _) = open(&disk);
    append(&wal, 100);
    purge_all(&wal);
    assert_eq!((segment_names(&disk).len(), spare_count(&disk)), (1, 3));

    // From now on no file can grow, so every new segment must reuse a spare.
    disk.set_capacity(Some(0));
    for _ in 0..20 {
        append(&wal, 25);
        purge_all(&wal);
    }
    let lacks_space_for_next_segment = wal.stats().no_room_ahead;
    assert!(!lacks_space_for_next_segment);

    wal.close();
    assert!(spare_count(&disk) <= 1, "earlier releases delete only one");
}

#[test]
fn a_segment_in_which_an_entry_imitates_a_record_is_not_recycled() {
    // A record header has its kind and magic bytes at offset 8. Shifted by one byte, they are not
    // aligned, and cannot be mistaken for a record.
    let fake_record = [&[0; 8][..], b"\x06qWr", &[0; 12]].concat();
    for (payload, is_recycled) in [(&fake_record[..], false), (&fake_record[1..], true)] {
        for is_reopened in [false, true] {
            let disk = SimDisk::new();
            let mut wal = open(&disk).0;
            wal.append(vec![entry(TERM, 0, payload)], |_| {});
            assert_eq!(wal.drive(), Driven::Worked);
            if is_reopened {
                wal.close();
                wal = open(&disk).0;
            }

            append(&wal, 20);
            purge_all(&wal);

            let files = disk.list().unwrap();
            // The first payload follows the header block, a record header and a position.
            let payload_offset = HEADER_BLOCK_BYTES + 40;
            let has_payload = files
                .iter()
                .any(|name| disk.contents(name).unwrap()[payload_offset..].starts_with(payload));
            assert_eq!(has_payload, is_recycled, "{files:?}");
        }
    }
}

/// On a copy-on-write file system, even overwriting a recycled file needs free space. When the disk
/// is full, the log therefore deletes its recycled spares.
#[test]
fn spares_are_deleted_if_overwriting_needs_space() {
    let disk = SimDisk::new();
    let (wal, _) = open(&disk);
    // Purge some segments, and append until the log writes to a recycled one.
    append(&wal, 100);
    purge_all(&wal);
    append(&wal, 16);
    assert!(has_trailing_data(&disk) && spare_count(&disk) == 2);

    let initial_model = Model::from_wal(&wal).unwrap();
    let seed = 1;
    let mut workload = Workload::new(wal, initial_model, seed);
    disk.refuse_writes(true);
    for _ in 0..20 {
        workload.send_random_request();
    }
    assert_eq!(workload.wal.drive(), Driven::Full);
    assert_eq!(spare_count(&disk), 1, "only the newly allocated one stays");
    assert!(
        disk.contents("spare")
            .unwrap()
            .iter()
            .all(|byte| *byte == 0)
    );

    // A crash while the disk is full leaves a log that can be recovered.
    let crashed = disk.fork();
    crashed.refuse_writes(false);
    crashed.crash(Crash::Random(1));
    workload.check_recovered(&open(&crashed).0);

    // Without a crash, all waiting requests become durable once there is space.
    disk.refuse_writes(false);
    write_queued_batches(&workload.wal);
    assert_eq!(workload.acked_changes(), workload.requested_changes());
    disk.crash(Crash::LoseAll);
    assert_eq!(&Model::from_wal(&open(&disk).0).unwrap(), workload.model());
}

#[test]
fn a_segment_of_another_size_is_deleted() {
    let disk = SimDisk::new();
    let (wal, _) = open(&disk);
    append(&wal, 20);
    wal.close();

    // Double the segment size, and purge until no segment of the old size remains.
    let options = Options {
        segment_bytes: 2 * SEGMENT_BYTES,
        ..options_without_thread(SEGMENT_BYTES)
    };
    let (wal, _) = Wal::open(disk.mount(), options.clone()).unwrap();
    for _ in 0..10 {
        append(&wal, 20);
        purge_all(&wal);
    }
    wal.close();

    let (wal, _) = Wal::open(disk.mount(), options).unwrap();
    assert_eq!(wal.last(), Some(Position::new(TERM, 219)));
    assert_eq!(wal.stats().disk_bytes, 2 * SEGMENT_BYTES);
}

#[test]
fn an_entry_that_exceeds_a_segment_gets_a_larger_one() {
    let options = Options {
        max_record_bytes: 100_000,
        ..options_without_thread(SEGMENT_BYTES)
    };

    // The first size exactly fills a segment of `SEGMENT_BYTES`, together with the headers.
    for bytes in [16_344, 16_345, 100_000] {
        // These counts leave no spare, a newly allocated one, and several recycled ones.
        for entries_before in [1, 10, 100] {
            let disk = SimDisk::new();
            let (wal, _) = Wal::open(disk.mount(), options.clone()).unwrap();
            append(&wal, entries_before);
            purge_all(&wal);

            let large = entry(TERM, entries_before, &vec![9; bytes]);
            wal.append(vec![large.clone()], |_| {});
            // In one case, the first attempt finds the disk full, and the second one must succeed.
            disk.refuse_writes(entries_before == 10);
            wal.drive();
            disk.refuse_writes(false);
            wal.drive();
            append(&wal, 20);

            disk.crash(Crash::LoseAll);
            let (wal, recovery) = Wal::open(disk.mount(), options.clone()).unwrap();
            assert_eq!((recovery.entries, recovery.torn), (21, None));
            // A read returns at least one entry.
            let max_bytes = 0;
            assert_eq!(
                wal.read(entries_before..entries_before + 1, max_bytes)
                    .unwrap(),
                [large]
            );
        }
    }
}
