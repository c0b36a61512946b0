# Alerts for Quorate. README.md shows how to load them.
#
# critical  Clients are affected, or the next failure would stop them: wake somebody.
# warning   Everything still works: look at it during the day.
#
# Each runbook_url is a path below the repository, or below /usr/share/doc/quorate. README.md shows how to make it a URL.
#
# One cause raises one alert, so some expressions exclude what another alert already covers.
groups:
  - name: quorate-nodes
    rules:
      # 0 also if no node responds to Prometheus.
      - record: cluster:quorate_has_leader:max
        expr: max by (cluster) (etcd_server_has_leader{job="quorate"} or 0 * up{job="quorate"})

      - alert: QuorateNoLeader
        expr: cluster:quorate_has_leader:max == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratenoleader
          summary: The cluster has no leader, so it accepts no writes.
          description: >-
            Too few members can reach each other. Start those that are down, or repair the network between them.

      # Heartbeats keep a leader in office even if the disks of the other voters are full or stuck.
      - alert: QuorateWritesBlocked
        expr: >-
          max by (cluster) (quorate_autopilot_failure_tolerance{job="quorate"}) < 0
          unless on (cluster) cluster:quorate_has_leader:max == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratewritesblocked
          summary: The cluster has a leader, but too few voters store its entries, so it accepts no writes.
          description: >-
            `quorate status` shows which members are stalled or unreachable. Check whether their disks are full or stuck.

      # Leaves time for a reboot, and for autopilot to replace the member. Smaller clusters never tolerate a failure.
      - alert: QuorateNoFailureTolerance
        expr: >-
          max by (cluster) (quorate_autopilot_failure_tolerance{job="quorate"}) == 0
          and on (cluster) count by (cluster) (up{job="quorate"}) > 2
        for: 15m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratenofailuretolerance
          summary: If one more member fails, the cluster accepts no writes.
          description: >-
            `quorate cluster autopilot` shows which members are unreachable or stalled. Start them again, check their disks, or replace
            them.

      - alert: QuorateMemberDown
        expr: up{job="quorate"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratememberdown
          summary: The member {{ $labels.instance }} is down.
          description: Start it again. The end of its log says why it stopped. If its machine is lost, replace it.

      - alert: QuorateMemberRestarting
        expr: changes(process_start_time_seconds{job="quorate"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratememberrestarting
          summary: The member {{ $labels.instance }} has restarted {{ $value }} times within an hour.
          description: The lines of its log before each restart say why.

      - alert: QuorateMemberBehind
        expr: >-
          max by (cluster) (quorate_autopilot_healthy{job="quorate"}) == 0
          unless on (cluster) up{job="quorate"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratememberbehind
          summary: A member runs, but does not follow the leader.
          description: >-
            `quorate cluster autopilot` shows which one. If it is unreachable, check the network between it and the leader. If it is
            stalled or does not catch up, check whether its disk is full, stuck or slow.

      # The leader does not notice this, because the member's log keeps up.
      - alert: QuorateStoreStalled
        expr: >-
          etcd_server_proposals_committed_total{job="quorate"} > etcd_server_proposals_applied_total{job="quorate"}
          and changes(etcd_server_proposals_applied_total{job="quorate"}[2m]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratestorestalled
          summary: The member {{ $labels.instance }} no longer applies entries, so its clients' requests fail.
          description: Check whether the disk of its store is full or stuck. Its log has the details.

      - alert: QuorateStoreDamaged
        expr: >-
          quorate_store_damaged{job="quorate"} == 1
          or increase(quorate_store_scrub_failures_total{job="quorate"}[2h]) > 0
          or increase(quorate_store_repaired_pieces_total{job="quorate"}[2h]) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratestoredamaged
          summary: The member {{ $labels.instance }} has found damaged or unreadable data on its disk.
          description: Check its disk. It repairs the data if another member has it. Otherwise see the runbook.

      # The other codes have alerts of their own.
      - alert: QuorateFinding
        expr: >-
          max by (cluster, code, culprit) (quorate_findings{job="quorate",
          code=~"link-.*|certificate-.*|client-certificate-expires|peer-port-closed|cannot-connect|wrong-address|other-cluster|tls-fails|dns-.*|inodes-low|connections-rejected|limit-reached|leaked-leases|member-lost-data|disk-error|disk-fills-up|never-compacted|memory-low|cpu-throttled|clock-skew|settings-differ"})
          > 0
          or max by (cluster, code, instance) (quorate_lb_findings{job="quorate-balancer"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratefinding
          summary: "{{ with $labels.instance }}The balancer {{ . }} has{{ else }}The members have{{ end }} found {{ $labels.code }}{{ with $labels.culprit }} at {{ . }}{{ end }}."
          description: "`quorate status` has the evidence and the remedy. For a balancer, see its statistics page and its log."

      - alert: QuorateHeartbeatsLost
        expr: >-
          rate(etcd_network_peer_sent_failures_total{job="quorate"}[5m])
          / (rate(etcd_network_peer_sent_failures_total{job="quorate"}[5m])
          + rate(etcd_network_peer_round_trip_time_seconds_count{job="quorate"}[5m])) > 0.05
          and on (cluster, instance) quorate_autopilot_healthy{job="quorate"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateheartbeatslost
          summary: The member {{ $labels.To }} misses {{ $value | humanizePercentage }} of the leader's heartbeats.
          description: >-
            The network between it and {{ $labels.instance }} loses packets, or one of the two machines is overloaded. `quorate
            member list` shows which member has this ID.

      - alert: QuorateLeaderChanges
        expr: max by (cluster) (increase(etcd_server_leader_changes_seen_total{job="quorate"}[1h])) > 4
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateleaderchanges
          summary: The leader has changed {{ $value | humanize }} times within an hour.
          description: >-
            Writes pause at each change. Unless members were restarted, check the disks, then the network, and then the timeouts.

      - alert: QuorateSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateslowdisk
          summary: The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync the log.
          description: >-
            Writes wait for the disks of a majority. Find out what else uses this disk, or move the member to a faster one.

      - alert: QuorateQuotaNearlyFull
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job="quorate"} / etcd_server_quota_backend_bytes{job="quorate"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratequotanearlyfull
          summary: The store of {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota.
          description: >-
            When it is full, the cluster rejects writes. Raise --quota-backend-bytes, which keeps all data. A compaction
            also makes room, but permanently discards the history that undo and revert need.

      # A limit of 0 closes a prefix on purpose.
      - alert: QuoratePrefixQuotaNearlyFull
        expr: >-
          max by (cluster, prefix, resource)
          (quorate_prefix_quota_used{job="quorate"} / (quorate_prefix_quota_limit{job="quorate"} > 0)) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateprefixquotanearlyfull
          summary: The prefix {{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its quota of {{ $labels.resource }}.
          description: >-
            At the limit, writes under this prefix are rejected. Raise it with `quorate quota set`, which keeps all data.
            A compaction also makes room, but permanently discards the history that undo and revert need.

      - alert: QuorateOutOfSpace
        expr: max by (cluster) (quorate_alarms{job="quorate", alarm="NOSPACE"}) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateoutofspace
          summary: The cluster rejects writes, because its quota or the leader's disk is full.
          description: >-
            `quorate alarm list` shows the member. Free space on its disk, or raise --quota-backend-bytes. The alarm then
            ends automatically. A compaction also makes room, but permanently discards the history that undo and revert need.

      - alert: QuorateBackupsFail
        expr: max by (cluster) (increase(quorate_backup_failures_total{job="quorate"}[15m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratebackupsfail
          summary: Scheduled backups have failed for an hour.
          description: >-
            The leader's log says why. Check the directory in --backup-dir and the command in --backup-command.

      - alert: QuorateDataDiffer
        expr: max by (cluster) (quorate_alarms{job="quorate", alarm="CORRUPT"}) > 0
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratedatadiffer
          summary: A member's data differs from the other members' data, so the cluster rejects all changes.
          description: >-
            `quorate alarm list` shows the member. Remove it (`quorate member remove`), run `quorate alarm disarm`, move its data
            directory aside, and add it again.

      - alert: QuorateCallsFail
        expr: >-
          sum by (cluster) (rate(grpc_server_handled_total{job="quorate", grpc_type="unary",
          grpc_code=~"Unknown|DeadlineExceeded|Internal|Unavailable"}[5m]))
          / sum by (cluster) (rate(grpc_server_handled_total{job="quorate", grpc_type="unary"}[5m])) > 0.05
          unless on (cluster) cluster:quorate_has_leader:max == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratecallsfail
          summary: "{{ $value | humanizePercentage }} of the clients' calls fail, although there is a leader."
          description: >-
            `curl NODE:2379/readyz?verbose` shows what is wrong with a node. Its log has the details.

      - alert: QuorateFileDescriptors
        # A node withholds 300 descriptors from clients, and accepts at most 32,768 connections.
        expr: process_open_fds{job="quorate"} / clamp(process_max_fds{job="quorate"} - 300, 1, 32768) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratefiledescriptors
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of the file descriptors that clients can have."
          description: >-
            It will close idle connections, and then reject new ones. Find the client with too many connections, or raise
            the hard limit (`ulimit -Hn`, LimitNOFILE) if it is below 33,100.

      - alert: QuorateAuditLinesDropped
        expr: increase(quorate_audit_dropped_lines_total{job="quorate"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateauditlinesdropped
          summary: "{{ $labels.instance }} has dropped lines of its audit log."
          description: >-
            The disk of --audit-log is full, failing or too slow. The node's log says which.

      - alert: QuorateArchiveBehind
        expr: quorate_archive_lag_seconds{job="quorate"} > 60 or increase(quorate_archive_failures_total{job="quorate"}[2m]) > 2
        for: 3m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratearchivebehind
          summary: "{{ $labels.instance }} cannot keep the archive up to date."
          description: >-
            Writes continue, but a restore would lack the latest ones. `quorate status` shows the reason.

      - alert: QuorateArchiveHasGap
        expr: increase(quorate_archive_gaps_total{job="quorate"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratearchivehasgap
          summary: "{{ $labels.instance }} has left a gap in the archive."
          description: >-
            Revisions were compacted before they could be uploaded. `quorate archive list` shows what can be restored.

      - alert: QuorateStandbyBehind
        expr: quorate_standby_lag_seconds{job="quorate"} > 60
        for: 3m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratestandbybehind
          summary: "The standby that {{ $labels.instance }} leads is more than a minute behind."
          description: >-
            A forced promotion would lose the latest writes. `quorate status` shows the reason.

  - name: quorate-balancers
    rules:
      - alert: QuorateBalancerDown
        expr: up{job="quorate-balancer"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratebalancerdown
          summary: The balancer {{ $labels.instance }} is down.
          description: Start it again. Until then, its clients need another balancer, or can connect to the nodes.

      - alert: QuorateServiceUnavailable
        expr: >-
          quorate_lb_usable_backends{job="quorate-balancer"} == 0
          unless on (cluster) cluster:quorate_has_leader:max == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateserviceunavailable
          summary: >-
            The balancer {{ $labels.instance }} has no usable backend for
            {{ with $labels.service }}the service {{ . }}{{ else }}its {{ $labels.pool }} port{{ end }}.
          description: >-
            Clients get errors. The balancer's page, http://{{ $labels.instance }}/, shows what is wrong with each backend. If none
            is listed, no instance is announced: `quorate get --prefix services/`.

      # If the cluster itself misses a node, the alert about the node is enough.
      - alert: QuorateBackendDown
        expr: >-
          (quorate_lb_backend_up{job="quorate-balancer", pool="web"} == 0
          or quorate_lb_backend_up{job="quorate-balancer", pool="node"} == 0
          unless on (cluster) quorate_autopilot_healthy{job="quorate"} == 0)
          and on (cluster, instance, pool, service, route) quorate_lb_usable_backends{job="quorate-balancer"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoratebackenddown
          summary: The balancer {{ $labels.instance }} does not use the backend {{ $labels.backend }}.
          description: >-
            The backend is announced, but its health checks or its requests fail. The balancer's page,
            http://{{ $labels.instance }}/, shows the last error.

      - alert: QuorateRequestsFail
        expr: >-
          (rate(quorate_lb_undelivered_total{job="quorate-balancer"}[5m])
          + rate(quorate_lb_broken_total{job="quorate-balancer"}[5m])
          + rate(quorate_lb_rejected_total{job="quorate-balancer"}[5m]))
          / rate(quorate_lb_requests_total{job="quorate-balancer"}[5m]) > 0.05
          and on (cluster, instance, pool, service, route) quorate_lb_usable_backends{job="quorate-balancer"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook_url: docs/operating/runbooks.md#quoraterequestsfail
          summary: >-
            {{ $value | humanizePercentage }} of the requests for
            {{ with $labels.service }}the service {{ . }}{{ else }}the {{ $labels.pool }} port{{ end }} of the balancer
            {{ $labels.instance }} fail.
          description: >-
            Its backends break off, take too long, or have too many requests in flight. The balancer's page,
            http://{{ $labels.instance }}/, shows which.

      - alert: QuorateConnectionsRejected
        expr: rate(quorate_lb_client_connections_rejected_total{job="quorate-balancer"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook_url: docs/operating/runbooks.md#quorateconnectionsrejected
          summary: The balancer {{ $labels.instance }} rejects connections.
          description: >-
            It has as many as it may. Raise --max-connections and the limit on open files, or find the client with too many.
