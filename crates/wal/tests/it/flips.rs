//! Damage to a log on disk is detected or harmless, and never served.
//!
//! A `Workload` sends random requests to a log, and keeps a `Model` of the expected contents after
//! each. The log has no thread: each call of `drive` writes one batch.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use kv_wal::sim::{Crash, SimDisk};
use kv_wal::{Disk, OpenError, Recovery, Wal};

use crate::support::{
    HEADER_BLOCK_BYTES, LOG_ID, Model, Workload, callback_channel, entry, has_trailing_data,
    options_without_thread, records_end, segment_names, write_queued_batches,
};

const SEGMENT_BYTES: u64 = 12 << 10;
const PAGE_BYTES: u64 = 4096;
/// Size of a durability mark: a record which proves that the records before it were synced.
const DURABILITY_MARK_BYTES: u64 = 24;

fn open(disk: &SimDisk) -> Result<(Wal, Recovery), OpenError> {
    Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES))
}

/// A log of at least three segments, with all requests acknowledged. Tries seeds until the purges
/// leave enough segments.
fn multi_segment_log(first_seed: u64) -> (SimDisk, Workload) {
    for seed in first_seed.. {
        let disk = SimDisk::new();
        let mut workload = Workload::new(open(&disk).expect("a new log").0, Model::default(), seed);
        workload.run_requests(120);
        assert_eq!(workload.acked_changes(), workload.requested_changes());
        if workload.wal.stats().segments >= 3 {
            return (disk, workload);
        }
    }
    unreachable!("some seed purges little");
}

/// A log whose last segment is recycled: it reuses the file of a purged one, and still contains old
/// records. All requests are acknowledged.
fn recycled_log(seed: u64) -> (SimDisk, Workload) {
    let disk = SimDisk::new();
    let mut workload = Workload::new(open(&disk).expect("a new log").0, Model::default(), seed);
    workload.run_until_recycled(&disk);
    (disk, workload)
}

/// End of the records, for each segment.
fn records_end_by_segment(disk: &SimDisk) -> BTreeMap<String, u64> {
    let mut ends = BTreeMap::new();
    for name in segment_names(disk) {
        let end = records_end(&disk.contents(&name).expect("a file"));
        ends.insert(name, end as u64);
    }
    ends
}

/// The bits to flip, each as a segment name and a bit offset: one in every `stride_bytes` of each
/// file, and every bit near the end of its records.
fn bits_to_flip(disk: &SimDisk, stride_bytes: u64) -> Vec<(String, u64)> {
    let mut bits = Vec::new();
    for (name, end) in records_end_by_segment(disk) {
        for byte in (0..SEGMENT_BYTES).step_by(stride_bytes as usize) {
            let bit_in_byte = byte % 8;
            bits.push((name.clone(), byte * 8 + bit_in_byte));
        }
        let bytes_near_end = end - 60..(end + 40).min(SEGMENT_BYTES);
        for bit in bytes_near_end.start * 8..bytes_near_end.end * 8 {
            bits.push((name.clone(), bit));
        }
    }
    bits
}

#[test]
fn bit_flip_in_a_closed_log_is_detected_or_harmless() {
    let (seed, stride_bytes) = (11, 11);
    let (disk, workload) = multi_segment_log(seed);
    check_flips_in_closed_log(&disk, &workload, stride_bytes);
}

#[test]
fn bit_flip_in_a_recycled_segment_is_detected_or_harmless() {
    let (seed, stride_bytes) = (11, 5);
    let (disk, workload) = recycled_log(seed);
    // Old records of the reused file follow the records of the newest segment.
    assert!(has_trailing_data(&disk));
    check_flips_in_closed_log(&disk, &workload, stride_bytes);
}

