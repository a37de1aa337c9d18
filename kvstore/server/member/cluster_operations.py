"""Passes requests from the HTTP server to the cluster components, or rejects them if this node is not serving."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Literal

from kvstore.api.bodies.hot_keys import HotKeysReport
from kvstore.api.bodies.stats_report import StatsReport
from kvstore.cluster.coordination.reading.replica_inspector import ReplicaInspector
from kvstore.cluster.coordination.reading.row_sizes import RowSizeReader
from kvstore.cluster.coordination.reading.sizes import SizeEntries
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.history.service import HistoryService
from kvstore.cluster.identity.membership_state import MembershipState
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.locks.register import NotChanged, Register
from kvstore.cluster.model.policies import POLICIES_KEY, Policy
from kvstore.cluster.model.problems import MemberReport
from kvstore.cluster.model.requests import ListRequest, ReplicasUnavailable
from kvstore.cluster.node import ClusterNode, version_of
from kvstore.cluster.protocol.messages.repair import PartitionRepaired
from kvstore.cluster.protocol.messages.stats import StatsRequest
from kvstore.cluster.quotas.census import take_census
from kvstore.cluster.snapshots.errors import TooFewReplicas
from kvstore.cluster.tokens.register import TokenRegister
from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.cluster.watching.service import WatchService
from kvstore.server.auth.permissions import PermissionSet
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.member.token_store import NodeTokenStore
from kvstore.server.stats.collector import collect_cluster_stats
from kvstore.server.stats.hot_keys import collect_hot_keys

STILL_FORMING = "the cluster is still starting: not all initial members have reported their zones"
"""The reason for rejecting requests before a new cluster has agreed on its first topology."""

Unreachable = Literal["unreachable"]


class _NotServing:
    """Takes the place of ClusterNode and its ValueSizes while this node is not a serving member.

    Listings fail as unavailable without contacting any replica, and no key has a value.
    """

    def __init__(self, state: MembershipState) -> None:
        self._state = state

    def unavailable(self, needed: int) -> ReplicasUnavailable:
        return ReplicasUnavailable(needed, 0, (), self._state.not_serving_reason() or "")

    async def page(self, request: ListRequest) -> ReplicasUnavailable:
        return self.unavailable(request.needed)

    def size_bound(self, key: bytes) -> int:
        return 0

    def cached_sizes(self, keys: Sequence[bytes]) -> list[int]:
        return [0] * len(keys)

    async def look_up(self, keys: Collection[bytes], timeout_s: float, *, quorum: bool) -> SizeEntries:
        return {}


class ClusterOperations:
    """The cluster operations that HTTP handlers call. Each ends within its timeout, plus one event loop iteration.

    Failures are returned as outcome values. An unexpected exception is a bug and gives a 500 response. Cancelling a
    call does not undo the messages that it has sent. The caller must have validated the consistency level, the quorum
    size, and the sizes of keys and values.

    Writes go through `pipeline`. The attributes `list` and `sizes` change with the node's membership, so do not
    keep their values. Locks and votes use cluster/locks/service.py.
    """

    def __init__(self, config: NodeConfig, state: MembershipState, cluster: ClusterNode) -> None:
        self._config = config
        self._state = state
        self._cluster = cluster
        self._not_serving = _NotServing(state)
        self.admin = cluster.admin
        self.quota_usage = cluster.quotas.current_usage
        self.take_census = partial(take_census, cluster.internal_keys)
        self.last_quota_usage = cluster.quotas.usage
        self.token_store = NodeTokenStore(state, cluster)
        cluster.rebalancer.expire_tokens = self.token_store.expire_all
        self.majority_time_ms = cluster.clock_monitor.majority_time_ms
        self.pipeline = cluster.pipeline
        self.begin_read = cluster.pipeline.node.begin_read
        self.violation_of = cluster.pipeline.executor.enforcer.violation_of
        self.bounded_read_size = cluster.router.bounded_reads.cached_size
        state.subscribe(self._choose_target)

    def _choose_target(self) -> None:
        self.pipeline.node.refusal = None if self._state.is_serving else self._not_serving.unavailable
        self.list = self._cluster.listings.page if self._state.is_serving else self._not_serving.page
        self.sizes = self._cluster.sizes if self._state.is_serving else self._not_serving

    def for_snapshots(self) -> ClusterNode:
        """Return the node for a snapshot or a restore. Raises TooFewReplicas if it is not a serving member."""
        if not self._state.is_serving:
            raise TooFewReplicas("this node is not currently a member of a cluster")
        return self._cluster

    def row_size_reader(self, timeout_s: float) -> RowSizeReader | None:
        """Return a reader for one request, or None if this node is not a serving member."""
        return RowSizeReader(self._cluster.services, timeout_s) if self._state.is_serving else None

    def down_members(self) -> tuple[str, ...]:
        topology = self._cluster.topology()
        return topology.names(self._cluster.services.down_members(topology))

    def register(self, key: bytes) -> Register:
        """Return an object that atomically reads and updates an internal key. Raises NotChanged if not serving."""
        registers = self._cluster.locks.registers
        if not self._state.is_serving:
            raise NotChanged(self._not_serving.unavailable(registers.majority))
        if key == TOKENS_KEY:
            return TokenRegister(registers.of(key), self._cluster.token_copies, self._cluster.clock.monotonic_s)
        return registers.of(key)

    @property
    def policies(self) -> Policies:
        """The service that changes policies. Raises NotChanged if this node is not a serving member."""
        self.register(POLICIES_KEY)
        return self._cluster.policies

    @property
    def history(self) -> HistoryService:
        """The service that reads history. Raises NotChanged if this node is not a serving member."""
        self.register(POLICIES_KEY)
        return self._cluster.history

    def quotas(self) -> Mapping[bytes, Policy]:
        return self._cluster.quotas.quotas

    def policy_prefixes(self) -> Iterable[bytes]:
        return self._cluster.policies.table.by_prefix.keys()

    def watches(self) -> WatchService:
        """Return the service that runs watches. Raises WatchUnavailable if this node is not serving."""
        if not self._state.is_serving:
            raise WatchUnavailable(self._state.not_serving_reason() or STILL_FORMING)
        return self._cluster.watches

    @property
    def copies(self) -> ReplicaInspector:
        """The service that asks each replica of a key what it stores."""
        return ReplicaInspector(self._cluster.context, self._state.topology)

    async def versions(self, key: bytes, timeout_s: float) -> Mapping[str, int | Unreachable | None]:
        """Return the version of the key on each replica, by member name, or None for a replica that has no value.

        Unlike a read, this call only inspects the replicas. It does not complete pending writes or repair anything.
        """
        by_node_id = self._state.topology().by_node_id
        replies = await self._cluster.versions(key, timeout_s)
        return {by_node_id[node_id].name: version_of(reply) for node_id, reply in replies.items()}

    async def stats(self, *, with_traffic: bool = False) -> StatsReport:
        """Collect recent statistics from all members, and report which members are slow."""
        return (await self._collect_stats(StatsRequest(with_traffic)))[0]

    async def hot_keys(self, permissions: PermissionSet) -> HotKeysReport:
        """Collect the busiest keys and prefixes that a caller with these permissions may read."""
        members = self._state.topology().members
        return await collect_hot_keys(self._config.name, members, self._cluster.context, permissions)

    async def member_reports(self) -> tuple[StatsReport, dict[str, MemberReport]]:
        """Collect the statistics, and each member's report of its problems by member name."""
        return await self._collect_stats(StatsRequest(with_report=True))

    async def _collect_stats(self, request: StatsRequest) -> tuple[StatsReport, dict[str, MemberReport]]:
        members = self._state.topology().members
        return await collect_cluster_stats(self._config.name, members, self._cluster.context, request)

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        """Repair the replicas of a partition. Return the result, or the reason why the repair could not run."""
        if not self._state.is_serving:
            return self._state.not_serving_reason() or STILL_FORMING
        return await self._cluster.repair(partition, timeout_s)
