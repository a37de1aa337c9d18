"""Registers the Prometheus metrics that report the state of a node's cluster components, database and TLS ports.

Each metric is a callback that runs only when /metrics is scraped, so these metrics add no cost to requests.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from kvstore.cluster.node import ClusterNode
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import Metrics
from kvstore.server.stats.node_stats import NodeStats

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls

ValuesByLabel = Mapping[tuple[str, ...], float]
"""The values of a metric with labels. Each key is a tuple of label values."""


class ClusterMetrics:
    """Exposes the state of a node's cluster components and database as Prometheus metrics."""

    def __init__(self, cluster: ClusterNode) -> None:
        self._cluster = cluster
        self._engine = cluster.services.engine
        self._commits = cluster.services.commits
        self._topology = cluster.services.topology
        self._clock = cluster.services.context.clock

    def register(self, metrics: Metrics) -> None:
        """Register all gauges and counters of the cluster components and the database."""
        self._register_node_gauges(metrics)
        self._register_disk_gauges(metrics)
        self._register_hint_gauges(metrics)
        self._register_repair_gauges(metrics)
        self._register_counters(metrics)
        self._register_repair_counters(metrics)

    def _register_node_gauges(self, metrics: Metrics) -> None:
        gauge = metrics.gauge
        cluster = self._cluster
        states = self._cluster.replica.states
        gauge(
            "kvstore_epoch",
            "The epoch of this node's topology. It increases with each step of a membership change.",
            lambda: self._topology().epoch,
        )
        gauge(
            "kvstore_partitions_moving",
            "The number of partitions that the current membership change is moving between nodes.",
            lambda: len(self._topology().moving_partitions),
        )
        gauge(
            "kvstore_backup_last_timestamp_seconds",
            "The Unix time of the last backup that this node knows of, or 0 if there was none since the node started.",
            lambda: cluster.preimages.saved_ms / 1000,
        )
        gauge(
            "kvstore_snapshot_listings",
            "The number of snapshot listings that are open on this node's replica.",
            lambda: len(cluster.marks),
        )
        gauge("kvstore_cached_keys", "The number of keys in this node's in-memory cache.", lambda: len(states.cache))
        gauge(
            "kvstore_cached_bytes",
            "The estimated memory use of this node's cache of keys and values.",
            lambda: states.cache.size_bytes,
        )
        gauge(
            "kvstore_conversations",
            "The number of replication protocol runs in progress on this node.",
            lambda: len(cluster.context.deadlines),
        )
        gauge(
            "kvstore_quarantined_records",
            "The number of corrupt records on this node that have not yet been repaired from other replicas.",
            lambda: len(states.corrupt),
        )
        gauge(
            "kvstore_recovering_partitions",
            "The number of partitions that this node still has to recover from other replicas after losing state.",
            lambda: len(cluster.health.recovering),
        )
        gauge(
            "kvstore_clock_refused",
            "1 if this node is excluded because its clock skew exceeds --clock-offset-max-s, otherwise 0.",
            lambda: int(self._cluster.clock_monitor.is_skewed),
        )
        gauge(
            "kvstore_clock_offset_seconds",
            "How far each peer's wall clock is ahead of this node's wall clock.",
            self._clock_offsets,
            ("peer",),
        )

    def _register_disk_gauges(self, metrics: Metrics) -> None:
        gauge = metrics.gauge
        disk = self._cluster.disk_monitor
        gauge(
            "kvstore_commits_backlog_rows",
            "The number of rows that are queued or being written, and are not yet durable.",
            lambda: self._commits.backlog,
        )
        gauge(
            "kvstore_disk_free_bytes",
            "The free space on the disk that contains the data directory.",
            lambda: disk.free_bytes,
        )
        gauge(
            "kvstore_log_bytes", "The number of bytes in use in the database's write-ahead log.", self._engine.log_bytes
        )
        gauge(
            "kvstore_disk_full",
            "1 if this node is read-only because its disk is full, otherwise 0.",
            lambda: int(disk.is_read_only),
        )

    def _register_hint_gauges(self, metrics: Metrics) -> None:
        gauge = metrics.gauge
        cluster = self._cluster
        hints = cluster.hints
        displaced = cluster.displaced_writes
        gauge(
            "kvstore_undelivered_writes",
            "The number of weak writes that this node stores for later delivery, including increments and appends.",
            lambda: cluster.undelivered_writes().waiting,
        )
        gauge(
            "kvstore_undelivered_oldest_seconds",
            "The age of the oldest weak write that this node stores for later delivery, or 0 if there is none.",
            lambda: cluster.undelivered_writes().oldest_s,
        )
        gauge(
            "kvstore_hints",
            "The number of hints, which are writes that this node stores for unreachable replicas.",
            lambda: len(hints),
        )
        gauge(
            "kvstore_hints_bytes",
            "The total size of the stored hints. It counts toward --hints-bytes-max.",
            lambda: hints.size_bytes,
        )
        gauge(
            "kvstore_hints_sole",
            "The number of stored hints that may be the only copy of their write.",
            lambda: hints.only_copy_count,
        )
        gauge(
            "kvstore_hints_oldest_seconds",
            "The age of the oldest write that is stored as a hint, or 0 if there are no hints.",
            lambda: hints.oldest_age_s(self._clock.wall_ms()),
        )
        gauge(
            "kvstore_kept_aside_records",
            "The number of weak writes that a concurrent write displaced and that are waiting to be proposed again.",
            lambda: len(displaced),
        )
        gauge(
            "kvstore_kept_aside_bytes",
            "The total size of the displaced weak writes. It counts toward --hints-bytes-max.",
            lambda: displaced.size_bytes,
        )
        gauge(
            "kvstore_hints_waiting",
            "The number of hints that are waiting to be delivered to each peer.",
            self._hints_waiting,
            ("peer",),
        )

    def _register_repair_gauges(self, metrics: Metrics) -> None:
        gauge = metrics.gauge
        cluster = self._cluster
        sync_status = cluster.anti_entropy.stats.sync_status
        blocked_purges = cluster.tombstone_gc.blocked_by
        gauge(
            "kvstore_partitions_in_sync",
            "The number of this node's partitions that matched all other replicas at the last anti-entropy comparison.",
            lambda: sync_status().in_sync,
        )
        gauge(
            "kvstore_partitions_differing",
            "The number of this node's partitions that differed from another replica at the last comparison.",
            lambda: sync_status().differing,
        )
        gauge(
            "kvstore_partitions_unchecked",
            "The number of this node's partitions that have not been compared with every other replica since startup.",
            lambda: sync_status().unchecked,
        )
        gauge(
            "kvstore_anti_entropy_age_seconds",
            "The time since anti-entropy last completed a comparison with all peers, or NaN before the first one.",
            self._anti_entropy_age_s,
        )
        gauge(
            "kvstore_purges_held_back",
            "The number of partitions whose tombstones cannot be purged at the moment.",
            lambda: len(blocked_purges),
        )
        gauge(
            "kvstore_floor_age_seconds",
            "The age of each partition's GC watermark. Tombstones older than the watermark are purged.",
            self._watermark_ages,
            ("partition",),
        )

    def _register_counters(self, metrics: Metrics) -> None:
        counter = metrics.counter
        cluster = self._cluster
        hints = self._cluster.hints
        counter(
            "kvstore_commits",
            "The number of database transactions that have been committed in this node's data directory.",
            lambda: self._engine.commit_sequence,
        )
        counter(
            "kvstore_handed_over",
            "The number of writes that this node forwarded to another node because that node is the key's primary.",
            lambda: cluster.coordinator.forwarded,
        )
        counter(
            "kvstore_transactions_resolved",
            "The number of transaction intents that this node resolved because their coordinator was down or slow.",
            lambda: cluster.transactions.abandoned.resolved,
        )
        counter(
            "kvstore_held_writes",
            "The number of writes, batches and transactions that waited at this node for a snapshot listing.",
            lambda: cluster.write_gate.delayed,
        )
        counter(
            "kvstore_scrubbed_rows",
            "The number of rows that the background scrubber has checked for corruption.",
            lambda: cluster.state_loss.scrubber.rows,
        )
        counter(
            "kvstore_hints_delivered",
            "The number of hints delivered to replicas. A hint counts once for each replica.",
            lambda: hints.delivered,
        )
        counter(
            "kvstore_superseded_writes",
            "The number of weak writes that lost to a write from the other side of a network partition.",
            lambda: cluster.undelivered_writes().superseded,
        )
        counter(
            "kvstore_dropped_changes",
            "The number of acknowledged weak increments and appends that did not fit their key when they arrived.",
            lambda: cluster.outbox.delivery.dropped,
        )
        counter(
            "kvstore_hints_dropped",
            "The number of hints that were dropped undelivered because --hints-bytes-max was reached.",
            lambda: hints.dropped,
        )
        counter(
            "kvstore_changes_refused",
            "The number of writes that this node rejected as primary due to overload, by reason (key or deadline).",
            self._rejected_writes,
            ("reason",),
        )

    def _register_repair_counters(self, metrics: Metrics) -> None:
        counter = metrics.counter
        totals = self._cluster.anti_entropy.stats.totals
        counter(
            "kvstore_anti_entropy_keys_differed",
            "The number of keys that anti-entropy found to differ between replicas.",
            lambda: totals.keys_differed,
        )
        counter(
            "kvstore_anti_entropy_keys_fetched",
            "The number of records that anti-entropy copied from other replicas to this node.",
            lambda: totals.keys_fetched,
        )
        counter(
            "kvstore_anti_entropy_keys_sent",
            "The number of records that anti-entropy copied from this node to other replicas.",
            lambda: totals.keys_sent,
        )
        counter(
            "kvstore_anti_entropy_keys_cleared",
            "The number of keys that anti-entropy repaired with a Paxos round because a promise blocked a plain copy.",
            lambda: totals.keys_cleared,
        )
        counter(
            "kvstore_anti_entropy_bytes",
            "The bytes of hashes and digests that anti-entropy sent and received to compare replicas.",
            lambda: totals.comparing_bytes,
        )
        counter(
            "kvstore_anti_entropy_record_bytes",
            "The estimated bytes of records that anti-entropy sent and received to repair replicas.",
            lambda: totals.record_bytes,
        )
        counter(
            "kvstore_tombstones_purged",
            "The number of tombstones that have been permanently removed from this node's database.",
            lambda: self._cluster.gc_participant.purged,
        )

    def _rejected_writes(self) -> ValuesByLabel:
        cluster = self._cluster
        return {("key",): cluster.primary.rejected, ("deadline",): cluster.forward_handler.admission.rejected}

    def _anti_entropy_age_s(self) -> float:
        last_s = self._cluster.anti_entropy.stats.last_round_s
        return float("nan") if last_s is None else self._clock.monotonic_s() - last_s

    def _watermark_ages(self) -> ValuesByLabel:
        ages = {
            partition: self._cluster.tombstone_gc.watermark_age_s(partition)
            for partition in range(self._topology().partitions)
        }
        return {(str(partition),): age_s for partition, age_s in ages.items() if age_s is not None}

    def _hints_waiting(self) -> ValuesByLabel:
        name_of = self._topology().name_of
        return {(name_of(node_id),): count for node_id, count in self._cluster.hints.counts_by_target().items()}

    def _clock_offsets(self) -> ValuesByLabel:
        by_node_id = self._topology().by_node_id
        return {
            (by_node_id[node_id].name,): offset_s
            for node_id, offset_s in self._cluster.clock_monitor.offsets_s().items()
        }


