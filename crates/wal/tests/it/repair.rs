//! A damaged log is repaired without losing anything that is needed, or it is left alone.

use std::io::ErrorKind;
use std::sync::Arc;

use kv_wal::internals::{Loss, NotingNewest, Salvaged, salvage};
use kv_wal::sim::{Crash, Fault, SimDisk};
use kv_wal::{Disk, Driven, OpenError, Position, RealDisk, Wal};

use crate::support::{Change, Model, Random, Run, driven, entry, records_end, segments};

const SEGMENT_BYTES: u64 = 12 << 10;

fn open(disk: &SimDisk) -> Result<Wal, OpenError> {
    let disk = NotingNewest(SimDisk::clone(&disk.mount()));
    Wal::open(Arc::new(disk), driven(SEGMENT_BYTES)).map(|(wal, _)| wal)
}

fn read(disk: &SimDisk) -> Salvaged {
    Salvaged::read(disk, driven(SEGMENT_BYTES).log_id).expect("there are segments")
}

fn contents(disk: &SimDisk) -> Model {
    Model::of(&open(disk).expect("it opens")).expect("it can be read")
}

pub(crate) fn overwrite(disk: &SimDisk, name: &str, offset: u64, bytes: &[u8]) {
    let file = disk.open(name).expect("a segment");
    file.write_all_at(bytes, offset).expect("written");
    file.sync_data().expect("synced");
}

/// A closed log with records of all kinds.
fn random_log(seed: u64) -> (SimDisk, Model) {
    let disk = SimDisk::new();
    let mut run = Run::new(open(&disk).expect("a new log"), Model::default(), seed);
    run.drive(60);
    run.wal.close();
    (disk, run.model().clone())
}

/// Writes a vote and entries of term 1, each in a batch of its own, and closes the log.
fn fill(wal: &Wal, count: u64, bytes: usize) {
    wal.save_vote("vote".into(), |_| {});
    for index in 0..count {
        wal.append(vec![entry(1, index, &vec![index as u8; bytes])], |_| {});
        assert_eq!(wal.drive(), Driven::Worked);
    }
    wal.close();
}

fn plain_log(count: u64, bytes: usize) -> SimDisk {
    let disk = SimDisk::new();
    fill(&open(&disk).expect("a new log"), count, bytes);
    disk
}

/// Repairs a log, and checks that it is `model` with at most a purge up to `applied`.
fn repair_log(disk: &SimDisk, model: &Model, applied: Option<Position>) -> Result<(), Loss> {
    let log = read(disk);
    let mut expected = model.clone();
    if log.damage.is_empty() {
        log.correct(disk).expect("corrected");
    } else {
        log.plan(applied, None)?.run(disk).expect("rewritten");
        applied.inspect(|applied| expected.apply(&Change::Purge(*applied)));
    }
    assert_eq!(contents(disk), expected, "{:?}", log.damage);
    Ok(())
}

#[test]
fn no_wrong_bit_stops_a_log_whose_entries_are_applied() {
    for seed in 0..4 {
        let (disk, model) = random_log(seed);
        for name in segments(&disk) {
            let end = records_end(&disk.contents(&name).unwrap()) as u64;
            for bit in (0..end * 8).step_by(1009) {
                let disk = disk.fork();
                disk.flip_bit(&name, bit);
                assert_eq!(
                    repair_log(&disk, &model, model.last()),
                    Ok(()),
                    "{seed} {name} {bit}"
                );
            }
        }
    }
}

#[test]
fn every_wrong_bit_of_a_header_or_a_short_record_is_corrected() {
    let disk = plain_log(1, 5);
    let name = &segments(&disk)[0];
    let intact = disk.contents(name).unwrap();
    for bit in (0..100 * 8).chain(4090 * 8..records_end(&intact) as u64 * 8) {
        disk.flip_bit(name, bit);
        let log = read(&disk);
        assert_eq!(
            log.entries(0).next().unwrap().unwrap(),
            entry(1, 0, &[0; 5])
        );
        assert_eq!(log.correct(&disk).unwrap(), 1);
        assert!(disk.contents(name).unwrap() == intact, "bit {bit}");
    }
}

fn damage(disk: &SimDisk, random: &mut Random) {
    let names = segments(disk);
    let name = &names[random.below(names.len() as u64) as usize];
    // Without the last durability mark, damage cannot be told from a torn write.
    let end = records_end(&disk.contents(name).expect("a segment")) as u64 - 24;
    let offset = random.below(end);
    match random.below(8) {
        0 if names.len() > 1 => disk.remove(name).expect("removed"),
        1 => disk.cut_file(name, random.below(SEGMENT_BYTES)),
        _ => {
            let bytes = (1 << random.below(13)).min(end - offset);
            overwrite(
                disk,
                name,
                offset,
                &vec![random.below(2) as u8 * 0xa5; bytes as usize],
            );
        }
    }
}

