"""Raising floors: every node does it now and then for the partitions of which it is the first fit replica, and all
members have a part in it.

The steps (gate, compare, confirm, purge), and why each: __init__.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.protocol.messages import PeerRequest, PeerResult, Unhealthy
from kvstore.cluster.protocol.repair_messages import BarrierReply, ConfirmBarrier, Purge, Purged, RaiseBarrier
from kvstore.cluster.repair.anti_entropy.comparison import ReplicaComparer
from kvstore.cluster.repair.anti_entropy.peer_session import PeerSession
from kvstore.cluster.repair.anti_entropy.stats import ComparisonCounters
from kvstore.cluster.repair.tombstone_gc.participant import MEMBERSHIP_CHANGING
from kvstore.cluster.repair.tombstone_gc.safe_watermark import blocks_watermark, shortest_purge_after_s
from kvstore.storage.ballot import EPOCH_MS, ballot_of, unix_ms_of
from kvstore.storage.engine import StorageError

PURGE_AFTER_S = 180.0
"""How old a deletion is when it is purged, unless it is set."""
PASS_INTERVAL_S = 10.0
"""Between two passes over the partitions."""
REPLY_TIMEOUT_S = 5.0
PURGE_TIMEOUT_S = 30.0
"""A replica may have thousands of rows to drop before it answers."""
FULL_PASS_EVERY = 30
"""A partition of which this node has nothing to purge may be different elsewhere: it is asked about in one of so many
passes."""
log = structlog.get_logger()


class _GcBlocked(Exception):
    """The floor can't be raised this time; says why."""


