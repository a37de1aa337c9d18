"""A model of retry-safe writes: three nodes and one key, with the product's own proposer, acceptor and log rules.

One seed decides the whole schedule. Clients send any attempt to any node, again and late. Messages are lost, delayed
and repeated. Nodes time out and restart, their clocks differ, readers write records back, and tombstones are purged.

The model does not trust the request log to say what happened. It records which writes each proposed ballot contains.
A write has taken effect once a quorum has accepted a ballot that contains it. The invariants are:

* No request takes effect twice.
* A request that any attempt was refused for never takes effect, and neither does an attempt that was "not applied".
* A successful response, replayed or not, has the version and the value of the write that took effect.
"""

from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace

from kvstore.api.idempotency.request_ids import from_uuid7
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.model.changes import PutChange, is_unconditional_put
from kvstore.cluster.model.operations import AddAction, AtomicOperation, OperationResult, SetAction
from kvstore.cluster.model.requests import Condition, ConditionKind, WriteOk
from kvstore.cluster.protocol.acceptor import Acceptor, newest
from kvstore.cluster.protocol.messages.replication import Accept, NoReply, Prepare, ReadRecord, RecordReply
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.steps import Backoff
from kvstore.cluster.protocol.writes import retries
from kvstore.cluster.protocol.writes.fast_path import accept_after_promises, fast_path_accept
from kvstore.cluster.protocol.writes.proposer import Proposer, Uncertain
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.storage.ballot import EPOCH_MS, NONE, unix_ms_of
from kvstore.storage.record import ReplicaState
from kvstore.storage.request_log import RequestId
from tests.support.uuids import uuid7

KEY = b"k"
NODE_IDS = (0, 1, 2)
QUORUM = 2
CLOCK_OFFSET_MS_MAX = 200
PURGE_AFTER_MS = 1_000


class InvariantViolation(Exception):
    """An invariant does not hold."""


@dataclass(frozen=True)
class RequestLogOptions:
    """The workload and faults of a schedule. The fields from `retry` on are weights. Delivering a message has 10."""

    kinds: tuple[str, ...] = ("put", "delete", "create", "swap", "incr", "getset", "plain put")
    steps: int = 150
    loss: float = 0.15
    pauses_ms: tuple[int, ...] = (1, 5, 30, 300)
    retry: float = 1.5
    write_back: float = 0.5
    timeout: float = 0.1
    restart: float = 0.05
    purge: float = 0.0
    uuid_ages_ms: tuple[int, ...] = ()
    """If given, request ids are version 7 UUIDs from clocks that are this far behind."""
    lend: float = 0.0
    """If not zero, node 1 is first in the shared order, and borrows requests from node 0."""


@dataclass(eq=False)
class WriteAttempt:
    """One arrival of a write at a node."""

    change: PutChange | AtomicOperation
    is_not_applied: bool = False


@dataclass(frozen=True)
class Application:
    """A write inside a proposal, with the version that it got and the value that it replaced."""

    attempt: WriteAttempt
    version: int
    replaced: bytes | None


@dataclass
class ModelClient:
    """Issues request ids as kvstore/backends/cluster/pool/request_ids.py does."""

    name: int
    count: int = 0
    created_ms: int = 0
    unfinished: set[int] = field(default_factory=set)

    def issue(self, now_ms):
        self.count += 1
        self.created_ms = max(self.created_ms, now_ms)
        self.unfinished.add(self.count)
        return RequestId(self.name, self.count, self.created_ms, min(self.unfinished))


class RecordingProposer(Proposer):
    """The product's proposer, which also tells the model what each of its ballots contains."""

    def _accept(self, ballot, base, record):
        self.on_proposal(ballot, base, record)
        return super()._accept(ballot, base, record)


