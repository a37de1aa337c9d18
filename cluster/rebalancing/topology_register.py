"""The topology as a strong register: each epoch has one cell, in which its electorate decides the next.

The cell is run by the acceptor and the proposer of every key, and holds the steps that are staged until it holds a
topology; from then on it never changes. So of two commits, or of the last step and an abort, one wins. Whoever knows
the next epoch votes in this one no more, and tells of the next instead.

A member that lost its memory has forgotten its votes here, too, and learns them from the others before it gives any.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

import msgspec

from kvstore.cluster.coordination.driver import ProtocolContext, ProtocolDriver
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.outgoing import NOT_SENT, OnReply
from kvstore.cluster.membership.steps import MembershipStep
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import READ_BACK, Compute, ReadBack
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages import (
    Accept,
    PeerReply,
    PeerRequest,
    Prepare,
    ReadRecord,
    RecordReply,
    Respond,
    TopologyRequest,
    Unhealthy,
)
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.cluster.rebalancing.outcomes import ChangeUnavailable, ChangeUnknown
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState

CELL = "next_topology"
"""The fact with this member's votes: the epoch, and its state as an acceptor of that epoch's cell."""
FORGOTTEN = "next_topology_forgotten"
"""The fact that is not empty while they have to be learned anew."""
DECIDE_S = 4.0


class Cell(msgspec.Struct, frozen=True):
    """What the electorate of one epoch has agreed on."""

    staged: tuple[MembershipStep, ...] = ()
    following: Topology | None = None


class EpochEnded(Exception):
    """This node has entered the next one, whoever proposed it."""


_encode = msgspec.msgpack.Encoder().encode
_decode_cell = msgspec.msgpack.Decoder(Cell).decode
_decode_votes = msgspec.msgpack.Decoder(tuple[int, ReplicaState]).decode


class TopologyRegister:
    """One member's side of it, as acceptor and as proposer."""

    def __init__(self, parts: NodeServices, learn: Callable[[Topology], None]) -> None:
        """learn is told of a topology that is chosen."""
        self._parts = parts
        self._learn = learn
        self._acceptor = Acceptor()
        usual = parts.context
        self._context = ProtocolContext(_ToCells(usual), usual.ballots, usual.clock, usual.random, usual.peer_health)
        noted = parts.engine.metadata.get(CELL)
        self._epoch, self._state = _decode_votes(noted) if noted else (0, ReplicaState())
        self.is_forgotten = bool(parts.engine.metadata.get(FORGOTTEN))

    # -- voting ------------------------------------------------------------------------------------------------

    @property
    def state(self) -> ReplicaState:
        """What this member has promised and accepted in its epoch."""
        return self._state if self._epoch == self._parts.topology().epoch else ReplicaState()

    @property
    def is_open(self) -> bool:
        """Whether it has accepted a next topology, and does not know what became of that."""
        return _cell_of(self.state.record).following is not None

    def handle(self, message: TopologyRequest, respond: Respond, token: int) -> None:
        """Decides; respond(token, reply) follows when that is on disk."""
        request = message.request
        commits = self._parts.commits
        reply: PeerReply
        if (reason := self._why_not(request.key)) is not None:
            reply = Unhealthy(reason)
        elif isinstance(request, ReadRecord):
            reply = RecordReply(self.state.record, False)
        else:
            state = self.state
            acceptor = self._acceptor
            decision = (
                acceptor.prepare(state, request) if isinstance(request, Prepare) else acceptor.accept(state, request)
            )
            reply = decision.reply
            if decision.state is not state:
                self._keep(decision.state)
        commits.on_durable(commits.ticket, partial(respond, token, reply))

    def _why_not(self, key: bytes) -> str | None:
        if key != _key_of(self._parts.topology()):
            return "it is in another epoch"
        if self.is_forgotten:
            return "it lost its memory, and has not learned its votes anew"
        return self._parts.health.write_rejection(needs_space=False)

    def _keep(self, state: ReplicaState) -> None:
        self._epoch = self._parts.topology().epoch
        self._state = state
        self._context.ballots.absorb(state.promised)
        self._parts.commits.set_metadata(CELL, _encode((self._epoch, state)))

    # -- proposing ---------------------------------------------------------------------------------------------

    async def change(self, topology: Topology, function: Callable[[Cell], Cell] = lambda cell: cell) -> Cell:
        """The cell of that epoch, once a majority has what the function makes of it; that may be applied twice.

        Raises EpochEnded where it holds a topology, ChangeUnavailable or ChangeUnknown.
        """
        if (reason := self._parts.health.write_rejection(needs_space=False)) is not None:
            raise ChangeUnavailable(f"This node can't propose anything: {reason}. Nothing was changed; ask another")

        def applied(value: bytes | None, _: int) -> bytes | None:
            before = _decode_cell(value) if value else Cell()
            after = self.changed(before, function)
            return None if after == before else _encode(after)

        node_ids = topology.voters
        was_sent = False
        deadline_s = self._context.clock.monotonic_s() + DECIDE_S
        while self._context.clock.monotonic_s() < deadline_s:
            proposer = self._proposer(topology, Compute(applied, 0, ""), majority(len(node_ids)))
            end = await self._run(topology, proposer, node_ids, deadline_s)
            if isinstance(end, Chosen | ChangeRejected):
                return self._chosen(end.record)
            was_sent = was_sent or proposer.sent is not None
        names = ", ".join(topology.names(node_ids))
        few = f"No majority of the members ({majority(len(node_ids))} of {names}) has answered"
        if was_sent:
            raise ChangeUnknown(f"{few} in time. It may take effect, now or later; `kvstore cluster plan` tells")
        raise ChangeUnavailable(
            f"{few}. Nothing was changed; bring them back, or, if they or their folders are gone for good, see "
            "`kvstore cluster recover`"
        )

    def changed(self, cell: Cell, function: Callable[[Cell], Cell]) -> Cell:
        """A cell that holds a topology stays as it is."""
        return cell if cell.following is not None else function(cell)

    def _chosen(self, record: Record | None) -> Cell:
        cell = _cell_of(record)
        if cell.following is not None:
            self._learn(cell.following)
            raise EpochEnded
        return cell

    def _proposer(self, topology: Topology, change: Compute | ReadBack, needed: int, above: int = NONE) -> Proposer:
        ballots = self._context.ballots
        nothing = PreparedBallots(lambda _: None)
        return Proposer(
            _key_of(topology),
            change,
            majority=needed,
            new_ballot=lambda low: ballots.next_ballot(max(low, above)),
            prepared=nothing,
        )

    async def _run(
        self, topology: Topology, proposer: Proposer, node_ids: tuple[int, ...], deadline_s: float
    ) -> Chosen | ChangeRejected | Uncertain | None:
        """None where the time is up. Raises EpochEnded."""
        ended: asyncio.Future[Chosen | ChangeRejected | Uncertain | None] = asyncio.get_running_loop().create_future()
        if self._parts.topology() is topology:
            on_end = partial(set_result_once, ended)
            ProtocolDriver(
                self._context, proposer.key, proposer.run(), node_ids, deadline_s, on_end, partial(on_end, None)
            ).start()
            await ended
        if self._parts.topology() is not topology:
            raise EpochEnded
        return ended.result()

    def entered(self) -> None:
        """The next epoch has begun: what is proposed for the last one is in vain."""
        for conversation in self._context.deadlines:
            conversation.deadline_s = self._context.clock.monotonic_s()

    # -- losing one's memory -----------------------------------------------------------------------------------

    def forget(self) -> None:
        """This node has lost its memory."""
        self.is_forgotten = True
        self._parts.commits.set_metadata(FORGOTTEN, b"yes")

    async def relearn(self, above_all: Callable[[], int]) -> None:
        """Tries a round without this member, as repair/amnesia/rounds.py does for a key. Raises EpochEnded."""
        topology = self._parts.topology()
        own = self._parts.node_id
        roster = self._context.peer_health
        size = len(topology.voters)
        others = tuple(node_id for node_id in topology.voters if node_id != own)
        needed = size - majority(size) + 1 if own in topology.voters else majority(size)
        if others:
            if sum(map(roster.supports_rebalancing, roster.writable(others, needs_space=False))) < needed:
                return
            proposer = self._proposer(topology, READ_BACK, needed, above_all())
            end = await self._run(topology, proposer, others, self._context.clock.monotonic_s() + DECIDE_S)
            if not isinstance(end, ChangeRejected):
                return
            self._keep(self._acceptor.restore(self.state, end.record, self._context.ballots.highest).state)
            self._chosen(end.record)
        self.is_forgotten = False
        self._parts.commits.set_metadata(FORGOTTEN, b"")


class _ToCells:
    """The Transport by which a proposer's requests come to cells, and not to replicas."""

    def __init__(self, context: ProtocolContext) -> None:
        self._context = context

    def send(self, node_id: int, request: PeerRequest, on_answer: OnReply) -> None:
        assert isinstance(request, ReadRecord | Prepare | Accept), "a proposer asks for nothing else"
        if self.is_alive(node_id):
            self._context.transport.send(node_id, TopologyRequest(request), on_answer)
        else:
            asyncio.get_running_loop().call_soon(on_answer, node_id, NOT_SENT)

    def is_alive(self, node_id: int) -> bool:
        return self._context.peer_health.supports_rebalancing(node_id)


def _key_of(topology: Topology) -> bytes:
    return b"%d" % topology.epoch


def _cell_of(record: Record | None) -> Cell:
    return _decode_cell(record.value) if record is not None and record.value else Cell()
