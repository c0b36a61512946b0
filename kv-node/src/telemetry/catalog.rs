//! Every metric of a node, with its type, labels, name and help text. The reference is generated
//! from this table. Metrics that etcd also has keep its names.

use metrics::{Counter, Gauge, Histogram};

kv_serve::metric_table! {
    CLUSTER_VERSION: Gauge["cluster_version"] = "etcd_cluster_version",
        "Version of etcd whose features all members support.";

    LEASE_GRANTED: Counter[] = "etcd_debugging_lease_granted_total",
        "Leases granted.";

    LEASE_RENEWED: Counter[] = "etcd_debugging_lease_renewed_total",
        "Lease renewals. Only the leader counts all of them.";

    LEASE_REVOKED: Counter[] = "etcd_debugging_lease_revoked_total",
        "Leases revoked, including expired ones.";

    LEASE_TTL: Histogram[] = "etcd_debugging_lease_ttl_total",
        "TTLs of granted leases in seconds.";

    MVCC_COMPACT_REVISION: Gauge[] = "etcd_debugging_mvcc_compact_revision",
        "Compacted revision; -1 before the first compaction.";

    MVCC_CURRENT_REVISION: Gauge[] = "etcd_debugging_mvcc_current_revision",
        "Current revision.";

    MVCC_EVENTS: Counter[] = "etcd_debugging_mvcc_events_total",
        "Events delivered to watches.";

    MVCC_KEYS: Gauge[] = "etcd_debugging_mvcc_keys_total",
        "Number of keys.";

    MVCC_SLOW_WATCHER: Gauge[] = "etcd_debugging_mvcc_slow_watcher_total",
        "Watches that are behind and read past events.";

    MVCC_WATCH_STREAM: Gauge[] = "etcd_debugging_mvcc_watch_stream_total",
        "Number of watch streams, including internal ones.";

    MVCC_WATCHER: Gauge[] = "etcd_debugging_mvcc_watcher_total",
        "Open watches on this node, including internal ones.";

    SERVER_ALARMS: Gauge["server_id", "alarm_type"] = "etcd_debugging_server_alarms",
        "1 while this alarm is raised for this member, else 0.";

    SERVER_LEASE_EXPIRED: Counter[] = "etcd_debugging_server_lease_expired_total",
        "Leases expired.";

    WATCH_LOOP_CONTROL_STREAM_DURATION: Histogram[] =
        "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        "Duration of serving a batch of requests that create or cancel watches, or ask for \
         progress.";

    WATCH_LOOP_PROGRESS_DURATION: Histogram[] =
        "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        "Duration of creating the periodic progress notifications of a watch stream.";

    WATCH_LOOP_WATCH_STREAM_DURATION_PER_EVENT: Histogram[] =
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        "Duration of converting a batch of events into watch responses, per event.";

    WATCH_LOOP_WATCH_STREAM_DURATION: Histogram[] =
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        "Duration of converting a batch of events into watch responses, excluding encoding and \
         sending.";

    #[allow(dead_code, reason = "the store records this metric by its name")]
    DISK_BACKEND_COMMIT_DURATION: Histogram[] = kv_store::COMMIT_DURATION,
        "Duration of committing writes to the store's files, including their syncs.";

    DISK_BACKEND_SNAPSHOT_DURATION: Histogram[] = "etcd_disk_backend_snapshot_duration_seconds",
        "Duration of sending or saving a backup.";

    DISK_DEFRAG_INFLIGHT: Gauge[] = "etcd_disk_defrag_inflight",
        "Defragmentations in progress. They do not block requests.";

    DISK_WAL_FSYNC_DURATION: Histogram[] = "etcd_disk_wal_fsync_duration_seconds",
        "Duration of syncing the log to disk.";

    DISK_WAL_WRITE_BYTES: Gauge[] = "etcd_disk_wal_write_bytes_total",
        "Bytes written to the log.";

    MVCC_DB_TOTAL_SIZE_IN_BYTES: Gauge[] = "etcd_mvcc_db_total_size_in_bytes",
        "Size of the store on disk, or the bytes in use if that is more.";

    MVCC_DB_TOTAL_SIZE_IN_USE_IN_BYTES: Gauge[] = "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Bytes in use, which the quota counts: keys and values before compression, their space \
         on disk, or a charge for their memory, whichever is most.";

    MVCC_DELETE: Counter[] = "etcd_mvcc_delete_total",
        "Deletions applied by this member.";

    MVCC_PUT: Counter[] = "etcd_mvcc_put_total",
        "Puts applied by this member.";

    MVCC_RANGE: Counter[] = "etcd_mvcc_range_total",
        "Ranges read by this member.";

    MVCC_TXN: Counter[] = "etcd_mvcc_txn_total",
        "Transactions with several operations applied by this member.";

    NETWORK_ACTIVE_PEERS: Gauge["Local", "Remote"] = "etcd_network_active_peers",
        "On the leader, 1 for each member that answers heartbeats, else 0.";

    NETWORK_CLIENT_GRPC_RECEIVED_BYTES: Counter[] = "etcd_network_client_grpc_received_bytes_total",
        "Bytes of gRPC messages received from clients.";

    NETWORK_CLIENT_GRPC_SENT_BYTES: Counter[] = "etcd_network_client_grpc_sent_bytes_total",
        "Bytes of gRPC messages sent to clients.";

    NETWORK_PEER_RECEIVED_BYTES: Counter["From"] = "etcd_network_peer_received_bytes_total",
        "Bytes of gRPC messages received from another member.";

    NETWORK_PEER_ROUND_TRIP_TIME: Histogram["To"] = "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time of a heartbeat to another member.";

    NETWORK_PEER_SENT_BYTES: Counter["To"] = "etcd_network_peer_sent_bytes_total",
        "Bytes of gRPC messages sent to another member.";

    NETWORK_PEER_SENT_FAILURES: Counter["To"] = "etcd_network_peer_sent_failures_total",
        "Heartbeats that another member did not answer.";

    SERVER_FEATURE_ENABLED: Gauge["name", "stage"] = "etcd_server_feature_enabled",
        "For each of etcd's feature gates, 1 if this node behaves as with the gate on, else 0.";

    SERVER_HAS_LEADER: Gauge[] = "etcd_server_has_leader",
        "1 while a leader is known, else 0.";

    SERVER_HEALTH_FAILURES: Counter[] = "etcd_server_health_failures",
        "Failed health checks.";

    SERVER_HEALTH_SUCCESS: Counter[] = "etcd_server_health_success",
        "Successful health checks.";

    SERVER_HEARTBEAT_SEND_FAILURES: Counter[] = "etcd_server_heartbeat_send_failures_total",
        "Heartbeats of this leader that a member did not answer.";

    SERVER_ID: Gauge["server_id"] = "etcd_server_id",
        "Always 1; the label is the ID of this member in hexadecimal.";

    SERVER_IS_LEADER: Gauge[] = "etcd_server_is_leader",
        "1 while this member is the leader, else 0.";

    SERVER_IS_LEARNER: Gauge[] = "etcd_server_is_learner",
        "1 while this member is a learner, else 0.";

    SERVER_LEADER_CHANGES_SEEN: Counter[] = "etcd_server_leader_changes_seen_total",
        "Number of leader changes seen.";

    SERVER_PROPOSALS_APPLIED: Gauge[] = "etcd_server_proposals_applied_total",
        "Index of the last applied log entry.";

    SERVER_PROPOSALS_COMMITTED: Gauge[] = "etcd_server_proposals_committed_total",
        "Index of the last committed log entry.";

    SERVER_PROPOSALS_FAILED: Counter[] = "etcd_server_proposals_failed_total",
        "Writes that failed or whose outcome is unknown.";

    SERVER_PROPOSALS_PENDING: Gauge[] = "etcd_server_proposals_pending",
        "Writes waiting to be committed and applied.";

    SERVER_QUOTA_BACKEND_BYTES: Gauge[] = "etcd_server_quota_backend_bytes",
        "Quota: writes are rejected when this many bytes are in use.";

    SERVER_RANGE_DURATION: Histogram["success"] = "etcd_server_range_duration_seconds",
        "Duration of reading a range from the store, without the wait for the leader.";

    SERVER_READ_INDEXES_FAILED: Counter[] = "etcd_server_read_indexes_failed_total",
        "Linearizable reads that timed out waiting for a leader.";

    SERVER_REQUEST_DURATION: Histogram["type", "success"] = "etcd_server_request_duration_seconds",
        "Duration of calls about keys, leases, alarms and users, over gRPC and the JSON \
         gateway.";

    SERVER_SLOW_APPLY: Counter[] = "etcd_server_slow_apply_total",
        "Batches of log entries that took more than 100 ms to apply.";

    SERVER_SLOW_READ_INDEXES: Counter[] = "etcd_server_slow_read_indexes_total",
        "Linearizable reads that waited for more than 500 ms before they could begin.";

    SERVER_VERSION: Gauge["server_version"] = "etcd_server_version",
        "Version of etcd whose API this node provides.";

    GRPC_SERVER_HANDLED: Counter["grpc_code", "grpc_method", "grpc_service", "grpc_type"] =
        "grpc_server_handled_total",
        "gRPC calls ended, by code.";

    GRPC_SERVER_HANDLING: Histogram["grpc_method", "grpc_service", "grpc_type"] =
        "grpc_server_handling_seconds",
        "Duration of gRPC calls.";

    GRPC_SERVER_STARTED: Counter["grpc_method", "grpc_service", "grpc_type"] =
        "grpc_server_started_total",
        "gRPC calls started.";

    OS_FD_LIMIT: Gauge[] = "os_fd_limit",
        "Maximum number of open file descriptors.";

    OS_FD_USED: Gauge[] = "os_fd_used",
        "Open file descriptors.";

    PROCESS_CPU: Counter[] = "process_cpu_seconds_total",
        "Total user and system CPU time in seconds.";

    PROCESS_MAX_FDS: Gauge[] = "process_max_fds",
        "Maximum number of open file descriptors.";

    PROCESS_OPEN_FDS: Gauge[] = "process_open_fds",
        "Open file descriptors.";

    PROCESS_RESIDENT_MEMORY_BYTES: Gauge[] = "process_resident_memory_bytes",
        "Resident memory size in bytes.";

    PROCESS_START_TIME: Gauge[] = "process_start_time_seconds",
        "Start time of the node in seconds since the Unix epoch.";

    PROCESS_VIRTUAL_MEMORY_BYTES: Gauge[] = "process_virtual_memory_bytes",
        "Virtual memory size in bytes.";

    ALARMS: Gauge["alarm"] = "quorate_alarms",
        "Members for which an alarm is raised, by alarm. All members report the same.";

    ARCHIVE_BACKUP_TIMESTAMP: Gauge[] = "quorate_archive_backup_timestamp_seconds",
        "Time of the full backup from which a restore from the archive would start; 0 if there \
         is none, or this node does not lead.";

    ARCHIVE_FAILURES: Counter[] = "quorate_archive_failures_total",
        "Failed attempts to upload to the archive, or to clean it up.";

    ARCHIVE_GAPS: Counter[] = "quorate_archive_gaps_total",
        "Number of times changes were compacted before they were archived.";

    ARCHIVE_LAG: Gauge[] = "quorate_archive_lag_seconds",
        "Age of the oldest change that is not yet archived; 0 unless this node leads.";

    ARCHIVE_REVISION: Gauge[] = "quorate_archive_revision",
        "The last revision in the archive; 0 unless this node leads.";

    AUDIT_DROPPED_LINES: Counter[] = "quorate_audit_dropped_lines_total",
        "Lines missing from the audit log, because its disk was slow or failed.";

    AUTOPILOT_ACTIONS: Counter["action"] = "quorate_autopilot_actions_total",
        "Membership changes made by autopilot while this node was the leader.";

    AUTOPILOT_FAILURE_TOLERANCE: Gauge[] = "quorate_autopilot_failure_tolerance",
        "On the leader, the number of voters that can fail without losing the quorum, not \
         counting stalled ones; NaN on other nodes.";

    AUTOPILOT_HEALTHY: Gauge[] = "quorate_autopilot_healthy",
        "On the leader, 1 if all members respond and have caught up, else 0; NaN on other \
         nodes.";

    BACKUP_FAILURES: Counter[] = "quorate_backup_failures_total",
        "Scheduled backups that failed.";

    BACKUP_LAST_SUCCESS_TIMESTAMP: Gauge[] = "quorate_backup_last_success_timestamp_seconds",
        "When the last scheduled backup succeeded, in seconds since 1970.";

    CERTIFICATE_EXPIRY_TIMESTAMP: Gauge["flag"] = "quorate_certificate_expiry_timestamp_seconds",
        "Expiry time of the certificate in use for this flag, in seconds since the Unix epoch.";

    DISK_LAST_ERROR_TIMESTAMP: Gauge[] = "quorate_disk_last_error_timestamp_seconds",
        "When the store or the log last failed or was found damaged, also in an earlier process; \
         0 if never.";

    FINDINGS: Gauge["code", "culprit"] = "quorate_findings",
        "1 while `quorate status` has a finding with this code, as this node sees the cluster, \
         else 0. The label culprit names the member at fault, or is empty.";

    LEADER_PRIORITY: Gauge[] = "quorate_leader_priority",
        "The leadership priority of this member.";

    LIMIT_REJECTIONS: Counter["limit"] = "quorate_limit_rejections_total",
        "Requests and connections rejected by a limit that clients share.";

    PREFIX_QUOTA_LIMIT: Gauge["prefix", "resource"] = "quorate_prefix_quota_limit",
        "The limit of a prefix quota on bytes or keys, if it has one.";

    PREFIX_QUOTA_REJECTED_WRITES: Counter["prefix"] = "quorate_prefix_quota_rejected_writes_total",
        "Writes that a prefix quota has rejected. Each member counts those of the whole \
         cluster.";

    PREFIX_QUOTA_USED: Gauge["prefix", "resource"] = "quorate_prefix_quota_used",
        "The bytes, including history, or the keys under a prefix with a quota. The prefix is \
         percent-encoded.";

    RAFT_LAST_INDEX: Gauge[] = "quorate_raft_last_index",
        "Index of the last log entry.";

    RAFT_TERM: Gauge[] = "quorate_raft_term",
        "Current Raft term.";

    REQUESTS_WAITING_FOR_MEMORY: Gauge[] = "quorate_requests_waiting_for_memory",
        "Requests that wait until there is memory for their responses.";

    REST_REQUESTS: Counter["code"] = "quorate_rest_requests_total",
        "REST API responses by status class.";

    STANDBY_LAG: Gauge[] = "quorate_standby_lag_seconds",
        "Time since this standby was last caught up with its source; 0 unless this node leads.";

    STORE_DAMAGED: Gauge[] = "quorate_store_damaged",
        "1 while the store is known to be damaged, else 0.";

    STORE_DAMAGED_PIECES: Gauge[] = "quorate_store_damaged_pieces",
        "Blocks and other pieces of the store that wait for a repair.";

    STORE_DISK_BYTES: Gauge[] = "quorate_store_disk_bytes",
        "Size of the store on disk.";

    STORE_REPAIR_RECEIVED_BYTES: Counter[] = "quorate_store_repair_received_bytes_total",
        "Bytes of records that other members have sent for repairs.";

    STORE_REPAIRED_PIECES: Counter[] = "quorate_store_repaired_pieces_total",
        "Damaged pieces of the store that were written again or dropped.";

    STORE_SCRUB_BYTES: Counter[] = "quorate_store_scrub_bytes_total",
        "Bytes of the store whose checksums the scrub has verified.";

    STORE_SCRUB_FAILURES: Counter[] = "quorate_store_scrub_failures_total",
        "Scrubs that found a damaged or unreadable value.";

    STORE_SCRUB_LAST_SUCCESS_TIMESTAMP: Gauge[] =
        "quorate_store_scrub_last_success_timestamp_seconds",
        "When a scrub last found the whole store intact; 0 if none has since the start.";

    VERSION: Gauge["version"] = "quorate_version",
        "Version of Quorate.";

    WAL_DISK_BYTES: Gauge[] = "quorate_wal_disk_bytes",
        "Size of the log on disk, without up to three spare segments.";

    WAL_QUEUED_BYTES: Gauge[] = "quorate_wal_queued_bytes",
        "Bytes waiting to be written to the log.";

    WAL_SEGMENTS: Gauge[] = "quorate_wal_segments",
        "Number of log segment files.";

    WATCH_FELL_BEHIND: Counter[] = "quorate_watch_fell_behind_total",
        "Number of times a watch stream fell behind and continued from the history.";

    WATCH_WAITING_BYTES: Gauge[] = "quorate_watch_waiting_bytes",
        "Bytes of events queued for slow clients.";
}
