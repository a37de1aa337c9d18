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
from kvstore.cluster.rebalancing.throttle import Pace
from kvstore.cluster.recovery.partition_recovery import PAGE_ROWS_MAX
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.record import ReplicaState

LOAD_KEYS_FIRST = 8
LOAD_KEYS_MAX = 64
"""Loaded at a time: few until it is seen that their values are small."""
RETRY_S = 1.0
DROPPED = "partitions_dropped"
"""The fact that says how many partitions have gone since the rows were last moved together."""
PACK_SHARE = 0.1
"""Of those that are held: from so many on it is worth it."""
log = structlog.get_logger()


class Holdings:
    """One replica's."""

    def __init__(self, parts: NodeServices, pace: Pace) -> None:
        self._parts = parts
        self._pace = pace
        self._reclaiming = SpaceReclaimer(parts.engine, parts.commits, parts.tasks)
        self._dropped = int(parts.engine.metadata.get(DROPPED, b"0"))

    async def answer(self, request: StreamRequest, respond: Respond, token: int) -> None:
        """Tells only what it can vouch for, from before it begins to read until it is through."""
        relearning = self._parts.replica.restorer
        reason = self._why_not(request.partition)
        whole_before = relearning.repaired_count
        try:
            reply = await self._reply(request) if reason is None else Unhealthy(reason)
        except StorageError as error:
            reply = Unhealthy(str(error))
        reason = (
            "a record was damaged" if relearning.repaired_count != whole_before else self._why_not(request.partition)
        )
        respond(token, reply if reason is None else Unhealthy(reason))

    def _why_not(self, partition: int) -> str | None:
        parts = self._parts
        if any(parts.trees.partition_of(key) == partition for key in parts.replica.states.corrupt):
            return "a record is damaged"
        return parts.no_replica_reason(partition) or parts.health.partition_rejection(partition, is_read=True)

    async def _reply(self, request: StreamRequest) -> PeerReply:
        parts = self._parts
        partition = request.partition
        places = parts.trees.partition_bounds(partition)
        marks = parts.watermarks
        whole = parts.replica.partitions
        match request:
            case ListPartition(after=after, limit=limit):
                await whole.drain()
                page = await parts.engine.rows(*places, after, min(max(limit, 1), PAGE_ROWS_MAX))
                floor = marks.gc_watermarks.get(partition, NONE)
                promise = marks.promises.get(partition, NONE)
                return ListPartitionReply(page.rows, page.complete, floor, promise)
            case FetchStates():
                encoded = msgspec.msgpack.encode(await self._load(request))
                return FetchStatesReply(encoded, crc32(encoded))
            case RaiseWatermarks(watermark=floor, promise=promise):
                if floor > marks.gc_watermarks.get(partition, NONE):
                    whole.raise_watermark(partition, floor)
                if promise > marks.promises.get(partition, NONE):
                    whole.raise_promise(partition, promise)
                await parts.commits.wait(parts.commits.ticket)
                return RebalancingAck()
            case MeasurePartition():
                return MeasurePartitionReply(*await parts.engine.estimate_size(*places))

    async def _load(self, fetch: FetchStates) -> list[ReplicaState | None]:
        """Past the cache, which is the applications'. None for what is damaged."""
        states: list[ReplicaState | None] = []
        size = 0
        step = LOAD_KEYS_FIRST
        while keys := fetch.keys[len(states) : len(states) + step]:
            loaded = await self._parts.engine.load(keys)
            for key in keys:
                state = found if not isinstance(found := loaded[key], CorruptState) else None
                states.append(state)
                size += size_of(key, state)
                if size >= fetch.bytes_max:
                    return states
            step = min(LOAD_KEYS_MAX, (fetch.bytes_max - size) * len(states) // size + 1)
        return states

    async def shed(self) -> None:
        """Drops all of the partitions that nobody asks this node about any more, and gives their room back.

        Not only for the room: if one of them came back here, what was deleted meanwhile would be back, too.
        """
        parts = self._parts
        topology = self._parts.topology()
        await parts.replica.partitions.drain()
        gone = [
            partition
            for partition in range(topology.partitions)
            if not topology.holds_partition(parts.node_id, partition)
        ]
        for partition in gone:
            await self._drop(partition)
        if topology.change is None:  # it holds writes up, and a change may fill the room again
            if self._dropped > PACK_SHARE * (topology.partitions - len(gone)):
                await self._pack()
            self._reclaiming.start()

    async def _drop(self, partition: int) -> None:
        replica = self._parts.replica
        dropped = self._dropped + 1
        replica.barriers.invalidate(partition)
        while True:
            try:
                if not (rows := await replica.partitions.drop(partition, self._pace.begin())):
                    return
                self._note(dropped)
                await self._pace.rest(rows)
            except StorageError as error:
                log.error("a partition that has moved can't be dropped yet", partition=partition, error=str(error))
                await asyncio.sleep(RETRY_S)

    async def _pack(self) -> None:
        """Rows lie in the order in which they came, so a partition that goes leaves a gap on every page."""
        left: range | None = None
        try:
            while left is None or left:
                rows = self._pace.begin()
                left = await self._parts.commits.run_exclusive(partial(self._parts.engine.compact, left, rows))
                await self._pace.rest(rows)
        except StorageError as error:
            log.warning("not all room of partitions that have moved is given back now", error=str(error))
        else:
            self._note(0)

    def _note(self, dropped: int) -> None:
        if dropped != self._dropped:
            self._dropped = dropped
            self._parts.commits.set_metadata(DROPPED, b"%d" % dropped)


def size_of(key: bytes, state: ReplicaState | None) -> int:
    """Bytes of the key and its value."""
    return len(key) + (0 if state is None or state.record is None else len(state.record.value or b""))