/// Flips each of the `bits_to_flip` in turn. The log must either be reported as damaged or open
/// with all of its contents.
fn check_flips_in_closed_log(disk: &SimDisk, workload: &Workload, stride_bytes: u64) {
    workload.wal.close();
    let ends = records_end_by_segment(disk);
    let last_segment = ends.keys().next_back().expect("a segment").clone();

    let mut detected = 0;
    let mut harmless = 0;
    for (name, bit) in bits_to_flip(disk, stride_bytes) {
        // `fork` makes an independent copy of the disk.
        let flipped = disk.fork();
        assert!(flipped.flip_bit(&name, bit));
        let end = ends[&name];
        match open(&flipped) {
            Err(OpenError::Damaged { segment, .. }) => {
                assert_eq!(segment, name);
                detected += 1;
            }
            Err(error) => panic!("{error}"),
            Ok((wal, recovery)) => {
                let model = Model::from_wal(&wal).expect("it can be read");
                assert_eq!(&model, workload.model(), "{name} bit {bit}");
                // Only flips in the durability mark that ends the log, and after the records, may
                // go undetected.
                let is_last_segment = name == last_segment;
                let mark_bytes = if is_last_segment {
                    DURABILITY_MARK_BYTES
                } else {
                    0
                };
                assert!(
                    bit / 8 + mark_bytes >= end,
                    "{name} bit {bit} went undetected, records end at {end}"
                );
                // A harmless flip counts as a torn write only in the last segment. After the page
                // in which the records end, a recycled segment may contain anything.
                let next_page_start = (end + 1).next_multiple_of(PAGE_BYTES);
                if !is_last_segment || bit / 8 < next_page_start {
                    assert_eq!(recovery.torn.is_some(), is_last_segment);
                }
                harmless += 1;
            }
        }
    }

    println!("{detected} flips found, {harmless} harmless");
    assert!(detected > 1000 && harmless > 100);
}

#[test]
fn a_flip_after_a_power_cut_costs_at_most_the_last_batch_and_is_reported() {
    let seed = 12;
    for ((disk, workload), stride_bytes) in
        [(multi_segment_log(seed), 23), (recycled_log(seed), 13)]
    {
        check_flips_after_power_cut(&disk, &workload, stride_bytes);
    }
}

/// Flips each of the `bits_to_flip` in turn. The log must either be reported as damaged or open in
/// a state that it once had. Any loss must be reported as a torn write.
fn check_flips_after_power_cut(disk: &SimDisk, workload: &Workload, stride_bytes: u64) {
    // The durability mark after the last batch was never synced, so nothing proves that the batch
    // was durable.
    disk.crash(Crash::LoseAll);

    let mut detected = 0;
    let mut truncated = 0;
    for (name, bit) in bits_to_flip(disk, stride_bytes) {
        let flipped = disk.fork();
        assert!(flipped.flip_bit(&name, bit));
        match open(&flipped) {
            Err(OpenError::Damaged { .. }) => detected += 1,
            Err(error) => panic!("{error}"),
            Ok((wal, recovery)) => {
                let model = Model::from_wal(&wal).expect("it can be read");
                assert!(
                    workload.model_history.contains(&model),
                    "{name} bit {bit}: the log was never in this state"
                );
                if &model != workload.model() {
                    truncated += 1;
                    assert!(
                        recovery.torn.is_some(),
                        "{name} bit {bit}: entries were removed without a report"
                    );
                }
            }
        }
    }

    println!("{detected} flips found, {truncated} cut off the last batch");
    assert!(detected > 300 && truncated > 10);
}

#[test]
fn corruption_error_names_the_location_and_the_remedy() {
    let seed = 13;
    let (disk, workload) = multi_segment_log(seed);
    workload.wal.close();
    let name = records_end_by_segment(&disk).into_keys().next().unwrap();
    // Damage the first record, which follows the header block.
    disk.flip_bit(&name, HEADER_BLOCK_BYTES as u64 * 8);

    let text = open(&disk).map(|_| ()).unwrap_err().to_string();
    assert_eq!(
        text,
        format!(
            "the log is damaged: segment {name}, byte 4096: the checksum of a record is wrong; the log of this \
             node cannot be trusted: remove the member from the cluster, move its data directory aside, and let \
             it join again (\"Replacing a disk\" in the manual). That needs a quorum of the others: start them first, or \
             run `quorate recover` with those that are intact. If none is, save what can be read: \
             `quorate salvage DATA_DIR --to FILE`"
        )
    );
}

