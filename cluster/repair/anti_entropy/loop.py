"""The loop: every node compares itself with its peers now and then, and when it is asked to.

Of two nodes the one with the lower slot compares, and brings both together, so that nothing is done twice. The other
does it when it has not been asked for a while: its own link may work where the other's does not.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Set as AbstractSet
from contextlib import AsyncExitStack

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages import Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import PartitionRepaired, RepairPartition
from kvstore.cluster.repair.anti_entropy.comparison import ComparisonResult, OnHigherWatermark, ReplicaComparer
from kvstore.cluster.repair.anti_entropy.peer_session import CompareRequest, PeerSession
from kvstore.cluster.repair.anti_entropy.reconciler import REPAIR_DELAY_S, Reconciler
from kvstore.cluster.repair.anti_entropy.stats import AntiEntropyStats, ComparisonCounters
from kvstore.cluster.runtime.tasks import call_safely

INTERVAL_S = 5.0
"""Between two comparisons with a peer, unless it is set."""
SILENT_INTERVALS = 2.5
SILENT_S = 5.0
"""After so many intervals and so long without being asked by a peer of a lower slot, this node asks it."""
SKIPPED_INTERVALS_MAX = 12
"""A peer with which nothing could be brought together, though keys differ, is left alone for up to so many turns.

It may ask by itself meanwhile, as a peer that is silent: what can't be sent may be fetched."""
FAILED_ATTEMPTS_MAX = 3
"""After so many comparisons in a row that brought nothing together, a repair that was asked for gives up."""
log = structlog.get_logger()


class AntiEntropy:
    """One node's."""

    def __init__(self, services: NodeServices, interval_s: float, on_higher_watermark: OnHigherWatermark) -> None:
        """on_higher_floor(partition, floor) is told when another replica's floor is above this node's."""
        self._services = services
        self._interval_s = interval_s
        self._clock = services.context.clock
        self._random = services.context.random
        self.stats = AntiEntropyStats(services.topology, services.node_id)
        self.comparer = ReplicaComparer(services, self.stats, on_higher_watermark)
        self._reconciler = Reconciler(services)
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """By the peer's slot: one comparison at a time."""
        self._in_progress: set[int] = set()
        self._failed_comparisons: dict[int, int] = {}
        self._intervals_to_skip: dict[int, int] = {}
        self._started_s = self._clock.monotonic_s()

    def handle(self, request: CompareRequest | RepairPartition, respond: Respond, token: int) -> None:
        """Answers a peer's step of a comparison, or begins to repair a partition; respond(token, reply) follows."""
        if isinstance(request, RepairPartition):
            self._services.tasks.spawn(self._repair(request, respond, token), "repair a partition")
        else:
            self.comparer.handle(request, respond, token)

    # -- by itself ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Compares, for ever. A slow peer holds up nobody else."""
        self._started_s = self._clock.monotonic_s()
        while True:
            await asyncio.sleep(self._interval_s * (0.75 + self._random.random() / 2))
            for member in self._services.topology().members:
                if member.node_id != self._services.node_id:
                    call_safely(self._start_if_due, member.node_id)

    def _start_if_due(self, node_id: int) -> None:
        if (
            node_id in self._in_progress
            or self._services.health.flags
            or not self._services.context.peer_health.is_readable(node_id)
        ):
            return
        if node_id < self._services.node_id and not self._is_silent(node_id):
            return
        if self._intervals_to_skip.get(node_id, 0) > 0:
            self._intervals_to_skip[node_id] -= 1
            return
        self._in_progress.add(node_id)
        self._services.tasks.spawn(self._compare_with(node_id), "compare with a peer")

    def _is_silent(self, node_id: int) -> bool:
        """Whether that peer does not compare itself with this node, though it is its turn."""
        last_s = self.stats.last_request_s.get(node_id, self._started_s)
        return self._clock.monotonic_s() - last_s > SILENT_INTERVALS * self._interval_s + SILENT_S

    async def _compare_with(self, node_id: int) -> None:
        """Goes on as long as that brings anything together."""
        try:
            while await self._compare_once(node_id):
                pass
        finally:
            self._in_progress.discard(node_id)

    async def _compare_once(self, node_id: int) -> bool:
        """Whether records have moved, so that it is worth looking again at once."""
        counters = ComparisonCounters()
        session = PeerSession(self._services.context, node_id, self._services.node_id, counters)
        async with self._locks[node_id]:
            try:
                found = await self.comparer.find_differences(session, self.stats.shared_partitions(node_id))
                if found is None:
                    return False
                unrepaired: set[bytes] = set()
                if found.differences:
                    await asyncio.sleep(REPAIR_DELAY_S)
                    unrepaired = await self._reconciler.reconcile(session, found.differences)
                self._record_result(node_id, found, counters, unrepaired)
            finally:
                self.stats.totals.add(counters)
        self._failed_comparisons[node_id] = (
            0 if counters.keys_repaired or not unrepaired else self._failed_comparisons.get(node_id, 0) + 1
        )
        self._intervals_to_skip[node_id] = min(1 << self._failed_comparisons[node_id], SKIPPED_INTERVALS_MAX + 1) - 1
        return counters.keys_repaired > 0

    def _record_result(
        self, node_id: int, found: ComparisonResult, counters: ComparisonCounters, unrepaired: set[bytes]
    ) -> None:
        partition_of = self._services.trees.partition_of
        differing = found.incomplete | {partition_of(key) for key in counters.differed | unrepaired}
        self.stats.record_comparison(node_id, differing, self._clock.monotonic_s())
        if counters.differed:
            log.info(
                "replicas differed",
                peer=self._services.topology().name_of(node_id),
                keys=counters.keys_differed,
                fetched=counters.keys_fetched,
                sent=counters.keys_sent,
                cleared=counters.keys_cleared,
            )

    # -- when asked --------------------------------------------------------------------------------------------

    async def _repair(self, request: RepairPartition, respond: Respond, token: int) -> None:
        reason = self._services.no_replica_reason(request.partition) or self._services.health.read_rejection()
        if reason is not None:
            respond(token, Unhealthy(reason))
            return
        repair = _PartitionRepair(self._services, self.comparer, self._reconciler, request.partition)
        try:
            async with asyncio.timeout(request.budget_ms / 1000), AsyncExitStack() as locks:
                for node_id in sorted(repair.sessions):
                    await locks.enter_async_context(self._locks[node_id])
                await repair.run()
        except TimeoutError:
            pass  # what was found and done until then is told
        finally:
            self.stats.totals.add(repair.counters)
        respond(token, repair.report())


