# What somebody has to look after; docs/operations.md#metrics says how.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNodeDown
        expr: up{job="kvstore"} == 0
        for: 2m
        annotations: {summary: "{{ $labels.instance }} is down, cut off, or refuses Prometheus"}
      - alert: KvstoreRequestsFail
        expr: sum by (instance) (rate(kvstore_requests_total{status=~"5.."}[2m])) > 0
        for: 5m
        annotations: {summary: "{{ $labels.instance }} keeps failing requests"}
      - alert: KvstoreDiskFills
        expr: kvstore_disk_full == 1 or kvstore_disk_free_bytes < 2^30
        annotations: {summary: "{{ $labels.instance }} has little room left for writes, or none"}
      - alert: KvstoreClockIsOff
        expr: kvstore_clock_refused == 1
        for: 1m
        annotations: {summary: "{{ $labels.instance }} takes no writes until its clock is right"}
      - alert: KvstoreDataMissing
        expr: kvstore_quarantined_records > 0 or kvstore_recovering_partitions > 0
        for: 30m
        annotations: {summary: "{{ $labels.instance }} has not learnt anew what was damaged or lost"}
      - alert: KvstoreCertificateExpires
        expr: kvstore_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        annotations: {summary: "a certificate of {{ $labels.instance }} expires within 30 days"}
