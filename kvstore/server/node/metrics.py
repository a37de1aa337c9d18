"""Declares the Prometheus metrics for a node's cluster components, database, peers and TLS ports."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from kvstore.cluster.membership.sickness import SICKNESS_DESCRIPTIONS
from kvstore.cluster.node import ClusterNode
from kvstore.server import logs
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import DeclaredMetrics, MetricValue, ValuesByLabel
from kvstore.server.problems.availability import judge
from kvstore.server.stats.node_stats import NodeStats
from kvstore.server.stats.stored_data import StoredData

if TYPE_CHECKING:
    from kvstore.server.tls.port import PortTls


class NodeParts(NamedTuple):
    """The parts of a node whose state the metrics report."""

    cluster: ClusterNode
    view: ClusterView
    stats: NodeStats
    stored: StoredData
    tls: Mapping[str, PortTls]


NODE_METRICS = DeclaredMetrics[NodeParts]()
gauge = NODE_METRICS.gauge
counter = NODE_METRICS.counter


# -- the node ----------------------------------------------------------------------------------------------------------


@gauge(
    "The epoch of this node's topology. It increases with each step of a membership change. It should be equal on all "
    "nodes."
)
def kvstore_epoch(node: NodeParts) -> float:
    return node.view.topology.epoch


@gauge(
    "The number of partitions that the current membership change is moving between nodes. If it stays above 0, "
    "`kvstore status` shows what the change is waiting for."
)
def kvstore_partitions_moving(node: NodeParts) -> float:
    return len(node.view.topology.moving_partitions)


@gauge(
    "The number of partitions in which this node sees no majority of healthy replicas. Only members report it. Take "
    "the minimum over the members, because one may be cut off."
)
def kvstore_partitions_without_majority(node: NodeParts) -> ValuesByLabel:
    return {} if node.view.is_outside_cluster else {(): judge(node.view).without_majority()}


@gauge("The number of partitions in which this node sees an unreachable or unhealthy replica. Only members report it.")
def kvstore_partitions_under_replicated(node: NodeParts) -> ValuesByLabel:
    return {} if node.view.is_outside_cluster else {(): judge(node.view).under_replicated()}


@gauge("The Unix time of the last backup that this node knows of, or 0 if there was none since the node started.")
def kvstore_backup_last_timestamp_seconds(node: NodeParts) -> float:
    return node.cluster.preimages.saved_ms / 1000


@gauge("The number of snapshot listings that are open on this node's replica.")
def kvstore_snapshot_listings(node: NodeParts) -> float:
    return len(node.cluster.marks)


@gauge("The number of keys in this node's in-memory cache.")
def kvstore_cached_keys(node: NodeParts) -> float:
    return len(node.cluster.replica.states.cache)


@gauge("The estimated memory use of this node's cache of keys and values.")
def kvstore_cached_bytes(node: NodeParts) -> float:
    return node.cluster.replica.states.cache.size_bytes


@gauge("The number of replication protocol runs in progress on this node. If it grows, peers reply slowly.")
def kvstore_conversations(node: NodeParts) -> float:
    return len(node.cluster.context.deadlines)


@gauge(
    "The number of corrupt records on this node that have not yet been repaired from other replicas. It should return "
    "to 0. "
    "See docs/guides/troubleshooting.md#a-node-has-lost-its-data."
)
def kvstore_quarantined_records(node: NodeParts) -> float:
    return len(node.cluster.replica.states.corrupt)


@gauge(
    "The number of partitions that this node still has to recover from other replicas after losing state. It should "
    "return to 0. "
    "See docs/guides/troubleshooting.md#a-node-has-lost-its-data."
)
def kvstore_recovering_partitions(node: NodeParts) -> float:
    return len(node.cluster.health.recovering)


@gauge(
    "1 if this node is excluded because its clock skew exceeds --clock-offset-max-s, otherwise 0. The node then "
    "rejects writes."
)
def kvstore_clock_refused(node: NodeParts) -> float:
    return int(node.cluster.clock_monitor.is_skewed)


@gauge(
    "How far each peer's wall clock is ahead of this node's wall clock. Keep it within --clock-offset-max-s.", "peer"
)
def kvstore_clock_offset_seconds(node: NodeParts) -> ValuesByLabel:
    by_node_id = node.cluster.services.topology().by_node_id
    return {(by_node_id[peer].name,): offset_s for peer, offset_s in node.cluster.clock_monitor.offsets_s().items()}


# -- the disk ----------------------------------------------------------------------------------------------------------


@gauge(
    "The number of rows that are queued or being written, and are not yet durable. If it keeps growing, the disk is "
    "too slow."
)
def kvstore_commits_backlog_rows(node: NodeParts) -> float:
    return node.cluster.services.commits.backlog


@gauge("The free space on the disk that contains the data directory. Keep it above --disk-reserve-bytes.")
def kvstore_disk_free_bytes(node: NodeParts) -> float:
    return node.cluster.disk_monitor.free_bytes


@gauge("The size of this node's database files. It includes the write-ahead log.")
def kvstore_database_bytes(node: NodeParts) -> float:
    return node.cluster.engine.disk_usage().database_bytes


@gauge(
    "The number of records of each kind on this node, as last counted in the background. "
    "See docs/guides/troubleshooting.md#when-space-is-freed.",
    "kind",
)
def kvstore_usage_records(node: NodeParts) -> ValuesByLabel:
    return {(kind,): amount.count for kind, amount in node.stored.kinds.items()}


@gauge("The length of the keys and values of each kind on this node, as last counted in the background.", "kind")
def kvstore_usage_bytes(node: NodeParts) -> ValuesByLabel:
    return {(kind,): amount.bytes for kind, amount in node.stored.kinds.items()}


@gauge(
    "The number of bytes in use in the database's write-ahead log. Above 96 MiB, another program holds a long read "
    "transaction on the database."
)
def kvstore_log_bytes(node: NodeParts) -> float:
    return node.cluster.services.engine.log_bytes()


@gauge("1 if this node is read-only because its disk is full, otherwise 0.")
def kvstore_disk_full(node: NodeParts) -> float:
    return int(node.cluster.disk_monitor.is_read_only)


@gauge(
    "The size of the corrupt files that were set aside in the data directory, which only an operator removes. "
    "See docs/guides/troubleshooting.md#files-that-were-set-aside."
)
def kvstore_set_aside_bytes(node: NodeParts) -> float:
    return node.cluster.disk_monitor.usage.set_aside_bytes


@gauge(
    "1 if the disk failed a read during the last background check for corruption. "
    "See docs/guides/troubleshooting.md#the-disk-fails-reads."
)
def kvstore_disk_read_failing(node: NodeParts) -> float:
    return int(node.cluster.state_loss.scrubber.disk_error is not None)


# -- quotas ------------------------------------------------------------------------------------------------------------


@gauge(
    "The keys or bytes that a prefix with a quota holds in the whole cluster. The unit is `keys` or `bytes`. Every "
    "node reports the same usage, so do not add up the nodes. "
    "See docs/guides/quotas.md.",
    "prefix",
    "unit",
)
def kvstore_quota_usage(node: NodeParts) -> ValuesByLabel:
    return {
        (prefix.decode(), unit): amount
        for prefix, usage in node.cluster.quotas.usage().items()
        for unit, amount in (("keys", usage.keys), ("bytes", usage.size))
    }


@gauge("The keys or bytes that the quota of a prefix allows.", "prefix", "unit")
def kvstore_quota_limit(node: NodeParts) -> ValuesByLabel:
    return {
        (prefix.decode(), unit): limit
        for prefix, quota in node.cluster.quotas.quotas.items()
        for unit, limit in (("keys", quota.keys_max), ("bytes", quota.bytes_max))
        if limit
    }


# -- undelivered weak writes -------------------------------------------------------------------------------------------


@gauge(
    "The number of weak writes that this node stores for later delivery, including changes. These are "
    "its hints, displaced writes and the changes in its outbox. A write from the first 0.6 s of a partition may have "
    "no hint and is not counted, but anti-entropy delivers it."
)
def kvstore_undelivered_writes(node: NodeParts) -> float:
    return node.cluster.undelivered_writes().waiting


@gauge("The age of the oldest weak write that this node stores for later delivery, or 0 if there is none.")
def kvstore_undelivered_oldest_seconds(node: NodeParts) -> float:
    return node.cluster.undelivered_writes().oldest_s


@gauge(
    "The number of hints, which are writes that this node stores for unreachable replicas. "
    "See docs/design/protocol.md#hinted-handoff."
)
def kvstore_hints(node: NodeParts) -> float:
    return len(node.cluster.hints)


@gauge("The total size of the stored hints. It counts toward --hints-bytes-max.")
def kvstore_hints_bytes(node: NodeParts) -> float:
    return node.cluster.hints.size_bytes


@gauge(
    "The number of stored hints that may be the only copy of their write. Such a write can be lost with this node's "
    "disk."
)
def kvstore_hints_sole(node: NodeParts) -> float:
    return node.cluster.hints.only_copy_count


@gauge("The age of the oldest write that is stored as a hint, or 0 if there are no hints.")
def kvstore_hints_oldest_seconds(node: NodeParts) -> float:
    return node.cluster.hints.oldest_age_s(node.cluster.context.clock.wall_ms())


@gauge(
    "The number of weak writes that a concurrent write displaced and that are waiting to be proposed again. If it "
    "stays above 0, some key has no reachable and healthy majority. "
    "See docs/design/protocol.md#displaced-writes."
)
def kvstore_kept_aside_records(node: NodeParts) -> float:
    return len(node.cluster.displaced_writes)


@gauge("The total size of the displaced weak writes. It counts toward --hints-bytes-max.")
def kvstore_kept_aside_bytes(node: NodeParts) -> float:
    return node.cluster.displaced_writes.size_bytes


@gauge(
    "The number of hints that are waiting to be delivered to each peer. If they stay queued for a peer that is up, it "
    "is rejecting them, so check the logs of both nodes.",
    "peer",
)
def kvstore_hints_waiting(node: NodeParts) -> ValuesByLabel:
    name_of = node.cluster.services.topology().name_of
    return {(name_of(node_id),): count for node_id, count in node.cluster.hints.counts_by_target().items()}


# -- anti-entropy and tombstones ---------------------------------------------------------------------------------------


@gauge("The number of this node's partitions that matched all other replicas at the last anti-entropy comparison.")
def kvstore_partitions_in_sync(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.sync_status().in_sync


@gauge(
    "The number of this node's partitions that differed from another replica at the last comparison. If it stays "
    "above 0, the log names the peer that differs."
)
def kvstore_partitions_differing(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.sync_status().differing


@gauge("The number of this node's partitions that have not been compared with every other replica since startup.")
def kvstore_partitions_unchecked(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.sync_status().unchecked


@gauge(
    "The time since anti-entropy last completed a comparison with all peers, or NaN before the first one. If it "
    "grows, a peer is down or not responding. "
    "See docs/design/protocol.md#anti-entropy."
)
def kvstore_anti_entropy_age_seconds(node: NodeParts) -> float:
    last_s = node.cluster.anti_entropy.stats.last_round_s
    return float("nan") if last_s is None else node.cluster.context.clock.monotonic_s() - last_s


@gauge("The number of partitions whose tombstones cannot be purged at the moment. `kvstore status` gives the reason.")
def kvstore_purges_held_back(node: NodeParts) -> float:
    return len(node.cluster.tombstone_gc.blocked_by)


@gauge(
    "The age of each partition's GC watermark. Tombstones older than the watermark are purged. "
    "See docs/design/protocol.md#tombstone-garbage-collection.",
    "partition",
)
def kvstore_floor_age_seconds(node: NodeParts) -> ValuesByLabel:
    ages = map(node.cluster.tombstone_gc.watermark_age_s, range(node.view.topology.partitions))
    return {(str(partition),): age_s for partition, age_s in enumerate(ages) if age_s is not None}


# -- counters ----------------------------------------------------------------------------------------------------------


@counter(
    "The number of database transactions that have been committed in this node's data directory. If it stops rising "
    "while clients write, the disk is stuck."
)
def kvstore_commits(node: NodeParts) -> float:
    return node.cluster.services.engine.commit_sequence


@counter(
    "The number of writes that this node forwarded to another node because that node is the key's primary. Under "
    "load, this is about two thirds of the strong puts, because clients spread them to relieve the primary."
)
def kvstore_handed_over(node: NodeParts) -> float:
    return node.cluster.coordinator.forwarded


@counter(
    "The number of keys read with max-staleness, by whether this node had to wait for a quorum. The source is "
    "`memory` or `quorum`.",
    "source",
)
def kvstore_bounded_reads(node: NodeParts) -> MetricValue:
    reads = node.cluster.router.bounded_reads
    return {("memory",): reads.hits, ("quorum",): reads.misses}


@counter("The number of strong reads that this node started in the background for reads with max-staleness.")
def kvstore_bounded_refreshes(node: NodeParts) -> float:
    return node.cluster.router.bounded_reads.refreshes


@gauge("The estimated memory use of the results that this node keeps for reads with max-staleness.")
def kvstore_bounded_cache_bytes(node: NodeParts) -> float:
    return node.cluster.router.bounded_reads.cached_bytes


@counter("The number of transaction intents that this node resolved because their coordinator was down or slow.")
def kvstore_transactions_resolved(node: NodeParts) -> float:
    return node.cluster.transactions.abandoned.resolved


@counter(
    "The number of writes, batches and transactions that waited at this node for a snapshot listing. "
    "See docs/design/protocol.md#snapshot-listings."
)
def kvstore_held_writes(node: NodeParts) -> float:
    return node.cluster.write_gate.delayed


@counter(
    "The number of rows that the background scrubber has checked for corruption. It should grow by the node's number "
    "of rows in each --scrub-period-s, within the limits of the scrub. "
    "See docs/guides/troubleshooting.md#data-is-corrupt."
)
def kvstore_scrubbed_rows(node: NodeParts) -> float:
    return node.cluster.state_loss.scrubber.rows


@counter("The number of hints delivered to replicas. A hint counts once for each replica.")
def kvstore_hints_delivered(node: NodeParts) -> float:
    return node.cluster.hints.delivered


@counter(
    "The number of weak writes that lost to a later write through another node, as after a partition or restart. Only "
    "one node counts each write, so add up the nodes. "
    "See docs/design/protocol.md#counting-conflicts."
)
def kvstore_superseded_writes(node: NodeParts) -> float:
    return node.cluster.undelivered_writes().superseded


@counter(
    "The number of acknowledged weak changes that came too late or did not fit their key. The node "
    "logs up to 100 of them a second."
)
def kvstore_dropped_changes(node: NodeParts) -> float:
    return node.cluster.outbox.delivery.dropped.count


@counter(
    "The number of dropped changes whose TTL ran out during an ordinary delivery, within two seconds. Busy rate "
    "limits cause these, so they raise no alert and are logged at the debug level."
)
def kvstore_short_lived_changes(node: NodeParts) -> float:
    return node.cluster.outbox.delivery.dropped.short_lived


@counter("The number of hints that were dropped undelivered because --hints-bytes-max was reached.")
def kvstore_hints_dropped(node: NodeParts) -> float:
    return node.cluster.hints.dropped


@counter(
    "The number of writes that this node rejected as primary due to overload, by reason (key or deadline).", "reason"
)
def kvstore_changes_refused(node: NodeParts) -> ValuesByLabel:
    return {("key",): node.cluster.primary.rejected, ("deadline",): node.cluster.forward_handler.admission.rejected}


@counter(
    "The number of keys that anti-entropy found to differ between replicas. If it grows while all nodes are healthy, "
    "messages between nodes are being lost."
)
def kvstore_anti_entropy_keys_differed(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.totals.keys_differed


@counter("The number of records that anti-entropy copied from other replicas to this node.")
def kvstore_anti_entropy_keys_fetched(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.totals.keys_fetched


@counter("The number of records that anti-entropy copied from this node to other replicas.")
def kvstore_anti_entropy_keys_sent(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.totals.keys_sent


@counter("The number of keys that anti-entropy repaired with a Paxos round because a promise blocked a plain copy.")
def kvstore_anti_entropy_keys_cleared(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.totals.keys_cleared


@counter("The bytes of hashes and digests that anti-entropy sent and received to compare replicas.")
def kvstore_anti_entropy_bytes(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.totals.comparing_bytes


@counter("The estimated bytes of records that anti-entropy sent and received to repair replicas.")
def kvstore_anti_entropy_record_bytes(node: NodeParts) -> float:
    return node.cluster.anti_entropy.stats.totals.record_bytes


@counter("The number of tombstones that have been permanently removed from this node's database.")
def kvstore_tombstones_purged(node: NodeParts) -> float:
    return node.cluster.gc_participant.purged


# -- readiness and peers -----------------------------------------------------------------------------------------------


@gauge(
    "1 if this node is ready, which means that it and a majority are healthy and connected, otherwise 0. `/readyz` "
    "gives the reason for a 0."
)
def kvstore_ready(node: NodeParts) -> float:
    return int(not node.view.not_ready_reasons())


@gauge("1 if this node is receiving heartbeats from the peer, otherwise 0.", "peer")
def kvstore_peer_up(node: NodeParts) -> ValuesByLabel:
    return {(member.name,): int(member.state == "alive") for member in node.view.members if member.state != "self"}


@gauge(
    "1 if this node, the source, has no direct connection to the peer although the peer is up, otherwise 0. "
    "See docs/guides/troubleshooting.md#a-link-is-broken.",
    "source",
    "peer",
)
def kvstore_link_broken(node: NodeParts) -> ValuesByLabel:
    broken = {link.target for link in node.view.broken_links if link.source == node.view.node_name}
    return {(node.view.node_name, peer): int(peer in broken) for (peer,) in kvstore_peer_up(node)}


@gauge(
    "1 if the member is sick for this cause and has stepped aside as primary, otherwise 0. "
    "See docs/guides/monitoring.md#sick-members.",
    "member",
    "cause",
)
def kvstore_member_sick(node: NodeParts) -> ValuesByLabel:
    return {
        (member.name, cause.label): int(member.sickness is not None and member.sickness.cause == cause.label)
        for member in node.view.members
        for cause in SICKNESS_DESCRIPTIONS
    }


@gauge("The median round-trip time of heartbeats to each peer over the last ten seconds.", "peer")
def kvstore_peer_round_trip_seconds(node: NodeParts) -> ValuesByLabel:
    return {(name,): times.p50_ms / 1000 for name, times in node.stats.round_trips().items()}


@counter("The total time in which this process was due to run but was paused, throttled or waiting for a CPU.")
def kvstore_stalled_seconds(node: NodeParts) -> float:
    return node.stats.stalled_s


# -- TLS ---------------------------------------------------------------------------------------------------------------


@gauge(
    "The Unix time at which the port's certificate or its CA certificate expires, whichever is earlier. Only a node "
    "with TLS reports it.",
    "port",
)
def kvstore_tls_certificate_expiry_timestamp_seconds(node: NodeParts) -> ValuesByLabel:
    return {(port,): tls.expires.timestamp() for port, tls in node.tls.items()}


@counter(
    "The number of TLS handshakes that either side rejected, by port and reason. Only a node with TLS reports it. "
    "See docs/guides/security.md#tls-errors.",
    "port",
    "reason",
)
def kvstore_tls_handshakes_failed(node: NodeParts) -> ValuesByLabel:
    return {(port, reason): count for port, tls in node.tls.items() for reason, count in tls.failures.items()}


@counter("The number of log lines that could not be written to stderr. See docs/guides/monitoring.md#lost-log-lines.")
def kvstore_log_lines_lost(node: NodeParts) -> float:
    return logs.lost_lines()
