# What somebody has to look after: `critical` now, `warning` within the day. Each job is taken for one cluster.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNodeDown
        expr: up{job="kvstore"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down, cut off, or refuses Prometheus"
          description: The others serve while a majority is left. One more failure may stop strong requests.
          action: Run `kvstore status`. Start the node; if it runs, check Prometheus' token and certificate.

      - alert: KvstoreNoNodeReady
        expr: max by (job) (kvstore_ready or 0 * up{job="kvstore"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no node is ready"
          description: No node that Prometheus reaches is fit and sees a majority. Strong requests and locks fail.
          action: Run `kvstore status`, and bring back the nodes that are away, with their data folders.

      - alert: KvstoreNodeNotReady
        expr: kvstore_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but is not ready"
          description: It sees no majority, is unfit, or is no member. The others do its work.
          action: Read the reasons in `kvstore status` or at its /readyz.

      - alert: KvstorePeerUnheard
        expr: count by (job, peer) (kvstore_peer_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is not heard by {{ $value }} of the others"
          description: It misses writes, and deletions can't be purged meanwhile.
          action: If it runs, check the network to its peer port, and look for refusals in its log.

      - alert: KvstoreRequestsFail
        expr: |
          sum by (job, instance) (rate(kvstore_requests_total{level!="",status=~"5.."}[2m]))
          / sum by (job, instance) (rate(kvstore_requests_total{level!=""}[2m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests"
          description: Applications see errors. A write answered 503 or 507 was not applied; one answered 504 may have been.
          action: Run `kvstore top`, and look for members that are down, slow or unfit.

      - alert: KvstoreLocksFail
        expr: |
          sum by (job, instance) (
            rate(kvstore_lock_requests_total{outcome=~"quorum-unavailable|outcome-unknown"}[2m])
          ) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} keeps failing requests about locks"
          description: Locks can't be taken, and holders that can't renew lose theirs.
          action: Run `kvstore top`, and look for members that are down, slow or unfit.

      - alert: KvstoreRequestsSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(kvstore_request_seconds_bucket{level!=""}[5m]))
          ) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "one request in 100 takes {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: Applications wait. The cause may be another node, the primary of their keys.
          action: Run `kvstore top`, which names a slow member and says why.

      - alert: KvstoreOverloaded
        expr: sum by (job, instance) (rate(kvstore_requests_refused_total[2m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses requests for overload"
          description: More comes than it can do in time. What it refuses is not applied.
          action: Spread the clients over all nodes, have them heed Retry-After, or add nodes.

      - alert: KvstoreDiskSlow
        expr: rate(kvstore_commit_seconds_sum[2m]) / rate(kvstore_commit_seconds_count[2m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a commit takes {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: Every write that needs this replica waits as long.
          action: Look for what else uses that disk, or move the data folder to a faster one.

      - alert: KvstoreWritesStuck
        expr: kvstore_commits_backlog_rows > 0 and rate(kvstore_commits_total[2m]) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} gets nothing onto its disk"
          description: Its disk hangs, or another program locks its database. It acknowledges no writes.
          action: Read its log and the kernel's. Close that program, or stop the node.

      - alert: KvstoreLinkSlow
        expr: min by (job, peer) (kvstore_peer_round_trip_seconds) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a round trip to {{ $labels.peer }} takes {{ $value | humanizeDuration }}"
          description: Even its nearest peer waits that long, and so do strong writes of which it is the primary.
          action: Run `kvstore top` to tell network from process. If the node is far by design, raise this bound.

      - alert: KvstoreProcessStarved
        expr: rate(kvstore_stalled_seconds_total[2m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is kept waiting {{ $value | humanizePercentage }} of the time"
          description: Its process does not get to run. All that goes through it is slow.
          action: Look for a CPU limit, swapping, or another program on its machine.

      - alert: KvstoreDiskFills
        expr: kvstore_disk_full == 1 or kvstore_disk_free_bytes < 2^30
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has little room left for writes, or none"
          description: With a full disk it takes only reads and deletions. Nothing is lost.
          action: Make room, enlarge the disk, or delete keys. It goes on by itself.

      - alert: KvstoreDiskFillsSoon
        expr: predict_linear(kvstore_disk_free_bytes[1h], 12 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} will be full within 12 hours"
          description: That is at the pace of the last hour. The other replicas likely grow as fast.
          action: Find what writes so much; enlarge the disks, or add nodes.

      - alert: KvstoreClockIsOff
        expr: kvstore_clock_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes no writes until its clock is right"
          description: Its clock is too far from the others' to order writes by.
          action: Repair time synchronisation on its machine. It goes on by itself.

      - alert: KvstoreDataMissing
        expr: kvstore_quarantined_records > 0 or kvstore_recovering_partitions > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has not learnt anew what was damaged or lost"
          description: Some keys have one copy fewer than they should.
          action: Bring all other replicas back, and test this node's disk.

      - alert: KvstoreReplicasDiffer
        expr: kvstore_partitions_differing > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps differing from other replicas"
          description: Weak reads may give old values. Strong reads are right.
          action: Run `kvstore repair`; the node's log says with whom it differs.

      - alert: KvstoreSoleCopies
        expr: kvstore_hints_sole > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} may hold the only copy of some writes"
          description: Their replicas are away. They are lost if this node's folder is.
          action: Bring the replicas back, and keep this folder until then.

      - alert: KvstoreChangeLasts
        expr: max by (job) (kvstore_partitions_moving) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "a change of members has not ended in six hours"
          description: Keys that move need majorities of both their old and their new replicas meanwhile.
          action: Run `kvstore status`, which says what the change waits for.

      - alert: KvstoreAuditLinesLost
        expr: increase(kvstore_audit_lines_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't write its audit log"
          description: Requests are served, and leave no record.
          action: Check the room and the permissions where --audit-log points.

      - alert: KvstoreCertificateExpires
        expr: kvstore_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.instance }} expires within 30 days"
          description: After that, clients or peers refuse to connect.
          action: Replace the files as docs/encryption.md#renew says. No restart is needed.

      # A node that starts says 0, so its earlier word counts. A cluster without any backup has a day for its first.
      - alert: KvstoreBackupIsOld
        expr: |
          time() - max by (job) (max_over_time(kvstore_backup_last_timestamp_seconds[26h])) > 26 * 3600
          and on (job) (kvstore_backup_last_timestamp_seconds > 0 or kvstore_backup_last_timestamp_seconds offset 26h)
        labels: {severity: warning}
        annotations:
          summary: "no backup was made in the last 26 hours"
          description: A restore would lose all that was written since the last one.
          action: Run `kvstore backup FILE` now, then read the log of what should do so daily.
