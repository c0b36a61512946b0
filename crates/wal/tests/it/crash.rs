//! Cuts the power at every disk operation, with every kind of data loss. Acknowledged requests must
//! survive in order, and the log must remain usable, even if the power fails again during recovery.
//!
//! A `Workload` sends the same random requests to a log and to a `Model` of its expected contents.
//! `SimDisk::fork` makes an independent copy of the simulated disk.

use kv_wal::Wal;
use kv_wal::sim::{Crash, Fault, SimDisk};

use crate::support::{Model, Workload, options_without_thread};

const SEGMENT_BYTES: u64 = 12 << 10;

fn open(disk: &SimDisk) -> Wal {
    Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES))
        .expect("a torn log opens")
        .0
}

/// Runs requests until the power fails at the given disk operation. Returns `None` if it fails
/// before the log is open.
fn run_until_power_cut(
    disk: &SimDisk,
    operation: u64,
    initial: &Model,
    seed: u64,
    requests: usize,
) -> Option<Workload> {
    disk.fail_at(operation, Fault::PowerOff);
    let (wal, _) = Wal::open(disk.mount(), options_without_thread(SEGMENT_BYTES)).ok()?;
    let mut workload = Workload::new(wal, initial.clone(), seed);
    workload.run_requests(requests);
    Some(workload)
}

/// The ways in which a crash treats unsynced data: it loses all, keeps all, or keeps a random part.
fn crash_modes(seed: u64) -> impl Iterator<Item = Crash> {
    [Crash::LoseAll, Crash::KeepAll]
        .into_iter()
        .chain((0..4).map(move |n| Crash::Random(seed * 100 + n)))
}

/// Reopens the log after a crash, checks it against the workload, and returns its contents. Without
/// a workload, no request was sent, so the log must equal `initial`.
fn recover_and_check(disk: &SimDisk, workload: Option<&Workload>, initial: &Model) -> Model {
    let wal = open(disk);
    let recovered = match workload {
        Some(workload) => workload.check_recovered(&wal),
        None => {
            let recovered = Model::from_wal(&wal).expect("it can be read");
            assert_eq!(&recovered, initial, "there were no requests");
            recovered
        }
    };
    wal.close();
    recovered
}

#[test]
fn a_power_cut_at_any_operation_loses_nothing_acknowledged() {
    const REQUESTS: usize = 60;
    let mut cut_count = 0u64;
    let mut torn_end_count = 0u64;
    let mut max_acked_changes = 0usize;
    let mut has_several_segments = false;

    for seed in 1..=3u64 {
        // A run without faults counts the disk operations.
        let baseline = SimDisk::new();
        let never = u64::MAX;
        let workload =
            run_until_power_cut(&baseline, never, &Model::default(), seed, REQUESTS).unwrap();
        assert_eq!(
            workload.acked_changes(),
            workload.requested_changes(),
            "everything is acknowledged"
        );
        has_several_segments |= workload.wal.stats().segments >= 2;

        let operations = baseline.operations();
        for operation in 1..=operations {
            let disk = SimDisk::new();
            let workload = run_until_power_cut(&disk, operation, &Model::default(), seed, REQUESTS);
            max_acked_changes = max_acked_changes.max(
                workload
                    .as_ref()
                    .map_or(0, |workload| workload.acked_changes()),
            );

            for crash in crash_modes(seed * 1000 + operation) {
                let crashed = disk.fork();
                crashed.crash(crash);
                // Opening repairs a torn end, so each check gets its own fork of the disk.
                let probe = crashed.fork();
                let (_, report) =
                    Wal::open(probe.mount(), options_without_thread(SEGMENT_BYTES)).unwrap();
                torn_end_count += u64::from(report.torn.is_some());
                let recovered =
                    recover_and_check(&crashed.fork(), workload.as_ref(), &Model::default());
                cut_count += 1;

                // The second power cut comes during recovery or at any time after it. The
                // arithmetic only varies its time and the seed from run to run.
                let second_cut = crashed.operations() + 1 + (operation * 7 + cut_count) % 25;
                let (second_seed, second_requests) = (cut_count + 77, 12);
                let second_workload = run_until_power_cut(
                    &crashed,
                    second_cut,
                    &recovered,
                    second_seed,
                    second_requests,
                );
                crashed.crash(Crash::Random(cut_count));
                match &second_workload {
                    Some(second_workload) => {
                        recover_and_check(&crashed, Some(second_workload), &recovered);
                    }
                    // Recovery was interrupted, so the first workload still applies.
                    None => {
                        recover_and_check(&crashed, workload.as_ref(), &Model::default());
                    }
                }
            }
        }
    }

    println!(
        "{cut_count} power cuts, {torn_end_count} with a torn end, up to {max_acked_changes} acknowledged changes"
    );
    assert!(
        cut_count > 1000 && torn_end_count > 100 && max_acked_changes > 50 && has_several_segments,
        "the test has become trivial"
    );
}

#[test]
fn leftovers_of_a_torn_batch_never_come_back() {
    // A batch is torn so that its end survives. Then shorter batches are written over it and lost
    // again.
    for seed in 0..300 {
        let disk = SimDisk::new();
        let mut model = Model::default();
        for restart in 0..4u64 {
            // The power fails four to eight disk operations after the restart.
            let cut = disk.operations() + 4 + (seed + restart) % 5;
            let (workload_seed, requests) = (seed * 10 + restart, 6);
            let workload = run_until_power_cut(&disk, cut, &model, workload_seed, requests);
            disk.crash(Crash::Random(seed * 100 + restart));
            model = recover_and_check(&disk, workload.as_ref(), &model);
        }
    }
}

#[test]
fn a_killed_process_loses_nothing_that_was_written() {
    let disk = SimDisk::new();
    let seed = 5;
    let mut workload = Workload::new(open(&disk), Model::default(), seed);
    workload.run_requests(200);

    disk.crash(Crash::KeepAll);
    let wal = open(&disk);
    assert_eq!(&Model::from_wal(&wal).unwrap(), workload.model());
}
