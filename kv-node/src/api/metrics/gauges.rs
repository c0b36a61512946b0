//! Metrics that describe the state of a node. They are updated at each scrape.
//!
//! The *hub* distributes events to the watches of a node.

use kv_core::AlarmKind;
use metrics::Gauge;

use super::{alarms, process, watch};
use crate::node::Node;
use crate::telemetry::catalog;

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
            has_leader: catalog::SERVER_HAS_LEADER.handle(),
            is_leader: catalog::SERVER_IS_LEADER.handle(),
            is_learner: catalog::SERVER_IS_LEARNER.handle(),
            committed_index: catalog::SERVER_PROPOSALS_COMMITTED.handle(),
            pending_proposals: catalog::SERVER_PROPOSALS_PENDING.handle(),
            applied_index: catalog::SERVER_PROPOSALS_APPLIED.handle(),
            term: catalog::RAFT_TERM.handle(),
            last_index: catalog::RAFT_LAST_INDEX.handle(),
            log_segments: catalog::WAL_SEGMENTS.handle(),
            log_bytes: catalog::WAL_DISK_BYTES.handle(),
            log_queued_bytes: catalog::WAL_QUEUED_BYTES.handle(),
            log_written_bytes: catalog::DISK_WAL_WRITE_BYTES.handle(),
            store_bytes: catalog::STORE_DISK_BYTES.handle(),
            db_total_bytes: catalog::MVCC_DB_TOTAL_SIZE_IN_BYTES.handle(),
            db_in_use_bytes: catalog::MVCC_DB_TOTAL_SIZE_IN_USE_IN_BYTES.handle(),
            store_damaged: catalog::STORE_DAMAGED.handle(),
            quota_bytes: catalog::SERVER_QUOTA_BACKEND_BYTES.handle(),
            revision: catalog::MVCC_CURRENT_REVISION.handle(),
            compact_revision: catalog::MVCC_COMPACT_REVISION.handle(),
            keys: catalog::MVCC_KEYS.handle(),
            autopilot_healthy: catalog::AUTOPILOT_HEALTHY.handle(),
            failure_tolerance: catalog::AUTOPILOT_FAILURE_TOLERANCE.handle(),
            alarms: [AlarmKind::NoSpace, AlarmKind::Corrupt].map(|kind| {
                (
                    kind,
                    catalog::ALARMS.with_labels([alarms::alarm_name(kind)]),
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
