"""Serves a replica's partitions to the nodes that copy them, and deletes the partitions that have moved away."""

import asyncio
from functools import partial
from typing import assert_never

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.monitors.disk import SpaceReclaimer
from kvstore.cluster.protocol.messages.rebalancing import (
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
from kvstore.cluster.protocol.messages.replication import PeerReply, Respond, Unhealthy
from kvstore.cluster.rebalancing.throttle import Step, Throttle
from kvstore.cluster.recovery.source import PAGE_ROWS_MAX
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.record import ReplicaState

LOAD_KEYS_FIRST = 8
"""The number of keys in the first disk read for a peer that copies a partition.

The number is small because the size of the values is still unknown.
"""
LOAD_KEYS_MAX = 64
"""The most keys in one disk read for a peer that copies a partition. Reads get this large only if values are small."""
RETRY_S = 1.0
"""The delay before another attempt to delete a moved partition after a storage error."""
DROPPED = "partitions_dropped"
"""The node metadata key for the number of partitions that were deleted since the database was last compacted."""
COMPACT_THRESHOLD = 0.1
"""The database is compacted once the deleted partitions exceed this fraction of the partitions that the node holds."""
SNAPSHOT_PAUSE_SHARE = 20
"""While a snapshot is open, the pause after a step of the cleanup, as a multiple of the time that the step took.

Deleting a row of a moved partition writes about four pages, so at full speed the cleanup takes the whole disk.
"""
SNAPSHOT_PAUSE_S_MAX = 10.0
log = structlog.get_logger()


class PartitionSource:
    """Serves this replica's data to partition transfers, and deletes the partitions that the node no longer holds."""

    def __init__(self, services: NodeServices, throttle: Throttle) -> None:
        self._services = services
        self._throttle = throttle
        self._space_reclaimer = SpaceReclaimer(services)
        self._dropped = int(services.engine.metadata.get(DROPPED, b"0"))

    async def handle(self, request: StreamRequest, respond: Respond, token: int) -> None:
        """Serve a partition transfer request, but only if the partition is intact both before and after the read."""
        restorer = self._services.replica.restorer
        reason = self._rejection_reason(request)
        if reason is None and isinstance(request, ListPartition | FetchStates):
            reason = await self._check_rows(request.partition)
        repaired_before = restorer.repaired_count
        try:
            reply = await self._reply(request) if reason is None else Unhealthy(reason)
        except StorageError as error:
            reply = Unhealthy(str(error))
        if restorer.repaired_count != repaired_before:
            reply = Unhealthy("a corrupt record was restored during the read")
        elif (reason := self._rejection_reason(request)) is not None:
            reply = Unhealthy(reason)
        respond(token, reply)

    async def _check_rows(self, partition: int) -> str | None:
        services = self._services
        return None if services.is_merging(partition) else await services.replica.trust.check_partition(partition)

    def _rejection_reason(self, request: StreamRequest) -> str | None:
        services = self._services
        partition = request.partition
        if isinstance(request, FetchStates) and services.is_merging(partition):
            return None
        if any(services.trees.partition_of(key) == partition for key in services.replica.states.corrupt):
            return "a record in the partition is corrupt"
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
                return FetchStatesReply.from_states(await self._load(request))
            case RaiseWatermarks(watermark=watermark, promise=promise):
                if watermark > watermarks.gc_watermarks.get(partition, NONE):
                    operations.raise_watermark(partition, watermark)
                if promise > watermarks.promises.get(partition, NONE):
                    operations.raise_promise(partition, promise)
                await services.commits.wait(services.commits.ticket)
                return RebalancingAck()
            case MeasurePartition():
                return MeasurePartitionReply(*await services.engine.estimate_size(*bounds))
            case _:
                assert_never(request)

    async def _load(self, fetch: FetchStates) -> list[ReplicaState | None]:
        """Load the stored state of the requested keys, up to the request's size limit. A corrupt key yields None.

        The read bypasses the record cache, so that a transfer does not evict the keys that clients use.
        """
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
        """Delete all partitions that this node no longer holds, and reclaim their disk space.

        The deletion is also needed for correctness. If a partition later moved back to this node, its old rows would
        bring back keys that were deleted in the meantime.
        """
        services = self._services
        topology = self._services.topology()
        await services.replica.partitions.drain()
        held = topology.partitions_held_by(services.node_id)
        for partition in range(topology.partitions):
            if partition not in held:
                await self._drop(partition)
        if topology.change is None:  # compaction delays writes, and a running change may reuse the space
            if self._dropped > COMPACT_THRESHOLD * len(held):
                await self._compact()
            self._space_reclaimer.start()

    async def _drop(self, partition: int) -> None:
        replica = self._services.replica
        dropped = self._dropped + 1
        replica.barriers.invalidate(partition)
        while True:
            try:
                step = self._throttle.begin_step()
                if not (rows := await replica.partitions.drop(partition, step.rows)):
                    return
                self._store_dropped_count(dropped)
                await self._end_cleanup_step(step, rows)
            except StorageError as error:
                log.error("Failed to delete a moved partition; retrying", partition=partition, error=str(error))
                await asyncio.sleep(RETRY_S)

    async def _compact(self) -> None:
        """Compact the database. Rows are stored in arrival order, so a deleted partition leaves gaps on every page."""
        commits = self._services.commits
        remaining: range | None = None
        try:
            while remaining is None or remaining:
                step = self._throttle.begin_step()
                remaining = await commits.run_exclusive(partial(self._services.engine.compact, remaining, step.rows))
                await self._end_cleanup_step(step, step.rows)
        except StorageError as error:
            log.warning("Compaction failed: some disk space of moved partitions was not reclaimed", error=str(error))
        else:
            self._store_dropped_count(0)

    async def _end_cleanup_step(self, step: Step, rows: int) -> None:
        """Pause after deleting or moving rows, and for longer while a snapshot is read. A membership change goes on."""
        services = self._services
        took_s = services.context.clock.monotonic_s() - step.started_s
        await self._throttle.end_step(step, rows)
        if services.hooks.on_change and services.topology().change is None:
            await asyncio.sleep(min(SNAPSHOT_PAUSE_SHARE * took_s, SNAPSHOT_PAUSE_S_MAX))

    def _store_dropped_count(self, dropped: int) -> None:
        if dropped != self._dropped:
            self._dropped = dropped
            self._services.commits.set_metadata(DROPPED, b"%d" % dropped)


def size_of(key: bytes, state: ReplicaState | None) -> int:
    """Return the combined size of a key, its value and the marks of its patches in bytes."""
    record = state and state.record
    return len(key) + (len(record.value or b"") + len(record.marks) if record else 0)
