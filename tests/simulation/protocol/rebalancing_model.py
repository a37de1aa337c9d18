"""Random schedules in which the key moves between replica sets, over the real topology, acceptor, proposer and readers.

Any set may follow any other. A change goes through the phases of topology.py, one epoch each, or turns back before its
last step. Nobody waits for a node to hear of an epoch, a conversation keeps the one that it began in, and a prepared
ballot outlives them all. These rules make of that a store that loses nothing; each mutant leaves one out:

- While the key moves, a vote has to be won in both sets.
- A replica serves its own epoch and the one before, and no older one.
- The stream begins two epochs after the last in which the old set alone counted: who is listed serves that no more.
- It lists a majority of the old set, and brings record and promise to a majority of the new one.
- Only then the new set alone counts, and from there is no way back.

A replica may drop the key once no epoch that it serves asks it. That there is one next epoch, whoever proposes it, is
taken for granted here; the simulator does not.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.model.changes import FORCED_READ_BACK, PutChange, is_plain_put
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.fast_path import accept_after_promises
from kvstore.cluster.protocol.messages import Accept, Change, Prepare, ReadRecord, RecordReply, Refused, WrongEpoch
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected, Chosen, Proposer
from kvstore.cluster.protocol.quorum import Quorum, VoteCounter, VoteResult, quorum_of
from kvstore.cluster.protocol.reader import Agreed, StrongRead
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.linearizability import Call

NODES = 6
ATTEMPTS = 4
KEY = b"k"
STRIDES = (1, 2, 30)
"""From one ballot of a node to its next: those of others fit between a record and the promise that came with it."""
NEXT = {
    ChangePhase.ADMITTING: ChangePhase.JOINT,
    ChangePhase.JOINT: ChangePhase.STREAMING,
    ChangePhase.STREAMING: ChangePhase.SWITCHED,
    ChangePhase.SWITCHED: ChangePhase.DONE,
    ChangePhase.RETURNING: ChangePhase.ABORTED,
}
Steps = Generator[Any, Any, tuple[str, Record | None]]


@dataclass(frozen=True)
class Rules:
    """A mutant leaves one out."""

    counts_the_old: bool = True
    counts_the_new: bool = True
    minds_epochs: bool = True
    streams_in: ChangePhase = ChangePhase.STREAMING
    lists_a_majority: bool = True
    streams_promises: bool = True
    waits_for_the_stream: bool = True
    last_step_is_final: bool = True


@dataclass(frozen=True)
class Options:
    """Chances are per message or per step."""

    sizes: tuple[int, ...] = (3,)
    """Of the replica sets, in turn."""
    are_disjoint: bool = False
    loss: float = 0.08
    duplicate: float = 0.1
    crash: float = 0.03
    moves: float = 0.15
    """That somebody tries to go on with a change of the replicas."""
    aborts: float = 0.05
    """That it is turned back instead."""
    rests: float = 0.0
    """That none begins instead."""
    haste: float = 0.5
    """That what was sent last arrives next, so that whole changes overtake a message."""
    skew: int = 40
    coordinators: int = NODES
    are_apart: bool = False
    """Whether no coordinator reaches another."""
    kinds: tuple[int, int, int] = (40, 25, 35)
    """Of reads, puts and compare-and-sets."""
    concurrency: int = 3
    calls: int = 20


class Listing:
    """Asks a replica for its record and its promise."""

    reply_type = ReplicaState


class AskOneSet(SendRequest, frozen=True):
    """Its answers count one each, whatever moves."""


@dataclass
class Talk:
    """One coordinator at work on one call."""

    node: int
    topology: Topology
    steps: Steps
    call: Call
    ask: SendRequest | None = None
    quorum: Quorum | None = None
    answers: Replies = field(default_factory=list)


class Node:
    """A replica for whoever takes it for one, and a coordinator."""

    def __init__(self, topology: Topology, clock: int) -> None:
        self.state = ReplicaState()
        self.topology = topology
        self.clock = clock
        self.prepared = PreparedBallots(lambda _: self.state)


class MovingWorld:
    """One schedule."""

    def __init__(self, seed: int, options: Options, rules: Rules) -> None:
        self.random = Random(seed)
        self.options = options
        self.rules = rules
        self.topologies = [Topology("", 0, (), options.sizes[0], 1, (tuple(range(options.sizes[0])),))]
        """By epoch."""
        self.nodes = [Node(self.topologies[0], self.random.randrange(options.skew)) for _ in range(NODES)]
        self.streamed: set[int] = set()
        """The epochs whose stream is whole."""
        self.stream: Talk | None = None
        self.events: list[tuple[Any, ...]] = []
        self.history: list[Call] = []
        self.now = self.live = 0
        self.seen: list[tuple[str | None, int | None]] = [(None, None)]
        """Value and version of each write that somebody was told of."""
        self.acceptor = Acceptor()

    def run(self) -> None:
        left = self.options.calls
        while left or self.events:
            if left and self.live < self.options.concurrency and self.random.random() < 0.1:
                left -= 1
                self._begin(f"v{left}")
            if left and self.random.random() < self.options.moves:
                self._move()
            if self.events:
                is_hasty = self.random.random() < self.options.haste
                self._deliver(self.events.pop(-1 if is_hasty else self.random.randrange(len(self.events))))
        self.options = Options(loss=0.0, duplicate=0.0, crash=0.0)
        for node in range(NODES):
            self._enter(node, self.topologies[-1])
        self._begin("", "read")
        while self.events:
            self._deliver(self.events.pop(0))

    # -- the replicas change -------------------------------------------------------------------------------------

    def count(self, phase: ChangePhase) -> int:
        """How many changes have come to that phase."""
        return sum(each.last_change is not None and each.last_change.phase is phase for each in self.topologies)

    def _move(self) -> None:
        last = self.topologies[-1]
        rules = self.rules
        homes = last.owners[0]
        move = last.change
        if move is None:
            if self.random.random() < self.options.rests:
                return
            size = self.options.sizes[(self.count(ChangePhase.DONE) + 1) % len(self.options.sizes)]
            free = [node_id for node_id in range(NODES) if not (self.options.are_disjoint and node_id in homes)]
            self._commit(ChangePhase.ADMITTING, homes, tuple(self.random.sample(free, size)))
            return
        others = move.placement[0]
        if move.may_abort and self.random.random() < self.options.aborts:
            self._commit(ChangePhase.RETURNING, homes, others)
        elif move.phase is ChangePhase.SWITCHED and not rules.last_step_is_final:
            self._commit(ChangePhase.RETURNING, others, homes)
        elif move.phase is rules.streams_in and last.epoch not in self.streamed and rules.waits_for_the_stream:
            if self.stream is None or self.stream.quorum is None:
                node = self.random.choice(others)
                self._enter(node, last)
                self.stream = self._start(node, self._stream(node, last, others), Call("stream", "", None, self.now))
        elif move.phase is ChangePhase.STREAMING:
            self._commit(ChangePhase.SWITCHED, others, homes)
        else:
            self._commit(NEXT[move.phase], homes, others)

    def _commit(self, phase: ChangePhase, homes: tuple[int, ...], others: tuple[int, ...]) -> None:
        move = MembershipChange(0, (), phase, placement=(others,))
        self.topologies.append(Topology("", len(self.topologies), (), len(homes), 1, (homes,), move))
        for node in self.random.sample(range(NODES), self.random.randint(1, NODES)):
            self._enter(node, self.topologies[-1])

    def _stream(self, node: int, topology: Topology, new: tuple[int, ...]) -> Steps:
        old = topology.owners[0]
        needed = majority(len(old)) if self.rules.lists_a_majority else 1
        answers = yield AskOneSet(Listing(), needed, old)
        states = [state for _, state in answers if type(state) is ReplicaState]
        if len(states) < needed:
            return "fail", None
        if len({state.ballot for state in states}) > 1 or not (yield from self._copy(states, new)):
            outcome, _ = yield from self._change(node, topology, FORCED_READ_BACK)
            if outcome != "conflict":
                return "fail", None
        self.streamed.add(topology.epoch)
        return "ok", None

    def _copy(self, states: list[ReplicaState], new: tuple[int, ...]) -> Generator[SendRequest, Replies, bool]:
        """Whether a majority of the new set has taken what these agree on."""
        record = states[0].record
        promised = max(state.promised for state in states) if self.rules.streams_promises else NONE
        if record is None and promised == NONE:
            return True
        request = Prepare(KEY, promised) if record is None else Accept(KEY, record, promised)
        answers = yield AskOneSet(request, majority(len(new)), new)
        return sum(type(answer) is request.reply_type for _, answer in answers) >= majority(len(new))

    def _enter(self, node_id: int, topology: Topology) -> None:
        """This node learns of the epoch. It may drop the key now, later, or not before it holds it again."""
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
        call = Call(kind, value, expected, self.now)
        topology = self.nodes[node].topology
        self.history.append(call)
        absent = Condition(ConditionKind.IF_ABSENT)
        condition = absent if version is None else Condition(ConditionKind.IF_VERSION, version)
        put = PutChange(value.encode(), "", condition if kind == "cas" else ALWAYS)
        self._start(node, self._read(node, topology) if kind == "read" else self._change(node, topology, put), call)

    def tick(self, node: int, above: int = NONE) -> int:
        self.nodes[node].clock = max(self.nodes[node].clock, above >> NODE_ID_BITS) + self.random.choice(STRIDES)
        return (self.nodes[node].clock << NODE_ID_BITS) | node

    def _change(self, node: int, topology: Topology, change: Change) -> Steps:
        proposer = Proposer(
            KEY,
            change,
            majority=topology.majority,
            new_ballot=lambda above: self.tick(node, above),
            prepared=self.nodes[node].prepared,
            votes=self._votes(topology),
        )
        if is_plain_put(change) and self.random.random() < 0.7:  # as a primary does that seems to be alone
            ballot = self.tick(node, self.nodes[node].state.promised)
            steps = proposer.resume(accept_after_promises(KEY, change, ballot, self.tick(node)))
        else:
            steps = proposer.run()
        end = yield from self._attempts(node, steps)
        if isinstance(end, Chosen | ChangeRejected):
            return ("ok" if isinstance(end, Chosen) else "conflict"), end.record
        return ("fail" if proposer.sent is None else "unknown"), None

    def _read(self, node: int, topology: Topology) -> Steps:
        needed = topology.majority
        node_ids = topology.replicas_of(KEY)
        first = tuple(self.random.sample(node_ids, self.random.randint(needed, len(node_ids))))
        read = StrongRead(KEY, majority=needed, needed=needed, first=first, votes=self._votes(topology))
        end = yield from self._attempts(node, read.run())
        if end is None:
            return "fail", None
        if isinstance(end, Agreed):
            return "ok", end.record
        outcome, record = yield from self._change(node, topology, FORCED_READ_BACK)
        return ("ok" if outcome == "conflict" else "fail"), record

    def _attempts(self, node: int, steps: Generator[Any, Any, Any]) -> Generator[SendRequest, Replies, Any]:
        """Runs steps, but gives up (None) after a few pauses, as a deadline would."""
        answers = None
        attempts = 0
        while attempts < ATTEMPTS:
            try:
                step = steps.send(answers)
            except StopIteration as end:
                return end.value
            attempts += isinstance(step, Backoff)
            answers = [] if isinstance(step, Backoff) else (yield step)
            for _, answer in answers:
                if isinstance(answer, Refused):
                    self.tick(node, answer.highest)
        return None

    # -- the network -------------------------------------------------------------------------------------------

    def _start(self, node: int, steps: Steps, call: Call) -> Talk:
        self.live += 1
        talk = Talk(node, self.nodes[node].topology, steps, call)
        self._advance(talk, None)
        return talk

    def _advance(self, talk: Talk, answers: Replies | None) -> None:
        try:
            ask: SendRequest = talk.steps.send(answers)
        except StopIteration as end:
            self._end(talk, *end.value)
            return
        node_ids = ask.node_ids or talk.topology.replicas_of(KEY)
        votes = len if type(ask) is AskOneSet else self._votes(talk.topology)
        talk.ask, talk.quorum, talk.answers = ask, quorum_of(ask.needed, node_ids, votes), []
        for node_id in self.random.sample(node_ids, len(node_ids)):
            is_cut = (
                self.options.are_apart and node_id != talk.node and max(node_id, talk.node) < self.options.coordinators
            )
            if is_cut or self.random.random() < self.options.loss:
                self.events.append(("answer", talk, ask, node_id, None))
                continue
            self.events.append(("request", talk, ask, node_id))
            if self.random.random() < self.options.duplicate:
                self.events.append(("duplicate", talk, ask, node_id))

    def _end(self, talk: Talk, outcome: str, record: Record | None) -> None:
        self.now += 1
        self.live -= 1
        talk.call.end = self.now
        talk.call.outcome = outcome
        if record is not None:
            talk.call.seen = record.value.decode()
            if self.seen[-1][1] != record.version:
                self.seen.append((talk.call.seen, record.version))

    def _deliver(self, event: tuple[Any, ...]) -> None:
        kind, talk, ask, node_id, *rest = event
        if kind == "answer":
            self._answer(talk, ask, node_id, *rest)
            return
        answer = self._handle(node_id, talk.topology, ask.request)
        if kind == "request":
            is_lost = self.random.random() < self.options.loss
            self.events.append(("answer", talk, ask, node_id, None if is_lost else answer))

    def _handle(self, node_id: int, topology: Topology, request: object) -> object:
        self._enter(node_id, topology)
        node = self.nodes[node_id]
        if self.rules.minds_epochs and not node.topology.serves(topology.epoch):
            return WrongEpoch(node.topology.epoch, b"")
        if isinstance(request, Listing):
            return node.state
        if isinstance(request, ReadRecord):
            return RecordReply(node.state.record, False)
        decide = self.acceptor.prepare if isinstance(request, Prepare) else self.acceptor.accept
        decision = decide(node.state, request)  # type: ignore[arg-type]
        node.state = decision.state
        return decision.reply

    def _answer(self, talk: Talk, ask: SendRequest, node_id: int, answer: Any) -> None:
        if isinstance(answer, WrongEpoch):
            self._enter(talk.node, self.topologies[answer.epoch])
        if talk.ask is not ask or talk.quorum is None:
            return
        if answer is not None:
            talk.answers.append((node_id, answer))
        if talk.quorum.add(type(answer) is ask.request.reply_type, node_id) is VoteResult.PENDING:
            return
        talk.quorum = None
        if self.random.random() < self.options.crash:
            talk.steps.close()
            self.live -= 1
        else:
            self._advance(talk, talk.answers)
