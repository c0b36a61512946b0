//! Fails one file operation, and another during the recovery. No data may be lost, and restarts
//! must be enough to recover.
//!
//! A sweep repeats this for all points of a phase. A `Phase` is an activity of a node, such as its
//! start or a compaction. A `FaultPoint` is a fault at the nth operation of one kind on one kind of
//! file. The `Whole` outcomes mean that all nodes serve all data in the end.

use std::time::Duration;

use quorate_harness::{Fault, FaultPoint, FaultyDisk};
use tokio::time::{sleep, timeout};

use super::fixture::SweepCluster;
use super::phase::Phase;
use super::prepared::SweepFixture;
use super::{CaseResult, Outcome};

/// How long after the end of a phase a file operation still counts as part of it. This covers the
/// next commit of the store, which comes within a second.
const GRACE_PERIOD: Duration = Duration::from_millis(1200);
/// How long a fault stays active after it first occurs, so that the other members can reach it too.
/// No check depends on this duration.
const FAULT_DURATION: Duration = Duration::from_millis(400);
/// How often a running case checks whether its fault has occurred.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a phase without a fault, and returns a point for each fault that its operations can have.
pub(super) async fn discover_fault_points(
    fixture: &mut SweepFixture,
    phase: Phase,
) -> CaseResult<Vec<FaultPoint>> {
    phase.prepare(fixture).await?;
    let sweep_cluster = &mut fixture.sweep_cluster;
    let disk = sweep_cluster.disks[phase.faulty_nodes(sweep_cluster)[0]].clone();

    // Operations count from 1, so this fault never occurs, and the disk only records them.
    let nth = 0;
    let (any_operation, any_file) = ("*", "*");
    disk.fail_at(&FaultPoint::new(Fault::Io, any_operation, any_file, nth));
    phase.run(sweep_cluster).await?;
    sleep(GRACE_PERIOD).await;
    sweep_cluster.kill(&sweep_cluster.all_nodes());

    let mut points = Vec::new();
    for ((operation, file), count) in disk.operations() {
        // The log clears a segment page by page, so two of these many operations are enough.
        let count = if operation == "zero" {
            count.min(2)
        } else {
            count
        };
        for fault in Fault::ALL
            .into_iter()
            .filter(|fault| fault.applies_to(&operation))
        {
            points.extend((1..=count).map(|nth| FaultPoint::new(fault, &operation, &file, nth)));
        }
    }
    Ok(points)
}

/// Runs `phase` with a fault at `point`, restarts the nodes with a fault at `recovery_point`, and
/// checks that they have all data after one more restart.
///
/// Each fault may occur up to `grace_period` after the end of its phase. `None` allows
/// `GRACE_PERIOD` for the first fault, and no extra time for the second.
pub(super) async fn run(
    fixture: &mut SweepFixture,
    phase: Phase,
    point: &FaultPoint,
    recovery_point: &FaultPoint,
    grace_period: Option<Duration>,
) -> CaseResult<Outcome> {
    phase.prepare(fixture).await?;
    let sweep_cluster = &mut fixture.sweep_cluster;
    let faulty_nodes = phase.faulty_nodes(sweep_cluster);
    let disks: Vec<_> = faulty_nodes
        .iter()
        .map(|index| sweep_cluster.disks[*index].clone())
        .collect();

    let first_fault = run_with_fault(
        &disks,
        point,
        grace_period.unwrap_or(GRACE_PERIOD),
        phase.run(sweep_cluster),
    )
    .await?;
    // After a kill or a stop, the nodes are not expected to keep serving.
    if point.fault != Fault::Kill && phase != Phase::Stop {
        check_without_restart(sweep_cluster)
            .await
            .map_err(|error| format!("without a restart, {error}"))?;
    }

    let should_be_reported =
        first_fault.is_some() && point.fault == Fault::Io && phase != Phase::Stop;
    let is_unreported = should_be_reported
        && timeout(
            grace_period.unwrap_or(GRACE_PERIOD),
            wait_until_reported(sweep_cluster),
        )
        .await
        .is_err();

    // Inject the second fault while the nodes recover from the first.
    sweep_cluster.kill(&faulty_nodes);
    let second_fault = run_with_fault(
        &disks,
        recovery_point,
        grace_period.unwrap_or_default(),
        Phase::Start.run(sweep_cluster),
    )
    .await?;

    sweep_cluster.kill(&faulty_nodes);
    sweep_cluster.start(&faulty_nodes);
    sweep_cluster
        .verify()
        .await
        .map_err(|error| format!("{error} (second fault: {second_fault:?})"))?;

    Ok(match (first_fault, second_fault) {
        (None, _) => Outcome::NotReached,
        _ if is_unreported => Outcome::WholeUnreported,
        (Some(_), None) => Outcome::Whole,
        (Some(_), Some(_)) => Outcome::WholeAfterTwo,
    })
}

/// Runs `work` on disks that fail at `point`, and then clears the fault. Returns the operation that
/// failed, or `None` if the point was not reached.
async fn run_with_fault(
    disks: &[FaultyDisk],
    point: &FaultPoint,
    grace_period: Duration,
    work: impl Future<Output = CaseResult>,
) -> CaseResult<Option<String>> {
    for disk in disks {
        disk.fail_at(point);
    }

    let failed_operation = || disks.iter().find_map(FaultyDisk::failed_operation);
    let wait_for_fault = async || {
        while failed_operation().is_none() {
            sleep(POLL_INTERVAL).await;
        }
    };

    // The work may never finish after a fault, so it is cancelled shortly after one.
    let result = tokio::select! {
        biased;
        result = Box::pin(work) => result,
        () = async { wait_for_fault().await; sleep(FAULT_DURATION).await } => Ok(()),
    };
    if timeout(grace_period, wait_for_fault()).await.is_err() {
        // No fault has occurred, so the work must have succeeded.
        result?;
    } else if disks.iter().any(|disk| disk.failed_operation().is_none()) {
        // Give the other members time to reach the fault as well.
        sleep(FAULT_DURATION).await;
    }

    disks.iter().for_each(FaultyDisk::clear_fault);
    Ok(failed_operation())
}

/// After an I/O error, a node may exit. If none does, they must all serve again, and acknowledged
/// writes must survive a purge of the log.
async fn check_without_restart(sweep_cluster: &mut SweepCluster) -> CaseResult {
    if sweep_cluster.cluster.running() != sweep_cluster.all_nodes() {
        return Ok(());
    }

    let check = async {
        sweep_cluster.wait_until_ready().await?;
        // With `--snapshot-count=10`, this spans two snapshots.
        let writes_to_purge_log = 22;
        sweep_cluster.write(writes_to_purge_log).await?;
        // Reads all keys from each node, and returns the first wrong response.
        sweep_cluster.find_mismatch().await
    };
    match Box::pin(check).await {
        Ok(Some(mismatch)) => Err(mismatch),
        Err(error) if sweep_cluster.cluster.running() == sweep_cluster.all_nodes() => Err(error),
        // Either the check has passed, or it has failed because a node has exited, which is
        // allowed.
        _ => Ok(()),
    }
}

/// Waits until a node has exited, or shows an error of its disk.
async fn wait_until_reported(sweep_cluster: &mut SweepCluster) {
    loop {
        for index in sweep_cluster.all_nodes() {
            if !sweep_cluster.is_alive(index)
                || sweep_cluster
                    .has_reported_disk_error(index)
                    .await
                    .unwrap_or(false)
            {
                return;
            }
        }
        sleep(10 * POLL_INTERVAL).await;
    }
}
