"""Reads the sizes of a cluster's rows for `GET /v1/usage`, from one replica of each partition.

This needs no quorum and changes no record, so it works in the outages in which an operator needs it.
"""

import asyncio
from collections.abc import Sequence

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import Respond, Unhealthy
from kvstore.cluster.protocol.messages.usage import ReadRowSizes, RowSizesReply
from kvstore.cluster.runtime.traffic import TrafficMeter
from kvstore.storage.engine import StorageError
from kvstore.storage.keyspace import partition_of
from kvstore.storage.ranges import KeyRange
from kvstore.storage.row_sizes import SizeBlock

BUSY_ROWS_PER_S = 40_000
"""The rate at which a busy replica serves one scan. That takes about a tenth of a core."""
NODE_ROWS_MIN = 128
"""The nodes share a block's limit, but each gets at least this much, so that their parts end at similar keys."""


class NoReplica(Exception):
    """No replica of some partition can report its sizes."""

    def __init__(self, replicas: Sequence[str]) -> None:
        self.replicas = replicas


class RowSizeReader:
    """Reads the blocks of one request. A node that fails is not asked again."""

    def __init__(self, services: NodeServices, timeout_s: float) -> None:
        self._services = services
        self._now_s = services.context.clock.monotonic_s
        self._deadline_s = self._now_s() + timeout_s
        self._failed: set[int] = set()

    async def read(self, ranges: Sequence[KeyRange], limit: int) -> SizeBlock:
        """Return a block that has each key once. Raises NoReplica or TimeoutError."""
        while (left_s := self._deadline_s - self._now_s()) > 0:
            topology = self._services.topology()
            sources = self._choose_sources(topology)
            node_ids = sorted(set(sources))
            request = ReadRowSizes(list(ranges), max(limit // len(node_ids), NODE_ROWS_MIN))
            replies = await self._services.broadcast(node_ids, request, left_s / 2)
            if self._services.topology().epoch != topology.epoch:
                continue
            blocks = {node_id: reply.block for node_id, reply in replies.items() if isinstance(reply, RowSizesReply)}
            if failed := replies.keys() - blocks.keys():
                self._failed |= failed
            elif len(blocks) == 1:
                return blocks[node_ids[0]]
            else:
                return SizeBlock.joined(_share_of(node_id, block, sources) for node_id, block in blocks.items())
        raise TimeoutError

    def _choose_sources(self, topology: Topology) -> list[int]:
        """Return the node to read for each partition. Healthy and near nodes come first."""
        services = self._services
        health = services.context.peer_health
        running = health.readable(topology.by_node_id)
        running.sort(key=lambda node_id: (services.remoteness(node_id), node_id != services.node_id))
        running += health.unverified(topology.by_node_id)
        ranks = {node_id: rank for rank, node_id in enumerate(running) if node_id not in self._failed}
        sources = []
        for owners in topology.owners:
            if not (usable := ranks.keys() & owners):
                raise NoReplica(topology.names(owners))
            sources.append(min(usable, key=ranks.__getitem__))
        return sources


def _share_of(node_id: int, block: SizeBlock, sources: Sequence[int]) -> SizeBlock:
    return SizeBlock([row for row in block.rows if sources[partition_of(row[0], len(sources))] == node_id], block.next)


async def serve_row_sizes(
    services: NodeServices, traffic: TrafficMeter, request: ReadRowSizes, respond: Respond, token: int
) -> None:
    """Reply with the sizes of this replica's rows. A busy node delays its reply, which slows down the scan."""
    epoch = services.topology().epoch
    try:
        block = await services.engine.read_sizes(request.ranges, request.limit)
    except StorageError as error:
        respond(token, Unhealthy(str(error)))
        return
    reason = services.health.read_rejection(allows_unverified=True)
    if not services.topology().serves(epoch):
        reason = "partitions were moved during the scan"
    await asyncio.sleep(traffic.load() * len(block.rows) / BUSY_ROWS_PER_S)
    respond(token, RowSizesReply(block) if reason is None else Unhealthy(reason))
