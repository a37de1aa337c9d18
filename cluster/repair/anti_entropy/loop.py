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
from kvstore.cluster.repair.anti_entropy.comparison import Comparing, Found, OnHigherFloor
from kvstore.cluster.repair.anti_entropy.peer_session import Asking, Compare
from kvstore.cluster.repair.anti_entropy.reconciler import SECOND_LOOK_S, Mending
from kvstore.cluster.repair.anti_entropy.stats import Ledger, Tally
from kvstore.cluster.runtime.tasks import call_safely

INTERVAL_S = 5.0
"""Between two comparisons with a peer, unless it is set."""
SILENT_TURNS = 2.5
SILENT_S = 5.0
"""After so many intervals and so long without being asked by a peer of a lower slot, this node asks it."""
IDLE_TURNS_MAX = 12
"""A peer with which nothing could be brought together, though keys differ, is left alone for up to so many turns.

It may ask by itself meanwhile, as a peer that is silent: what can't be sent may be fetched."""
ATTEMPTS_IN_VAIN = 3
"""After so many comparisons in a row that brought nothing together, a repair that was asked for gives up."""
log = structlog.get_logger()


class AntiEntropy:
    """One node's."""

    def __init__(self, parts: NodeServices, interval_s: float, on_higher_floor: OnHigherFloor) -> None:
        """on_higher_floor(partition, floor) is told when another replica's floor is above this node's."""
        self._parts = parts
        self._interval_s = interval_s
        self._clock = parts.context.clock
        self._random = parts.context.random
        self.ledger = Ledger(parts.topology, parts.node_id)
        self.comparing = Comparing(parts, self.ledger, on_higher_floor)
        self._mending = Mending(parts)
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """By the peer's slot: one comparison at a time."""
        self._under_way: set[int] = set()
        self._idle_turns: dict[int, int] = {}
        self._skip: dict[int, int] = {}
        self._began_s = self._clock.monotonic_s()

    def handle(self, request: Compare | RepairPartition, respond: Respond, token: int) -> None:
        """Answers a peer's step of a comparison, or begins to repair a partition; respond(token, reply) follows."""
        if isinstance(request, RepairPartition):
            self._parts.tasks.spawn(self._repair(request, respond, token), "repair a partition")
        else:
            self.comparing.handle(request, respond, token)

    # -- by itself ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Compares, for ever. A slow peer holds up nobody else."""
        self._began_s = self._clock.monotonic_s()
        while True:
            await asyncio.sleep(self._interval_s * (0.75 + self._random.random() / 2))
            for member in self._parts.topology().members:
                if member.node_id != self._parts.node_id:
                    call_safely(self._take_turn, member.node_id)

    def _take_turn(self, node_id: int) -> None:
        if (
            node_id in self._under_way
            or self._parts.health.flags
            or not self._parts.context.peer_health.is_readable(node_id)
        ):
            return
        if node_id < self._parts.node_id and not self._is_silent(node_id):
            return
        if self._skip.get(node_id, 0) > 0:
            self._skip[node_id] -= 1
            return
        self._under_way.add(node_id)
        self._parts.tasks.spawn(self._compare_with(node_id), "compare with a peer")

    def _is_silent(self, node_id: int) -> bool:
        """Whether that peer does not compare itself with this node, though it is its turn."""
        last_s = self.ledger.asked_s.get(node_id, self._began_s)
        return self._clock.monotonic_s() - last_s > SILENT_TURNS * self._interval_s + SILENT_S

    async def _compare_with(self, node_id: int) -> None:
        """Goes on as long as that brings anything together."""
        try:
            while await self._compare_once(node_id):
                pass
        finally:
            self._under_way.discard(node_id)

    async def _compare_once(self, node_id: int) -> bool:
        """Whether records have moved, so that it is worth looking again at once."""
        tally = Tally()
        asking = Asking(self._parts.context, node_id, self._parts.node_id, tally)
        async with self._locks[node_id]:
            try:
                found = await self.comparing.find(asking, self.ledger.shared_with(node_id))
                if found is None:
                    return False
                left: set[bytes] = set()
                if found.differences:
                    await asyncio.sleep(SECOND_LOOK_S)
                    left = await self._mending.mend(asking, found.differences)
                self._note(node_id, found, tally, left)
            finally:
                self.ledger.totals.add(tally)
        self._idle_turns[node_id] = 0 if tally.moved or not left else self._idle_turns.get(node_id, 0) + 1
        self._skip[node_id] = min(1 << self._idle_turns[node_id], IDLE_TURNS_MAX + 1) - 1
        return tally.moved > 0

    def _note(self, node_id: int, found: Found, tally: Tally, left: set[bytes]) -> None:
        partition_of = self._parts.trees.partition_of
        differing = found.left_out | {partition_of(key) for key in tally.differed | left}
        self.ledger.compared(node_id, differing, self._clock.monotonic_s())
        if tally.differed:
            log.info(
                "replicas differed",
                peer=self._parts.topology().name_of(node_id),
                keys=tally.keys_differed,
                fetched=tally.keys_fetched,
                sent=tally.keys_sent,
                cleared=tally.keys_cleared,
            )

    # -- when asked --------------------------------------------------------------------------------------------

    async def _repair(self, request: RepairPartition, respond: Respond, token: int) -> None:
        reason = self._parts.no_replica_reason(request.partition) or self._parts.health.read_rejection()
        if reason is not None:
            respond(token, Unhealthy(reason))
            return
        repair = _Repair(self._parts, self.comparing, self._mending, request.partition)
        try:
            async with asyncio.timeout(request.budget_ms / 1000), AsyncExitStack() as locks:
                for node_id in sorted(repair.askings):
                    await locks.enter_async_context(self._locks[node_id])
                await repair.run()
        except TimeoutError:
            pass  # what was found and done until then is told
        finally:
            self.ledger.totals.add(repair.tally)
        respond(token, repair.report())


