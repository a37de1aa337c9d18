# Alert rules for kvstore. A `critical` alert needs attention immediately, and a `warning` within a day. The rules
# assume that each Prometheus job is one cluster.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNodeDown
        expr: up{job="kvstore"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node down: Prometheus cannot scrape {{ $labels.instance }}"
          description: The node is stopped, unreachable or rejects the scrape. The other nodes keep serving while a majority is up, but one more failure may stop strong requests.
          action: Run `kvstore status`. Start the node if it is stopped. If it is running, check Prometheus' token and certificate.

      - alert: KvstoreNoNodeReady
        expr: max by (job) (kvstore_ready or 0 * up{job="kvstore"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster unavailable: no node is ready"
          description: Too many nodes are down, cut off or unhealthy, for example because their disks are full. Strong writes fail, and reads and locks may fail too.
          action: Run `kvstore status`, which gives the cause for each node. If nodes are down, restart them with their existing data directories.

      # A node that is cut off sees no majority although the others serve, so the rule takes the best view.
      - alert: KvstoreKeysWithoutMajority
        expr: min by (job) (kvstore_partitions_without_majority) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Keys without a majority: {{ $value }} partitions have too few healthy replicas"
          description: Strong writes to the keys of these partitions fail, and reads, locks and listings may fail too. The nodes can still be ready, because they serve the other keys.
          action: Run `kvstore status`, which names the missing members. Start or repair them, and stop no other member.

      - alert: KvstoreNodeNotReady
        expr: kvstore_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node not ready: {{ $labels.instance }} is running but fails its readiness check"
          description: The node is unhealthy, is not a member of the cluster, or has too few healthy peers. Any nodes that are ready take over its work.
          action: Read the reasons in `kvstore status` or at the node's /readyz.

      - alert: KvstorePeerUnheard
        expr: count by (job, peer) (kvstore_peer_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Peer unreachable: {{ $value }} other nodes get no heartbeats from {{ $labels.peer }}"
          description: The unreachable node misses writes, and tombstones cannot be purged until it is back.
          action: If the node is running, check the network path to its peer port, and look for rejected connections in its log.

      - alert: KvstoreLinkBroken
        expr: kvstore_link_broken == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Link broken: {{ $labels.source }} has no direct connection to {{ $labels.peer }}"
          description: Both nodes are up. Requests between them take longer, and depend on another member that relays them.
          action: Run `kvstore status`, and check the routes and firewalls between the peer ports of the two nodes.

      # The window keeps the alert pending while a member falls sick again and again.
      - alert: KvstoreMemberSick
        expr: max by (job, member, cause) (max_over_time(kvstore_member_sick[1m])) == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Sick member: {{ $labels.member }} has stepped aside as primary ({{ $labels.cause }})"
          description: Its disk or its process is much slower than those of the other members, which have taken over its work. If one of them fails, requests wait for this member.
          action: For a slow or hung disk, read the kernel log and check what else uses the disk. For a starved process, look for a CPU limit, swapping, or another busy program.

      - alert: KvstoreRequestsFail
        expr: |
          sum by (job, instance) (rate(kvstore_operations_total{status=~"5.."}[2m]))
          / sum by (job, instance) (rate(kvstore_operations_total[2m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "High error rate: {{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: Applications are getting 5xx errors. A write that got 503 or 507 was not applied. A write that got 504 may have been applied.
          action: Run `kvstore top`, and look for members that are down, slow or unhealthy.

      - alert: KvstoreLocksFail
        expr: |
          sum by (job, instance) (
            rate(kvstore_lock_requests_total{outcome=~"quorum-unavailable|outcome-unknown"}[2m])
          ) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Lock requests are failing on {{ $labels.instance }}"
          description: Clients cannot acquire locks, and holders that cannot renew their leases lose their locks.
          action: Run `kvstore top`, and look for members that are down, slow or unhealthy.

      - alert: KvstoreRequestsSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(kvstore_request_seconds_bucket{level!=""}[5m]))
          ) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "High latency: the p99 on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: Requests to this node are slow. The cause may be another node that is the primary for the requested keys.
          action: Run `kvstore top`, which names the slow member and the cause.

      - alert: KvstoreOverloaded
        expr: sum by (job, instance) (rate(kvstore_requests_refused_total[2m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Overload: {{ $labels.instance }} is rejecting requests"
          description: The node receives more requests than it can handle in time. Rejected requests are not applied.
          action: Spread the clients over all nodes, make them respect Retry-After, or add nodes.

      - alert: KvstoreDiskSlow
        expr: rate(kvstore_commit_seconds_sum[2m]) / rate(kvstore_commit_seconds_count[2m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Slow disk: the average commit on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: Every write that needs this replica waits for its disk.
          action: Check what else is using the disk, or move the data directory to a faster disk.

      - alert: KvstoreWritesStuck
        expr: kvstore_commits_backlog_rows > 0 and rate(kvstore_commits_total[2m]) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Writes stuck: {{ $labels.instance }} cannot commit to its disk"
          description: The disk is hanging, or another program has locked the node's database. The node acknowledges no writes.
          action: Read the node's log and the kernel log. Close any program that has locked the database, or stop the node.

      - alert: KvstoreLinkSlow
        expr: min by (job, peer) (kvstore_peer_round_trip_seconds) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Slow network: a round trip to {{ $labels.peer }} takes {{ $value | humanizeDuration }}"
          description: Even the nearest peer sees this delay. It slows down strong writes of the keys for which this node is the primary.
          action: Run `kvstore top` to see whether the network or the process is slow. If the node is meant to be far away, raise this alert's threshold.

      - alert: KvstoreProcessStarved
        expr: rate(kvstore_stalled_seconds_total[2m]) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "CPU starvation: {{ $labels.instance }} is stalled {{ $value | humanizePercentage }} of the time"
          description: The node's process is ready to run but gets no CPU time. Every request that involves this node is slow.
          action: Look for a CPU limit, swapping, or another busy program on the node's machine.

      - alert: KvstoreDiskFills
        expr: kvstore_disk_full == 1 or kvstore_disk_free_bytes < 2^30
        labels: {severity: critical}
        annotations:
          summary: "Disk full or nearly full on {{ $labels.instance }}"
          description: A node with a full disk accepts only reads and deletes. No data is lost.
          action: Free some disk space or enlarge the disk. `kvstore usage` shows what takes the space in the database, and `kvstore status` says whether other files fill a full disk. The node resumes writes automatically. If a member is down, only its return or removal frees the tombstones of deleted and expired keys.

      - alert: KvstoreDiskFillsSoon
        expr: predict_linear(kvstore_disk_free_bytes[1h], 12 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Disk filling up: the disk of {{ $labels.instance }} will be full within 12 hours"
          description: The estimate is based on the growth during the last hour. The other replicas are probably growing as fast.
          action: Run `kvstore usage` to see what takes the space. Delete keys, enlarge the disks, or add nodes. If a member is down, only its return or removal frees the tombstones of deleted and expired keys.

      - alert: KvstoreDiskFillsInDays
        expr: predict_linear(kvstore_disk_free_bytes[1d], 5 * 86400) < 0 and predict_linear(kvstore_disk_free_bytes[6h], 5 * 86400) < 0
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "Disk filling up: the disk of {{ $labels.instance }} will be full within five days"
          description: The growth during the last day and during the last six hours both lead to this estimate. The metric kvstore_usage_bytes shows which kind of data grows.
          action: Run `kvstore usage` to see what takes the space. Delete keys, enlarge the disks, or add nodes. If a member is down, only its return or removal frees the tombstones of deleted and expired keys.

      - alert: KvstoreDiskReadsFail
        expr: kvstore_disk_read_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Disk reads fail on {{ $labels.instance }}"
          description: The node cannot read a part of its database, so the keys in that part have one replica less.
          action: Check the disk and the kernel log, as described in docs/guides/troubleshooting.md#the-disk-fails-reads.

      - alert: KvstoreCorruptFilesKept
        expr: kvstore_set_aside_bytes > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Corrupt files kept: they take {{ $value | humanize1024 }}B on the disk of {{ $labels.instance }}"
          description: The node has replaced a corrupt database. It never deletes the old files, which may hold the only copy of some weak writes.
          action: Test the disk, and then move or delete the files as described in docs/guides/troubleshooting.md#files-that-were-set-aside.

      - alert: KvstoreClockIsOff
        expr: kvstore_clock_refused == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Clock skew: {{ $labels.instance }} rejects writes until its clock is corrected"
          description: The node's wall clock differs too much from the other nodes' clocks to order writes correctly.
          action: Fix time synchronisation on the node's machine. The node resumes writes automatically.

      - alert: KvstoreDataMissing
        expr: kvstore_quarantined_records > 0 or kvstore_recovering_partitions > 0
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "Data missing: {{ $labels.instance }} has not recovered its corrupt or lost data"
          description: Some keys have one replica fewer than they should.
          action: Run `kvstore status`, which shows what the recovery is waiting for, and test this node's disk.

      - alert: KvstoreReplicasDiffer
        expr: kvstore_partitions_differing > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Replicas out of sync: {{ $labels.instance }} keeps differing from other replicas"
          description: Weak reads may return stale values. Strong reads are not affected.
          action: Run `kvstore repair`. The node's log names the replicas that differ.

      - alert: KvstoreSoleCopies
        expr: kvstore_hints_sole > 0 or (kvstore_undelivered_writes > 0 and kvstore_ready == 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Unreplicated writes: {{ $labels.instance }} may hold the only copy of some writes"
          description: The node stores these writes for replicas that are down, cut off or unhealthy. The writes are lost if this node's data directory is lost.
          action: Run `kvstore status` to see which replicas are missing and why. Keep this node's data directory until they are back.

      # increase() misses what a node counted before its first scrape. The second part therefore reports any count,
      # unless an earlier scrape of the same process had it too.
      - alert: KvstoreChangesDropped
        expr: >-
          increase(kvstore_dropped_changes_total[10m]) > 0
          unless increase(kvstore_dropped_changes_total[10m]) <= increase(kvstore_short_lived_changes_total[10m])
          or kvstore_dropped_changes_total - kvstore_short_lived_changes_total > 0
          unless (
            kvstore_dropped_changes_total - kvstore_short_lived_changes_total == (
              last_over_time(kvstore_dropped_changes_total[1d] offset 10m)
              - last_over_time(kvstore_short_lived_changes_total[1d] offset 10m)
            )
            unless process_start_time_seconds != last_over_time(process_start_time_seconds[1d] offset 10m)
          )
        labels: {severity: warning}
        annotations:
          summary: "Weak changes dropped: {{ $labels.instance }} did not apply acknowledged increments or appends"
          description: The TTL of the request ran out before its delivery, or the change did not fit the key's value by then.
          action: Run `kvstore status`, which names the latest keys. The node's log has the reason for each "Dropped a weak increment or append".

      - alert: KvstoreChangeLasts
        expr: max by (job) (kvstore_partitions_moving) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Membership change stuck: rebalancing has not finished after six hours"
          description: Until the change finishes, keys that are moving need a majority of both their old and their new replicas.
          action: Run `kvstore status`, which shows what the change is waiting for.

      - alert: KvstoreAuditLinesLost
        expr: >-
          increase(kvstore_audit_lines_lost_total[10m]) > 0
          or kvstore_audit_lines_lost_total > 0
          unless (
            kvstore_audit_lines_lost_total == last_over_time(kvstore_audit_lines_lost_total[1d] offset 10m)
            unless process_start_time_seconds != last_over_time(process_start_time_seconds[1d] offset 10m)
          )
        labels: {severity: warning}
        annotations:
          summary: "Audit log entries lost: {{ $labels.instance }} cannot write its audit log"
          description: Requests are still served, but they are not recorded in the audit log.
          action: Check the free disk space and the permissions of the --audit-log path.

      - alert: KvstoreCertificateExpires
        expr: kvstore_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "Certificate expiring: a TLS certificate of {{ $labels.instance }} expires within 30 days"
          description: After the certificate expires, clients or peers will refuse to connect.
          action: Replace the certificate files as described in docs/guides/security.md#renew-certificates. No restart is needed.

      - alert: KvstoreQuotaFills
        expr: max by (job, prefix, unit) (kvstore_quota_usage / kvstore_quota_limit) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Quota almost full: the prefix '{{ $labels.prefix }}' uses at least 80% of its {{ $labels.unit }}"
          description: At 100%, every write that adds to the prefix is refused.
          action: Free space or raise the quota, as described in docs/guides/quotas.md#when-a-quota-is-full.

      - alert: KvstoreTokenExpires
        expr: max by (job, token) (kvstore_token_needs_renewal) > 0
        labels: {severity: warning}
        annotations:
          summary: "Token expiring: the access token {{ $labels.token }} expires soon or has just expired"
          description: After the token expires, every request that uses it fails with status 401.
          action: Extend or rotate the token as described in docs/guides/security.md#renew-a-token, or revoke it if it is no longer needed.

      # The counter exists only during a grace period. Clients get its first hour to switch. Any later use keeps the
      # alert firing for an hour, so that it also reports a client that calls rarely.
      - alert: KvstoreOldSecretInUse
        expr: >-
          max_over_time((
            sum by (job, token) (increase(kvstore_token_old_secret_uses_total[10m])) > 0
            and on (job, token) kvstore_token_old_secret_uses_total offset 70m
          )[1h:1m])
          and on (job, token) kvstore_token_old_secret_uses_total
        labels: {severity: warning}
        annotations:
          summary: "Old secret in use: a client still sends a replaced secret of the access token {{ $labels.token }}"
          description: After the grace period, which `kvstore token list` shows, its requests fail with status 401.
          action: Give the new secret to every client. For more time, run `kvstore token extend NAME --grace DURATION`, which counts from now.

      # A restarted node reports 0, so the rule uses the highest value of the last 26 hours. A cluster that has never
      # had a backup gets 26 hours for its first.
      - alert: KvstoreBackupIsOld
        expr: |
          time() - max by (job) (max_over_time(kvstore_backup_last_timestamp_seconds[26h])) > 26 * 3600
          and on (job) (kvstore_backup_last_timestamp_seconds > 0 or kvstore_backup_last_timestamp_seconds offset 26h)
        labels: {severity: warning}
        annotations:
          summary: "Backup overdue: no backup was made in the last 26 hours"
          description: A restore would lose everything that was written since the last backup.
          action: Run `kvstore backup FILE` now, and then check the log of the daily backup job.
