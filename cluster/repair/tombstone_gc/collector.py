"""Raising floors: every node does it now and then for the partitions of which it is the first fit replica, and all
members have a part in it.

The steps (gate, compare, confirm, purge), and why each: __init__.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.monitors.disk import SpaceReclaimer
from kvstore.cluster.protocol.messages import PeerReply, PeerRequest, PeerResult, Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import BarrierReply, ConfirmBarrier, Purge, Purged, RaiseBarrier
from kvstore.cluster.repair.anti_entropy.comparison import Comparing
from kvstore.cluster.repair.anti_entropy.peer_session import Asking
from kvstore.cluster.repair.anti_entropy.stats import Tally
from kvstore.cluster.repair.tombstone_gc.safe_watermark import holds_back, shortest_purge_after_s
from kvstore.storage.ballot import EPOCH_MS, NONE, ballot_of, unix_ms_of
from kvstore.storage.engine import StorageError

PURGE_AFTER_S = 180.0
"""How old a deletion is when it is purged, unless it is set."""
PASS_S = 10.0
"""Between two passes over the partitions."""
ANSWER_S = 5.0
PURGED_S = 30.0
"""A replica may have thousands of rows to drop before it answers."""
ASK_OTHERS_EVERY = 30
"""A partition of which this node has nothing to purge may be different elsewhere: it is asked about in one of so many
passes."""
CHANGING = "the members are changing"
Oldest = Mapping[str, Callable[[int], int | None]]
"""What a member may still owe to somebody, in words -> the lowest origin of it in a partition, None for nothing."""
log = structlog.get_logger()


class _HeldBack(Exception):
    """The floor can't be raised this time; says why."""