class _Repair:
    """One partition, brought together on all its replicas."""

    def __init__(self, parts: NodeServices, comparing: Comparing, mending: Mending, partition: int) -> None:
        self._comparing = comparing
        self._mending = mending
        self._partition = partition
        self._node_id = parts.node_id
        self.tally = Tally()
        self.askings = {
            node_id: Asking(parts.context, node_id, parts.node_id, self.tally)
            for node_id in parts.other_replicas(partition)
        }
        self._left: set[bytes] = set()
        self._unreachable: AbstractSet[int] = set(self.askings)

    async def run(self) -> None:
        """Until nothing differs for longer than a moment, or nothing can be done about it."""
        in_vain = 0
        while in_vain < ATTEMPTS_IN_VAIN:
            moved = self.tally.moved
            if await self._compare_once():
                return
            in_vain = 0 if self.tally.moved > moved else in_vain + 1

    async def _compare_once(self) -> bool:
        """Whether nothing differs any more."""
        found: dict[int, Found] = {}
        for node_id, asking in self.askings.items():
            result = await self._comparing.find(asking, [self._partition], looks_max=1)  # mending looks again
            if result is not None:
                found[node_id] = result
        self._unreachable = self.askings.keys() - found.keys()
        self._left = {one.key for result in found.values() for one in result.differences}
        if not self._left:
            return not self._unreachable and not any(result.left_out for result in found.values())
        await asyncio.sleep(SECOND_LOOK_S)
        left: set[bytes] = set()
        for node_id, result in found.items():
            left |= await self._mending.mend(self.askings[node_id], result.differences)
        self._left = left
        return False

    def report(self) -> PartitionRepaired:
        """What was found and done so far."""
        tally = self.tally
        return PartitionRepaired(
            node_id=self._node_id,
            differed=len(tally.differed | self._left),
            fetched=tally.keys_fetched,
            sent=tally.keys_sent,
            left=len(self._left),
            bytes_moved=tally.comparing_bytes + tally.record_bytes,
            unreachable=sorted(self._unreachable),
        )
