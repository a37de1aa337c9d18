"""A model in which a key moves between replica sets, using the product's topology, acceptor, proposer and readers.

Any replica set may follow any other. A change passes through the phases in topology.py, one epoch each, or is aborted
before the switch. No step waits for a node to learn of an epoch, a protocol run keeps the epoch in which it began, and
prepared ballots survive epoch changes. The following rules prevent data loss, and each mutant removes one:

- While the key moves, a quorum needs a majority of both the old and the new set.
- A replica serves its own epoch and the previous one, but no older one.
- Streaming begins two epochs after the last one in which only the old set counted, so a replica that is listed no
  longer serves that epoch.
- Streaming lists a majority of the old set, and copies the record and the promise to a majority of the new set.
- Only then does the new set alone count, and from that point the change cannot be aborted.

A replica may drop the key once no epoch that it serves needs the key. The model assumes that each epoch has exactly one
successor. The full simulator tests that assumption.
"""

from collections.abc import Generator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK, PutChange, is_plain_put
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Change,
    Prepare,
    ReadRecord,
    RecordReply,
    Refused,
    WrongEpoch,
)
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.quorum import Quorum, VoteCounter, VoteResult
from kvstore.cluster.protocol.reader import Agreed, StrongRead
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest
from kvstore.cluster.protocol.writes.fast_path import accept_after_promises
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Chosen, Proposer
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.linearizability import RegisterCall, is_linearizable

NODES = 6
ATTEMPTS = 4
KEY = b"k"
STRIDES = (1, 2, 30)
"""The gaps between a node's ballots. Wide gaps let other ballots fall between a record and its next promise."""
NEXT_PHASE = {
    ChangePhase.ADMITTING: ChangePhase.JOINT,
    ChangePhase.JOINT: ChangePhase.STREAMING,
    ChangePhase.STREAMING: ChangePhase.SWITCHED,
    ChangePhase.SWITCHED: ChangePhase.DONE,
    ChangePhase.RETURNING: ChangePhase.ABORTED,
}
Steps = Generator[Any, Any, tuple[str, Record | None]]


@dataclass(frozen=True)
class RebalancingRules:
    """The rules of rebalancing. A mutant turns one off."""

    counts_the_old: bool = True
    counts_the_new: bool = True
    checks_epochs: bool = True
    streams_in: ChangePhase = ChangePhase.STREAMING
    lists_a_majority: bool = True
    streams_promises: bool = True
    waits_for_the_stream: bool = True
    last_step_is_final: bool = True


@dataclass(frozen=True)
class RebalancingOptions:
    """The workload and the faults of a schedule. Probabilities are per message or per step."""

    sizes: tuple[int, ...] = (3,)
    """The sizes of the successive replica sets."""
    are_disjoint: bool = False
    loss: float = 0.08
    duplicate: float = 0.1
    crash: float = 0.03
    moves: float = 0.15
    """The probability that a membership change starts or advances."""
    aborts: float = 0.05
    """The probability that a change is aborted instead of advancing."""
    pauses: float = 0.0
    """The probability that no new change starts although one could."""
    newest_first: float = 0.5
    """The probability that the newest message is delivered next, so that whole changes overtake older messages."""
    skew: int = 40
    coordinators: int = NODES
    isolates_coordinators: bool = False
    """Whether coordinators cannot reach each other."""
    kinds: tuple[int, int, int] = (40, 25, 35)
    """The weights of read, put and compare-and-set."""
    concurrency: int = 3
    calls: int = 20


class ListStateRequest:
    """A request for a replica's record and promise."""

    reply_type = ReplicaState


class SingleSetRequest(SendRequest, frozen=True):
    """A request whose replies count one vote each, even while the key moves."""


@dataclass
class RebalancingRun:
    """One coordinator's work on one call."""

    node: int
    topology: Topology
    steps: Steps
    call: RegisterCall
    step: SendRequest | None = None
    quorum: Quorum | None = None
    replies: Replies = field(default_factory=list)


class RebalancingNode:
    """A node that acts as a coordinator, and as a replica for any request that it receives."""

    def __init__(self, topology: Topology, clock: int) -> None:
        self.state = ReplicaState()
        self.topology = topology
        self.clock = clock
        self.prepared = PreparedBallots(lambda _: self.state)