class Floors:
    """One node's part in deleting for good."""

    def __init__(
        self, parts: NodeServices, comparing: Comparing, purge_after_s: float, clock_offset_max_s: float
    ) -> None:
        """Raises ValueError when deletions would be purged sooner than is sensible."""
        shortest_s = shortest_purge_after_s(clock_offset_max_s)
        if purge_after_s < shortest_s:
            raise ValueError(f"deletions must be at least {shortest_s:g} s old when they are purged")
        self._parts = parts
        self._comparing = comparing
        self._purge_after_s = purge_after_s
        self._passes = 0
        self._purgeable_at_start_s = parts.context.clock.monotonic_s() - max(purge_after_s - clock_offset_max_s, 0.0)
        self.held_back_by: dict[int, str] = {}
        """Partition -> why its floor could not be raised, when that was last tried; only those led by this node."""

    async def run(self) -> None:
        """Raises floors, for ever."""
        while True:
            await asyncio.sleep(PASS_S * (0.75 + self._parts.context.random.random() / 2))
            try:
                await self.pass_over()
            except Exception:
                log.exception("a pass over the floors failed")

    async def pass_over(self) -> None:
        """Looks once at all partitions of which this node is the first fit replica."""
        parts = self._parts
        parts.replica.barriers.expire(parts.context.clock.monotonic_s())
        self._passes += 1
        asks_others = self._passes % ASK_OTHERS_EVERY == 0
        purged = 0
        for partition, node_ids in enumerate(parts.topology().replica_ids):
            leader = next(iter(parts.context.peer_health.writable(node_ids, needs_space=False)), None)
            if leader != parts.node_id:
                self.held_back_by.pop(partition, None)
                continue
            try:
                purged += await self._raise(partition, node_ids, asks_others)
                self.held_back_by.pop(partition, None)
            except _HeldBack as why:
                self.held_back_by[partition] = str(why)
            except StorageError as error:
                self.held_back_by[partition] = str(error)
                log.error("a floor can't be raised", partition=partition, error=str(error))
        if purged:
            log.info("deleted for good", rows=purged)

    def age_s(self, partition: int) -> float | None:
        """How long ago lies what the floor of a partition covers; None where nothing was purged yet."""
        floor = self._parts.watermarks.gc_watermarks.get(partition)
        return None if floor is None else max(self._parts.context.ballots.now_ms() - unix_ms_of(floor), 0) / 1000

    def highest_before_start(self) -> int:
        """Return an upper bound of the floors that this node can have confirmed before it started.

        A restart forgets the seals, but the other replicas may still purge up to such a floor.
        """
        context = self._parts.context
        return context.ballots.ballot_at_age(int((context.clock.monotonic_s() - self._purgeable_at_start_s) * 1000))

    def _floor(self) -> int | None:
        """The ballot to raise a floor to: no two nodes ever take the same."""
        ms = self._parts.context.ballots.now_ms() - int(self._purge_after_s * 1000)
        return ballot_of(ms, 0, self._parts.node_id) if ms > EPOCH_MS else None

    async def _raise(self, partition: int, node_ids: tuple[int, ...], asks_others: bool) -> int:
        """Raises the floor of one partition, if there is anything to purge; how many rows went here.

        Raises _HeldBack.
        """
        parts = self._parts
        floor = self._floor()
        if floor is None or floor <= parts.watermarks.gc_watermarks.get(partition, 0):
            return 0
        places = parts.trees.partition_bounds(partition)
        if not asks_others and not await parts.engine.purgeable(*places, floor, unix_ms_of(floor)):
            return 0
        topology = parts.topology()
        if topology.change is not None or topology.replica_ids[partition] != node_ids:
            raise _HeldBack(CHANGING)
        members = list(topology.by_node_id)
        self._refuse_without(members)
        if not await self._gate(members, RaiseBarrier(partition, floor)):
            return 0
        for node_id in node_ids:
            if node_id != parts.node_id:
                await self._compare(node_id, partition, floor)
        await self._gate(members, ConfirmBarrier(partition, floor))
        if parts.topology() is not topology:
            raise _HeldBack(CHANGING)
        return await self._purge(node_ids, Purge(partition, floor))

    def _refuse_without(self, members: Iterable[int]) -> None:
        is_fit = partial(self._parts.context.peer_health.is_writable, needs_space=False)
        away = [self._name(node_id) for node_id in members if not is_fit(node_id)]
        if away:
            raise _HeldBack(f"{', '.join(away)} can't be asked: away, or unfit")

    async def _gate(self, members: list[int], request: RaiseBarrier | ConfirmBarrier) -> int:
        """Puts the gate up everywhere, or asks whether it has held; how many rows would go."""
        purgeable = 0
        for node_id, answer in (await self._ask(members, request, ANSWER_S)).items():
            if not isinstance(answer, BarrierReply):
                raise _HeldBack(f"{self._name(node_id)} {_words(answer)}")
            if not answer.is_clear:
                raise _HeldBack(f"{self._name(node_id)}: {answer.reason}")
            purgeable += answer.purgeable
        return purgeable

    async def _compare(self, node_id: int, partition: int, floor: int) -> None:
        """Compares this replica with another, down to the last key."""
        parts = self._parts
        name = self._name(node_id)
        found = await self._comparing.find(Asking(parts.context, node_id, parts.node_id, Tally()), [partition])
        if found is None:
            raise _HeldBack(f"{name} can't be compared with")
        old = [one for one in found.differences if holds_back([one.here, one.there], floor)]
        if old:
            raise _HeldBack(f"{name} differs in {len(old)} keys that are as old as the floor")
        if found.left_out:
            raise _HeldBack(f"{name} differs too much to be compared to the end")

    async def _purge(self, node_ids: tuple[int, ...], purge: Purge) -> int:
        """Who does not answer has kept its seal, and will hear of the floor when roots are compared."""
        rows = 0
        for node_id, answer in (await self._ask(node_ids, purge, PURGED_S)).items():
            if not isinstance(answer, Purged):
                log.info(
                    "a replica purges later", peer=self._name(node_id), partition=purge.partition, why=_words(answer)
                )
            elif node_id == self._parts.node_id:
                rows = answer.rows
        return rows

    async def _ask(self, node_ids: Iterable[int], request: PeerRequest, timeout_s: float) -> dict[int, PeerResult]:
        """Sends one request to all of them at once; what has not come in time is lost."""
        return await broadcast(self._parts.context.transport, dict.fromkeys(node_ids, request), timeout_s)

    def _name(self, node_id: int) -> str:
        return self._parts.topology().name_of(node_id)


def _words(answer: PeerResult) -> str:
    """What an answer that was not hoped for says."""
    return f"can't take part: {answer.reason}" if isinstance(answer, Unhealthy) else "did not answer"