class RequestLogNode:
    """A replica and a primary. It chooses among the three ways to propose as Primary._propose does."""

    def __init__(self, model, node_id):
        self.model = model
        self.node_id = node_id
        self.offset_ms = model.random.randrange(CLOCK_OFFSET_MS_MAX)
        self.state = ReplicaState()
        self.watermark = NONE
        self._start(ceiling_ms=0)

    def wall_ms(self):
        return self.model.now_ms + self.offset_ms

    def monotonic_s(self):
        return self.model.now_ms / 1000

    def _start(self, ceiling_ms):
        self.ballots = BallotClock(self, self.node_id, ceiling_ms, lambda _, done: done())
        self.unprepared = UnpreparedPuts(self.ballots, self.node_id, CLOCK_OFFSET_MS_MAX / 1000)
        self.unprepared.leases._lent_until_ms = 0  # A restarted node knows only its ballot ceiling.
        self.prepared = PreparedBallots(lambda _: self.state)
        self.watermark_before_start = self.ballots.ballot_at_age(PURGE_AFTER_MS - CLOCK_OFFSET_MS_MAX)
        self.committed_barrier = NONE
        self.queue = deque()
        self.attempt = None
        self.step = None

    def restart(self):
        self._start(self.ballots.close())

    def known_watermark(self):
        """Return the ballot up to which any replica may have purged tombstones, as in cluster/assembly.py."""
        return max(self.watermark, self.committed_barrier, self.watermark_before_start)

    # -- the replica ---------------------------------------------------------------------------------------------

    def handle(self, request):
        acceptor = self.model.acceptor
        if type(request) is ReadRecord:
            return RecordReply(self.state.record, digest=False)
        if type(request) is Prepare:
            decision = acceptor.prepare(self.state, request)
        else:
            decision = acceptor.refuse_below_barrier(self.state, request, self.committed_barrier) or acceptor.accept(
                self.state, request
            )
        self.state = decision.state
        if self.state.record is not None:
            self.model.note_accepted(self.node_id, self.state.ballot)
        return decision.reply

    def purge(self):
        if self.committed_barrier:
            self.watermark = self.committed_barrier
            record = self.state.record
            if record is None or (record.value is None and self.state.promised <= self.watermark):
                self.state = ReplicaState(max(self.watermark, self.state.promised), None, self.watermark)

    # -- the primary ---------------------------------------------------------------------------------------------

    def submit(self, change):
        if change.request_id is None or self.unprepared.admit(KEY, change, change.request_id, self.model.topology):
            self.queue.append(WriteAttempt(change))
            self._begin_next()

    def _begin_next(self):
        if self.attempt is not None or not self.queue:
            return
        attempt = self.queue.popleft()
        self.attempt = attempt
        bound = self.unprepared.lower_bound(KEY, attempt.change, self.model.topology)
        self.proposer = RecordingProposer(
            KEY,
            attempt.change,
            majority=QUORUM,
            new_ballot=self.ballots.next_ballot,
            prepared=self.prepared,
            above=bound,
            watermark=self.known_watermark,
        )
        self.proposer.on_proposal = lambda *proposal: self.model.note_proposal(attempt, *proposal)
        accept = self._accept_at_once(attempt, bound)
        self._steps = self.proposer.run() if accept is None else self.proposer.resume(accept)
        self._advance(None)

    def _accept_at_once(self, attempt, bound):
        """Return the accept of a write that needs no prepare, or None."""
        change = attempt.change
        request = attempt.change.request_id
        ballot = self.ballots.next_ballot()
        if request is not None and request.created_ms <= unix_ms_of(self.known_watermark()):
            return None
        if (prepared := self.prepared.take(KEY)) is not None and prepared.ballot > bound:
            if (accept := fast_path_accept(KEY, change, prepared, ballot)) is not None:
                self.model.note_proposal(attempt, prepared.ballot, prepared.base, accept.record)
                return accept
            self.prepared.put_back(KEY, prepared)
        # Whether a primary believes that it is alone, and whether it has the key in memory, must not matter to safety.
        own = self.model.random.choice((None, None, self.state))
        if not is_unconditional_put(change):
            return None
        if request is not None and (bound or not self.unprepared.may_skip_prepare(request, ballot, own)):
            return None
        accept = accept_after_promises(KEY, change, ballot, self.ballots.next_ballot())
        self.model.note_proposal(attempt, ballot, None, accept.record)
        self.model.counts["skipped prepares"] += request is not None
        return accept

    def _advance(self, replies):
        try:
            step = self._steps.send(replies)
            while type(step) is Backoff:
                step = self._steps.send([])
        except StopIteration as stop:
            if not isinstance(stop.value, Uncertain) and self.attempt.change.request_id is not None:
                self.model.respond(self.attempt, stop.value.record)
            self.model.counts["unknown"] += isinstance(stop.value, Uncertain)
            self._end()
            return
        self.step = step
        self._replies = []
        self.model.messages += [(self, step, node_id) for node_id in NODE_IDS]

    def on_reply(self, step, node_id, reply):
        if step is self.step:
            self._replies.append((node_id, reply))
            granted = sum(type(received) is step.request.reply_type for _, received in self._replies)
            if granted >= QUORUM or len(self._replies) - granted > len(NODE_IDS) - QUORUM:
                self._advance(self._replies)

    def time_out(self):
        if self.attempt is not None:
            self.attempt.is_not_applied = self.proposer.sent is None and not self.proposer.may_be_applied
            self._end()

    def _end(self):
        self.attempt = None
        self.step = None
        self._begin_next()


