"""The stream: brings a partition to its new replicas, so that their majority alone may count from the next epoch on.

By now a request needs both majorities, and who is surveyed serves none that does not. So what a majority of the old
replicas holds at this moment is all that the new ones can lack. One of the new ones goes through it page by page:

    the old replicas agree    record and promise go to each new one that lacks them, by an ordinary accept
    they differ, or that      a round under both majorities settles the key; before it, a weak write is merged
    accept is refused         that a replica holds which gives the partition up

The promise has to go along: else a lower ballot could be chosen among the new replicas, and be overruled later by an
unfinished accept that never saw it. And all who give the partition up are surveyed, unless they were given up for dead:
a weak write may be on one alone.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import TypeVar
from zlib import crc32

import msgspec

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages import (
    Accept,
    AcceptedMany,
    AcceptMany,
    Change,
    ChangeOutcome,
    PeerRequest,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    UnderEpoch,
    Unhealthy,
)
from kvstore.cluster.protocol.rebalancing_messages import (
    FetchStates,
    FetchStatesReply,
    ListPartition,
    ListPartitionReply,
    RaiseWatermarks,
    RebalancingAck,
)
from kvstore.cluster.rebalancing.partition_source import size_of
from kvstore.cluster.rebalancing.throttle import Pace
from kvstore.cluster.recovery.plan import end_of
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.record import ReplicaState

STREAMED = "streamed"
"""The fact that says how far this node's stream is."""
LISTED_PER_STEP = 4
"""To list so many rows costs about as much as to copy one."""
COPY_BYTES = 1 << 20
ROUNDS_AT_ONCE = 8
ANSWER_S = 5.0
RETRY_S = 0.25
Granting = TypeVar("Granting")
Rows = Mapping[bytes, RowSummary]


class Streamed(msgspec.Struct):
    """How far one node is in one epoch; a restart goes on from here."""

    epoch: int
    done: set[int] = set()
    reached: dict[int, RowPosition] = {}
    keys: int = 0
    bytes: int = 0


class _Waits(Exception):
    """A partition can't go on at the moment; says for whom."""


_decode_states = msgspec.msgpack.Decoder(list[ReplicaState | None]).decode


