//! Metrics that describe the state of a node. They are updated at each scrape.

use kv_core::AlarmKind;
use metrics::{Gauge, describe_counter, describe_gauge, gauge};

use super::{alarms, process, watch};
use crate::node::Node;

/// Handles for these metrics.
pub(super) struct Gauges {
    has_leader: Gauge,
    is_leader: Gauge,
    is_learner: Gauge,
    committed: Gauge,
    applied: Gauge,
    pending: Gauge,
    term: Gauge,
    last_index: Gauge,
    log_segments: Gauge,
    log_bytes: Gauge,
    log_queued: Gauge,
    log_written: Gauge,
    store_bytes: Gauge,
    db_total: Gauge,
    db_in_use: Gauge,
    damaged: Gauge,
    quota: Gauge,
    revision: Gauge,
    compacted: Gauge,
    keys: Gauge,
    autopilot_healthy: Gauge,
    failure_tolerance: Gauge,
    alarms: [(AlarmKind, Gauge); 2],
    process: process::ProcessGauges,
    watch: watch::Gauges,
}

impl Gauges {
    pub(super) fn new() -> Gauges {
        Gauges {
            has_leader: gauge!("etcd_server_has_leader"),
            is_leader: gauge!("etcd_server_is_leader"),
            is_learner: gauge!("etcd_server_is_learner"),
            committed: gauge!("etcd_server_proposals_committed_total"),
            pending: gauge!("etcd_server_proposals_pending"),
            applied: gauge!("etcd_server_proposals_applied_total"),
            term: gauge!("quorate_raft_term"),
            last_index: gauge!("quorate_raft_last_index"),
            log_segments: gauge!("quorate_wal_segments"),
            log_bytes: gauge!("quorate_wal_disk_bytes"),
            log_queued: gauge!("quorate_wal_queued_bytes"),
            log_written: gauge!("etcd_disk_wal_write_bytes_total"),
            store_bytes: gauge!("quorate_store_disk_bytes"),
            db_total: gauge!("etcd_mvcc_db_total_size_in_bytes"),
            db_in_use: gauge!("etcd_mvcc_db_total_size_in_use_in_bytes"),
            damaged: gauge!("quorate_store_damaged"),
            quota: gauge!("etcd_server_quota_backend_bytes"),
            revision: gauge!("etcd_debugging_mvcc_current_revision"),
            compacted: gauge!("etcd_debugging_mvcc_compact_revision"),
            keys: gauge!("etcd_debugging_mvcc_keys_total"),
            autopilot_healthy: gauge!("quorate_autopilot_healthy"),
            failure_tolerance: gauge!("quorate_autopilot_failure_tolerance"),
            alarms: [AlarmKind::NoSpace, AlarmKind::Corrupt].map(|kind| {
                (
                    kind,
                    gauge!("quorate_alarms", "alarm" => alarms::name(kind)),
                )
            }),
            process: process::ProcessGauges::new(),
            watch: watch::Gauges::new(),
        }
    }

    pub(super) fn set(&self, node: &Node) {
        let status = node.status();
        let flag = |gauge: &Gauge, on: bool| gauge.set(if on { 1.0 } else { 0.0 });
        flag(&self.has_leader, status.leader.is_some());
        flag(
            &self.is_leader,
            status.leader == Some(node.identity().member_id),
        );
        flag(&self.is_learner, status.is_learner);
        self.committed.set(status.committed_index as f64);
        self.pending.set(node.pending_proposals() as f64);
        self.applied.set(status.applied_index as f64);
        self.term.set(status.term as f64);
        self.last_index.set(status.last_log_index as f64);
        let log = node.wal().stats();
        self.log_segments.set(log.segments as f64);
        self.log_bytes.set(log.disk_bytes as f64);
        self.log_queued.set(log.queued_bytes as f64);
        self.log_written.set(log.written_bytes as f64);
        self.store_bytes.set(status.db_size_bytes as f64);
        self.db_total.set(status.etcd_db_size_bytes() as f64);
        self.db_in_use.set(status.db_used_bytes as f64);
        flag(&self.damaged, node.store().damage().is_some());
        self.quota.set(status.quota_bytes as f64);
        self.revision.set(status.revision as f64);
        self.compacted.set(node.store().compacted() as f64);
        self.keys.set(node.store().keys() as f64);
        let health = node.membership().health_here();
        let known = |value: Option<f64>| value.unwrap_or(f64::NAN);
        self.autopilot_healthy
            .set(known(health.map(|(healthy, _)| f64::from(healthy))));
        self.failure_tolerance
            .set(known(health.map(|(_, tolerance)| tolerance as f64)));
        let raised = node.alarms();
        for (kind, gauge) in &self.alarms {
            gauge.set(raised.iter().filter(|alarm| alarm.kind == *kind).count() as f64);
        }
        self.process.set();
        self.watch.set(&node.hub().stats());
    }
}

