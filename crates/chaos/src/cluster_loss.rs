//! The last step of the `lose-cluster` scenario: all nodes are destroyed under load, and restored
//! from the archive.

use std::time::Duration;

use anyhow::anyhow;
use kv_process::outln;
use quorate_checkers::{Check, Record, Reply, Request};

use crate::{
    cluster::Cluster,
    fault::{Fault, FaultKind, InjectedFault},
    harness_check::check_from_result,
    workload::{self, OPERATIONS_DURING_FAULT_MIN, Recorder, Workload},
};

/// How long the clients run before each check whether they have done enough operations.
const LOAD_ROUND_DURATION: Duration = Duration::from_secs(2);
/// The maximum number of such checks. If the load is still too low, the run is inconclusive.
const LOAD_ROUNDS_MAX: usize = 15;

/// The result of destroying and restoring the cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterLoss {
    /// When the nodes were killed, in nanoseconds since the run began.
    pub(crate) at_ns: u64,
    /// The latest revision that the archive had.
    restored_revision: u64,
}

/// Destroys the cluster, ends the workload, and restores the cluster. The restored keys are added
/// to the history as a read at the restored revision, so that the checkers compare them with what
/// the lost cluster had then.
pub(crate) async fn destroy_and_restore(
    cluster: &mut Cluster,
    workload: Workload,
    recorder: &Recorder,
    faults: &mut Vec<InjectedFault>,
) -> anyhow::Result<ClusterLoss> {
    cluster.undo_all_faults()?;
    cluster.wait_for_healthy_archive().await?;
    let start_ns = recorder.now_ns();
    wait_for_load(recorder, start_ns).await;

    let fault = Fault {
        kind: FaultKind::LoseCluster,
        // The fault has no planned duration.
        hold_ms: 0,
    };
    let at_ns = recorder.now_ns();
    outln!("{:>7.1} s  {fault}", at_ns as f64 / 1e9);
    cluster.destroy().await?;
    // The restored cluster reuses the revision numbers of the lost writes. Stop the clients first,
    // so that the recorded history does not contain two writes with the same revision.
    workload.stop().await?;

    let revision = cluster.restore().await?;
    let endpoints = cluster.endpoints().borrow().clone();
    workload::read_restored_keys(&endpoints, recorder, revision).await?;

    faults.push(InjectedFault {
        description: format!("{fault} at revision {revision}"),
        fault,
        start_ns,
        end_ns: recorder.now_ns(),
        elections: None,
        // No findings of `quorate status` are collected during this fault.
        diagnosis: Vec::new(),
    });
    Ok(ClusterLoss {
        at_ns,
        restored_revision: revision,
    })
}

/// Lets the clients run until they have done enough operations for a conclusive result. This must
/// happen before the fault, because the clients are stopped when the cluster is destroyed.
async fn wait_for_load(recorder: &Recorder, start_ns: u64) {
    for _ in 0..LOAD_ROUNDS_MAX {
        tokio::time::sleep(LOAD_ROUND_DURATION).await;
        if recorder.key_operations_since(start_ns) >= OPERATIONS_DURING_FAULT_MIN {
            return;
        }
    }
}

impl ClusterLoss {
    /// Checks that the oldest lost write was acknowledged at most `lost_period_max` before the
    /// nodes were killed.
    pub(crate) fn check(self, history: &[Record], lost_period_max: Duration) -> Check {
        let lost_write_times_ns: Vec<u64> = history
            .iter()
            .filter(|record| self.is_lost_write(record))
            .map(|record| record.end_ns)
            .collect();
        let lost_period = Duration::from_nanos(
            lost_write_times_ns
                .iter()
                .min()
                .map_or(0, |oldest_ns| self.at_ns.saturating_sub(*oldest_ns)),
        );

        let description = format!(
            "the restored cluster lacks at most {:.1} s of writes: {:.2} s",
            lost_period_max.as_secs_f64(),
            lost_period.as_secs_f64()
        );
        let result = if lost_period <= lost_period_max {
            Ok(())
        } else {
            Err(anyhow!(
                "{} acknowledged writes after revision {} are missing",
                lost_write_times_ns.len(),
                self.restored_revision
            ))
        };
        check_from_result(
            &description,
            lost_write_times_ns.len(),
            "missing writes",
            result,
        )
    }

    /// Whether a record is an acknowledged write with a revision above the restored one.
    fn is_lost_write(self, record: &Record) -> bool {
        let Some(response) = record.answer() else {
            return false;
        };

        let is_write = match &response.reply {
            Reply::Put | Reply::CompareAndSet { succeeded: true } => true,
            // The workload's transactions write only if they have comparisons, and those hold.
            Reply::Txn(txn) => {
                txn.succeeded
                    && matches!(&record.request, Request::Txn(request) if !request.compares.is_empty())
            }
            _ => false,
        };
        is_write && response.revision > self.restored_revision
    }
}