class FloorMember:
    """A member's side: it keeps still below the ballot, says whether it has, and purges.

    Every answer leaves after the commit of all that was decided before it: what a replica was compared with must not be
    gone after a power cut.
    """

    def __init__(self, parts: NodeServices, oldest: Oldest) -> None:
        self._parts = parts
        self._oldest = oldest
        self._gates = parts.replica.barriers
        self._reclaiming = SpaceReclaimer(parts.engine, parts.commits, parts.tasks)
        self._purging: set[int] = set()
        self.purged = 0
        """Rows that went for good since this node started."""

    def handle(self, request: RaiseBarrier | ConfirmBarrier | Purge, respond: Respond, token: int) -> None:
        """Answers one step; respond(token, reply) follows."""
        reason = self._why_not(request)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, RaiseBarrier):
            self._gate(request, respond, token)
        elif isinstance(request, ConfirmBarrier):
            commits = self._parts.commits  # what is being kept aside is noted once it is on disk
            commits.on_durable(commits.ticket, lambda: respond(token, self._confirm(request)))
        elif not self._may_purge(request.partition, request.watermark):
            respond(token, Unhealthy("it can't say any more that it holds what it was compared with"))
        else:
            self._parts.tasks.spawn(self._purge(request, respond, token), "purge")

    def adopt(self, partition: int, floor: int) -> None:
        """Another replica of the partition has this floor.

        If what is held here is what was compared, it is purged as if it had been asked for. Else only the floor rises,
        and says no more than that what is absent here is absent for good: tombstones wait for the next floor.
        """
        if floor <= self._parts.watermarks.gc_watermarks.get(partition, NONE) or partition in self._purging:
            return
        if self._parts.node_id not in self._parts.topology().owners[partition]:
            return  # the floor of a partition that moves here comes after its keys
        if self._may_purge(partition, floor):
            self._parts.tasks.spawn(self._purge(Purge(partition, floor), _ignore, 0), "purge")
        else:
            self._parts.replica.partitions.raise_watermark(partition, floor)

    def note(self, partition: int, version: int) -> None:
        """A weak write is kept from now on, for somebody or aside."""
        if self._gates.is_active:
            self._gates.note_write(partition, version, "a write as old as the floor is being kept")

    def _why_not(self, request: RaiseBarrier | ConfirmBarrier | Purge) -> str | None:
        parts = self._parts
        if not 0 <= request.partition < parts.topology().partitions:
            return f"there is no partition {request.partition}"
        if unix_ms_of(request.watermark) >= parts.context.ballots.now_ms():
            return "the floor lies ahead of this node's clock"
        if parts.topology().change is not None and not isinstance(request, Purge):
            return CHANGING
        return parts.health.write_rejection(needs_space=False)

    # -- the gate ----------------------------------------------------------------------------------------------------

    def _gate(self, gate: RaiseBarrier, respond: Respond, token: int) -> None:
        parts = self._parts
        now_s = parts.context.clock.monotonic_s()
        parts.context.ballots.absorb(gate.watermark)
        self._gates.expire(now_s)
        self._gates.open(gate.partition, gate.watermark, now_s)
        parts.tasks.spawn(self._answer_gate(gate, respond, token), "answer at a gate")

    async def _answer_gate(self, gate: RaiseBarrier, respond: Respond, token: int) -> None:
        # What is being kept aside at this moment is known of only once it is on disk.
        await self._parts.commits.wait(self._parts.commits.ticket)
        await self._parts.ballots_durable()
        partition = gate.partition
        floor = gate.watermark
        reason = self._why_not_clear(partition, floor)
        purgeable = 0
        if reason is None and self._parts.holds_partition(partition):
            try:
                places = self._parts.trees.partition_bounds(partition)
                purgeable = len(await self._parts.engine.purgeable(*places, floor, unix_ms_of(floor)))
            except StorageError as error:
                reason = str(error)
        respond(token, BarrierReply(reason is None, reason or "", purgeable))

    def _confirm(self, confirm: ConfirmBarrier) -> PeerReply:
        partition = confirm.partition
        floor = confirm.watermark
        reason = self._why_not_clear(partition, floor)
        if reason is not None:
            return BarrierReply(False, reason)
        if self._parts.holds_partition(partition):
            self._gates.commit(partition, floor)
        else:
            self._gates.cancel(partition)
        return BarrierReply(True)

    def _why_not_clear(self, partition: int, floor: int) -> str | None:
        """Why this member can't say that the gate has held and nothing as old is owed to anybody."""
        parts = self._parts
        reason = self._gates.failure_reason(partition, floor)
        if reason is not None:
            return reason
        for what, oldest in self._oldest.items():
            version = oldest(partition)
            if version is not None and version <= floor:
                return f"{what} is as old as the floor"
        if any(parts.trees.partition_of(key) == partition for key in parts.replica.states.corrupt):
            return "a record is damaged"
        return "it is recovering the partition" if partition in parts.health.recovering else None

    # -- the purge ---------------------------------------------------------------------------------------------------

    def _may_purge(self, partition: int, floor: int) -> bool:
        is_known = self._gates.may_purge(partition, floor) and partition not in self._parts.health.recovering
        return is_known and partition not in self._purging

    async def _purge(self, purge: Purge, respond: Respond, token: int) -> None:
        partition = purge.partition
        floor = purge.watermark
        self._purging.add(partition)
        try:
            rows, _ = await self._parts.replica.partitions.purge(partition, floor, unix_ms_of(floor))
        except StorageError as error:
            log.error("a partition can't be purged", partition=partition, error=str(error))
            respond(token, Unhealthy(str(error)))
            return
        finally:
            self._purging.discard(partition)
        self._gates.note_purged(partition, floor)
        self.purged += rows
        if rows:
            self._reclaiming.start()
        respond(token, Purged(rows))


def _ignore(token: int, reply: PeerReply) -> None:
    """Nobody asked."""