#[test]
fn whatever_is_called_certain_after_any_damage_is_true() {
    let mut outcomes = Vec::new();
    for seed in 0..100 {
        let (intact, model) = random_log(seed);
        let mut random = Random(seed);
        let mut points = vec![model.purged];
        points.extend(model.entries.values().map(|entry| Some(entry.position)));
        for _ in 0..8 {
            let disk = intact.fork();
            damage(&disk, &mut random);
            let log = read(&disk);
            for entry in log.entries(model.purged.map_or(0, |purged| purged.index + 1)) {
                let entry = entry.unwrap();
                let index = entry.position.index;
                let is_doubtful = log.doubtful.iter().any(|range| range.contains(&index));
                assert!(
                    is_doubtful || model.entries.get(&index) == Some(&entry),
                    "{seed}"
                );
            }
            let applied = points[random.below(points.len() as u64) as usize];
            outcomes.push(repair_log(&disk, &model, applied));
        }
    }
    assert!(outcomes.iter().filter(|outcome| outcome.is_ok()).count() > 400);
    assert!(outcomes.contains(&Err(Loss::End)) && outcomes.contains(&Err(Loss::Vote)));
    assert!(
        outcomes
            .iter()
            .any(|outcome| matches!(outcome, Err(Loss::Entry(_))))
    );
}

#[test]
fn a_rewrite_can_fail_at_any_operation_and_again_when_it_is_repeated() {
    let damaged = plain_log(20, 1500);
    let applied = Position::new(1, 16);
    let mut expected = contents(&damaged);
    expected.apply(&Change::Purge(applied));
    damaged.cut_file(&segments(&damaged)[1], 0);
    let attempt = |disk: &SimDisk| {
        let log = read(disk);
        log.damage.is_empty() || log.plan(Some(applied), None).unwrap().run(disk).is_ok()
    };
    let errors = [ErrorKind::StorageFull, ErrorKind::Other].map(Fault::Error);
    for fault in errors.into_iter().chain([Fault::PowerOff]) {
        for (first, second) in
            (0..23).flat_map(|first| (0..25).step_by(3).map(move |second| (first, second)))
        {
            let disk = damaged.fork();
            disk.fail_at(disk.operations() + first, fault);
            assert!(attempt(&disk) || first < 22, "there are more operations");
            disk.crash(Crash::Random(second));
            disk.fail_at(disk.operations() + second, fault);
            attempt(&disk);
            disk.crash(Crash::Random(first));
            assert!(open(&disk).is_ok() || attempt(&disk));
            assert_eq!(
                contents(&disk),
                expected,
                "{fault:?} at {first} and {second}"
            );
        }
    }
}

#[test]
fn the_loss_of_the_newest_segment_is_noticed() {
    let disk = plain_log(20, 1500);
    let newest = segments(&disk).pop().unwrap();
    disk.remove(&newest).unwrap();
    assert!(matches!(open(&disk), Err(OpenError::Damaged { segment, .. }) if segment == newest));
    let log = read(&disk);
    assert!(!log.is_end_certain);
    assert_eq!(log.plan(log.last, None).err(), Some(Loss::End));
}

#[test]
fn a_lost_page_hides_no_vote_once_that_has_been_repeated() {
    for (count, expected) in [(30, Err(Loss::Vote)), (200, Ok(()))] {
        let disk = SimDisk::new();
        fill(
            &Wal::open(disk.mount(), driven(256 << 10)).unwrap().0,
            count,
            500,
        );
        let model = contents(&disk);
        overwrite(&disk, &segments(&disk)[0], 8192, &[0; 4096]);
        assert_eq!(repair_log(&disk, &model, model.last()), expected);
    }
}

#[test]
fn entries_of_another_history_are_not_attached_to_the_store() {
    let disk = plain_log(20, 1500);
    disk.remove(&segments(&disk)[0]).unwrap();
    let applied = Some(Position::new(2, 10));
    assert_eq!(
        read(&disk).plan(applied, None).err(),
        Some(Loss::Continuity)
    );
}

#[test]
fn a_directory_is_salvaged_behind_a_missing_segment() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("wal");
    assert!(matches!(salvage(&dir), Err(OpenError::Missing)) && !dir.exists());
    let disk = Arc::new(RealDisk::new(&dir).unwrap());
    fill(
        &Wal::open(disk.clone(), driven(SEGMENT_BYTES)).unwrap().0,
        12,
        1500,
    );
    disk.remove("0000000002.wal").unwrap();
    let log = salvage(&dir).unwrap();
    let indexes: Vec<u64> = log
        .entries(3)
        .map(|entry| entry.unwrap().position.index)
        .collect();
    assert_eq!(indexes, [3, 4, 10, 11]);
    assert_eq!(log.gaps, Vec::from_iter(Some(5..10)));
    assert!(log.is_end_certain && log.doubtful.is_empty());
}
