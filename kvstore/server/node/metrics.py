"""What only a node can count, told to the metrics at each scrape."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.runtime.clock import Clock
from kvstore.server.http.backend import ClusterView
from kvstore.server.metrics import Metrics
from kvstore.server.stats.node_stats import NodeStats
from kvstore.storage.engine import StorageEngine
from kvstore.storage.group_commit import GroupCommit

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls

Labelled = Mapping[tuple[str, ...], float]


class Measures:
    """The measures of one node."""

    def __init__(
        self,
        cluster: ClusterNode,
        engine: StorageEngine,
        commits: GroupCommit,
        topology: Callable[[], Topology],
        clock: Clock,
    ) -> None:
        self._cluster = cluster
        self._engine = engine
        self._commits = commits
        self._topology = topology
        self._clock = clock

    def register(self, metrics: Metrics) -> None:
        """All of them."""
        self._register_gauges(metrics)
        self._register_counters(metrics)

    def _register_gauges(self, metrics: Metrics) -> None:
        gauge = metrics.gauge
        cluster = self._cluster
        states = self._cluster.replica.states
        wall_watch = self._cluster.clock_monitor
        disk = cluster.disk_monitor
        hints = cluster.hints
        merge_back = cluster.displaced_writes
        standing = cluster.anti_entropy.stats.sync_status
        held_back = cluster.tombstone_gc.blocked_by
        gauge("kvstore_epoch", "Number of the topology", lambda: self._topology().epoch)
        gauge("kvstore_partitions_moving", "Of a change of members", lambda: len(self._topology().moving_partitions))
        gauge("kvstore_commits_backlog_rows", "Rows not yet durable", lambda: self._commits.backlog)
        gauge(
            "kvstore_backup_last_timestamp_seconds",
            "0: none since the start",
            lambda: cluster.preimages.saved_ms / 1000,
        )
        gauge("kvstore_cached_keys", "Keys in memory", lambda: len(states.cache))
        gauge("kvstore_cached_bytes", "Estimated memory of them", lambda: states.cache.size_bytes)
        gauge("kvstore_conversations", "Rounds under way", lambda: len(cluster.context.deadlines))
        gauge("kvstore_quarantined_records", "Damaged, and not whole again yet", lambda: len(states.corrupt))
        gauge("kvstore_recovering_partitions", "Yet to be learned anew", lambda: len(cluster.health.recovering))
        gauge("kvstore_clock_refused", "1 while this node's wall clock is off", lambda: int(wall_watch.is_skewed))
        gauge("kvstore_disk_free_bytes", "Room on the disk", lambda: disk.free_bytes)
        gauge("kvstore_log_bytes", "What the write-ahead log holds", self._engine.log_bytes)
        gauge("kvstore_disk_full", "1 while this node is read-only", lambda: int(disk.is_read_only))
        gauge("kvstore_hints", "Weak writes kept for replicas that are away", lambda: len(hints))
        gauge("kvstore_hints_bytes", "What they count for at hints_bytes_max", lambda: hints.size_bytes)
        gauge("kvstore_hints_sole", "Those that may be their write's only copy", lambda: hints.only_copy_count)
        gauge("kvstore_hints_oldest_seconds", "Age of the oldest", lambda: hints.oldest_age_s(self._clock.wall_ms()))
        gauge("kvstore_kept_aside_records", "Weak writes to merge back", lambda: len(merge_back))
        gauge("kvstore_kept_aside_bytes", "What they count for at hints_bytes_max", lambda: merge_back.size_bytes)
        gauge("kvstore_partitions_in_sync", "Equal when last compared", lambda: standing().in_sync)
        gauge("kvstore_partitions_differing", "Not so", lambda: standing().differing)
        gauge("kvstore_partitions_unchecked", "Not compared yet", lambda: standing().unchecked)
        gauge(
            "kvstore_anti_entropy_age_seconds", "Since all peers had been compared with; NaN before", self._round_age_s
        )
        gauge("kvstore_purges_held_back", "Partitions that can't be purged now", lambda: len(held_back))
        gauge("kvstore_clock_offset_seconds", "How far a peer's clock is ahead of ours", self._offsets, ("peer",))
        gauge("kvstore_hints_waiting", "Hints for each replica", self._hints_waiting, ("peer",))
        gauge("kvstore_floor_age_seconds", "Age of what was purged last", self._floor_ages, ("partition",))

    def _register_counters(self, metrics: Metrics) -> None:
        counter = metrics.counter
        cluster = self._cluster
        hints = self._cluster.hints
        totals = self._cluster.anti_entropy.stats.totals
        counter("kvstore_commits", "Transactions of this folder", lambda: self._engine.commit_sequence)
        counter("kvstore_handed_over", "Changes of which a peer is primary", lambda: cluster.coordinator.forwarded)
        counter("kvstore_transactions_resolved", "Ended for their coordinator", lambda: cluster.transactions.resolved)
        counter("kvstore_scrubbed_rows", "Rows looked at", lambda: cluster.state_loss.scrubber.rows)
        counter("kvstore_hints_delivered", "Hints that a replica was done with", lambda: hints.delivered)
        counter("kvstore_hints_dropped", "Hints dropped unsent for want of room", lambda: hints.dropped)
        counter("kvstore_anti_entropy_keys_differed", "Keys found differing", lambda: totals.keys_differed)
        counter("kvstore_anti_entropy_keys_fetched", "Records taken over", lambda: totals.keys_fetched)
        counter("kvstore_anti_entropy_keys_sent", "Records that others took", lambda: totals.keys_sent)
        counter("kvstore_anti_entropy_keys_cleared", "Promises out of the way", lambda: totals.keys_cleared)
        counter("kvstore_anti_entropy_bytes", "Sums and digests, both ways", lambda: totals.comparing_bytes)
        counter("kvstore_anti_entropy_record_bytes", "Records, both ways", lambda: totals.record_bytes)
        counter("kvstore_tombstones_purged", "Rows that went for good", lambda: cluster.gc_participant.purged)
        counter("kvstore_changes_refused", "Changes refused as primary", self._refused, ("reason",))

    def _refused(self) -> Labelled:
        cluster = self._cluster
        return {("key",): cluster.primary.rejected, ("deadline",): cluster.forward_handler.admission.rejected}

    def _round_age_s(self) -> float:
        last_s = self._cluster.anti_entropy.stats.last_round_s
        return float("nan") if last_s is None else self._clock.monotonic_s() - last_s

    def _floor_ages(self) -> Labelled:
        ages = {
            partition: self._cluster.tombstone_gc.watermark_age_s(partition)
            for partition in range(self._topology().partitions)
        }
        return {(str(partition),): age_s for partition, age_s in ages.items() if age_s is not None}

    def _hints_waiting(self) -> Labelled:
        name_of = self._topology().name_of
        return {(name_of(node_id),): count for node_id, count in self._cluster.hints.counts_by_target().items()}

    def _offsets(self) -> Labelled:
        by_node_id = self._topology().by_node_id
        return {
            (by_node_id[node_id].name,): offset_s
            for node_id, offset_s in self._cluster.clock_monitor.offsets_s().items()
        }


def register_health(metrics: Metrics, view: ClusterView, vitals: NodeStats) -> None:
    """Whether the node is ready, gets to run, and hears its peers."""

    def peers() -> Labelled:
        return {(member.name,): int(member.state == "alive") for member in view.members if member.state != "self"}

    def round_trips() -> Labelled:
        return {(name,): times.p50_ms / 1000 for name, times in vitals.round_trips().items()}

    metrics.gauge(
        "kvstore_ready", "1 while this node is fit and sees a majority", lambda: int(not view.not_ready_reasons())
    )
    metrics.gauge("kvstore_peer_up", "1 while this node hears that member", peers, ("peer",))
    metrics.gauge("kvstore_peer_round_trip_seconds", "Median of the last ten seconds", round_trips, ("peer",))
    metrics.counter("kvstore_stalled_seconds", "The process was due to run, and did not", lambda: vitals.stalled_s)


def register_tls(metrics: Metrics, ports: Mapping[str, PortTls]) -> None:
    """The measures of the ports that have TLS."""

    def expiries() -> Labelled:
        return {(port,): tls.expires.timestamp() for port, tls in ports.items()}

    def failures() -> Labelled:
        return {(port, reason): count for port, tls in ports.items() for reason, count in tls.failures.items()}

    metrics.gauge("kvstore_tls_certificate_expiry_timestamp_seconds", "Or its authority's", expiries, ("port",))
    metrics.counter("kvstore_tls_handshakes_failed", "Refused by either side", failures, ("port", "reason"))
