"""The consensus register in which the members choose the cluster's next topology.

Each epoch has its own register, which uses the same Paxos code as ordinary keys. The register holds the staged
membership change until a next topology is chosen, and never changes after that. So if an operator's commit races with
another commit, or the switch to the new replicas races with an abort, exactly one wins. A member that knows the next
epoch stops voting in the old one, and replies with the new topology instead.

A member that has lost state has also lost its votes in this register. It recovers them from the other members before it
votes again.
"""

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
from kvstore.cluster.model.problems import StagedSteps
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import (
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
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.cluster.rebalancing.outcomes import ChangeUnavailable, ChangeUnknown
from kvstore.cluster.runtime.tasks import await_callback
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState

VOTES = "next_topology"
"""The node metadata key that stores what this member has promised and accepted in the consensus on the next topology.

The value also holds the epoch that this state belongs to.
"""
PROPOSAL_TIMEOUT_S = 4.0
"""The timeout for a consensus round on the cluster's next topology or on a staged membership change."""


class RegisterValue(msgspec.Struct, frozen=True):
    """The value on which the members run consensus: a staged membership change, or the next topology once it is chosen.

    The field names are stored and sent between nodes, so they must not change.
    """

    staged: tuple[MembershipStep, ...] = ()
    following: Topology | None = None
    """The topology of the next epoch, or None if it has not been chosen yet."""


class EpochEnded(Exception):
    """Raised when the topology changes during an operation, through this node's proposal or another node's."""


_decode_value = msgspec.msgpack.Decoder(RegisterValue).decode
_decode_votes = msgspec.msgpack.Decoder(tuple[int, ReplicaState]).decode


class TopologyRegister:
    """Acts as this member's acceptor and proposer for the register in which the next topology is chosen."""

    def __init__(self, services: NodeServices, adopt_topology: Callable[[Topology], None]) -> None:
        """Load this member's stored Paxos state for the next topology.

        `adopt_topology` is called with each chosen topology.
        """
        self._services = services
        self.adopt_topology = adopt_topology
        self._acceptor = Acceptor()
        shared = services.context
        transport = _RegisterTransport(shared)
        self._context = ProtocolContext(transport, shared.ballots, shared.clock, shared.random, shared.peer_health)
        stored = services.engine.metadata.get(VOTES)
        self._epoch, self._state = _decode_votes(stored) if stored else (0, ReplicaState())
        self.has_lost_votes = services.directory().has_lost_votes

    # -- voting ------------------------------------------------------------------------------------------------

    @property
    def state(self) -> ReplicaState:
        """Return what this member has promised and accepted in the consensus on the next topology."""
        return self._state if self._epoch == self._services.topology().epoch else ReplicaState()

    @property
    def has_undecided_topology(self) -> bool:
        """Return True if this member has accepted a next topology, but does not know whether it was chosen."""
        return _value_of(self.state.record).following is not None

    def accepted_steps(self) -> StagedSteps:
        """Return the staged steps that this member has accepted, without asking the other members."""
        record = self.state.record
        steps = list(map(str, _value_of(record).staged))
        return StagedSteps(self._services.topology().epoch, NONE if record is None else record.ballot, steps)

    def handle(self, message: TopologyRequest, respond: Respond, token: int) -> None:
        """Handle a Paxos read, prepare or accept for the next topology, and reply once the result is on disk."""
        request = message.request
        commits = self._services.commits
        reply: PeerReply
        if (reason := self._rejection_reason(request.key)) is not None:
            reply = Unhealthy(reason)
        elif isinstance(request, ReadRecord):
            reply = RecordReply(self.state.record, False)
        else:
            state = self.state
            if isinstance(request, Prepare):
                decision = self._acceptor.prepare(state, request)
            else:
                decision = self._acceptor.accept(state, request)
            reply = decision.reply
            if decision.state is not state:
                self._store_votes(decision.state)
        commits.on_durable(commits.ticket, partial(respond, token, reply))

    def _rejection_reason(self, key: bytes) -> str | None:
        if key != _key_of(self._services.topology()):
            return "it is in a different topology epoch"
        if self.has_lost_votes:
            return "it has lost state and has not yet recovered its votes on the next topology"
        return self._services.health.write_rejection(needs_space=False)

    def _store_votes(self, state: ReplicaState) -> None:
        self._epoch = self._services.topology().epoch
        self._state = state
        self._context.ballots.absorb(state.promised)
        self._services.commits.set_metadata(VOTES, msgspec.msgpack.encode((self._epoch, state)))

    # -- proposing ---------------------------------------------------------------------------------------------

    async def update(
        self, topology: Topology, function: Callable[[RegisterValue], RegisterValue] = lambda current: current
    ) -> RegisterValue:
        """Update the staged membership change or the next topology by consensus, and return the accepted value.

        The update applies `function` to the register that belongs to the epoch of `topology`.

        `function` may be applied more than once. Without a function, this is a linearizable read.

        Raises:
            EpochEnded: The register holds the next topology, or this node has entered a later epoch.
            ChangeUnavailable: Nothing was changed, because this node is unhealthy or too few voters replied.
            ChangeUnknown: An accept was sent, but too few voters replied in time.
        """
        if (reason := self._services.health.write_rejection(needs_space=False)) is not None:
            raise ChangeUnavailable(
                f"Node unhealthy: {reason}. Nothing was changed. Send the command to another member."
            )

        def applied(value: bytes | None, _: int) -> bytes | None:
            before = _decode_value(value) if value else RegisterValue()
            after = self.apply_update(before, function)
            return None if after == before else msgspec.msgpack.encode(after)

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
        problem = f"too few members replied in time ({majority(len(node_ids))} of {names} are needed)"
        if was_sent:
            raise ChangeUnknown(
                f"Timeout: {problem}. The outcome is unknown: the command may have taken effect, or may still do so. "
                "Check with `kvstore cluster plan`"
            )
        is_reachable = sum(map(self._services.context.transport.is_alive, node_ids)) >= majority(len(node_ids))
        if is_reachable and self._services.describe_unhealthy(node_ids):  # The HTTP layer appends the causes.
            raise ChangeUnavailable(
                "Quorum unavailable: a majority of the members is reachable, but too few are healthy. "
                "Nothing was changed."
            )
        raise ChangeUnavailable(
            f"Quorum unavailable: {problem}. Nothing was changed. Restart the members that are down. If they or their "
            "data directories are gone permanently, see `kvstore cluster recover`"
        )

    def apply_update(self, current: RegisterValue, function: Callable[[RegisterValue], RegisterValue]) -> RegisterValue:
        """Return `function(current)`, or `current` itself if it already holds the next topology."""
        return current if current.following is not None else function(current)

    def _on_chosen(self, record: Record | None) -> RegisterValue:
        current = _value_of(record)
        if current.following is not None:
            self.adopt_topology(current.following)
            raise EpochEnded
        return current

    def _proposer(self, topology: Topology, change: Compute | ReadBack, needed: int, above: int = NONE) -> Proposer:
        def new_ballot(lower: int) -> int:
            return self._context.ballots.next_ballot(max(lower, above))

        return Proposer(_key_of(topology), change, majority=needed, new_ballot=new_ballot)

    async def _run(
        self, topology: Topology, proposer: Proposer, node_ids: tuple[int, ...], deadline_s: float
    ) -> Chosen | ChangeRejected | Uncertain | None:
        """Run a proposal, and return its result or None after a timeout. Raises EpochEnded if the topology changes."""
        result: Chosen | ChangeRejected | Uncertain | None = None
        if self._services.topology() is topology:
            driver = partial(ProtocolDriver, self._context, proposer.key, proposer.run(), deadline_s, node_ids=node_ids)
            result = await await_callback(lambda done: driver(done, partial(done, None)).start())
        if self._services.topology() is not topology:
            raise EpochEnded
        return result

    def on_new_topology(self) -> None:
        """Make the running proposals for the next topology time out, because the topology has since changed."""
        for run in self._context.deadlines:
            run.deadline_s = self._context.clock.monotonic_s()

    # -- recovering lost votes ---------------------------------------------------------------------------------

    def mark_votes_lost(self) -> None:
        """Stop voting on the next topology, because this node has lost state and must first recover its votes."""
        self.has_lost_votes = True
        self._services.commits.change_metadata(self._services.directory().lose_votes())

    async def recover_votes(self) -> None:
        """Try once to recover how this member has voted on the next topology, by consensus among the others.

        Call this after the recovery of the partitions, which moves this node's ballots past all that it has forgotten.
        Raises EpochEnded if the topology changes. recovery/rounds.py recovers ordinary keys in the same way.
        """
        topology = self._services.topology()
        own = self._services.node_id
        peer_health = self._context.peer_health
        size = len(topology.voters)
        others = tuple(node_id for node_id in topology.voters if node_id != own)
        needed = size - majority(size) + 1 if own in topology.voters else majority(size)
        if others:
            if sum(map(peer_health.is_reporting, peer_health.writable(others, needs_space=False))) < needed:
                return
            above = max(peer_health.highest_ballots.values(), default=NONE)
            proposer = self._proposer(topology, READ_BACK, needed, above)
            result = await self._run(topology, proposer, others, self._context.clock.monotonic_s() + PROPOSAL_TIMEOUT_S)
            if not isinstance(result, ChangeRejected):
                return
            self._store_votes(self._acceptor.restore(self.state, result.record, self._context.ballots.highest).state)
            self._on_chosen(result.record)
        self.has_lost_votes = False
        self._services.commits.change_metadata(self._services.directory().recover_votes())


class _RegisterTransport:
    """A Transport that delivers a proposer's requests to the members' topology registers instead of their replicas."""

    def __init__(self, context: ProtocolContext) -> None:
        self._context = context

    def send(self, node_id: int, request: PeerRequest, on_answer: OnReply) -> None:
        assert isinstance(request, ReadRecord | Prepare | Accept), "a proposer sends only these requests"
        if self.is_alive(node_id):
            self._context.transport.send(node_id, TopologyRequest(request), on_answer)
        else:
            asyncio.get_running_loop().call_soon(on_answer, node_id, NOT_SENT)

    def is_alive(self, node_id: int) -> bool:
        return self._context.peer_health.is_reporting(node_id)

    def is_quiet(self, node_id: int) -> bool:
        return self._context.transport.is_quiet(node_id)


def _key_of(topology: Topology) -> bytes:
    return b"%d" % topology.epoch


def _value_of(record: Record | None) -> RegisterValue:
    return _decode_value(record.value) if record is not None and record.value else RegisterValue()
