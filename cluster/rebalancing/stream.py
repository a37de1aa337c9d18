"""Copies partitions to their new replicas, so that a majority of the new replicas is enough from the next epoch on.

In the streaming phase every request needs both the old and the new majority, and a replica that lists its rows serves
no request that needs less. So everything that the new replicas can lack is already on a majority of the old ones. One
new replica goes through each partition block by block (blocks.py compares the rows):

- If the old replicas agree on a key, an ordinary accept sends its record and promise to each new replica that lacks
  them.
- If the old replicas differ, or that accept is rejected, a consensus round with both majorities resolves the key. Any
  weak write on a replica that gives up the partition is re-proposed first. Each node that gains the partition must
  then have the result, because a write with `w=all` must be visible to a read of any one replica.

The promise must be copied too. Otherwise the new replicas could choose a lower ballot, which an unfinished accept that
never saw it could later overrule. Every replica that gives up the partition must be listed, unless it was removed while
down, because a weak write may exist on one replica only. With sites, the weak writes of all old replicas are
re-proposed, because a local read may ask none of the replicas that had one.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import nullcontext
from functools import partial

import msgspec

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.rebalancing import (
    FetchStates,
    FetchStatesReply,
    ListPartition,
    ListPartitionReply,
    RaiseWatermarks,
    RebalancingAck,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptedMany,
    AcceptMany,
    Change,
    PeerRequest,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    UnderEpoch,
    Unhealthy,
)
from kvstore.cluster.protocol.overlap import newest_lacking
from kvstore.cluster.protocol.writes.extra_replication import has_copy
from kvstore.cluster.rebalancing.blocks import plan_copies, rows_up_to
from kvstore.cluster.rebalancing.partition_source import size_of
from kvstore.cluster.rebalancing.throttle import Throttle
from kvstore.cluster.recovery.plan import common_end
from kvstore.cluster.replica.hash_trees import RowPosition
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.record import ReplicaState

STREAMED = "streamed"
"""The node metadata key that stores how far this node has got with copying partitions, as a StreamCheckpoint."""
LISTED_PER_STEP = 4
"""The number of rows that can be listed for about the cost of copying one row."""
COPY_BYTES = 1 << 20
"""The maximum number of bytes that a node which copies a partition requests from the source replica at a time."""
CONCURRENT_PARTITIONS = 3
"""The number of partitions that a node copies at once while it has little client traffic.

