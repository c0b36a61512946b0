//! Records the history of a run.

use super::role::WorkloadRole;
use crate::cluster::WORKLOAD_KEY_PREFIX;
use crate::gaps::PauseDetector;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_checkers::history::{Outcome, Record, Request};

/// Minimum number of operations on keys that must start during each fault.
pub(crate) const OPERATIONS_DURING_FAULT_MIN: usize = 30;

/// Whether a request is of a kind that the clients with a target rate send: a plain read or write.
///
/// Only such requests measure the load: the lock and lease clients have their own pace, and watches
/// last as long as the run. Puts with a lease and transactions are excluded because the lock and
/// lease clients send those.
pub(crate) fn is_key_operation(request: &Request) -> bool {
    match request {
        Request::Put { lease, .. } => lease.is_none(),
        Request::Read { .. }
        | Request::Delete { .. }
        | Request::CompareAndSet { .. }
        | Request::SetAdd { .. }
        | Request::SetRead { .. } => true,
        Request::Txn(_)
        | Request::Watch { .. }
        | Request::LockAcquire { .. }
        | Request::LockRelease { .. }
        | Request::LeaseGrant { .. }
        | Request::LeaseKeepAlive { .. }
        | Request::LeaseTimeToLive { .. }
        | Request::LeaseRevoke { .. }
        | Request::Hash { .. }
        | Request::Compact { .. } => false,
    }
}

/// The number of operations by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) struct OutcomeCounts {
    /// Executed and answered.
    pub(crate) ok: u64,
    /// Certainly not executed.
    pub(crate) failed: u64,
    /// Unknown outcome.
    pub(crate) unknown: u64,
}

impl OutcomeCounts {
    /// The number of all operations.
    pub(crate) fn total(self) -> u64 {
        self.ok + self.failed + self.unknown
    }

    /// Counts an operation.
    pub(crate) fn add(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Ok(_) => self.ok += 1,
            Outcome::Failed(_) => self.failed += 1,
            Outcome::Unknown(_) => self.unknown += 1,
        }
    }
}

/// Collects the records of all clients, with times from the same clock. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Recorder {
    shared: Arc<RecorderState>,
}

struct RecorderState {
    prefix: String,
    role: WorkloadRole,
    started: Instant,
    records: Mutex<Vec<Record>>,
    next_client_id: AtomicU32,
    next_unique_id: AtomicU64,
    pause_detector: PauseDetector,
}

impl Recorder {
    /// Starts an empty history.
    pub(crate) fn new() -> Recorder {
        Recorder::with_prefix(
            WORKLOAD_KEY_PREFIX,
            WorkloadRole::ChaosRun,
            PauseDetector::default(),
        )
    }

    /// Starts an empty history, whose keys get a unique prefix below `prefix`. Every record is
    /// passed to `pause_detector`, which measures the gaps between acknowledged writes.
    pub(crate) fn with_prefix(
        prefix: &str,
        role: WorkloadRole,
        pause_detector: PauseDetector,
    ) -> Recorder {
        Recorder {
            shared: Arc::new(RecorderState {
                prefix: format!("{prefix}{:08x}/", rand::random::<u32>()),
                role,
                started: Instant::now(),
                records: Mutex::default(),
                next_client_id: AtomicU32::new(1),
                next_unique_id: AtomicU64::new(1),
                pause_detector,
            }),
        }
    }

    /// The prefix of all keys of this run. It is unique because the cluster may contain keys of
    /// earlier runs.
    pub(crate) fn prefix(&self) -> &str {
        &self.shared.prefix
    }

    /// Whether the workload belongs to a chaos run or to the demo's continuous check.
    pub(super) fn role(&self) -> WorkloadRole {
        self.shared.role
    }

    /// Nanoseconds since the run began.
    pub(crate) fn now_ns(&self) -> u64 {
        u64::try_from(self.shared.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// A new unique number for a client.
    pub(crate) fn next_client_id(&self) -> u32 {
        self.shared.next_client_id.fetch_add(1, Ordering::Relaxed)
    }

    /// A new unique number for a value or a watch.
    pub(crate) fn next_unique_id(&self) -> u64 {
        self.shared.next_unique_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a record that ends now.
    pub(crate) fn record(
        &self,
        client: u32,
        endpoint: &str,
        start_ns: u64,
        request: Request,
        outcome: Outcome,
    ) {
        let record = Record {
            client,
            endpoint: endpoint.to_owned(),
            start_ns,
            end_ns: self.now_ns(),
            request,
            outcome,
        };

        let ended = self.shared.started + Duration::from_nanos(record.end_ns);
        self.shared.pause_detector.observe(&record, ended);
        self.shared.records.lock().push(record);
    }

    /// The number of operations that were certainly executed.
    pub(crate) fn success_count(&self) -> u64 {
        let records = self.shared.records.lock();
        records
            .iter()
            .filter(|record| record.answer().is_some())
            .count() as u64
    }

    /// The number of finished operations on keys that started at or after a time.
    pub(crate) fn key_operations_since(&self, start_ns: u64) -> usize {
        let records = self.shared.records.lock();
        let recent = records.iter().filter(|record| record.start_ns >= start_ns);
        recent
            .filter(|record| is_key_operation(&record.request))
            .count()
    }

    /// All records, sorted by start time.
    pub(crate) fn into_history(self) -> Vec<Record> {
        let mut records = std::mem::take(&mut *self.shared.records.lock());
        records.sort_by_key(|record| record.start_ns);
        records
    }
}
