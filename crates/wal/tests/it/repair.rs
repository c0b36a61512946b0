//! A damaged log is repaired without losing anything that is needed, or it is left alone.
//!
//! A `SalvagedLog` is what can still be read of a damaged log. Flipped bits may be corrected in
//! place; other damage needs a rewrite, which purges the entries that are already applied.
//!
//! In a log without a writer thread, each call of `drive` writes one batch. A `Workload` sends the
//! same random requests to the log and to a `Model` of its expected contents.
//! `SimDisk::fork` copies a simulated disk, and `entry` takes a term, an index and a payload.

use std::io::ErrorKind;
use std::sync::Arc;

use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{
    Disk, Driven, NewestSegmentTracker, OpenError, Position, RealDisk, RewriteError, SalvagedLog,
    Wal, salvage,
};

use crate::support::{
    Change, HEADER_BLOCK_BYTES, LOG_ID, Model, SeededRng, Workload, entry, options_without_thread,
    records_end, segment_names,
};

const SEGMENT_BYTES: u64 = 12 << 10;
/// For `plan_rewrite`: no vote is supplied in place of one that may be lost.
const NO_FALLBACK_VOTE: Option<bytes::Bytes> = None;

fn open(disk: &SimDisk) -> Result<Wal, OpenError> {
    // The wrapper records the number of the newest segment, so that its loss can be detected.
    let disk = NewestSegmentTracker(SimDisk::clone(&disk.mount()));
    Wal::open(Arc::new(disk), options_without_thread(SEGMENT_BYTES)).map(|(wal, _)| wal)
}

fn read_salvaged(disk: &SimDisk) -> SalvagedLog {
    SalvagedLog::read(disk, LOG_ID).expect("there are segments")
}

fn read_as_model(disk: &SimDisk) -> Model {
    Model::from_wal(&open(disk).expect("it opens")).expect("it can be read")
}

/// Damages a file by durably replacing its bytes at `offset`.
pub(crate) fn overwrite(disk: &SimDisk, name: &str, offset: u64, bytes: &[u8]) {
    let file = disk.open(name).expect("a segment");
    file.write_all_at(bytes, offset).expect("written");
    file.sync_data().expect("synced");
}

/// A closed log with records of all kinds.
fn random_log(seed: u64) -> (SimDisk, Model) {
    let disk = SimDisk::new();
    let mut workload = Workload::new(open(&disk).expect("a new log"), Model::default(), seed);
    workload.run_requests(60);
    workload.wal.close();
    (disk, workload.model().clone())
}

/// Writes a vote and entries of term 1, each in a batch of its own, and closes the log.
fn fill_and_close(wal: &Wal, entry_count: u64, entry_bytes: usize) {
    wal.save_vote("vote".into(), |_| {});
    for index in 0..entry_count {
        wal.append(
            vec![entry(1, index, &vec![index as u8; entry_bytes])],
            |_| {},
        );
        assert_eq!(wal.drive(), Driven::Worked);
    }
    wal.close();
}

fn single_term_log(entry_count: u64, entry_bytes: usize) -> SimDisk {
    let disk = SimDisk::new();
    fill_and_close(&open(&disk).expect("a new log"), entry_count, entry_bytes);
    disk
}

/// A closed log with the entries 0 to 19 of term 1, five in each segment.
fn four_segment_log() -> SimDisk {
    let (entry_count, entry_bytes) = (20, 1500);
    single_term_log(entry_count, entry_bytes)
}

/// Repairs a log, and checks that it then matches `model`. If a rewrite was needed, the entries up
/// to `applied` must be purged.
fn repair_and_check(
    disk: &SimDisk,
    model: &Model,
    applied: Option<Position>,
) -> Result<(), RewriteError> {
    let log = read_salvaged(disk);
    let mut expected = model.clone();
    if log.damage.is_empty() {
        log.write_corrections(disk).expect("corrected");
    } else {
        log.plan_rewrite(applied, NO_FALLBACK_VOTE)?
            .run(disk)
            .expect("rewritten");
        if let Some(applied) = applied {
            expected.apply(&Change::Purge(applied));
        }
    }

    assert_eq!(read_as_model(disk), expected, "{:?}", log.damage);
    Ok(())
}