#[test]
fn missing_truncated_or_foreign_segments_are_rejected() {
    let seed = 14;
    let (disk, workload) = multi_segment_log(seed);
    workload.wal.close();
    let names: Vec<String> = records_end_by_segment(&disk).into_keys().collect();
    let open_error = |disk: &SimDisk| open(disk).map(|_| ()).unwrap_err().to_string();

    let missing = disk.fork();
    missing.remove(&names[1]).unwrap();
    assert!(open_error(&missing).contains(&format!(
        "segment {}, byte 0: the segment is missing",
        names[1]
    )));

    let short = disk.fork();
    short.cut_file(&names[0], 8000);
    assert!(
        open_error(&short).contains("byte 8000: the file ends here, but must have 12288 bytes")
    );
    short.cut_file(&names[0], 0);
    assert!(open_error(&short).contains("byte 0: the file is shorter than a segment's header"));

    let renamed = disk.fork();
    renamed.rename(&names[0], &names[1]).unwrap();
    assert!(open_error(&renamed).contains("under another name"));

    let result = Wal::open(
        disk.mount(),
        kv_wal::Options {
            log_id: 1,
            ..options_without_thread(SEGMENT_BYTES)
        },
    );
    assert!(matches!(
        result.map(|_| ()).unwrap_err(),
        OpenError::OtherLog {
            found: LOG_ID,
            expected: 1,
            ..
        }
    ));
}

#[test]
fn a_missing_oldest_segment_is_noticed_unless_all_of_it_was_purged() {
    let disk = SimDisk::new();
    let (wal, _) = open(&disk).unwrap();
    for index in 0..40 {
        wal.append(vec![entry(1, index, &[7; 500])], |_| {});
    }
    write_queued_batches(&wal);
    wal.close();

    let first = records_end_by_segment(&disk).into_keys().next().unwrap();
    disk.remove(&first).unwrap();

    let text = open(&disk).map(|_| ()).unwrap_err().to_string();
    assert!(
        text.contains("were never purged, but their segments are missing"),
        "{text}"
    );
}

#[test]
fn a_newer_format_is_refused_with_its_version() {
    let disk = SimDisk::new();
    open(&disk).unwrap().0.close();
    let name = records_end_by_segment(&disk).into_keys().next().unwrap();

    // Change the format version, which starts at byte 12 of the header. The checksum in bytes 8..12
    // covers everything after it, and must be corrected.
    let mut block = disk.contents(&name).unwrap()[..HEADER_BLOCK_BYTES].to_vec();
    block[12] = 9;
    let crc = crc32c::crc32c(&block[12..]);
    block[8..12].copy_from_slice(&crc.to_le_bytes());
    disk.open(&name).unwrap().write_all_at(&block, 0).unwrap();

    let text = open(&disk).map(|_| ()).unwrap_err().to_string();
    assert!(
        text.contains("has format 9, this binary reads up to format 1"),
        "{text}"
    );
}

#[test]
fn read_detects_corruption_in_a_running_log() {
    let disk = SimDisk::new();
    let (wal, _) = open(&disk).unwrap();
    let (done, result) = callback_channel();
    wal.append(
        (0..20)
            .map(|index| entry(1, index, &[index as u8; 400]))
            .collect(),
        done,
    );
    assert_eq!(wal.drive(), kv_wal::Driven::Worked);
    result.recv().unwrap().unwrap();

    let name = records_end_by_segment(&disk).into_keys().next().unwrap();
    // Damage the payload of the first entry, which is too old to be in the cache.
    disk.flip_bit(&name, (HEADER_BLOCK_BYTES as u64 + 100) * 8);

    let error = wal.read(0..20, 1 << 20).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert!(
        error
            .to_string()
            .starts_with(&format!("entry 1/0 at byte 4096 of segment {name}")),
        "{error}"
    );
    assert_eq!(
        wal.read(1..20, 1 << 20).unwrap().len(),
        19,
        "the others are fine"
    );
}