class RebalancingModel:
    """One random schedule of calls and membership changes."""

    def __init__(self, seed: int, options: RebalancingOptions, rules: RebalancingRules) -> None:
        self.random = Random(seed)
        self.options = options
        self.rules = rules
        self.topologies = [Topology("", 0, (), options.sizes[0], 1, (tuple(range(options.sizes[0])),))]
        """All topologies, indexed by epoch."""
        self.nodes = [RebalancingNode(self.topologies[0], self.random.randrange(options.skew)) for _ in range(NODES)]
        self.streamed: set[int] = set()
        """The epochs in which streaming has finished."""
        self.stream: RebalancingRun | None = None
        self.events: list[tuple[Any, ...]] = []
        self.history: list[RegisterCall] = []
        self.now = 0
        self.active = 0
        self.seen: list[tuple[str | None, int | None]] = [(None, None)]
        """The value and version of each write that a client has observed."""
        self.acceptor = Acceptor()

    def run(self) -> None:
        remaining = self.options.calls
        while remaining or self.events:
            if remaining and self.active < self.options.concurrency and self.random.random() < 0.1:
                remaining -= 1
                self._begin(f"v{remaining}")
            if remaining and self.random.random() < self.options.moves:
                self._advance_change()
            if self.events:
                is_newest_first = self.random.random() < self.options.newest_first
                self._deliver(self.events.pop(-1 if is_newest_first else self.random.randrange(len(self.events))))
        self.options = RebalancingOptions(loss=0.0, duplicate=0.0, crash=0.0)
        for node in range(NODES):
            self._enter(node, self.topologies[-1])
        self._begin("", "read")
        while self.events:
            self._deliver(self.events.pop(0))

    # -- membership changes ----------------------------------------------------------------------------------------

    def count(self, phase: ChangePhase) -> int:
        """Return the number of changes that have reached the phase."""
        return sum(
            topology.last_change is not None and topology.last_change.phase is phase for topology in self.topologies
        )

    def _advance_change(self) -> None:
        last = self.topologies[-1]
        rules = self.rules
        owners = last.owners[0]
        change = last.change
        if change is None:
            if self.random.random() < self.options.pauses:
                return
            size = self.options.sizes[(self.count(ChangePhase.DONE) + 1) % len(self.options.sizes)]
            free = [node_id for node_id in range(NODES) if not (self.options.are_disjoint and node_id in owners)]
            self._commit(ChangePhase.ADMITTING, owners, tuple(self.random.sample(free, size)))
            return
        others = change.placement[0]
        if change.may_abort and self.random.random() < self.options.aborts:
            self._commit(ChangePhase.RETURNING, owners, others)
        elif change.phase is ChangePhase.SWITCHED and not rules.last_step_is_final:
            self._commit(ChangePhase.RETURNING, others, owners)
        elif change.phase is rules.streams_in and last.epoch not in self.streamed and rules.waits_for_the_stream:
            if self.stream is None or self.stream.quorum is None:
                node = self.random.choice(others)
                self._enter(node, last)
                self.stream = self._start(
                    node, self._stream(node, last, others), RegisterCall("stream", "", None, self.now)
                )
        elif change.phase is ChangePhase.STREAMING:
            self._commit(ChangePhase.SWITCHED, others, owners)
        else:
            self._commit(NEXT_PHASE[change.phase], owners, others)

    def _commit(self, phase: ChangePhase, owners: tuple[int, ...], others: tuple[int, ...]) -> None:
        change = MembershipChange(0, (), phase, placement=(others,))
        self.topologies.append(Topology("", len(self.topologies), (), len(owners), 1, (owners,), change))
        for node in self.random.sample(range(NODES), self.random.randint(1, NODES)):
            self._enter(node, self.topologies[-1])

    def _stream(self, node: int, topology: Topology, new: tuple[int, ...]) -> Steps:
        old = topology.owners[0]
        needed = majority(len(old)) if self.rules.lists_a_majority else 1
        replies = yield SingleSetRequest(ListStateRequest(), needed, old)
        states = [state for _, state in replies if type(state) is ReplicaState]
        if len(states) < needed:
            return "fail", None
        if len({state.ballot for state in states}) > 1 or not (yield from self._copy(states, new)):
            outcome, _ = yield from self._change(node, topology, FORCED_READ_BACK)
            if outcome != "conflict":
                return "fail", None
        self.streamed.add(topology.epoch)
        return "ok", None

    def _copy(self, states: list[ReplicaState], new: tuple[int, ...]) -> Generator[SendRequest, Replies, bool]:
        """Copy the agreed record and promise to the new set. Return True if a majority of that set accepted them."""
        record = states[0].record
        promised = max(state.promised for state in states) if self.rules.streams_promises else NONE
        if record is None and promised == NONE:
            return True
        request = Prepare(KEY, promised) if record is None else Accept(KEY, record, promised)
        replies = yield SingleSetRequest(request, majority(len(new)), new)
        return sum(type(reply) is request.reply_type for _, reply in replies) >= majority(len(new))

    def _enter(self, node_id: int, topology: Topology) -> None:
        """Let the node learn of an epoch. A node that no longer holds the key may drop it now, later or never."""
        node = self.nodes[node_id]
        if topology.epoch <= node.topology.epoch:
            return
        node.topology = topology
        if not topology.holds_partition(node_id, 0) and self.random.random() < 0.7:
            node.state = ReplicaState()

    def _votes(self, topology: Topology) -> VoteCounter:
        if self.rules.counts_the_old and self.rules.counts_the_new:
            return topology.votes_of(KEY)
        counted = set(topology.replica_sets[0][0 if self.rules.counts_the_old else -1])
        return lambda node_ids: len(counted.intersection(node_ids))

    # -- calls -------------------------------------------------------------------------------------------------

    def _begin(self, value: str, kind: str = "") -> None:
        self.now += 1
        kind = kind or self.random.choices(("read", "put", "cas"), self.options.kinds)[0]
        node = self.random.randrange(self.options.coordinators)
        expected, version = self.random.choice(self.seen[-2:])
        call = RegisterCall(kind, value, expected, self.now)
        topology = self.nodes[node].topology
        self.history.append(call)
        absent = Condition(ConditionKind.IF_ABSENT)
        condition = absent if version is None else Condition(ConditionKind.IF_VERSION, version)
        put = PutChange(value.encode(), "", condition if kind == "cas" else ALWAYS)
        self._start(node, self._read(node, topology) if kind == "read" else self._change(node, topology, put), call)

    def next_ballot(self, node: int, above: int = NONE) -> int:
        self.nodes[node].clock = max(self.nodes[node].clock, above >> NODE_ID_BITS) + self.random.choice(STRIDES)
        return (self.nodes[node].clock << NODE_ID_BITS) | node

    def _change(self, node: int, topology: Topology, change: Change) -> Steps:
        proposer = Proposer(
            KEY,
            change,
            majority=topology.majority,
            new_ballot=lambda above: self.next_ballot(node, above),
            prepared=self.nodes[node].prepared,
            votes=self._votes(topology),
        )
        if is_plain_put(change) and self.random.random() < 0.7:  # As an uncontended primary does.
            ballot = self.next_ballot(node, self.nodes[node].state.promised)
            steps = proposer.resume(accept_after_promises(KEY, change, ballot, self.next_ballot(node)))
        else:
            steps = proposer.run()
        end = yield from self._run_with_retries(node, steps)
        if isinstance(end, Chosen | ChangeRejected):
            return ("ok" if isinstance(end, Chosen) else "conflict"), end.record
        return ("fail" if proposer.sent is None else "unknown"), None

    def _read(self, node: int, topology: Topology) -> Steps:
        needed = topology.majority
        node_ids = topology.replicas_of(KEY)
        first = tuple(self.random.sample(node_ids, self.random.randint(needed, len(node_ids))))
        read = StrongRead(KEY, majority=needed, needed=needed, first=first, votes=self._votes(topology))
        end = yield from self._run_with_retries(node, read.run())
        if end is None:
            return "fail", None
        if isinstance(end, Agreed):
            return "ok", end.record
        outcome, record = yield from self._change(node, topology, FORCED_READ_BACK)
        return ("ok" if outcome == "conflict" else "fail"), record

    def _run_with_retries(self, node: int, steps: Generator[Any, Any, Any]) -> Generator[SendRequest, Replies, Any]:
        """Run the protocol steps, but return None after a few backoffs, as a deadline would."""
        replies = None
        attempts = 0
        while attempts < ATTEMPTS:
            try:
                step = steps.send(replies)
            except StopIteration as end:
                return end.value
            attempts += isinstance(step, Backoff)
            replies = [] if isinstance(step, Backoff) else (yield step)
            for _, reply in replies:
                if isinstance(reply, Refused):
                    self.next_ballot(node, reply.highest)
        return None

    # -- the network -------------------------------------------------------------------------------------------

    def _start(self, node: int, steps: Steps, call: RegisterCall) -> RebalancingRun:
        self.active += 1
        run = RebalancingRun(node, self.nodes[node].topology, steps, call)
        self._advance(run, None)
        return run

    def _advance(self, run: RebalancingRun, replies: Replies | None) -> None:
        try:
            step: SendRequest = run.steps.send(replies)
        except StopIteration as end:
            self._end(run, *end.value)
            return
        node_ids = step.node_ids or run.topology.replicas_of(KEY)
        votes = len if type(step) is SingleSetRequest else self._votes(run.topology)
        run.step = step
        run.quorum = Quorum(step.needed, node_ids, votes)
        run.replies = []
        for node_id in self.random.sample(node_ids, len(node_ids)):
            is_cut = (
                self.options.isolates_coordinators
                and node_id != run.node
                and max(node_id, run.node) < self.options.coordinators
            )
            if is_cut or self.random.random() < self.options.loss:
                self.events.append(("reply", run, step, node_id, None))
                continue
            self.events.append(("request", run, step, node_id))
            if self.random.random() < self.options.duplicate:
                self.events.append(("duplicate", run, step, node_id))

    def _end(self, run: RebalancingRun, outcome: str, record: Record | None) -> None:
        self.now += 1
        self.active -= 1
        run.call.end = self.now
        run.call.outcome = outcome
        if record is not None:
            run.call.seen = record.value.decode()
            if self.seen[-1][1] != record.version:
                self.seen.append((run.call.seen, record.version))

    def _deliver(self, event: tuple[Any, ...]) -> None:
        kind, run, step, node_id, *rest = event
        if kind == "reply":
            self._on_reply(run, step, node_id, *rest)
            return
        reply = self._handle(node_id, run.topology, step.request)
        if kind == "request":
            is_lost = self.random.random() < self.options.loss
            self.events.append(("reply", run, step, node_id, None if is_lost else reply))

    def _handle(self, node_id: int, topology: Topology, request: object) -> object:
        self._enter(node_id, topology)
        node = self.nodes[node_id]
        if self.rules.checks_epochs and not node.topology.serves(topology.epoch):
            return WrongEpoch(node.topology.epoch, b"")
        if isinstance(request, ListStateRequest):
            return node.state
        if isinstance(request, ReadRecord):
            return RecordReply(node.state.record, False)
        decide = self.acceptor.prepare if isinstance(request, Prepare) else self.acceptor.accept
        decision = decide(node.state, request)  # type: ignore[arg-type]
        node.state = decision.state
        return decision.reply

    def _on_reply(self, run: RebalancingRun, step: SendRequest, node_id: int, reply: Any) -> None:
        if isinstance(reply, WrongEpoch):
            self._enter(run.node, self.topologies[reply.epoch])
        if run.step is not step or run.quorum is None:
            return
        if reply is not None:
            run.replies.append((node_id, reply))
        if run.quorum.add(type(reply) is step.request.reply_type, node_id) is VoteResult.PENDING:
            return
        run.quorum = None
        if self.random.random() < self.options.crash:
            run.steps.close()
            self.active -= 1
        else:
            self._advance(run, run.replies)