class Stream:
    """What one node streams in one epoch."""

    def __init__(self, parts: NodeServices, pace: Pace) -> None:
        self._parts = parts
        self._pace = pace
        self._topology = parts.topology()
        self._roster = parts.context.peer_health
        noted = parts.engine.metadata.get(STREAMED)
        streamed = msgspec.msgpack.decode(noted, type=Streamed) if noted else Streamed(0)
        self.streamed = streamed if streamed.epoch == self._topology.epoch else Streamed(self._topology.epoch)
        self.waits = ""

    @property
    def shares(self) -> dict[int, float]:
        """How much is done of each partition that it has begun: keys lie evenly in the key space."""
        shares = dict.fromkeys(self.streamed.done, 1.0)
        for partition, (place, _) in self.streamed.reached.items():
            first, behind = self._parts.trees.partition_bounds(partition)
            shares[partition] = (place - first) / (behind - first)
        return shares

    async def run(self) -> None:
        """Streams the partitions that are this node's to stream, until it is cancelled."""
        while True:
            for partition in self._topology.moving_partitions:
                try:
                    while partition not in self.streamed.done and self._is_mine(partition):
                        await self._page(partition)
                        self._parts.commits.set_metadata(STREAMED, msgspec.msgpack.encode(self.streamed))
                        self.waits = ""
                except _Waits as reason:
                    self.waits = str(reason)
            await asyncio.sleep(RETRY_S)

    def _is_mine(self, partition: int) -> bool:
        """One who gains it does it, so that values travel once."""
        old, new = self._topology.replica_sets[partition]
        gaining = [node_id for node_id in new if node_id not in old]
        streaming = gaining[partition % len(gaining)] if gaining else self._roster.primary_of(new)
        return streaming == self._parts.node_id and self._roster.is_writable(self._parts.node_id, needs_space=False)

    async def _page(self, partition: int) -> None:
        old, new = self._topology.replica_sets[partition]
        surveys = await self._survey(partition)
        end = end_of(surveys.values())
        rows = {node_id: _rows_up_to(survey.rows, end) for node_id, survey in surveys.items()}
        sources = {node_id: rows[node_id] for node_id in old if node_id in rows}
        targets = {node_id: rows[node_id] for node_id in new if node_id in rows}
        to_copy, to_settle = compare(sources, targets, partition)
        for (source, lacking), agreed in to_copy.items():
            to_settle += await self._copy(partition, source, lacking, agreed)
        losing = [node_id for node_id in sources if node_id not in new]
        await for_each_concurrently(to_settle, partial(self._settle, losing), ROUNDS_AT_ONCE)
        if end is not None:
            self.streamed.reached[partition] = end
            return
        floor = max(one.watermark for one in surveys.values())
        promise = max(one.promise for one in surveys.values())
        if floor != NONE or promise != NONE:  # last, for records as old are refused from then on
            await self._ask_all(targets, RaiseWatermarks(partition, floor, promise), RebalancingAck)
        self.streamed.reached.pop(partition, None)
        self.streamed.done.add(partition)

    async def _survey(self, partition: int) -> dict[int, ListPartitionReply]:
        """The next page of all replicas that are there. Raises _Waits where these are too few."""
        node_ids = self._topology.replica_ids[partition]
        there = self._roster.readable(node_ids)
        if not self.suffice(partition, there):
            absent = ", ".join(self._topology.names(set(node_ids) - set(there)))
            raise _Waits(f"{absent}: away or unfit, and needed for partitions that move")
        survey = ListPartition(partition, self.streamed.reached.get(partition), self._pace.begin() * LISTED_PER_STEP)
        surveys = await self._ask_all(there, survey, ListPartitionReply)
        await self._pace.rest(max(len(one.rows) for one in surveys.values()) // LISTED_PER_STEP)
        return surveys

    def suffice(self, partition: int, node_ids: Collection[int]) -> bool:
        """Whether these are both majorities, with all who gain the partition, and all the living who give it up."""
        (old, new) = map(set, self._topology.replica_sets[partition])
        move = self._topology.change
        assert move is not None
        are_majorities = all(len(one.intersection(node_ids)) >= majority(len(one)) for one in (old, new))
        return are_majorities and (old ^ new).difference(move.given_up).issubset(node_ids)

    async def _copy(self, partition: int, source: int, lacking: tuple[int, ...], rows: list[RowSummary]) -> list[bytes]:
        """Brings what these rows of the source stand for to those who lack it; the keys with which that did not do."""
        left: list[bytes] = []
        bytes_max = min(COPY_BYTES, self._pace.bytes_per_s // 4)
        while rows:
            keys = [row.key for row in rows[: self._pace.begin()]]
            states = await self._fetch(source, FetchStates(partition, keys, bytes_max))
            accepts = []
            size = 0
            for row, state in zip(rows, states, strict=False):
                if state is not None and state.record is not None and state.ballot == row.ballot:
                    accepts.append(Accept(row.key, state.record, state.promised))
                    size += size_of(row.key, state) * len(lacking)
                else:
                    left.append(row.key)
            rows = rows[len(states) :]
            taken = await self._ask_all(lacking, UnderEpoch(self._topology.epoch, AcceptMany(accepts)), AcceptedMany)
            left += [accepts[at].key for at in sorted({at for one in taken.values() for at in one.skipped})]
            self.streamed.keys += len(accepts) * len(lacking)
            self.streamed.bytes += size
            await self._pace.rest(len(states) * len(lacking), size)
        return left

    async def _fetch(self, source: int, fetch: FetchStates) -> list[ReplicaState | None]:
        fetched = (await self._ask_all([source], fetch, FetchStatesReply))[source]
        if crc32(fetched.states) != fetched.checksum:
            raise _Waits(f"{self._topology.name_of(source)}: what it sent was changed on the way")
        return _decode_states(fetched.states)

    async def _settle(self, losing: list[int], key: bytes) -> None:
        for held in (await self._ask_all(losing, ReadRecord(key, value=True), RecordReply)).values():
            if held.record is not None and held.record.weak:
                await self._propose(key, Merge(held.record))
        await self._propose(key, FORCED_READ_BACK)

    async def _propose(self, key: bytes, change: Change) -> None:
        context = self._parts.context
        ended: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
        deadline_s = context.clock.monotonic_s() + ANSWER_S
        context.submit(key, change, self._topology.majority, deadline_s, partial(set_result_once, ended))
        if not isinstance(await ended, WriteOk | ReadBackResult):
            names = ", ".join(self._topology.names(self._topology.replicas_of(key)))
            raise _Waits(f"{names}: too few of them take writes to settle a key on which they differ")

    async def _ask_all(
        self, node_ids: Iterable[int], request: PeerRequest, kind: type[Granting]
    ) -> dict[int, Granting]:
        """What each of them answers. Raises _Waits unless all grant it."""
        answers = await broadcast(self._parts.context.transport, dict.fromkeys(node_ids, request), ANSWER_S)
        granted: dict[int, Granting] = {}
        for node_id, answer in answers.items():
            if not isinstance(answer, kind):
                why = answer.reason if isinstance(answer, Unhealthy) else "it does not answer"
                raise _Waits(f"{self._topology.name_of(node_id)}: {why}")
            granted[node_id] = answer
        return granted


def compare(
    sources: Mapping[int, Rows], targets: Mapping[int, Rows], turn: int
) -> tuple[dict[tuple[int, tuple[int, ...]], list[RowSummary]], list[bytes]]:
    """What is to be copied, by the slot that has it and those that lack it; and the keys that need a round.

    turn: any number; says which of several sources that are as good is taken.
    """
    to_copy: defaultdict[tuple[int, tuple[int, ...]], list[RowSummary]] = defaultdict(list)
    to_settle: list[bytes] = []
    first, *others = sorted(sources, key=lambda node_id: (node_id + turn) % len(sources))
    for key in {key: None for rows in sources.values() for key in rows}:
        source = first
        row = sources[first].get(key)
        for node_id in others:
            other = sources[node_id].get(key)
            if (
                row is None
                or other is None
                or (other.ballot, other.fences, other.requests) != (row.ballot, row.fences, row.requests)
            ):
                row = None
            elif other.promised > row.promised:
                source = node_id
                row = other
        if row is None:
            to_settle.append(key)
        elif lacking := tuple([node_id for node_id, rows in targets.items() if not _covers(rows.get(key), row)]):
            to_copy[source, lacking].append(row)
    return to_copy, to_settle


def _covers(there: RowSummary | None, row: RowSummary) -> bool:
    return (
        there is not None
        and (there.ballot, there.fences) == (row.ballot, row.fences)
        and there.promised >= row.promised
    )


def _rows_up_to(rows: list[RowSummary], end: RowPosition | None) -> Rows:
    count = len(rows) if end is None else bisect_right(rows, end, key=position_of)
    return {row.key: row for row in rows[:count]}