#[test]
fn any_bit_flip_is_repairable_if_all_entries_are_applied() {
    for seed in 0..4 {
        let (disk, model) = random_log(seed);
        for name in segment_names(&disk) {
            let end = records_end(&disk.contents(&name).unwrap()) as u64;
            // A sample of the bits. The step is prime, so that it hits varying parts of records.
            for bit in (0..end * 8).step_by(1009) {
                let disk = disk.fork();
                disk.flip_bit(&name, bit);
                assert_eq!(
                    repair_and_check(&disk, &model, model.last()),
                    Ok(()),
                    "{seed} {name} {bit}"
                );
            }
        }
    }
}

#[test]
fn bit_flip_in_a_header_or_short_record_is_corrected() {
    let (entry_count, entry_bytes) = (1, 5);
    let disk = single_term_log(entry_count, entry_bytes);
    let name = &segment_names(&disk)[0];
    let intact = disk.contents(name).unwrap();

    // The fields of the header and all records. Most of the padding between them is skipped.
    let header_field_bits = 0..100 * 8;
    let padding_tail_offset = HEADER_BLOCK_BYTES as u64 - 6;
    let record_bits = padding_tail_offset * 8..records_end(&intact) as u64 * 8;
    for bit in header_field_bits.chain(record_bits) {
        disk.flip_bit(name, bit);
        let log = read_salvaged(&disk);
        assert_eq!(
            log.entries(0).next().unwrap().unwrap(),
            entry(1, 0, &[0; 5])
        );
        assert_eq!(log.write_corrections(&disk).unwrap(), 1);
        assert!(disk.contents(name).unwrap() == intact, "bit {bit}");
    }
}

/// Removes a segment, shortens it, or overwrites up to 4 KiB of it with zeros or garbage.
fn corrupt_randomly(disk: &SimDisk, random: &mut SeededRng) {
    let names = segment_names(disk);
    let name = &names[random.next_below(names.len() as u64) as usize];
    // Do not overwrite the last record, of 24 bytes, which proves that the others are durable.
    // Without it, damage cannot be told from a torn write.
    let end = records_end(&disk.contents(name).expect("a segment")) as u64 - 24;
    let offset = random.next_below(end);

    match random.next_below(8) {
        0 if names.len() > 1 => disk.remove(name).expect("removed"),
        1 => disk.cut_file(name, random.next_below(SEGMENT_BYTES)),
        _ => {
            // A power of two from 1 to 4096.
            let bytes = (1 << random.next_below(13)).min(end - offset);
            let fill_byte = if random.next_below(2) == 0 { 0 } else { 0xa5 };
            overwrite(disk, name, offset, &vec![fill_byte; bytes as usize]);
        }
    }
}

#[test]
fn salvaged_entries_are_correct_or_marked_uncertain() {
    let mut outcomes = Vec::new();
    for seed in 0..100 {
        let (intact, model) = random_log(seed);
        let mut random = SeededRng(seed);
        let mut applied_candidates = vec![model.purged];
        applied_candidates.extend(model.entries.values().map(|entry| Some(entry.position)));

        for _ in 0..8 {
            let disk = intact.fork();
            corrupt_randomly(&disk, &mut random);

            let log = read_salvaged(&disk);
            for entry in log.entries(model.purged.map_or(0, |purged| purged.index + 1)) {
                let entry = entry.unwrap();
                let index = entry.position.index;
                let is_uncertain = log.uncertain.iter().any(|range| range.contains(&index));
                assert!(
                    is_uncertain || model.entries.get(&index) == Some(&entry),
                    "{seed}"
                );
            }

            let applied =
                applied_candidates[random.next_below(applied_candidates.len() as u64) as usize];
            outcomes.push(repair_and_check(&disk, &model, applied));
        }
    }

    // More than half of the 800 damaged logs must be repairable, and the random damage must also
    // cause each of these three refusals.
    assert!(outcomes.iter().filter(|outcome| outcome.is_ok()).count() > 400);
    assert!(
        outcomes.contains(&Err(RewriteError::UnknownEnd))
            && outcomes.contains(&Err(RewriteError::LostVote))
    );
    assert!(
        outcomes
            .iter()
            .any(|outcome| matches!(outcome, Err(RewriteError::LostEntry(_))))
    );
}