PRESETS = {
    "rebalancing": RebalancingOptions(),
    "rebalancing, lossy": RebalancingOptions(loss=0.2, concurrency=5),
    "rebalancing all the time": RebalancingOptions(moves=0.6, loss=0.03, newest_first=0.8),
    "rebalancing, often aborted": RebalancingOptions(moves=0.03, aborts=0.2, are_disjoint=True),
    "rebalancing between the calls": RebalancingOptions(sizes=(1, 3), moves=0.9, aborts=0.01, loss=0.15, concurrency=1),
    "rebalancing, two isolated coordinators": RebalancingOptions(
        sizes=(1, 3),
        moves=0.9,
        aborts=0.01,
        pauses=0.98,
        loss=0.0,
        crash=0.0,
        concurrency=1,
        newest_first=0.9,
        skew=1,
        coordinators=2,
        isolates_coordinators=True,
        kinds=(10, 40, 50),
    ),
    "rebalancing to disjoint replicas": RebalancingOptions(are_disjoint=True, moves=0.3, newest_first=0.8),
    "rebalancing between one and three replicas": RebalancingOptions(sizes=(1, 3)),
    "rebalancing between all sizes": RebalancingOptions(sizes=(3, 2, 3, 5, 4, 1), moves=0.3),
}


def is_correct(seed: int, options: RebalancingOptions, rules: RebalancingRules | None = None) -> bool:
    """Return True if the schedule is linearizable."""
    model = RebalancingModel(seed, options, rules or RebalancingRules())
    model.run()
    return is_linearizable(model.history)
