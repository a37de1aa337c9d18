"""Rounds: one message to each replica about many keys, one reply, one count of votes, one timer.

Under load most writes find replicas that are there and nobody else at their key. Then a message, a reply, a count and a
timer for each of them is work without news. So the writes that a node begins in one turn of its loop, and that ask the
same replicas, share them.

The rules are those of any other write: each key has a ballot of its own, and each replica decides each for itself
(protocol/acceptor.py). What a replica leaves out of its reply is not granted by it. Where a quorum can't be had without
those that left it out, the key has a conversation of its own (protocol/proposer.py and weak_write.py): nothing here has
to understand what went wrong.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Generic, Protocol, TypeVar

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolContext
from kvstore.cluster.coordination.writing.batch import PendingWrite
from kvstore.cluster.membership.topology import ReplicaQuorum, Topology
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages import (
    Accept,
    AcceptedMany,
    AcceptMany,
    NoReply,
    PeerResult,
    PrepareMany,
    PromisedMany,
)
from kvstore.cluster.protocol.quorum import VoteCounter
from kvstore.cluster.runtime.tasks import call_safely

PATIENCE_S = 0.05
"""How long what one replica did not grant waits for the others: they answer in a fraction of that, or not soon."""
ROUND_BYTES_MAX = 1024 * 1024
"""In one message before its last accept: what waits for all of them must not wait for long, and a frame must hold it.
"""
ACCEPT_OVERHEAD_BYTES = 100
FENCE_OVERHEAD_BYTES = 12
REQUEST_BYTES = 64


class Turn:
    """The writes that come in one turn of the loop. At its end they begin, together those that ask the same replicas,
    in the order in which they came."""

    def __init__(
        self,
        context: ProtocolContext,
        topology: Callable[[], Topology],
        begin: Callable[[list[PendingWrite], list[int], Topology], None],
        *,
        in_any_order: bool = False,
    ) -> None:
        """begin(writes, alive, topology): those of their replicas that seem able to take them.

        in_any_order: also group writes whose replicas are the same but are preferred in another order.
        """
        self._in_any_order = in_any_order
        self._context = context
        self._topology = topology
        self._begin = begin
        self._writes: list[PendingWrite] = []

    def add(self, write: PendingWrite) -> None:
        """One more of this turn."""
        if not self._writes:
            asyncio.get_running_loop().call_soon(self._end)
        self._writes.append(write)

    def _end(self) -> None:
        writes = self._writes
        self._writes = []
        topology = self._topology()
        writable = self._context.peer_health.writable
        alike: dict[ReplicaQuorum, list[PendingWrite]] = {}
        if topology.is_changed:  # N may have fallen since they were asked for
            for batch, _ in writes:
                batch.needed = min(batch.needed, topology.n)
        keys = [batch.changes[place][0] for batch, place in writes]
        for voters, write in zip(topology.quorum_of_each(keys), writes, strict=True):
            alike.setdefault(voters, []).append(write)
        if self._in_any_order and len(alike) > 1:
            alike = _merged(alike)
        for (node_ids, _), together in alike.items():
            alive = writable(node_ids)
            with_full = alive if len(alive) == len(node_ids) else writable(node_ids, needs_space=False)
            if len(with_full) == len(alive):
                call_safely(self._begin, together, alive, topology)
                continue
            for needs_room, asked in ((False, with_full), (True, alive)):  # a full disk still takes deletions
                some = [
                    write for write in together if change_needs_disk_space(*write[0].changes[write[1]]) is needs_room
                ]
                if some:
                    call_safely(self._begin, some, asked, topology)


def _merged(groups: dict[ReplicaQuorum, list[PendingWrite]]) -> dict[ReplicaQuorum, list[PendingWrite]]:
    """Merge the groups that have the same set of replicas. Each keeps the order of the first."""
    first_of: dict[object, ReplicaQuorum] = {}
    merged: dict[ReplicaQuorum, list[PendingWrite]] = {}
    for voters, writes in groups.items():
        first = first_of.setdefault((frozenset(voters[0]), voters[1]), voters)
        merged.setdefault(first, []).extend(writes)
    return merged


class Owner(Protocol):
    """Whoever began a round, and goes on with what comes of it."""

    context: ProtocolContext


OwnerType = TypeVar("OwnerType", bound=Owner)


class Round(HasDeadline, Generic[OwnerType]):
    """One of them, until each of its writes is granted or left. Subclasses say what comes of it."""

    hedges = False
    """Whether its writes have conversations that do without slow replicas: then they don't wait here for these either,
    once somebody has not granted what was asked."""

    def __init__(
        self,
        owner: OwnerType,
        asked: Sequence[int],
        topology: Topology,
        quorum: int,
        request: AcceptMany | PrepareMany,
        writes: list[PendingWrite],
    ) -> None:
        """writes: whose they are, in the order of the request."""
        self.owner = owner
        self.context = owner.context
        self.asked = asked
        self.topology = topology
        self._quorum = quorum
        self.request = request
        self.writes = writes
        self.lost: list[int] = []
        """From whom no answer will come."""
        self.unpromised: set[int] = set()
        """Places of the accepts that a replica took without the promise of the next ballot."""
        self._open = dict.fromkeys(range(len(writes)))
        """The places of those that are neither granted nor left."""
        self._granted_by: list[int] = []
        """Who has answered and granted all but what it left out."""
        self._left_by: dict[int, list[int]] = {}
        """Of the places that somebody left out: who."""
        self._outstanding = set(asked)
        self.epoch = topology.epoch
        self.count = votes_of(writes, topology)
        self.deadline_s = min([batch.asked_until_s for batch, _ in writes])

    # -- what a subclass brings --------------------------------------------------------------------------------------

    def granted(self, places: list[int], node_ids: tuple[int, ...]) -> None:
        """A quorum, these replicas, has granted what stands at these places."""
        raise NotImplementedError

    def left(self, place: int) -> None:
        """This one goes its own way."""
        raise NotImplementedError

    def overdue(self, place: int) -> None:
        """The time of this one has run out."""
        raise NotImplementedError

    # -- the round ---------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Asks, as soon as the ballots may leave this node."""
        self.context.deadlines.add(self)
        self.context.ballots.when_durable(self._ask)

    def _ask(self) -> None:
        if self._open:
            request = self.context.for_epoch(self.epoch, self.request)
            for node_id in reversed(self.asked):  # A primary comes last, so its commit does not delay the messages.
                self.context.transport.send(node_id, request, self._answered)

    def _answered(self, node_id: int, answer: PeerResult) -> None:
        if not self._open:
            return
        self._outstanding.discard(node_id)
        if type(answer) is AcceptedMany or type(answer) is PromisedMany:
            self._granted_by.append(node_id)
            for place in answer.skipped:
                self._left_by.setdefault(place, []).append(node_id)
            if type(answer) is AcceptedMany:
                self.unpromised.update(answer.unpromised)
        elif type(answer) is NoReply:
            self.lost.append(node_id)
        self._count()
        if not self._open:
            self._end()
        elif self.slow_after_s == float("inf") and (self._left_by or self._is_hedging):
            self.slow_after_s = self.context.clock.monotonic_s() + PATIENCE_S

    @property
    def _is_hedging(self) -> bool:
        return self.hedges and len(self._granted_by) + len(self._outstanding) < len(self.asked)

    def _count(self) -> None:
        left_by = self._left_by
        count = self.count
        if count(self._granted_by) >= self._quorum:
            by_all = [place for place in self._open if place not in left_by]
            self._open = {place: None for place in self._open if place in left_by}
            if by_all:
                call_safely(self.granted, by_all, tuple(self._granted_by))
            for place in list(self._open):
                if count(node_ids := self.votes(place)) >= self._quorum:
                    del self._open[place]
                    call_safely(self.granted, [place], node_ids)
        possible = self._outstanding.union(self._granted_by)
        if left_by or count(possible) < self._quorum:
            self._leave([at for at in self._open if count(possible.difference(left_by.get(at, ()))) < self._quorum])

    def _leave(self, places: list[int]) -> None:
        for place in places:
            del self._open[place]
            call_safely(self.left, place)

    def votes(self, place: int) -> tuple[int, ...]:
        """Who has granted this one so far."""
        left_by = self._left_by.get(place, ())
        return tuple([node_id for node_id in self._granted_by if node_id not in left_by])

    def _end(self) -> None:
        """All are granted or left. A slow replica's answer is still waited for, and must hold on to nothing."""
        self.context.deadlines.discard(self)
        del self.request, self.writes

    def expire(self, now_s: float) -> None:
        """The time of one of them, at least, has run out."""
        for place in [place for place in self._open if self.writes[place][0].asked_until_s <= now_s]:
            del self._open[place]
            call_safely(self.overdue, place)
        if self._open:
            self.deadline_s = min([self.writes[place][0].asked_until_s for place in self._open])
        else:
            self._end()

    def on_slow_replicas(self) -> None:
        """What somebody did not grant, and others are slow to, does not wait for them: they may be paused."""
        self.slow_after_s = float("inf")
        self._leave([place for place in self._open if self._is_hedging or place in self._left_by])
        if not self._open:
            self._end()


def votes_of(writes: Sequence[PendingWrite], topology: Topology) -> VoteCounter:
    """What the replicas are counted with of writes that begin together."""
    batch, place = writes[0]
    return topology.votes_of(batch.changes[place][0])


def messages_of(accepts: list[Accept], writes: list[PendingWrite]) -> Iterator[tuple[AcceptMany, list[PendingWrite]]]:
    """The accepts of these writes: one message, or more where values are large."""
    first = size = 0
    for last, accept in enumerate(accepts, 1):
        size += size_of(accept)
        if size >= ROUND_BYTES_MAX or last == len(accepts):
            yield AcceptMany(accepts[first:last]), writes[first:last]
            first = last
            size = 0


def size_of(accept: Accept) -> int:
    """About as many bytes as it takes on the wire."""
    record = accept.record
    size = ACCEPT_OVERHEAD_BYTES + len(accept.key) + len(record.value or b"") + len(record.content_type)
    if record.fences is not None:
        size += sum(FENCE_OVERHEAD_BYTES + len(lock) for lock in record.fences)
    if record.requests is not None:
        size += REQUEST_BYTES * len(record.requests.entries)
    return size