The old replicas then read the next block while the new replica stores the previous one.
"""
CONCURRENT_ROUNDS = 8
"""The most keys for which a partition transfer runs consensus rounds at once, because the replicas differ."""
REPLY_TIMEOUT_S = 5.0
"""The timeout for each request to a replica, and for each consensus round, while a partition is being copied."""
RETRY_S = 0.25
"""The delay before blocked partition transfers are tried again."""


class StreamCheckpoint(msgspec.Struct):
    """The progress of this node's partition transfers in one epoch, from which they resume after a restart.

    The field names are stored on disk, so they must not change.
    """

    epoch: int
    done: set[int] = set()
    reached: dict[int, RowPosition] = {}
    keys: int = 0
    bytes: int = 0


class _StreamBlocked(Exception):
    """A partition transfer cannot continue right now. The message names the nodes that it is waiting for."""


class PartitionStream:
    """Runs the partition transfers that this node is responsible for in the streaming phase of a membership change."""

    def __init__(self, services: NodeServices, throttle: Throttle) -> None:
        self._services = services
        self._throttle = throttle
        self._topology = services.topology()
        self._peer_health = services.context.peer_health
        stored = services.engine.metadata.get(STREAMED)
        checkpoint = msgspec.msgpack.decode(stored, type=StreamCheckpoint) if stored else StreamCheckpoint(0)
        epoch = self._topology.epoch
        self.checkpoint = checkpoint if checkpoint.epoch == epoch else StreamCheckpoint(epoch)
        self._wait_reasons: dict[int, str] = {}
        self._busy_lock = asyncio.Lock()
        """While clients keep this node busy, this lock lets only one block be copied at a time."""

    @property
    def fractions_done(self) -> dict[int, float]:
        """Return the copied fraction of each started partition, assuming that keys are spread evenly by their hash."""
        fractions = dict.fromkeys(self.checkpoint.done, 1.0)
        for partition, (position, _) in self.checkpoint.reached.items():
            first, end = self._services.trees.partition_bounds(partition)
            fractions[partition] = (position - first) / (end - first)
        return fractions

    async def run(self) -> None:
        """Transfer the partitions that this node is responsible for, retrying blocked ones, until cancelled."""
        while True:
            await for_each_concurrently(self._topology.moving_partitions, self._transfer, CONCURRENT_PARTITIONS)
            await asyncio.sleep(RETRY_S)

    async def _transfer(self, partition: int) -> None:
        """Copy a partition until it is done or blocked, if this node is responsible for it."""
        try:
            while partition not in self.checkpoint.done and self._is_responsible(partition):
                async with self._busy_lock if self._throttle.is_busy else nullcontext():
                    await self._transfer_block(partition)
                self._services.commits.set_metadata(STREAMED, msgspec.msgpack.encode(self.checkpoint))
                self._wait_reasons.pop(partition, None)
        except _StreamBlocked as reason:
            self._wait_reasons[partition] = str(reason)
            self._throttle.note_failed_step()

    @property
    def wait_reason(self) -> str:
        """Why the transfer of some partition is blocked, or an empty string if none is."""
        return next(iter(self._wait_reasons.values()), "")

    def _is_responsible(self, partition: int) -> bool:
        """Return True if this node is the one that copies a moving partition.

        The copy is run by a node that receives the partition, so that each value crosses the network only once.
        """
        old, new = self._topology.replica_sets[partition]
        gaining = [node_id for node_id in new if node_id not in old]
        streaming = gaining[partition % len(gaining)] if gaining else self._peer_health.primary_of(new)
        own_id = self._services.node_id
        return streaming == own_id and self._peer_health.is_writable(own_id, needs_space=False)

    async def _transfer_block(self, partition: int) -> None:
        """Copy the next block of a partition to its new replicas, and update the checkpoint."""
        old, new = self._topology.replica_sets[partition]
        preferred, pages = await self._list_block(partition)
        end = common_end(pages.values())
        rows = {node_id: rows_up_to(page, end) for node_id, page in pages.items()}
        sources = {node_id: rows[node_id] for node_id in old if node_id in rows}
        targets = {node_id: rows[node_id] for node_id in new if node_id in rows}
        to_copy, to_resolve = plan_copies(sources, targets, preferred)
        for (source, lacking), agreed in to_copy.items():
            to_resolve += await self._copy(partition, source, lacking, agreed)
        holders = [node_id for node_id in sources if node_id not in new or self._topology.sites]
        gaining = [node_id for node_id in targets if node_id not in old]
        await for_each_concurrently(to_resolve, partial(self._resolve, holders, gaining), CONCURRENT_ROUNDS)
        if end is not None:
            self.checkpoint.reached[partition] = end
            return
        watermark = max(page.watermark for page in pages.values())
        promise = max(page.promise for page in pages.values())
        if watermark != NONE or promise != NONE:  # done last, since older records are then rejected
            await self._require_replies(targets, RaiseWatermarks(partition, watermark, promise), RebalancingAck)
        self.checkpoint.reached.pop(partition, None)
        self.checkpoint.done.add(partition)

    async def _list_block(self, partition: int) -> tuple[int, dict[int, ListPartitionReply]]:
        """Return the id of the old replica to copy from, and the next block of rows of each available replica.

        Raises _StreamBlocked if too few replicas are available.
        """
        node_ids = self._topology.replica_ids[partition]
        available = self._peer_health.readable(node_ids)
        if not self._has_required_replicas(partition, available):
            absent = set(node_ids) - set(available)
            raise self._blocked_by(absent, "down or unhealthy, but needed to copy partitions to their new replicas")
        sources = [node_id for node_id in self._topology.replica_sets[partition][0] if node_id in available]
        preferred = sources[partition % len(sources)]
        step = self._throttle.begin_step()
        request = ListPartition(partition, self.checkpoint.reached.get(partition), step.rows * LISTED_PER_STEP)
        pages = await self._require_replies(available, request, ListPartitionReply)
        await self._throttle.end_step(step, max(len(page.rows) for page in pages.values()) // LISTED_PER_STEP)
        return preferred, pages

    def _has_required_replicas(self, partition: int, node_ids: Collection[int]) -> bool:
        """Return True if the given nodes are enough to transfer a partition.

        They must include a majority of the old and of the new replicas, and every node that gains or gives up the
        partition, except for nodes that were removed while down. A site whose replicas change also needs a holder of
        each local write.
        """
        old, new = map(set, self._topology.replica_sets[partition])
        move = self._topology.change
        assert move is not None
        are_majorities = all(len(replicas.intersection(node_ids)) >= majority(len(replicas)) for replicas in (old, new))
        has_movers = (old ^ new).difference(move.given_up).issubset(node_ids)
        absent_holders = self._topology.local_quorums_among(old.difference(node_ids), partition)
        return are_majorities and has_movers and absent_holders.issubset(move.given_up)

    async def _copy(self, partition: int, source: int, lacking: tuple[int, ...], rows: list[RowSummary]) -> list[bytes]:
        """Copy rows from the `source` replica to the `lacking` replicas. Return the keys that could not be copied."""
        not_copied: list[bytes] = []
        bytes_max = min(COPY_BYTES, self._throttle.bytes_per_s // 4)
        while rows:
            step = self._throttle.begin_step()
            keys = [row.key for row in rows[: step.rows]]
            states = await self._fetch(source, FetchStates(partition, keys, bytes_max))
            accepts = []
            size = 0
            for row, state in zip(rows, states, strict=False):
                if state is not None and (record := state.record) is not None and record.ballot == row.ballot:
                    accepts.append(Accept(row.key, record, state.promised))
                    size += size_of(row.key, state) * len(lacking)
                else:
                    not_copied.append(row.key)
            rows = rows[len(states) :]
            request = UnderEpoch(self._topology.epoch, AcceptMany(accepts))
            replies = await self._require_replies(lacking, request, AcceptedMany)
            skipped = {index for reply in replies.values() for index in reply.skipped}
            not_copied += [accepts[index].key for index in sorted(skipped)]
            self.checkpoint.keys += len(accepts) * len(lacking)
            self.checkpoint.bytes += size
            await self._throttle.end_step(step, len(states) * len(lacking), size)
        return not_copied

    async def _fetch(self, source: int, fetch: FetchStates) -> list[ReplicaState | None]:
        fetched = (await self._require_replies([source], fetch, FetchStatesReply))[source]
        if (states := fetched.decode_states()) is None:
            raise self._blocked_by([source], "its partition data arrived with a wrong checksum; retrying")
        return states

    async def _resolve(self, holders: list[int], gaining: list[int], key: bytes) -> None:
        """Make the replicas agree on a key through a consensus round.

        The newest weak write among the records of the replicas `holders` is proposed again first, so that it is not
        lost.
        """
        held = await self._require_replies(holders, ReadRecord(key, value=True), RecordReply)
        if (write := newest_lacking(None, held.values())) is not None:
            await self._propose(key, Merge(write))
        outcome = await self._propose(key, FORCED_READ_BACK)
        if isinstance(outcome, ReadBackResult) and (record := outcome.record) is not None:
            missed = [node_id for node_id in gaining if self._topology.name_of(node_id) not in outcome.replicas]
            replies = await self._services.broadcast(missed, Accept(key, record, NONE, record.weak), REPLY_TIMEOUT_S)
            if lacking := [node_id for node_id, reply in replies.items() if not has_copy(reply, record)]:
                raise self._blocked_by(lacking, "it has not accepted the value of a key yet")

    async def _propose(self, key: bytes, change: Change) -> WriteOk | ReadBackResult:
        deadline_s = self._services.context.clock.monotonic_s() + REPLY_TIMEOUT_S
        outcome = await self._services.propose(key, change, deadline_s)
        if not isinstance(outcome, WriteOk | ReadBackResult):
            reason = "too few of these replicas accept writes, so they cannot agree on the value of a key"
            raise self._blocked_by(self._topology.replicas_of(key), reason)
        return outcome

    async def _require_replies[Reply](
        self, node_ids: Iterable[int], request: PeerRequest, reply_type: type[Reply]
    ) -> dict[int, Reply]:
        """Send a request to all given nodes, and return their replies. Raises _StreamBlocked unless all succeed."""
        replies = await self._services.broadcast(node_ids, request, REPLY_TIMEOUT_S)
        granted: dict[int, Reply] = {}
        for node_id, reply in replies.items():
            if not isinstance(reply, reply_type):
                reason = reply.reason if isinstance(reply, Unhealthy) else "it does not reply"
                raise self._blocked_by([node_id], f"a request to copy a partition failed ({reason})")
            granted[node_id] = reply
        return granted

    def _blocked_by(self, node_ids: Iterable[int], reason: str) -> _StreamBlocked:
        return _StreamBlocked(f"{', '.join(self._topology.names(node_ids))}: {reason}")