/// Registers the descriptions of all metrics of a node.
pub(super) fn describe() {
    describe_gauge!(
        "etcd_server_has_leader",
        "1 while a leader is known, else 0."
    );
    describe_gauge!(
        "etcd_server_is_leader",
        "1 while this member is the leader, else 0."
    );
    describe_gauge!(
        "etcd_server_is_learner",
        "1 while this member is a learner, else 0."
    );
    describe_gauge!(
        "etcd_server_id",
        "Always 1; the label is the ID of this member in hexadecimal."
    );
    describe_gauge!(
        "etcd_server_version",
        "Version of etcd whose API this node provides."
    );
    describe_gauge!(
        "etcd_cluster_version",
        "Version of etcd whose features all members support."
    );
    describe_gauge!(
        "etcd_server_feature_enabled",
        "For each of etcd's feature gates, 1 if this node behaves as with the gate on, else 0."
    );
    describe_gauge!(
        "etcd_disk_defrag_inflight",
        "Defragmentations in progress. They do not block requests."
    );
    describe_gauge!("quorate_version", "Version of Quorate.");
    describe_counter!(
        "etcd_server_proposals_failed_total",
        "Writes that failed or whose outcome is unknown."
    );
    describe_gauge!(
        "etcd_server_proposals_pending",
        "Writes waiting to be committed and applied."
    );
    describe_gauge!(
        "etcd_server_proposals_committed_total",
        "Index of the last committed log entry."
    );
    describe_gauge!(
        "etcd_server_proposals_applied_total",
        "Index of the last applied log entry."
    );
    describe_gauge!(
        "quorate_store_damaged",
        "1 while the store is known to be damaged, else 0."
    );
    describe_gauge!("quorate_raft_term", "Current Raft term.");
    describe_gauge!("quorate_raft_last_index", "Index of the last log entry.");
    describe_gauge!("quorate_wal_segments", "Number of log segment files.");
    describe_gauge!(
        "quorate_wal_disk_bytes",
        "Size of the log on disk, without up to three spare segments."
    );
    describe_gauge!(
        "quorate_wal_queued_bytes",
        "Bytes waiting to be written to the log."
    );
    describe_gauge!(
        "etcd_disk_wal_write_bytes_total",
        "Bytes written to the log."
    );
    describe_gauge!("quorate_store_disk_bytes", "Size of the store on disk.");
    describe_gauge!(
        "etcd_mvcc_db_total_size_in_bytes",
        "Size of the store on disk, or the bytes in use if that is more."
    );
    describe_gauge!(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Bytes in use, which the quota counts: keys and values before compression, their space on disk, or a charge for their memory, whichever is most."
    );
    describe_gauge!(
        "etcd_server_quota_backend_bytes",
        "Quota: writes are rejected when this many bytes are in use."
    );
    describe_gauge!("etcd_debugging_mvcc_current_revision", "Current revision.");
    describe_gauge!(
        "etcd_debugging_mvcc_compact_revision",
        "Compacted revision; -1 before the first compaction."
    );
    describe_gauge!("etcd_debugging_mvcc_keys_total", "Number of keys.");
    describe_gauge!(
        "quorate_autopilot_healthy",
        "On the leader, 1 if all members respond and have caught up, else 0; NaN on other nodes."
    );
    describe_gauge!(
        "quorate_autopilot_failure_tolerance",
        "On the leader, the number of voters that can fail without losing the quorum, not counting stalled ones; NaN on other nodes."
    );
    describe_gauge!(
        "quorate_alarms",
        "Members for which an alarm is raised, by alarm. All members report the same."
    );
    describe_counter!("grpc_server_started_total", "gRPC calls started.");
    describe_counter!("grpc_server_handled_total", "gRPC calls ended, by code.");
    describe_counter!(
        "quorate_rest_requests_total",
        "REST API responses by status class."
    );
    describe_counter!("etcd_server_health_success", "Successful health checks.");
    describe_counter!("etcd_server_health_failures", "Failed health checks.");
    describe_gauge!(
        "process_start_time_seconds",
        "Start time of the node in seconds since the Unix epoch."
    );
    process::describe();
}