class TombstoneCollector:
    """One node's part in deleting for good."""

    def __init__(
        self, services: NodeServices, comparer: ReplicaComparer, purge_after_s: float, clock_offset_max_s: float
    ) -> None:
        """Raises ValueError when deletions would be purged sooner than is sensible."""
        shortest_s = shortest_purge_after_s(clock_offset_max_s)
        if purge_after_s < shortest_s:
            raise ValueError(f"deletions must be at least {shortest_s:g} s old when they are purged")
        self._services = services
        self._comparer = comparer
        self._purge_after_s = purge_after_s
        self._passes = 0
        self._purgeable_at_start_s = services.context.clock.monotonic_s() - max(purge_after_s - clock_offset_max_s, 0.0)
        self.blocked_by: dict[int, str] = {}
        """Partition -> why its floor could not be raised, when that was last tried; only those led by this node."""

    async def run(self) -> None:
        """Raises floors, for ever."""
        while True:
            await asyncio.sleep(PASS_INTERVAL_S * (0.75 + self._services.context.random.random() / 2))
            try:
                await self.run_pass()
            except Exception:
                log.exception("a pass over the floors failed")

    async def run_pass(self) -> None:
        """Looks once at all partitions of which this node is the first fit replica."""
        services = self._services
        services.replica.barriers.expire(services.context.clock.monotonic_s())
        self._passes += 1
        is_full_pass = self._passes % FULL_PASS_EVERY == 0
        purged = 0
        for partition, node_ids in enumerate(services.topology().replica_ids):
            leader = next(iter(services.context.peer_health.writable(node_ids, needs_space=False)), None)
            if leader != services.node_id:
                self.blocked_by.pop(partition, None)
                continue
            try:
                purged += await self._raise_watermark(partition, node_ids, is_full_pass)
                self.blocked_by.pop(partition, None)
            except _GcBlocked as blocked:
                self.blocked_by[partition] = str(blocked)
            except StorageError as error:
                self.blocked_by[partition] = str(error)
                log.error("a floor can't be raised", partition=partition, error=str(error))
        if purged:
            log.info("deleted for good", rows=purged)

    def watermark_age_s(self, partition: int) -> float | None:
        """How long ago lies what the floor of a partition covers; None where nothing was purged yet."""
        watermark = self._services.watermarks.gc_watermarks.get(partition)
        return (
            None
            if watermark is None
            else max(self._services.context.ballots.now_ms() - unix_ms_of(watermark), 0) / 1000
        )

    def highest_before_start(self) -> int:
        """Return an upper bound of the floors that this node can have confirmed before it started.

        A restart forgets the seals, but the other replicas may still purge up to such a floor.
        """
        context = self._services.context
        return context.ballots.ballot_at_age(int((context.clock.monotonic_s() - self._purgeable_at_start_s) * 1000))

    def _next_watermark(self) -> int | None:
        """The ballot to raise a floor to: no two nodes ever take the same."""
        ms = self._services.context.ballots.now_ms() - int(self._purge_after_s * 1000)
        return ballot_of(ms, 0, self._services.node_id) if ms > EPOCH_MS else None

    async def _raise_watermark(self, partition: int, node_ids: tuple[int, ...], is_full_pass: bool) -> int:
        """Raises the floor of one partition, if there is anything to purge; how many rows went here.

        Raises _GcBlocked.
        """
        services = self._services
        watermark = self._next_watermark()
        if watermark is None or watermark <= services.watermarks.gc_watermarks.get(partition, 0):
            return 0
        bounds = services.trees.partition_bounds(partition)
        if not is_full_pass and not await services.engine.purgeable(*bounds, watermark, unix_ms_of(watermark)):
            return 0
        topology = services.topology()
        if topology.change is not None or topology.replica_ids[partition] != node_ids:
            raise _GcBlocked(MEMBERSHIP_CHANGING)
        members = list(topology.by_node_id)
        self._require_healthy(members)
        if not await self._send_barrier_request(members, RaiseBarrier(partition, watermark)):
            return 0
        for node_id in node_ids:
            if node_id != services.node_id:
                await self._compare(node_id, partition, watermark)
        await self._send_barrier_request(members, ConfirmBarrier(partition, watermark))
        if services.topology() is not topology:
            raise _GcBlocked(MEMBERSHIP_CHANGING)
        return await self._purge(node_ids, Purge(partition, watermark))

    def _require_healthy(self, members: Iterable[int]) -> None:
        is_healthy = partial(self._services.context.peer_health.is_writable, needs_space=False)
        unavailable = [self._name(node_id) for node_id in members if not is_healthy(node_id)]
        if unavailable:
            raise _GcBlocked(f"{', '.join(unavailable)} can't be asked: away, or unfit")

    async def _send_barrier_request(self, members: list[int], request: RaiseBarrier | ConfirmBarrier) -> int:
        """Puts the gate up everywhere, or asks whether it has held; how many rows would go."""
        purgeable = 0
        for node_id, reply in (await self._broadcast(members, request, REPLY_TIMEOUT_S)).items():
            if not isinstance(reply, BarrierReply):
                raise _GcBlocked(f"{self._name(node_id)} {_describe_failure(reply)}")
            if not reply.is_clear:
                raise _GcBlocked(f"{self._name(node_id)}: {reply.reason}")
            purgeable += reply.purgeable
        return purgeable

    async def _compare(self, node_id: int, partition: int, watermark: int) -> None:
        """Compares this replica with another, down to the last key."""
        services = self._services
        name = self._name(node_id)
        found = await self._comparer.find_differences(
            PeerSession(services.context, node_id, services.node_id, ComparisonCounters()), [partition]
        )
        if found is None:
            raise _GcBlocked(f"{name} can't be compared with")
        old = [
            difference
            for difference in found.differences
            if blocks_watermark([difference.local, difference.remote], watermark)
        ]
        if old:
            raise _GcBlocked(f"{name} differs in {len(old)} keys that are as old as the floor")
        if found.incomplete:
            raise _GcBlocked(f"{name} differs too much to be compared to the end")

    async def _purge(self, node_ids: tuple[int, ...], purge: Purge) -> int:
        """Who does not answer has kept its seal, and will hear of the floor when roots are compared."""
        rows = 0
        for node_id, reply in (await self._broadcast(node_ids, purge, PURGE_TIMEOUT_S)).items():
            if not isinstance(reply, Purged):
                log.info(
                    "a replica purges later",
                    peer=self._name(node_id),
                    partition=purge.partition,
                    why=_describe_failure(reply),
                )
            elif node_id == self._services.node_id:
                rows = reply.rows
        return rows

    async def _broadcast(
        self, node_ids: Iterable[int], request: PeerRequest, timeout_s: float
    ) -> dict[int, PeerResult]:
        """Sends one request to all of them at once; what has not come in time is lost."""
        return await broadcast(self._services.context.transport, dict.fromkeys(node_ids, request), timeout_s)

    def _name(self, node_id: int) -> str:
        return self._services.topology().name_of(node_id)


def _describe_failure(reply: PeerResult) -> str:
    """What an answer that was not hoped for says."""
    return f"can't take part: {reply.reason}" if isinstance(reply, Unhealthy) else "did not answer"
