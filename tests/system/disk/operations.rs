//! Fails one file operation, and another during the recovery. No data may be lost, and restarts
//! must be enough to recover.

use std::time::Duration;

use quorate_harness::{Fault, FaultyDisk, Point};
use tokio::time::{sleep, timeout};

use super::phase::Phase;
use super::prepared::Bench;
use super::rig::Rig;
use super::{Outcome, Verdict};

/// A phase includes the next commit of the store, which comes within a second.
const TAIL: Duration = Duration::from_millis(1200);
/// How long a fault lasts, during which the other members can reach it too. No verdict depends on
/// it.
const LASTS: Duration = Duration::from_millis(400);
/// How often a running case checks whether its fault has occurred.
const POLL: Duration = Duration::from_millis(20);

/// Runs a phase without a fault, and returns all points that it has passed.
pub(super) async fn points(bench: &mut Bench, phase: Phase) -> Verdict<Vec<Point>> {
    phase.approach(bench).await?;
    let rig = &mut bench.rig;
    let disk = rig.disks[phase.victims(rig)[0]].clone();
    disk.fail_at(&Point::new(Fault::Io, "*", "*", 0));
    phase.run(rig).await?;
    sleep(TAIL).await;
    rig.kill(&rig.all());
    let mut points = Vec::new();
    for ((operation, file), count) in disk.operations() {
        // The log clears a segment page by page.
        let count = if operation == "zero" {
            count.min(2)
        } else {
            count
        };
        for fault in Fault::ALL
            .into_iter()
            .filter(|fault| fault.applies_to(&operation))
        {
            points.extend((1..=count).map(|nth| Point::new(fault, &operation, &file, nth)));
        }
    }
    Ok(points)
}

/// `again` is a point of the next start. Each point may come up to `tail` after the end of its
/// phase.
pub(super) async fn run(
    bench: &mut Bench,
    phase: Phase,
    point: &Point,
    again: &Point,
    tail: Option<Duration>,
) -> Verdict<Outcome> {
    phase.approach(bench).await?;
    let rig = &mut bench.rig;
    let victims = phase.victims(rig);
    let disks: Vec<_> = victims.iter().map(|at| rig.disks[*at].clone()).collect();
    let first = run_with_fault(&disks, point, tail.unwrap_or(TAIL), phase.run(rig)).await?;
    if point.fault != Fault::Kill && phase != Phase::Stop {
        check_after_error(rig)
            .await
            .map_err(|error| format!("without a restart, {error}"))?;
    }
    let is_absorbed = first.is_some() && point.fault == Fault::Io && phase != Phase::Stop;
    let is_unreported = is_absorbed
        && timeout(tail.unwrap_or(TAIL), until_reported(rig))
            .await
            .is_err();
    rig.kill(&victims);
    let second = run_with_fault(
        &disks,
        again,
        tail.unwrap_or_default(),
        Phase::Start.run(rig),
    )
    .await?;
    rig.kill(&victims);
    rig.start(&victims);
    rig.verify()
        .await
        .map_err(|error| format!("{error} (second fault: {second:?})"))?;
    Ok(match (first, second) {
        (None, _) => Outcome::NotReached,
        _ if is_unreported => Outcome::WholeUnreported,
        (Some(_), None) => Outcome::Whole,
        (Some(_), Some(_)) => Outcome::WholeAfterTwo,
    })
}

/// Runs `work` on disks that fail at `point`, and then clears the fault. Returns the operation that
/// failed.
async fn run_with_fault(
    disks: &[FaultyDisk],
    point: &Point,
    tail: Duration,
    work: impl Future<Output = Verdict>,
) -> Verdict<Option<String>> {
    for disk in disks {
        disk.fail_at(point);
    }
    let hit = || disks.iter().find_map(FaultyDisk::hit);
    let until_hit = async || {
        while hit().is_none() {
            sleep(POLL).await;
        }
    };
    let done = tokio::select! {
        biased;
        done = Box::pin(work) => done,
        () = async { until_hit().await; sleep(LASTS).await } => Ok(()),
    };
    if timeout(tail, until_hit()).await.is_err() {
        done?;
    } else if disks.iter().any(|disk| disk.hit().is_none()) {
        sleep(LASTS).await;
    }
    disks.iter().for_each(FaultyDisk::clear_fault);
    Ok(hit())
}

/// After an error, a node may exit. If none does, they must work again, and what they acknowledge
/// must last although the log is purged.
async fn check_after_error(rig: &mut Rig) -> Verdict {
    if rig.cluster.running() != rig.all() {
        return Ok(());
    }
    let answer = async {
        rig.ready().await?;
        rig.write(22).await?;
        rig.wrong_answer().await
    };
    match Box::pin(answer).await {
        Ok(Some(wrong)) => Err(wrong),
        Err(error) if rig.cluster.running() == rig.all() => Err(error),
        _ => Ok(()),
    }
}

/// Waits until a node has exited, or shows an error of its disk.
async fn until_reported(rig: &mut Rig) {
    loop {
        for at in rig.all() {
            if !rig.is_alive(at) || rig.has_noted_error(at).await.unwrap_or(false) {
                return;
            }
        }
        sleep(10 * POLL).await;
    }
}
