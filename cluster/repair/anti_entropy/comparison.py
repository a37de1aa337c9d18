"""Comparing: from the roots of all shared partitions down to the keys that differ, as who asks and as who answers.

Under load leaves differ all the time, each for the moment in which a write is on its way to the other side. To list
their rows would write the rows of all that is journalled (storage/sqlite/journals/state_journal.py), many times a
second, for nothing. So leaves are looked at again for as long as that leaves fewer than half of them, and rows are
listed only of those that still differ.

Every reply leaves after the commit of what it shows, so nobody is told of a record that may not be there after a power
cut.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages import PeerReply, Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
    EntriesCompared,
    LeavesCompared,
    RootsCompared,
)
from kvstore.cluster.repair.anti_entropy.differences import (
    RUN_LEAVES,
    Difference,
    differences,
    digests_of,
    is_covered,
    runs,
)
from kvstore.cluster.repair.anti_entropy.peer_session import Asking, Compare
from kvstore.cluster.repair.anti_entropy.stats import Ledger
from kvstore.cluster.replica.hash_trees import LEAVES, MASK, pack, row_pages, unpack
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RowSummary, StorageError

ROWS_MAX = 2_000
"""Rows in one reply: with the longest keys, 2 MiB. The next round brings the rest."""
RUNS_AT_ONCE = 4
"""Runs of leaves that are compared at a time with one peer."""
LOOK_AGAIN_S = 0.25
"""Between two looks at the leaves: what was on its way at the first is there at the next, most of it."""
LOOKS_MAX = 5
"""At leaves; a leaf whose keys are all written all the time differs at each."""
MANY_LEAVES = LEAVES // 4
"""Of a partition, on average: so many are not on their way but missing, and there is no need to look again."""
PARTITIONS_TOGETHER = 16
"""Whose leaves are looked at again together: each look takes a moment, and one batch may have enough to do by then."""
KEYS_PER_BATCH = 5_000
"""About how many differences are looked for before they are looked at again and brought together."""
OnHigherFloor = Callable[[int, int], None]
"""(partition, floor): another replica of the partition has this floor, above ours."""
log = structlog.get_logger()


@dataclass(slots=True)
class Found:
    """What a comparison with one peer found."""

    differences: list[Difference] = field(default_factory=list)
    left_out: set[int] = field(default_factory=set)
    """Partitions whose roots differ and that were not looked into to the end, for there was enough to do."""


class Comparing:
    """Compares this node's replicas with those of its peers."""

    def __init__(self, parts: NodeServices, ledger: Ledger, on_higher_floor: OnHigherFloor) -> None:
        self._parts = parts
        self._ledger = ledger
        self._on_higher_floor = on_higher_floor

    # -- asking ------------------------------------------------------------------------------------------------

    async def find(self, asking: Asking, partitions: Sequence[int], looks_max: int = LOOKS_MAX) -> Found | None:
        """The keys that differ, about KEYS_PER_BATCH of them at most; None when the peer can't be compared with now.

        looks_max: at leaves; with one only, keys are among them of which a write is on its way.
        """
        told = await self._compare_roots(asking, partitions)
        if told is None:
            return None
        differing = [partition for partition in told.differing if partition in set(partitions)]
        self._parts.context.random.shuffle(differing)  # whoever else compares with that peer begins elsewhere
        found = Found(left_out=set(differing))
        floors = dict(told.watermarks)
        while differing and not asking.is_vain and len(found.differences) < KEYS_PER_BATCH:
            some = differing[:PARTITIONS_TOGETHER]
            differing = differing[PARTITIONS_TOGETHER:]
            for partition, leaves in (await self._lasting_leaves(asking, some, looks_max)).items():
                if asking.is_vain or len(found.differences) >= KEYS_PER_BATCH:
                    break
                floor = max(floors.get(partition, NONE), self._parts.watermarks.gc_watermarks.get(partition, NONE))
                if await self._look_into(asking, leaves, floor, found.differences):
                    found.left_out.discard(partition)
        return found

    async def _compare_roots(self, asking: Asking, partitions: Sequence[int]) -> RootsCompared | None:
        parts = self._parts
        floors: Mapping[int, int] = parts.watermarks.gc_watermarks
        differed = self._ledger.differing.get(asking.node_id)
        request = CompareRoots(
            parts.node_id,
            [(partition, parts.trees.root(partition)) for partition in partitions],
            [(partition, floors[partition]) for partition in partitions if partition in floors],
            None if differed is None else sorted(differed),
        )
        await parts.commits.wait(parts.commits.ticket)
        answer = await asking.compare(request)
        if not isinstance(answer, RootsCompared):
            return None
        for partition, floor in answer.watermarks:
            if partition in partitions and floor > floors.get(partition, NONE):
                self._on_higher_floor(partition, floor)
        return answer

    async def _lasting_leaves(self, asking: Asking, partitions: Sequence[int], looks_max: int) -> dict[int, set[int]]:
        """Partition -> its leaves that differ, and not only for a moment; those of which the peer tells."""
        differing = await self._differing_leaves(asking, partitions)
        for _ in range(looks_max - 1):
            before = sum(map(len, differing.values()))
            if not before or before > MANY_LEAVES * len(partitions):
                break
            await asyncio.sleep(LOOK_AGAIN_S)
            again = await self._differing_leaves(asking, [partition for partition in differing if differing[partition]])
            for partition, leaves in again.items():
                differing[partition] &= leaves
            if sum(map(len, differing.values())) > before / 2:
                break
        return differing

    async def _differing_leaves(self, asking: Asking, partitions: Sequence[int]) -> dict[int, set[int]]:
        """Partition -> its leaves that differ just now; those of which the peer tells."""
        trees = self._parts.trees
        differing = {}
        for partition in partitions:
            if asking.is_vain:
                break
            answer = await asking.compare(CompareLeaves(partition, pack(trees.leaf_sums(partition))))
            if isinstance(answer, LeavesCompared):
                differing[partition] = set(answer.leaves).intersection(trees.leaves_of(partition))
        return differing

    async def _look_into(self, asking: Asking, leaves: Iterable[int], floor: int, found: list[Difference]) -> bool:
        """Adds what differs in these leaves; whether that is all."""
        now_ms = self._parts.context.ballots.now_ms()
        is_complete = True

        async def compare(run: tuple[int, int]) -> None:
            nonlocal is_complete
            is_full = asking.is_vain or len(found) >= KEYS_PER_BATCH
            differing, is_all = ([], False) if is_full else await self._compare_run(asking, *run)
            is_complete = is_complete and is_all
            found.extend(one for one in differing if not is_covered(one, floor, now_ms))

        await for_each_concurrently(runs(leaves), compare, RUNS_AT_ONCE)
        return is_complete

    async def _compare_run(self, asking: Asking, first: int, count: int) -> tuple[list[Difference], bool]:
        """What differs in these leaves, and whether that is all."""
        try:
            own = await self._rows_of(first, count)
        except StorageError as error:
            log.error("rows can't be compared", first_leaf=first, error=str(error))
            return [], False
        answer = await asking.compare(CompareEntries(first, count, pack(own)))
        if not isinstance(answer, EntriesCompared):
            return [], False
        is_all = len(answer.rows) < ROWS_MAX
        if not is_all and count > 1:  # more than fits one reply: one half after the other
            half = count // 2
            some, is_some = await self._compare_run(asking, first, half)
            rest, is_rest = await self._compare_run(asking, first + half, count - half)
            return some + rest, is_some and is_rest
        return differences(own, unpack(answer.missing), answer.rows), is_all

    # -- answering ---------------------------------------------------------------------------------------------

    def handle(self, request: Compare, respond: Respond, token: int) -> None:
        """Answers one step of a comparison; respond(token, reply) follows."""
        try:
            reason = self._why_not(request)
        except ValueError as error:
            reason = str(error)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, CompareEntries):
            self._parts.tasks.spawn(self._compare_entries(request, respond, token), "compare entries")
        else:
            reply = self._roots(request) if isinstance(request, CompareRoots) else self._leaves(request)
            commits = self._parts.commits
            commits.on_durable(commits.ticket, partial(respond, token, reply))

    def _why_not(self, request: Compare) -> str | None:
        """Why this request can't be answered. Raises ValueError for one that no replica would send."""
        parts = self._parts
        if isinstance(request, CompareRoots):
            partitions = [partition for partition, _ in request.roots]
        elif isinstance(request, CompareLeaves):
            partitions = [request.partition]
            if len(unpack(request.sums)) != LEAVES:
                raise ValueError(f"a partition has {LEAVES} leaves")
        else:
            unpack(request.digests)
            first = request.first
            last = request.first + request.count - 1
            partitions = [first // LEAVES]
            if not 1 <= request.count <= RUN_LEAVES or last // LEAVES != partitions[0]:
                raise ValueError(f"1 to {RUN_LEAVES} leaves of one partition are compared at a time")
        return next(filter(None, map(parts.no_replica_reason, partitions)), None) or parts.health.read_rejection()

    def _roots(self, request: CompareRoots) -> PeerReply:
        now_s = self._parts.context.clock.monotonic_s()
        self._ledger.asked_s[request.node_id] = now_s
        if request.differed is not None:
            self._ledger.compared(request.node_id, set(request.differed), now_s)
        trees = self._parts.trees
        floors = self._parts.watermarks.gc_watermarks
        told = dict(request.watermarks)
        asked = [partition for partition, _ in request.roots]
        for partition in asked:
            if told.get(partition, NONE) > floors.get(partition, NONE):
                self._on_higher_floor(partition, told[partition])
        differing = [partition for partition, root in request.roots if trees.root(partition) != root]
        higher = [
            (partition, floors[partition])
            for partition in asked
            if floors.get(partition, NONE) > told.get(partition, NONE)
        ]
        return RootsCompared(differing, higher)

    def _leaves(self, request: CompareLeaves) -> PeerReply:
        mine = self._parts.trees.leaf_sums(request.partition)
        theirs = unpack(request.sums)
        first = request.partition * LEAVES
        return LeavesCompared([first + place for place in range(LEAVES) if mine[place] != theirs[place]])

    async def _compare_entries(self, request: CompareEntries, respond: Respond, token: int) -> None:
        try:
            own = await self._rows_of(request.first, request.count)
        except StorageError as error:
            log.error("rows can't be compared", first_leaf=request.first, error=str(error))
            respond(token, Unhealthy(str(error)))
            return
        named = unpack(request.digests)
        missing = pack(number for number in named if number not in own)
        for number in named:
            own.pop(number, None)
        respond(token, EntriesCompared(missing, list(own.values())[:ROWS_MAX]))

    # -- both --------------------------------------------------------------------------------------------------

    async def _rows_of(self, first: int, count: int) -> dict[int, RowSummary]:
        """Digest -> row, of all records in so many leaves from the first on, as they are on disk. Raises StorageError.

        All that was decided before is on disk when this begins to read. A leaf whose sum is not its rows' is summed
        up anew: it would be compared for ever, and nothing be found in it.
        """
        trees = self._parts.trees
        commits = self._parts.commits
        before = [trees.sum_of(leaf) for leaf in range(first, first + count)]
        await commits.wait(commits.ticket)
        start = trees.leaf_bounds(first)[0]
        behind = trees.leaf_bounds(first + count - 1)[1]
        found: dict[int, RowSummary] = {}
        async for rows in row_pages(self._parts.engine, start, behind):
            found |= digests_of(rows)
        totals = [0] * count
        for number, row in found.items():
            totals[trees.leaf_of(row.key) - first] += number
        for leaf, (total, sum_) in enumerate(zip(totals, before, strict=True), start=first):
            if sum_ == trees.sum_of(leaf) != total & MASK:
                log.warning("the sum of a leaf is not its rows'; it is summed up anew", leaf=leaf)
                self._parts.tasks.spawn(self._parts.replica.restorer.rebuild_leaf(leaf), "rebuild a leaf")
        return found
