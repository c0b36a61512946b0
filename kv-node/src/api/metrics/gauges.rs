//! Metrics that describe the state of a node. They are updated at each scrape.
//!
//! The *hub* distributes events to the watches of a node.

use kv_core::AlarmKind;
use metrics::{Gauge, describe_counter, describe_gauge, gauge};

use super::{alarms, process, watch};
use crate::node::Node;

/// Handles for these metrics.
pub(super) struct NodeGauges {
    has_leader: Gauge,
    is_leader: Gauge,
    is_learner: Gauge,
    committed_index: Gauge,
    applied_index: Gauge,
    pending_proposals: Gauge,
    term: Gauge,
    last_index: Gauge,
    log_segments: Gauge,
    log_bytes: Gauge,
    log_queued_bytes: Gauge,
    log_written_bytes: Gauge,
    store_bytes: Gauge,
    db_total_bytes: Gauge,
    db_in_use_bytes: Gauge,
    store_damaged: Gauge,
    quota_bytes: Gauge,
    revision: Gauge,
    compact_revision: Gauge,
    keys: Gauge,
    autopilot_healthy: Gauge,
    failure_tolerance: Gauge,
    alarms: [(AlarmKind, Gauge); 2],
    process: process::ProcessGauges,
    watch: watch::WatchGauges,
}

impl NodeGauges {
    pub(super) fn new() -> NodeGauges {
        NodeGauges {
            has_leader: gauge!("etcd_server_has_leader"),
            is_leader: gauge!("etcd_server_is_leader"),
            is_learner: gauge!("etcd_server_is_learner"),
            committed_index: gauge!("etcd_server_proposals_committed_total"),
            pending_proposals: gauge!("etcd_server_proposals_pending"),
            applied_index: gauge!("etcd_server_proposals_applied_total"),
            term: gauge!("quorate_raft_term"),
            last_index: gauge!("quorate_raft_last_index"),
            log_segments: gauge!("quorate_wal_segments"),
            log_bytes: gauge!("quorate_wal_disk_bytes"),
            log_queued_bytes: gauge!("quorate_wal_queued_bytes"),
            log_written_bytes: gauge!("etcd_disk_wal_write_bytes_total"),
            store_bytes: gauge!("quorate_store_disk_bytes"),
            db_total_bytes: gauge!("etcd_mvcc_db_total_size_in_bytes"),
            db_in_use_bytes: gauge!("etcd_mvcc_db_total_size_in_use_in_bytes"),
            store_damaged: gauge!("quorate_store_damaged"),
            quota_bytes: gauge!("etcd_server_quota_backend_bytes"),
            revision: gauge!("etcd_debugging_mvcc_current_revision"),
            compact_revision: gauge!("etcd_debugging_mvcc_compact_revision"),
            keys: gauge!("etcd_debugging_mvcc_keys_total"),
            autopilot_healthy: gauge!("quorate_autopilot_healthy"),
            failure_tolerance: gauge!("quorate_autopilot_failure_tolerance"),
            alarms: [AlarmKind::NoSpace, AlarmKind::Corrupt].map(|kind| {
                (
                    kind,
                    gauge!("quorate_alarms", "alarm" => alarms::alarm_name(kind)),
                )
            }),
            process: process::ProcessGauges::new(),
            watch: watch::WatchGauges::new(),
        }
    }

    pub(super) fn update(&self, node: &Node) {
        let status = node.status();
        let set_flag = |gauge: &Gauge, is_set: bool| gauge.set(if is_set { 1.0 } else { 0.0 });
        set_flag(&self.has_leader, status.leader.is_some());
        set_flag(
            &self.is_leader,
            status.leader == Some(node.identity().member_id),
        );
        set_flag(&self.is_learner, status.is_learner);

        self.committed_index.set(status.committed_index as f64);
        self.pending_proposals.set(node.pending_proposals() as f64);
        self.applied_index.set(status.applied_index as f64);
        self.term.set(status.term as f64);
        self.last_index.set(status.last_log_index as f64);

        let log = node.wal().stats();
        self.log_segments.set(log.segments as f64);
        self.log_bytes.set(log.disk_bytes as f64);
        self.log_queued_bytes.set(log.queued_bytes as f64);
        self.log_written_bytes.set(log.written_bytes as f64);

        self.store_bytes.set(status.db_size_bytes as f64);
        // The size on disk or the bytes in use, whichever is larger.
        self.db_total_bytes.set(status.etcd_db_size_bytes() as f64);
        self.db_in_use_bytes.set(status.db_used_bytes as f64);
        set_flag(&self.store_damaged, node.store().damage().is_some());
        self.quota_bytes.set(status.quota_bytes as f64);
        self.revision.set(status.revision as f64);
        self.compact_revision.set(node.store().compacted() as f64);
        self.keys.set(node.store().keys() as f64);

        // Only the leader knows the health of the cluster. Other nodes report NaN.
        let health = node.membership().cluster_health();
        let or_nan = |value: Option<f64>| value.unwrap_or(f64::NAN);
        self.autopilot_healthy
            .set(or_nan(health.map(|(healthy, _)| f64::from(healthy))));
        self.failure_tolerance
            .set(or_nan(health.map(|(_, tolerance)| tolerance as f64)));

        let raised = node.alarms();
        for (kind, gauge) in &self.alarms {
            gauge.set(raised.iter().filter(|alarm| alarm.kind == *kind).count() as f64);
        }

        self.process.update();
        self.watch.update(&node.hub().stats());
    }
}

/// Registers the descriptions of all metrics of a node.
pub(super) fn describe() {
    describe_member();
    describe_proposals();
    describe_storage();
    describe_cluster_health();
    describe_requests();
    describe_gauge!(
        "process_start_time_seconds",
        "Start time of the node in seconds since the Unix epoch."
    );
    process::describe();
}

fn describe_member() {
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
}

fn describe_proposals() {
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
}

fn describe_storage() {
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
}

fn describe_cluster_health() {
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
}

fn describe_requests() {
    describe_counter!("grpc_server_started_total", "gRPC calls started.");
    describe_counter!("grpc_server_handled_total", "gRPC calls ended, by code.");
    describe_counter!(
        "quorate_rest_requests_total",
        "REST API responses by status class."
    );
    describe_counter!("etcd_server_health_success", "Successful health checks.");
    describe_counter!("etcd_server_health_failures", "Failed health checks.");
}