def register_health(metrics: Metrics, view: ClusterView, stats: NodeStats) -> None:
    """Register the metrics for the node's readiness, its stalls, and its connections to peers."""

    def peers() -> ValuesByLabel:
        return {(member.name,): int(member.state == "alive") for member in view.members if member.state != "self"}

    def broken_links() -> ValuesByLabel:
        broken = {link.target for link in view.broken_links if link.source == view.node_name}
        return {(view.node_name, peer): int(peer in broken) for (peer,) in peers()}

    def round_trips() -> ValuesByLabel:
        return {(name,): times.p50_ms / 1000 for name, times in stats.round_trips().items()}

    metrics.gauge(
        "kvstore_ready",
        "1 if this node is ready, which means that it is healthy and can reach a majority, otherwise 0.",
        lambda: int(not view.not_ready_reasons()),
    )
    metrics.gauge(
        "kvstore_peer_up", "1 if this node is receiving heartbeats from the peer, otherwise 0.", peers, ("peer",)
    )
    metrics.gauge(
        "kvstore_link_broken",
        "1 if this node, the source, has no direct connection to the peer although the peer is up, otherwise 0.",
        broken_links,
        ("source", "peer"),
    )
    metrics.gauge(
        "kvstore_peer_round_trip_seconds",
        "The median round-trip time of heartbeats to each peer over the last ten seconds.",
        round_trips,
        ("peer",),
    )
    metrics.counter(
        "kvstore_stalled_seconds",
        "The total time in which this process was due to run but was paused, throttled or waiting for a CPU.",
        lambda: stats.stalled_s,
    )


def register_tls(metrics: Metrics, ports: Mapping[str, PortTls]) -> None:
    """Register the metrics for certificate expiry and failed handshakes on the ports that use TLS."""

    def expiries() -> ValuesByLabel:
        return {(port,): tls.expires.timestamp() for port, tls in ports.items()}

    def failures() -> ValuesByLabel:
        return {(port, reason): count for port, tls in ports.items() for reason, count in tls.failures.items()}

    metrics.gauge(
        "kvstore_tls_certificate_expiry_timestamp_seconds",
        "The Unix time at which the port's certificate or its CA certificate expires, whichever is earlier.",
        expiries,
        ("port",),
    )
    metrics.counter(
        "kvstore_tls_handshakes_failed",
        "The number of TLS handshakes that either side rejected, by port and reason.",
        failures,
        ("port", "reason"),
    )