class RequestLogModel:
    """The nodes, the clients, the network, and the record of what has taken effect."""

    def __init__(self, seed, options):
        self.random = Random(seed)
        self.options = options
        shared_order = {NODE_IDS: (1, 0, 2) if options.lend else NODE_IDS}
        self.topology = SimpleNamespace(change=None, replicas_of=lambda key: NODE_IDS, shared_order=shared_order)
        self.acceptor = Acceptor()
        self.now_ms = EPOCH_MS + 1_000_000_000
        self.nodes = [RequestLogNode(self, node_id) for node_id in NODE_IDS]
        self.now_ms += 2 * CLOCK_OFFSET_MS_MAX
        self.clients = [ModelClient(name) for name in range(3)]
        self.writes = []
        self.messages = []
        self.delayed = []
        self.counts = Counter()
        self._contents = {}
        self._accepted_by = defaultdict(set)
        self._effective = {}
        self._refused = set()

    def run(self):
        """Run the schedule and return how often the interesting cases occurred. Raises InvariantViolation."""
        options = self.options
        random = self.random
        actions = {
            self._deliver: 10,
            self._write: 1,
            self._pause: 1,
            self._deliver_late: 0.5,
            self._retry: options.retry,
            self._write_back: options.write_back,
            self._purge: options.purge,
            self._lend: options.lend,
            lambda: random.choice(self.nodes).time_out(): options.timeout,
            lambda: random.choice(self.nodes).restart(): options.restart,
        }
        for action in random.choices(list(actions), list(actions.values()), k=options.steps):
            action()
        for request, application in self._effective.items():
            if request in self._refused or application.attempt.is_not_applied:
                raise InvariantViolation(f"{request} took effect, but was reported as not applied")
        return self.counts

    # -- events ----------------------------------------------------------------------------------------------------

    def _write(self):
        kind = self.random.choice(self.options.kinds)
        value = b"%d000" % (len(self.writes) + 1)
        if kind == "plain put":
            self.random.choice(self.nodes).submit(PutChange(value, ""))
            return
        source = self.random.choice(self.nodes)
        request = self.random.choice(self.clients).issue(source.wall_ms())
        if ages_ms := self.options.uuid_ages_ms:
            unix_ms = source.wall_ms() - self.random.choice(ages_ms)
            request = from_uuid7(uuid7(unix_ms=unix_ms, random_bits=len(self.writes)), 0)
        conditions = {
            "create": Condition(ConditionKind.IF_ABSENT),
            "swap": Condition(ConditionKind.IF_VERSION, source.state.version or 1),
        }
        if kind in conditions:
            change = PutChange(value, "", conditions[kind], request_id=request)
        elif kind in ("put", "delete"):
            change = PutChange(value if kind == "put" else None, "", request_id=request)
        else:
            change = AtomicOperation(
                AddAction() if kind == "incr" else SetAction(value, returns_old=True), request_id=request
            )
        self.writes.append(change)
        self._send(change)

    def _retry(self):
        """Send a recent write again, even if its client has had a response: a proxy may have delayed a copy."""
        if self.writes:
            self._send(self.random.choice(self.writes[-4:]))

    def _send(self, change):
        self.nodes[self.random.choice((0, 0, 1, 2))].submit(change)

    def _lend(self):
        """Let node 0 change its order at random, and send a heartbeat to node 1, which never learns of the change."""
        lender, borrower = (node.unprepared.leases for node in self.nodes[:2])
        lender.uses_shared_order = self.random.random() < 0.5
        lender.on_heartbeat(1, None, is_asking=True)
        borrower.on_heartbeat(0, lender.lend(), is_asking=False)

    def _pause(self):
        self.now_ms += self.random.choice(self.options.pauses_ms)

    def _deliver(self):
        for _ in range(min(2, len(self.messages))):
            sender, step, node_id = self.messages.pop(self.random.randrange(len(self.messages)))
            if self.random.random() >= self.options.loss:
                sender.on_reply(step, node_id, self.nodes[node_id].handle(step.request))
                continue
            self.delayed.append((node_id, step.request))
            if self.random.random() < 0.5:  # Only the response is lost, and the request may arrive once more.
                self.nodes[node_id].handle(step.request)
            sender.on_reply(step, node_id, NoReply(sent=True))

    def _deliver_late(self):
        if self.delayed:
            node_id, request = self.delayed.pop(self.random.randrange(len(self.delayed)))
            self.nodes[node_id].handle(request)

    def _write_back(self):
        source, target = self.random.sample(self.nodes, 2)
        if source.state.record is not None:
            target.handle(Accept(KEY, source.state.record, NONE))

    def _purge(self):
        """Raise the GC watermark if all replicas can be made equal. Each replica may miss the order to purge."""
        if (record := newest([node.state.record for node in self.nodes])) is None:
            return
        for node in self.nodes:
            node.handle(Accept(KEY, record, NONE))
        if any(node.state.ballot != record.ballot for node in self.nodes):
            return
        self.now_ms += self.random.choice((PURGE_AFTER_MS, 2 * PURGE_AFTER_MS))
        watermark = self.random.choice(self.nodes).ballots.ballot_at_age(PURGE_AFTER_MS)
        for node in self.nodes:
            node.ballots.absorb(watermark)
            node.committed_barrier = max(node.committed_barrier, watermark)
        for node in self.nodes:
            if self.random.random() < 0.7:
                node.purge()
            elif self.random.random() < 0.5:
                node.restart()
        self.counts["purges"] += any(node.state.record is None for node in self.nodes)

    # -- the invariants ------------------------------------------------------------------------------------------

    def note_proposal(self, attempt, ballot, base, record):
        """Record that this ballot contains the writes of `base`, and the attempt too if it made a new record."""
        contents = () if base is None else self._contents.get(base.ballot, ())
        if record is not None and attempt.change.request_id is not None:
            contents += (Application(attempt, record.version, base and base.value),)
        self._contents[ballot] = contents

    def note_accepted(self, node_id, ballot):
        voters = self._accepted_by[ballot]
        if node_id in voters:
            return
        voters.add(node_id)
        for application in self._contents[ballot] if len(voters) == QUORUM else ():
            request = application.attempt.change.request_id
            if self._effective.setdefault(request, application) is not application:
                raise InvariantViolation(f"{request} took effect twice")

    def respond(self, attempt, committed):
        """Check the response that the primary gives for this committed record."""
        change = attempt.change
        request = attempt.change.request_id
        outcome = retries.logged_outcome(committed, request, ())
        if not self.options.uuid_ages_ms:
            self.clients[request.client].unfinished.discard(request.number)
        if not isinstance(outcome, WriteOk | OperationResult):
            self._refused.add(request)
            self.counts["refusals"] += 1
            return
        truth = self._effective.get(request)
        if truth is None or truth.version != outcome.version:
            raise InvariantViolation(f"{request} got {outcome}, but what took effect is {truth}")
        if type(outcome) is OperationResult:
            expected = b"%d" % (int(truth.replaced or 0) + 1) if type(change.action) is AddAction else truth.replaced
            if (outcome.returned_value and outcome.returned_value.value) != expected:
                raise InvariantViolation(f"{request} got {outcome}, but its true result is {expected!r}")
        self.counts["replays"] += truth.attempt is not attempt


PRESETS = {
    "request logs, all kinds of writes": RequestLogOptions(),
    "request logs, puts": RequestLogOptions(
        kinds=("put", "put", "plain put"), loss=0.25, pauses_ms=(1, 5, 30, 150), restart=0.3
    ),
    "request logs, lent": RequestLogOptions(
        kinds=("put", "put", "plain put"), loss=0.25, pauses_ms=(1, 5, 30, 150), restart=0.3, lend=0.3
    ),
    "request logs, conditions": RequestLogOptions(kinds=("create", "delete", "swap"), loss=0.25, timeout=0.5),
    "request logs, trimmed": RequestLogOptions(pauses_ms=(1, 30, 61_000, 601_000)),
    "request logs, purged": RequestLogOptions(kinds=("delete", "delete", "incr", "create"), retry=1, purge=1),
    "request logs, UUIDs": RequestLogOptions(
        pauses_ms=(1, 5, 30, 300, 61_000), purge=0.3, uuid_ages_ms=(-50, -50, 0, 200, 900, 70_000)
    ),
}


def is_correct(seed, options):
    """Return True if the schedule keeps all invariants."""
    try:
        RequestLogModel(seed, options).run()
    except InvariantViolation:
        return False
    return True
