"""Holdings: what a replica tells of its partitions to those who stream them, and how it lets go of those that moved."""

from __future__ import annotations

import asyncio
from functools import partial
from zlib import crc32

import msgspec
import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.monitors.disk import SpaceReclaimer
from kvstore.cluster.protocol.messages import PeerReply, Respond, Unhealthy
from kvstore.cluster.protocol.rebalancing_messages import (
    FetchStates,
    FetchStatesReply,
    ListPartition,
    ListPartitionReply,
    MeasurePartition,
    MeasurePartitionReply,
    RaiseWatermarks,
    RebalancingAck,
    StreamRequest,
)
from kvstore.cluster.rebalancing.throttle import Throttle
from kvstore.cluster.recovery.source import PAGE_ROWS_MAX
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.record import ReplicaState

LOAD_KEYS_FIRST = 8
LOAD_KEYS_MAX = 64
"""Loaded at a time: few until it is seen that their values are small."""
RETRY_S = 1.0
DROPPED = "partitions_dropped"
"""The fact that says how many partitions have gone since the rows were last moved together."""
COMPACT_THRESHOLD = 0.1
"""Of those that are held: from so many on it is worth it."""
log = structlog.get_logger()


class PartitionSource:
    """One replica's."""

    def __init__(self, services: NodeServices, throttle: Throttle) -> None:
        self._services = services
        self._throttle = throttle
        self._space_reclaimer = SpaceReclaimer(services.engine, services.commits, services.tasks)
        self._dropped = int(services.engine.metadata.get(DROPPED, b"0"))

    async def handle(self, request: StreamRequest, respond: Respond, token: int) -> None:
        """Tells only what it can vouch for, from before it begins to read until it is through."""
        restorer = self._services.replica.restorer
        reason = self._rejection_reason(request.partition)
        repaired_before = restorer.repaired_count
        try:
            reply = await self._reply(request) if reason is None else Unhealthy(reason)
        except StorageError as error:
            reply = Unhealthy(str(error))
        reason = (
            "a record was damaged"
            if restorer.repaired_count != repaired_before
            else self._rejection_reason(request.partition)
        )
        respond(token, reply if reason is None else Unhealthy(reason))

    def _rejection_reason(self, partition: int) -> str | None:
        services = self._services
        if any(services.trees.partition_of(key) == partition for key in services.replica.states.corrupt):
            return "a record is damaged"
        return services.no_replica_reason(partition) or services.health.partition_rejection(partition, is_read=True)

    async def _reply(self, request: StreamRequest) -> PeerReply:
        services = self._services
        partition = request.partition
        bounds = services.trees.partition_bounds(partition)
        watermarks = services.watermarks
        operations = services.replica.partitions
        match request:
            case ListPartition(after=after, limit=limit):
                await operations.drain()
                page = await services.engine.rows(*bounds, after, min(max(limit, 1), PAGE_ROWS_MAX))
                watermark = watermarks.gc_watermarks.get(partition, NONE)
                promise = watermarks.promises.get(partition, NONE)
                return ListPartitionReply(page.rows, page.complete, watermark, promise)
            case FetchStates():
                encoded = msgspec.msgpack.encode(await self._load(request))
                return FetchStatesReply(encoded, crc32(encoded))
            case RaiseWatermarks(watermark=watermark, promise=promise):
                if watermark > watermarks.gc_watermarks.get(partition, NONE):
                    operations.raise_watermark(partition, watermark)
                if promise > watermarks.promises.get(partition, NONE):
                    operations.raise_promise(partition, promise)
                await services.commits.wait(services.commits.ticket)
                return RebalancingAck()
            case MeasurePartition():
                return MeasurePartitionReply(*await services.engine.estimate_size(*bounds))

    async def _load(self, fetch: FetchStates) -> list[ReplicaState | None]:
        """Past the cache, which is the applications'. None for what is damaged."""
        states: list[ReplicaState | None] = []
        size = 0
        step = LOAD_KEYS_FIRST
        while keys := fetch.keys[len(states) : len(states) + step]:
            loaded = await self._services.engine.load(keys)
            for key in keys:
                state = found if not isinstance(found := loaded[key], CorruptState) else None
                states.append(state)
                size += size_of(key, state)
                if size >= fetch.bytes_max:
                    return states
            step = min(LOAD_KEYS_MAX, (fetch.bytes_max - size) * len(states) // size + 1)
        return states

    async def drop_moved_partitions(self) -> None:
        """Drops all of the partitions that nobody asks this node about any more, and gives their room back.

        Not only for the room: if one of them came back here, what was deleted meanwhile would be back, too.
        """
        services = self._services
        topology = self._services.topology()
        await services.replica.partitions.drain()
        not_held = [
            partition
            for partition in range(topology.partitions)
            if not topology.holds_partition(services.node_id, partition)
        ]
        for partition in not_held:
            await self._drop(partition)
        if topology.change is None:  # it holds writes up, and a change may fill the room again
            if self._dropped > COMPACT_THRESHOLD * (topology.partitions - len(not_held)):
                await self._compact()
            self._space_reclaimer.start()

    async def _drop(self, partition: int) -> None:
        replica = self._services.replica
        dropped = self._dropped + 1
        replica.barriers.invalidate(partition)
        while True:
            try:
                if not (rows := await replica.partitions.drop(partition, self._throttle.begin_step())):
                    return
                self._store_dropped_count(dropped)
                await self._throttle.end_step(rows)
            except StorageError as error:
                log.error("a partition that has moved can't be dropped yet", partition=partition, error=str(error))
                await asyncio.sleep(RETRY_S)

    async def _compact(self) -> None:
        """Rows lie in the order in which they came, so a partition that goes leaves a gap on every page."""
        remaining: range | None = None
        try:
            while remaining is None or remaining:
                rows = self._throttle.begin_step()
                remaining = await self._services.commits.run_exclusive(
                    partial(self._services.engine.compact, remaining, rows)
                )
                await self._throttle.end_step(rows)
        except StorageError as error:
            log.warning("not all room of partitions that have moved is given back now", error=str(error))
        else:
            self._store_dropped_count(0)

    def _store_dropped_count(self, dropped: int) -> None:
        if dropped != self._dropped:
            self._dropped = dropped
            self._services.commits.set_metadata(DROPPED, b"%d" % dropped)


def size_of(key: bytes, state: ReplicaState | None) -> int:
    """Bytes of the key and its value."""
    return len(key) + (0 if state is None or state.record is None else len(state.record.value or b""))