class _PartitionRepair:
    """One partition, brought together on all its replicas."""

    def __init__(
        self, services: NodeServices, comparer: ReplicaComparer, reconciler: Reconciler, partition: int
    ) -> None:
        self._comparer = comparer
        self._reconciler = reconciler
        self._partition = partition
        self._node_id = services.node_id
        self.counters = ComparisonCounters()
        self.sessions = {
            node_id: PeerSession(services.context, node_id, services.node_id, self.counters)
            for node_id in services.other_replicas(partition)
        }
        self._unrepaired: set[bytes] = set()
        self._unreachable: AbstractSet[int] = set(self.sessions)

    async def run(self) -> None:
        """Until nothing differs for longer than a moment, or nothing can be done about it."""
        failed_attempts = 0
        while failed_attempts < FAILED_ATTEMPTS_MAX:
            repaired_before = self.counters.keys_repaired
            if await self._compare_once():
                return
            failed_attempts = 0 if self.counters.keys_repaired > repaired_before else failed_attempts + 1

    async def _compare_once(self) -> bool:
        """Whether nothing differs any more."""
        found: dict[int, ComparisonResult] = {}
        for node_id, session in self.sessions.items():
            result = await self._comparer.find_differences(
                session, [self._partition], checks_max=1
            )  # mending looks again
            if result is not None:
                found[node_id] = result
        self._unreachable = self.sessions.keys() - found.keys()
        self._unrepaired = {difference.key for result in found.values() for difference in result.differences}
        if not self._unrepaired:
            return not self._unreachable and not any(result.incomplete for result in found.values())
        await asyncio.sleep(REPAIR_DELAY_S)
        unrepaired: set[bytes] = set()
        for node_id, result in found.items():
            unrepaired |= await self._reconciler.reconcile(self.sessions[node_id], result.differences)
        self._unrepaired = unrepaired
        return False

    def report(self) -> PartitionRepaired:
        """What was found and done so far."""
        counters = self.counters
        return PartitionRepaired(
            node_id=self._node_id,
            differed=len(counters.differed | self._unrepaired),
            fetched=counters.keys_fetched,
            sent=counters.keys_sent,
            left=len(self._unrepaired),
            bytes_moved=counters.comparing_bytes + counters.record_bytes,
            unreachable=sorted(self._unreachable),
        )