#[test]
fn rewrite_survives_repeated_faults_at_any_operation() {
    let damaged = four_segment_log();
    let applied = Position::new(1, 16);
    let mut expected = read_as_model(&damaged);
    expected.apply(&Change::Purge(applied));
    damaged.cut_file(&segment_names(&damaged)[1], 0);

    let try_repair = |disk: &SimDisk| {
        let log = read_salvaged(disk);
        log.damage.is_empty()
            || log
                .plan_rewrite(Some(applied), NO_FALLBACK_VOTE)
                .unwrap()
                .run(disk)
                .is_ok()
    };

    let errors = [ErrorKind::StorageFull, ErrorKind::Other].map(Fault::Error);
    for fault in errors.into_iter().chain([Fault::PowerOff]) {
        // Two successive repairs each fail at one disk operation. A repair takes fewer than 22
        // operations, which the first assertion checks.
        for (first_fault_at, second_fault_at) in (0..23).flat_map(|first_fault_at| {
            (0..25)
                .step_by(3)
                .map(move |second_fault_at| (first_fault_at, second_fault_at))
        }) {
            let disk = damaged.fork();
            disk.fail_at(disk.operations() + first_fault_at, fault);
            assert!(
                try_repair(&disk) || first_fault_at < 22,
                "there are more operations"
            );
            // The number is only a seed, which decides what becomes of the unsynced writes.
            disk.crash(Crash::Random(second_fault_at));

            disk.fail_at(disk.operations() + second_fault_at, fault);
            try_repair(&disk);
            disk.crash(Crash::Random(first_fault_at));

            assert!(open(&disk).is_ok() || try_repair(&disk));
            assert_eq!(
                read_as_model(&disk),
                expected,
                "{fault:?} at {first_fault_at} and {second_fault_at}"
            );
        }
    }
}

#[test]
fn the_loss_of_the_newest_segment_is_noticed() {
    let disk = four_segment_log();
    let newest = segment_names(&disk).pop().unwrap();
    disk.remove(&newest).unwrap();

    assert!(matches!(open(&disk), Err(OpenError::Damaged { segment, .. }) if segment == newest));
    let log = read_salvaged(&disk);
    assert!(!log.is_end_certain);
    assert_eq!(
        log.plan_rewrite(log.last, NO_FALLBACK_VOTE).err(),
        Some(RewriteError::UnknownEnd)
    );
}

#[test]
fn lost_page_is_repairable_only_after_the_vote_was_repeated() {
    // The writer repeats the vote every 64 KiB. Only the longer log gets that far.
    for (entry_count, expected) in [(30, Err(RewriteError::LostVote)), (200, Ok(()))] {
        let disk = SimDisk::new();
        let (segment_bytes, entry_bytes) = (256 << 10, 500);
        let (wal, _) = Wal::open(disk.mount(), options_without_thread(segment_bytes)).unwrap();
        fill_and_close(&wal, entry_count, entry_bytes);
        drop(wal);
        let model = read_as_model(&disk);

        // Zero the second page of records.
        overwrite(&disk, &segment_names(&disk)[0], 8192, &[0; 4096]);
        assert_eq!(repair_and_check(&disk, &model, model.last()), expected);
    }
}

#[test]
fn repair_rejects_entries_of_a_divergent_history() {
    let disk = four_segment_log();
    disk.remove(&segment_names(&disk)[0]).unwrap();

    // The store has applied entry 10 with term 2, but in the log it has term 1.
    let applied = Some(Position::new(2, 10));
    assert_eq!(
        read_salvaged(&disk)
            .plan_rewrite(applied, NO_FALLBACK_VOTE)
            .err(),
        Some(RewriteError::DivergentHistory)
    );
}

#[test]
fn salvage_reads_entries_after_a_missing_segment() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("wal");
    assert!(matches!(salvage(&dir), Err(OpenError::Missing)) && !dir.exists());

    let disk = Arc::new(RealDisk::new(&dir).unwrap());
    let (wal, _) = Wal::open(disk.clone(), options_without_thread(SEGMENT_BYTES)).unwrap();
    let (entry_count, entry_bytes) = (12, 1500);
    fill_and_close(&wal, entry_count, entry_bytes);
    drop(wal);
    // Each segment holds five entries, so this loses the entries 5 to 9.
    disk.remove("0000000002.wal").unwrap();

    let log = salvage(&dir).unwrap();
    let from_index = 3;
    let indexes: Vec<u64> = log
        .entries(from_index)
        .map(|entry| entry.unwrap().position.index)
        .collect();
    assert_eq!(indexes, [3, 4, 10, 11]);
    assert_eq!(log.gaps, Vec::from_iter(Some(5..10)));
    assert!(log.is_end_certain && log.uncertain.is_empty());
}
