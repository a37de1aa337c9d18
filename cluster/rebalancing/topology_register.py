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

VOTES = "next_topology"
"""The fact with this member's votes: the epoch, and its state as an acceptor of that epoch's cell."""
VOTES_LOST = "next_topology_forgotten"
"""The fact that is not empty while they have to be learned anew."""
PROPOSAL_TIMEOUT_S = 4.0


class RegisterValue(msgspec.Struct, frozen=True):
    """What the electorate of one epoch has agreed on."""

    staged: tuple[MembershipStep, ...] = ()
    following: Topology | None = None


class EpochEnded(Exception):
    """This node has entered the next one, whoever proposed it."""


_encode = msgspec.msgpack.Encoder().encode
_decode_value = msgspec.msgpack.Decoder(RegisterValue).decode
_decode_votes = msgspec.msgpack.Decoder(tuple[int, ReplicaState]).decode


class TopologyRegister:
    """One member's side of it, as acceptor and as proposer."""

    def __init__(self, services: NodeServices, adopt_topology: Callable[[Topology], None]) -> None:
        """learn is told of a topology that is chosen."""
        self._services = services
        self._adopt_topology = adopt_topology
        self._acceptor = Acceptor()
        node_context = services.context
        self._context = ProtocolContext(
            _RegisterTransport(node_context),
            node_context.ballots,
            node_context.clock,
            node_context.random,
            node_context.peer_health,
        )
        stored = services.engine.metadata.get(VOTES)
        self._epoch, self._state = _decode_votes(stored) if stored else (0, ReplicaState())
        self.has_lost_votes = bool(services.engine.metadata.get(VOTES_LOST))

    # -- voting ------------------------------------------------------------------------------------------------

    @property
    def state(self) -> ReplicaState:
        """What this member has promised and accepted in its epoch."""
        return self._state if self._epoch == self._services.topology().epoch else ReplicaState()

    @property
    def has_undecided_topology(self) -> bool:
        """Whether it has accepted a next topology, and does not know what became of that."""
        return _value_of(self.state.record).following is not None

    def handle(self, message: TopologyRequest, respond: Respond, token: int) -> None:
        """Decides; respond(token, reply) follows when that is on disk."""
        request = message.request
        commits = self._services.commits
        reply: PeerReply
        if (reason := self._rejection_reason(request.key)) is not None:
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
                self._store_votes(decision.state)
        commits.on_durable(commits.ticket, partial(respond, token, reply))

    def _rejection_reason(self, key: bytes) -> str | None:
        if key != _key_of(self._services.topology()):
            return "it is in another epoch"
        if self.has_lost_votes:
            return "it lost its memory, and has not learned its votes anew"
        return self._services.health.write_rejection(needs_space=False)

    def _store_votes(self, state: ReplicaState) -> None:
        self._epoch = self._services.topology().epoch
        self._state = state
        self._context.ballots.absorb(state.promised)
        self._services.commits.set_metadata(VOTES, _encode((self._epoch, state)))

    # -- proposing ---------------------------------------------------------------------------------------------

    async def update(
        self, topology: Topology, function: Callable[[RegisterValue], RegisterValue] = lambda current: current
    ) -> RegisterValue:
        """The cell of that epoch, once a majority has what the function makes of it; that may be applied twice.

        Raises EpochEnded where it holds a topology, ChangeUnavailable or ChangeUnknown.
        """
        if (reason := self._services.health.write_rejection(needs_space=False)) is not None:
            raise ChangeUnavailable(f"This node can't propose anything: {reason}. Nothing was changed; ask another")

        def applied(value: bytes | None, _: int) -> bytes | None:
            before = _decode_value(value) if value else RegisterValue()
            after = self.apply_update(before, function)
            return None if after == before else _encode(after)

        node_ids = topology.voters
        was_sent = False
        deadline_s = self._context.clock.monotonic_s() + PROPOSAL_TIMEOUT_S
        while self._context.clock.monotonic_s() < deadline_s:
            proposer = self._proposer(topology, Compute(applied, 0, ""), majority(len(node_ids)))
            result = await self._run(topology, proposer, node_ids, deadline_s)
            if isinstance(result, Chosen | ChangeRejected):
                return self._on_chosen(result.record)
            was_sent = was_sent or proposer.sent is not None
        names = ", ".join(topology.names(node_ids))
        problem = f"No majority of the members ({majority(len(node_ids))} of {names}) has answered"
        if was_sent:
            raise ChangeUnknown(f"{problem} in time. It may take effect, now or later; `kvstore cluster plan` tells")
        raise ChangeUnavailable(
            f"{problem}. Nothing was changed; bring them back, or, if they or their folders are gone for good, see "
            "`kvstore cluster recover`"
        )

    def apply_update(self, current: RegisterValue, function: Callable[[RegisterValue], RegisterValue]) -> RegisterValue:
        """A cell that holds a topology stays as it is."""
        return current if current.following is not None else function(current)

    def _on_chosen(self, record: Record | None) -> RegisterValue:
        current = _value_of(record)
        if current.following is not None:
            self._adopt_topology(current.following)
            raise EpochEnded
        return current

    def _proposer(self, topology: Topology, change: Compute | ReadBack, needed: int, above: int = NONE) -> Proposer:
        ballots = self._context.ballots
        no_prepared_ballots = PreparedBallots(lambda _: None)
        return Proposer(
            _key_of(topology),
            change,
            majority=needed,
            new_ballot=lambda low: ballots.next_ballot(max(low, above)),
            prepared=no_prepared_ballots,
        )

    async def _run(
        self, topology: Topology, proposer: Proposer, node_ids: tuple[int, ...], deadline_s: float
    ) -> Chosen | ChangeRejected | Uncertain | None:
        """None where the time is up. Raises EpochEnded."""
        outcome: asyncio.Future[Chosen | ChangeRejected | Uncertain | None] = asyncio.get_running_loop().create_future()
        if self._services.topology() is topology:
            on_end = partial(set_result_once, outcome)
            ProtocolDriver(
                self._context, proposer.key, proposer.run(), node_ids, deadline_s, on_end, partial(on_end, None)
            ).start()
            await outcome
        if self._services.topology() is not topology:
            raise EpochEnded
        return outcome.result()

    def on_new_topology(self) -> None:
        """The next epoch has begun: what is proposed for the last one is in vain."""
        for run in self._context.deadlines:
            run.deadline_s = self._context.clock.monotonic_s()

    # -- losing one's memory -----------------------------------------------------------------------------------

    def mark_votes_lost(self) -> None:
        """This node has lost its memory."""
        self.has_lost_votes = True
        self._services.commits.set_metadata(VOTES_LOST, b"yes")

    async def recover_votes(self, ballot_upper_bound: Callable[[], int]) -> None:
        """Tries a round without this member, as repair/amnesia/rounds.py does for a key. Raises EpochEnded."""
        topology = self._services.topology()
        own = self._services.node_id
        peer_health = self._context.peer_health
        size = len(topology.voters)
        others = tuple(node_id for node_id in topology.voters if node_id != own)
        needed = size - majority(size) + 1 if own in topology.voters else majority(size)
        if others:
            if sum(map(peer_health.supports_rebalancing, peer_health.writable(others, needs_space=False))) < needed:
                return
            proposer = self._proposer(topology, READ_BACK, needed, ballot_upper_bound())
            result = await self._run(topology, proposer, others, self._context.clock.monotonic_s() + PROPOSAL_TIMEOUT_S)
            if not isinstance(result, ChangeRejected):
                return
            self._store_votes(self._acceptor.restore(self.state, result.record, self._context.ballots.highest).state)
            self._on_chosen(result.record)
        self.has_lost_votes = False
        self._services.commits.set_metadata(VOTES_LOST, b"")


class _RegisterTransport:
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


def _value_of(record: Record | None) -> RegisterValue:
    return _decode_value(record.value) if record is not None and record.value else RegisterValue()
