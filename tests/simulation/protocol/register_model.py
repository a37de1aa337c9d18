"""A model of one key with three replicas and three coordinators, using the product's acceptor, proposer and readers.

One seed decides the whole schedule:

- Messages are lost, duplicated and reordered. Coordinators crash between two rounds, and nodes restart.
- Replicas copy records to each other at any moment, as read repair, hints and anti-entropy do.
- Clocks are skewed, and values expire.
- Lock holders read and write with fencing tokens, some of them after another client has acquired the lock.
- GC watermarks are raised one message at a time, up to the present moment.

The history must be linearizable. After the schedule the network heals, and three more invariants must hold. The
replicas are equal. No acknowledged weak write was replaced by an older write or by a value that no client wrote. No
write was chosen after a write or a read with a higher fencing token. Finally all tombstones are purged, every accept is
delivered again to every replica, and a last read must still fit the history.

A mutant passes Rules in which one rule is missing.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from kvstore.cluster.model import changes
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge, PutChange, ReadBack
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    FencingToken,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.acceptor import Acceptor, AcceptorDecision
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Change,
    ChangeOutcome,
    PeerRequest,
    PeerResult,
    Prepare,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.quorum import Quorum, VoteResult
from kvstore.cluster.protocol.reader import Agreed, StrongRead
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.cluster.protocol.writes.weak_write import WeakWrite, WriteAcknowledged, WriteDeferred
from kvstore.cluster.protocol.writes.witness import confirms
from kvstore.cluster.repair.tombstone_gc.safe_watermark import blocks_watermark
from kvstore.cluster.replica.barriers import Barriers
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.linearizability import EXPIRES, RegisterCall

REPLICAS = 3
MAJORITY = 2
ATTEMPTS = 4
KEY = b"k"
LOCK = "lock"
WALL_SKEW_MAX = 40  # The maximum wall clock skew. The model measures time in message deliveries.
DONE = object()


@dataclass(frozen=True)
class ScheduleOptions:
    """The workload and the faults of a schedule. Probabilities are per message or per step."""

    loss: float = 0.08
    duplicate: float = 0.15
    relay: float = 0.05
    crash: float = 0.05
    concurrency: int = 4
    calls: int = 14
    weak: float = 0.0
    skew: int = 40
    stride: int = 1  # The most by which a clock advances from one ballot to the next.
    merge: float = 0.05  # The probability per step that a node re-proposes a displaced write.
    kinds: tuple[int, int, int] = (40, 25, 35)  # The weights of read, put and compare-and-set.
    own_first: float = 0.0  # The probability that a node's own replica handles its request before any other event.
    deletes: float = 0.0  # The share of puts and weak writes that are deletes.
    purges: float = 0.0  # The probability per step that a node starts to raise the GC watermark.
    restarts: float = 0.0  # The probability per step that a node restarts.
    expiring: float = 0.0  # The share of writes with a TTL.
    fenced: float = 0.0  # The share of strong writes with a fencing token.
    fenced_reads: float = 0.0  # The share of reads with a fencing token.
    isolation: float = 0.0  # The probability per message that a different replica, or none, becomes isolated.
    starts_with_missed_fence: bool = False  # Start with a fenced write that one replica missed, then a weak write.
    deferred_writes: bool = False  # Acknowledge a refused weak write with w=1 once its coordinator has stored it.
    early_replies: bool = False  # Let the client of a strong write learn its success from a witness.


@dataclass(frozen=True)
class Rules:
    """The product classes and the rules under test. A mutant replaces a class or turns a rule off."""

    acceptor: Acceptor = field(default_factory=Acceptor)
    relay_acceptor: Acceptor | None = None
    proposer: type[Proposer] = Proposer
    strong_read: type[StrongRead] = StrongRead
    prepared: type[PreparedBallots] = PreparedBallots
    weak_write: type[WeakWrite] = WeakWrite
    keeps_displaced: bool = True
    compares_all: bool = True
    respects_displaced_writes: bool = True
    records_watermark: bool = True
    commits_barrier: bool = True
    commits_expiry: bool = True
    put: type[PutChange] = PutChange
    read_back: type[ReadBack] = ReadBack
    keeps_fenced_tombstones: bool = True
    stores_deferred_writes: bool = True
    confirms: Callable[[PeerResult, int], bool] = confirms
    early_reply_needs_own_vote: bool = True


class ModelReplica:
    """One replica of the key, with its displaced writes and its part in tombstone GC, as in cluster/replica."""

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.state = ReplicaState()
        self.displaced_writes: dict[int, Record] = {}
        self.in_flight: set[int] = set()  # The versions of the weak writes that this node is coordinating.
        self.watermark = NONE
        self.barriers = Barriers()
        self.is_touched = False
        self.accepts: dict[tuple[int, int], Accept] = {}  # Every accept received, by ballot and next ballot.

    def handle(self, request: PeerRequest, acceptor: Acceptor | None = None) -> PeerResult:
        if isinstance(request, ReadRecord):
            return RecordReply(self.state.record, False)
        assert isinstance(request, Prepare | Accept)
        decision = self._decide(request, acceptor or self.rules.acceptor)
        record = decision.state.record
        assert record is None or record.ballot >= record.version, "a record's ballot is below its version"
        if decision.state is not self.state:
            self.is_touched = True
            if isinstance(request, Accept):
                self.barriers.note_write(0, request.record.ballot, "an accept")
        self.state = decision.state
        if decision.displaced is not None and self.rules.keeps_displaced:
            self.keep_displaced(decision.displaced)
        return decision.reply

    def _decide(self, request: Prepare | Accept, acceptor: Acceptor) -> AcceptorDecision:
        if isinstance(request, Prepare):
            return acceptor.prepare(self.state, request)
        self.accepts[request.record.ballot, request.next_ballot] = request
        if (
            refusal := acceptor.refuse_below_barrier(self.state, request, self.barriers.committed_ballot(0))
        ) is not None:
            return refusal
        return acceptor.accept(self.state, request)

    def keep_displaced(self, record: Record) -> None:
        """Keep a displaced weak write, and report it to any open barrier."""
        self.displaced_writes[record.version] = record
        if self.rules.respects_displaced_writes:
            self.barriers.note_write(0, record.version, "a displaced write")

    def has_no_pending_writes(self, watermark: int) -> bool:
        """Return True if no displaced or in-flight weak write on this node is at or below the watermark."""
        if not self.rules.respects_displaced_writes:
            return True
        return min([*self.displaced_writes, *self.in_flight], default=watermark + 1) > watermark

    def raise_watermark(self, watermark: int) -> None:
        """Raise the GC watermark, which from now on stands in for the ballot of an absent record."""
        if not self.rules.records_watermark:
            return
        self.watermark = max(watermark, self.watermark)
        if self.state.record is None:
            self.state = ReplicaState(max(self.state.promised, self.watermark), None, self.watermark)

    def restart(self) -> None:
        """Discard the state that exists only in memory."""
        self.barriers = Barriers()
        self.in_flight.clear()

    def relay(self, record: Record) -> None:
        """Receive another replica's record as an ordinary accept."""
        self.handle(Accept(KEY, record, NONE), self.rules.relay_acceptor)


@dataclass
class ProtocolRun:
    """One coordinator's work on one call."""

    node: int
    steps: Generator[Any, Any, tuple[str, Any]]
    call: RegisterCall
    number: int = 0
    quorum: Quorum | None = None
    grants: Callable[[PeerResult], bool] = bool
    replies: Replies = field(default_factory=list)
    is_over: bool = False
    has_responded: bool = False


class RegisterModel:
    """One random schedule of calls on a single key."""

    def __init__(self, seed: int, options: ScheduleOptions, rules: Rules) -> None:
        self.random = Random(seed)
        self.options = options
        self.rules = rules
        self.replicas = [ModelReplica(rules) for _ in range(REPLICAS)]
        self.clocks = [self.random.randrange(options.skew) for _ in range(REPLICAS)]
        self.prepared = [rules.prepared(lambda _, replica=replica: replica.state) for replica in self.replicas]
        self.events: list[tuple[Any, ...]] = []
        self.runs: list[ProtocolRun] = []
        self.history: list[RegisterCall] = []
        self.acknowledged: list[int] = []  # The versions of acknowledged weak writes.
        self.purged = NONE  # The version of the newest delete whose tombstone some replica has purged.
        self.now = 0
        self.active = 0
        self.delivered = 0
        self.wall_offsets = [self.random.randrange(WALL_SKEW_MAX) if options.expiring else 0 for _ in range(REPLICAS)]
        self.seen: tuple[str | None, int | None] = (None, None)  # The value and version that were last read.
        self.isolated: int | None = None  # The replica that no message reaches.
        self.granted = 0  # The highest fencing token of the model's only lock.
        self.reported_fences: list[tuple[int, bool, int]] = []  # (version, was only observed there, fencing token)
        self.fence_of_write: dict[int, int] = {}  # By version, for strong writes that may have been applied.
        self.written: set[int] = set()  # The versions of all writes that may have been applied.
        self.committed: set[int] = set()  # The versions that were reported to be on a majority.

    def run(self) -> None:
        if self.options.starts_with_missed_fence:
            self._set_up_missed_fence()
        plan = self._plan()
        while plan or self.events:
            has_capacity = self.active < self.options.concurrency
            if plan and has_capacity and (not self.events or self.random.random() < 0.35):
                self._begin(*plan.pop(0))
                continue
            if not self.events:
                break
            if self.random.random() < self.options.relay:
                source, target = self.random.sample(range(REPLICAS), 2)
                if (record := self.replicas[source].state.record) is not None:
                    self.events.append(("relay", target, record))
            if plan and has_capacity and self.options.weak and self.random.random() < self.options.merge:
                self._begin_merge()
            if plan and self.options.purges and self.random.random() < self.options.purges:
                self._begin_gc()
            if self.options.restarts and self.random.random() < self.options.restarts:
                self._restart(self.random.randrange(REPLICAS))
            self._deliver(self.events.pop(self.random.randrange(len(self.events))))

    def _set_up_missed_fence(self) -> None:
        """Give two replicas a fencing token that the third lacks under the same ballot. Chance rarely does this."""
        self.granted = 2
        fenced = self.next_ballot(0)
        weak = self.next_ballot(1, above=self.clocks[0] << NODE_ID_BITS)
        first = Record(fenced, fenced, False, b"first", fences={LOCK: self.granted})
        missed = self.random.randrange(REPLICAS)
        for node_id, replica in enumerate(self.replicas):
            if node_id != missed:
                replica.handle(Accept(KEY, first, NONE))
            replica.handle(Accept(KEY, Record(weak, weak, True, b"second"), NONE))
        self.reported_fences.append((fenced, False, self.granted))
        self.written |= {fenced, weak}
        self.history.append(RegisterCall("put", "first", None, 1, 2, "ok"))
        self.history.append(RegisterCall("weak", "second", None, 3))
        self.now = 3

    def _plan(self) -> list[tuple[str, str | None]]:
        plan: list[tuple[str, str | None]] = []
        for i in range(self.options.calls):
            weak = self.random.random() < self.options.weak
            kind = "weak" if weak else self.random.choices(("read", "put", "cas"), self.options.kinds)[0]
            deletes = self.options.deletes and kind in ("put", "weak") and self.random.random() < self.options.deletes
            expires = self.options.expiring and self.random.random() < self.options.expiring
            plan.append((kind, None if deletes else f"{kind}{i}{EXPIRES if expires else ''}"))
        return plan

    def wall_time(self, node: int) -> int:
        """Return the time on the node's wall clock."""
        return self.wall_offsets[node] + self.delivered

    def _put(self, node: int, value: str | None, condition: Condition = ALWAYS) -> PutChange:
        """Return the change for a write that `node` coordinates."""
        expires_at = self._expiry_time(node, value)
        now_ms = self.wall_time(node)
        return self.rules.put(_bytes(value), "", condition, expires_at, now_ms, self._writer_fence())

    def _writer_fence(self) -> FencingToken | None:
        """Return a fencing token for a write, or None for an unfenced write."""
        if not self.options.fenced or self.random.random() >= self.options.fenced:
            return None
        return self._random_fence()

    def _reader_fence(self) -> FencingToken | None:
        """Return a fencing token for a read, or None for an unfenced read."""
        if not self.options.fenced_reads or self.random.random() >= self.options.fenced_reads:
            return None
        return self._random_fence()

    def _random_fence(self) -> FencingToken:
        """Return the fencing token of a new holder, the current holder, or a former holder."""
        if not self.granted or self.random.random() < 0.4:
            self.granted += 1
            return FencingToken(LOCK, self.granted)
        return FencingToken(LOCK, self.random.randint(1, self.granted))

    def _expiry_time(self, node: int, value: str | None) -> int:
        """Return the time at which the value expires, or 0 if it has no TTL."""
        is_expiring = value is not None and value.endswith(EXPIRES)
        return self.wall_time(node) + self.random.randint(1, 2 * WALL_SKEW_MAX) if is_expiring else 0

    def next_ballot(self, node: int, above: int = NONE) -> int:
        step = self.random.randint(1, self.options.stride) if self.options.stride > 1 else 1
        self.clocks[node] = max(self.clocks[node], above >> NODE_ID_BITS) + step
        return (self.clocks[node] << NODE_ID_BITS) | node

    # -- calls -------------------------------------------------------------------------------------------------

    def _begin(self, kind: str, value: str | None) -> None:
        self.now += 1
        self.active += 1
        node = self.random.randrange(REPLICAS)
        expected, version = self.seen
        call = RegisterCall(kind, value, expected, self.now)
        self.history.append(call)
        coordinator = self.random.randrange(REPLICAS) if self.options.expiring else node
        steps = {
            "read": lambda: self._read(node, self._reader_fence()),
            "put": lambda: self._change(node, self._put(coordinator, value)),
            "weak": lambda: self._weak_write(node, value),
            "cas": lambda: self._change(node, self._put(coordinator, value, _condition_for(version))),
        }[kind]()
        self._advance(ProtocolRun(node, steps, call), None)

    def _change(self, node: int, change: Change) -> Generator[Any, Any, tuple[str, Any]]:
        """Propose a change. The outcome is ok, conflict, fail (certainly not applied) or unknown."""
        proposer = self.rules.proposer(
            KEY,
            change,
            majority=MAJORITY,
            new_ballot=lambda above: self.next_ballot(node, above),
            prepared=self.prepared[node],
            now_ms=lambda: self.wall_time(node),
            clock_offset_max_ms=WALL_SKEW_MAX,
        )
        try:
            end = yield from self._run_with_retries(proposer.run(), node)
        finally:  # This also runs when the node crashes.
            if proposer.sent is not None:
                self.written.add(proposer.sent)
                if isinstance(change, PutChange) and change.fence is not None:
                    self.fence_of_write[proposer.sent] = change.fence.number
        if isinstance(end, Chosen | ChangeRejected) and end.record is not None:
            self.committed.add(end.record.version)
        if isinstance(change, PutChange) and change.fence is not None and isinstance(end, Chosen | ChangeRejected):
            self._note_fence(change, change.fence.number, end)
        if isinstance(end, Chosen):
            return "ok", end.record
        if isinstance(end, ChangeRejected):
            return "conflict", end.record
        if isinstance(end, Uncertain):
            return "unknown", None
        return ("fail" if proposer.sent is None else "unknown"), None

    def _note_fence(self, change: PutChange, number: int, end: Chosen | ChangeRejected) -> None:
        if isinstance(end, Chosen):
            self.reported_fences.append((end.record.version, False, number))
        elif end.record is not None and (seen := changes.highest_fence_seen(end.record, change.fence)) > number:
            self.reported_fences.append((end.record.version, True, seen))

    def keeps_fences(self) -> bool:
        """Return True if no write was chosen after a higher fencing token was reported, and no token is lost.

        Versions only grow in a key's history, so they order the events. A rejection is placed at the version that it
        found, and a fenced read is placed after the version that it read.
        """
        ends = {replica.state.record.version for replica in self.replicas if replica.state.record is not None}
        chosen = [(version, False, self.fence_of_write.get(version, 0)) for version in self.committed | ends]
        highest = 0
        for _, is_only_seen, number in sorted(self.reported_fences + [entry for entry in chosen if entry[2]]):
            if number < highest and not is_only_seen:
                return False
            highest = max(highest, number)
        return all(_fence_of(replica.state.record) >= highest for replica in self.replicas)

    def _read_fenced(self, node: int, fence: FencingToken) -> Generator[Any, Any, tuple[str, Any]]:
        """Read through a read-back with the fencing token on a random node. A rejected reader has read nothing."""
        change = self.rules.read_back(now_ms=self.wall_time(node), fence=fence)
        outcome, record = yield from self._change(self.random.randrange(REPLICAS), change)
        if outcome != "conflict":
            return "fail", None
        refusal = change.conflict(record, ())
        if refusal is not None and refusal.fence is not None:
            self.reported_fences.append((record.version, True, refusal.fence))
            return "fail", None
        self.reported_fences.append((_version(record), True, fence.number))
        self._note_read(record)
        return "ok", record

    def _read(self, node: int, fence: FencingToken | None = None) -> Generator[Any, Any, tuple[str, Any]]:
        if fence is not None:
            return (yield from self._read_fenced(node, fence))
        others = [node_id for node_id in range(REPLICAS) if node_id != node]
        first = (node, self.random.choice(others))
        read = self.rules.strong_read(KEY, majority=MAJORITY, needed=MAJORITY, first=first)
        end = yield from self._run_with_retries(read.run(), node)
        if end is None:
            return "fail", None
        record = end.record if isinstance(end, Agreed) else None
        is_expired = record is not None and record.is_expired(self.wall_time(node))
        if not isinstance(end, Agreed) or (is_expired and self.rules.commits_expiry):
            primary = self.random.randrange(REPLICAS) if is_expired else node
            outcome, record = yield from self._change(primary, ReadBack(now_ms=self.wall_time(node)))
            if outcome != "conflict":
                return "fail", None
        elif is_expired:
            record = None
        self.committed.add(_version(record))
        self._note_read(record)
        return "ok", record

    def _note_read(self, record: Record | None) -> None:
        exists = record is not None and record.value is not None
        self.seen = (record.value.decode(), record.version) if exists else (None, None)

    def _weak_write(self, node: int, value: str | None) -> Generator[Any, Any, tuple[str, Any]]:
        ballot = self.next_ballot(node)
        record = Record(ballot, ballot, True, _bytes(value), expires_at_ms=self._expiry_time(node, value))
        in_flight = self.replicas[node].in_flight
        in_flight.add(ballot)
        self.written.add(ballot)
        needed = self.random.choice((1, 1, 2, 3))
        write = self.rules.weak_write(
            KEY,
            record,
            needed=needed,
            majority=MAJORITY,
            node_ids=range(REPLICAS),
            name_of=lambda node_id: f"n{node_id}",
            may_defer=self.options.deferred_writes and needed == 1,
        )
        try:
            end = yield from self._run_with_retries(write.run(), node)
            is_stored = self.rules.stores_deferred_writes or not isinstance(end, WriteDeferred)
            if write.is_displaced and is_stored and not isinstance(end, WriteAcknowledged):
                self.replicas[node].keep_displaced(record)
        finally:  # This also runs when the node crashes.
            in_flight.discard(ballot)
        if isinstance(end, WriteAcknowledged | WriteDeferred):
            self.acknowledged.append(ballot)
        elif write.is_displaced:
            pass
        elif not write.may_be_applied:
            return "fail", None
        return "unknown", None  # For strong readers, a weak write takes effect at any later time, or never.

    def _run_with_retries(self, steps: Generator[Any, Any, Any], node: int) -> Generator[Any, Any, Any]:
        """Run the protocol steps, but return None after a few backoffs, as a deadline would."""
        replies = None
        attempts = 0
        while True:
            try:
                step = steps.send(replies)
            except StopIteration as end:
                return end.value
            attempts += isinstance(step, Backoff)
            if attempts >= ATTEMPTS:
                steps.close()
                return None
            if isinstance(step, Propose):
                replies = yield from self._forward(self.random.randrange(REPLICAS), step)
            else:
                replies = [] if isinstance(step, Backoff) else (yield step)
                self._absorb(node, replies)

    def _forward(self, node: int, step: Propose) -> Generator[Any, Any, ChangeOutcome]:
        """Let `node` propose the change. Its reply is sometimes lost."""
        outcome, record = yield from self._change(node, step.change)
        if self.random.random() < self.options.loss or outcome == "unknown":
            return Unknown(step.needed, 0, (), None)
        if outcome == "fail":
            return ReplicasUnavailable(step.needed, 0, ())
        if outcome == "ok":
            return WriteOk(record.version, MAJORITY, self._holders(record))
        return ReadBackResult(record, self._holders(record))

    def _holders(self, record: Record | None) -> tuple[str, ...]:
        """Return the replicas that hold the record or a later one. A real proposer knows a majority of them."""
        ballot = record.ballot if record is not None else NONE
        return tuple(f"n{i}" for i, replica in enumerate(self.replicas) if replica.state.ballot >= ballot)

    def _absorb(self, node: int, replies: Replies) -> None:
        for _, reply in replies:
            if isinstance(reply, Refused):
                self.next_ballot(node, reply.highest)

    def _begin_merge(self) -> None:
        node = self.random.randrange(REPLICAS)
        displaced = self.replicas[node].displaced_writes
        if displaced:
            self.active += 1
            record = self.random.choice(sorted(displaced.values(), key=lambda record: record.version))
            self._advance(
                ProtocolRun(node, self._repropose(node, record), RegisterCall("merge", "", None, self.now)), None
            )

    def _repropose(self, node: int, record: Record) -> Generator[Any, Any, tuple[str, Any]]:
        outcome, committed = yield from self._change(node, Merge(record))
        if outcome in ("ok", "conflict"):
            self.replicas[node].displaced_writes.pop(record.version, None)
        return outcome, committed

    # -- tombstone GC ----------------------------------------------------------------------------------------------

    def _begin_gc(self) -> None:
        """Start raising the GC watermark at a random speed, usually after anti-entropy has repaired the key."""
        if self.random.random() < 0.7:
            newest = max((replica.state.record for replica in self.replicas), key=_ballot)
            for replica in self.replicas if newest is not None else ():
                replica.relay(newest)
        gc_steps = self._raise_watermark(self.random.randrange(REPLICAS), self.options.loss / 2)
        self.events.append(("gc", gc_steps, self.random.choice((0.0, 0.5, 0.9, 1.0))))

    def _raise_watermark(self, node: int, loss: float, watermark: int = NONE) -> Generator[None]:
        """Raise the GC watermark to a moment near the present, sending one message to one replica at a time.

        A lost message before the purge step ends the attempt, and so does a crash of the node.
        """
        watermark = watermark or self._random_watermark(node)
        order = self.random.sample(range(REPLICAS), REPLICAS)
        for node_id in order:
            yield
            if self.random.random() < loss or not self._open_barrier(node_id, watermark):
                return
        for node_id in order if self.rules.compares_all else order[:-1]:
            own = self.replicas[node].state.record
            yield
            theirs = self.replicas[node_id].state.record
            if self.random.random() < loss or (_differ(own, theirs) and blocks_watermark([own, theirs], watermark)):
                return
        for node_id in order:
            yield
            if self.random.random() < loss or not self._confirm(node_id, watermark):
                return
        for node_id in order:
            yield
            if self.random.random() >= loss:
                yield from self._purge(self.replicas[node_id], watermark)

    def _random_watermark(self, node: int) -> int:
        latest = max(self.clocks)
        return (max(1, latest - self.random.randrange(12)) << NODE_ID_BITS) | node

    def _open_barrier(self, node_id: int, watermark: int) -> bool:
        member = self.replicas[node_id]
        self.clocks[node_id] = max(self.clocks[node_id], watermark >> NODE_ID_BITS)
        member.barriers.open(0, watermark, 0.0)
        return member.has_no_pending_writes(watermark)

    def _confirm(self, node_id: int, watermark: int) -> bool:
        member = self.replicas[node_id]
        if member.barriers.failure_reason(0, watermark) is not None or not member.has_no_pending_writes(watermark):
            return False
        if self.rules.commits_barrier:
            member.barriers.commit(0, watermark)
        return True

    def _purge(self, replica: ModelReplica, watermark: int) -> Generator[None]:
        """Purge as PartitionOperations.purge does: raise the watermark, then delete the row unless it has changed."""
        if self.rules.commits_barrier and not replica.barriers.may_purge(0, watermark):
            return
        replica.is_touched = False
        barriers = replica.barriers
        state = replica.state
        replica.raise_watermark(watermark)
        yield
        if replica.barriers is not barriers:
            return  # The replica has restarted.
        record = state.record
        is_gone = record is None or record.value is None or record.is_expired(min(self.wall_offsets) + self.delivered)
        is_fenced = _fence_of(record) > 0 and self.rules.keeps_fenced_tombstones
        is_purgeable = max(state.promised, state.ballot) <= watermark and is_gone and not is_fenced
        if is_purgeable and not replica.is_touched:
            self.purged = max(self.purged, NONE if record is None else record.version)
            replica.state = ReplicaState()
            replica.raise_watermark(watermark)
        replica.barriers.note_purged(0, watermark)

    def _restart(self, node_id: int) -> None:
        for run in self.runs:
            if run.node == node_id and not run.is_over:
                self._crash(run)
        self.replicas[node_id].restart()
        self.prepared[node_id].clear()

    # -- the network -------------------------------------------------------------------------------------------

    def _advance(self, run: ProtocolRun, replies: Replies | None) -> None:
        if replies is None:
            self.runs.append(run)
        try:
            step: SendRequest = run.steps.send(replies)
        except StopIteration as end:
            self._end(run, *end.value)
            return
        node_ids = step.node_ids or tuple(range(REPLICAS))
        run.number += 1
        run.grants = step.grants or (lambda reply: type(reply) is step.request.reply_type)
        run.quorum = Quorum(step.needed, node_ids)
        run.replies = []
        for node_id in node_ids:
            if node_id == run.node and self.random.random() < self.options.own_first:
                self.events.append(("reply", run, run.number, node_id, self._handle(run, node_id, step.request)))
                continue
            if self.random.random() < self.options.loss:
                self.events.append(("reply", run, run.number, node_id, None))
                continue
            self.events.append(("request", run, run.number, node_id, step.request))
            if self.random.random() < self.options.duplicate:
                self.events.append(("duplicate", node_id, step.request))

    def _handle(self, run: ProtocolRun, node_id: int, request: PeerRequest) -> PeerResult:
        """Pass a request to a replica. If the proposer's own replica accepts a client's value, send an early reply."""
        reply = self.replicas[node_id].handle(request)
        call = run.call
        may_reply = self.options.early_replies and node_id == run.node and call.kind in ("put", "cas")
        has_voted = isinstance(reply, Accepted) or not self.rules.early_reply_needs_own_vote
        if may_reply and has_voted and isinstance(request, Accept) and request.record.value == _bytes(call.value or ""):
            self.events.append(("early reply", run, request.record))
        return reply

    def _on_early_reply(self, run: ProtocolRun, record: Record) -> None:
        witness = self.replicas[(run.node + self.random.randint(1, REPLICAS - 1)) % REPLICAS]
        if self.rules.confirms(witness.handle(ReadRecord(KEY, value=False)), record.ballot):
            self.committed.add(record.version)
            self._respond(run, "ok", record)

    def _end(self, run: ProtocolRun, outcome: str, record: Record | None) -> None:
        self.active -= 1
        run.is_over = True
        self._respond(run, outcome, record)

    def _respond(self, run: ProtocolRun, outcome: str, record: Record | None) -> None:
        if run.has_responded:
            return
        run.has_responded = True
        self.now += 1
        run.call.end = self.now
        run.call.outcome = outcome
        run.call.seen = record.value.decode() if record is not None and record.value is not None else None

    def _deliver(self, event: tuple[Any, ...]) -> None:
        self.delivered += 1
        kind, *rest = event
        if self.options.isolation and self.random.random() < self.options.isolation:
            self.isolated = self.random.choice((None, *range(REPLICAS)))
        if kind in ("relay", "duplicate") and rest[0] == self.isolated:
            return
        if kind == "request" and rest[2] == self.isolated:
            self.events.append(("reply", *rest[:3], None))
            return
        if kind == "relay":
            self.replicas[rest[0]].relay(rest[1])
        elif kind == "gc":
            if self.random.random() < self.options.crash / 2:
                return
            gc_steps, speed = rest
            while next(gc_steps, DONE) is not DONE:
                if self.random.random() >= speed:
                    self.events.append(event)
                    break
        elif kind == "early reply":
            self._on_early_reply(*rest)
        elif kind == "duplicate":
            self.replicas[rest[0]].handle(rest[1])
        elif kind == "request":
            run, number, node_id, request = rest
            reply = self._handle(run, node_id, request)
            is_lost = self.random.random() < self.options.loss
            self.events.append(("reply", run, number, node_id, None if is_lost else reply))
        else:
            self._on_reply(*rest)

    def _on_reply(self, run: ProtocolRun, number: int, node_id: int, reply: PeerResult | None) -> None:
        if run.is_over or run.number != number or run.quorum is None:
            return
        if reply is not None:
            run.replies.append((node_id, reply))
        if run.quorum.add(reply is not None and run.grants(reply), node_id) is VoteResult.PENDING:
            return
        run.quorum = None
        if self.random.random() < self.options.crash:
            self._crash(run)
        else:
            self._advance(run, run.replies)

    def _crash(self, run: ProtocolRun) -> None:
        """Crash the coordinator of a run. The client never learns the outcome."""
        run.is_over = True
        run.steps.close()
        self.active -= 1

    # -- after the schedule, with all replicas reachable and no new calls ------------------------------------------

    def converges(self) -> bool:
        """Return True if repair and re-proposing make the replicas equal, and lose no acknowledged weak write."""
        for _ in range(12):
            merge = {
                version: record for replica in self.replicas for version, record in replica.displaced_writes.items()
            }
            for source in self.replicas:
                for target in self.replicas:
                    self._compare(source, target, merge)
            for _, record in sorted(merge.items()):
                self._run_alone(self._change(0, Merge(record)))
        records = [replica.state.record for replica in self.replicas]
        version = records[0].version if records[0] is not None else self.purged
        # Only a real write supersedes another. A merge that was retried may have given a weak write any new version.
        versions = (version, records[0].value_version) if records[0] is not None else ()
        written = next(filter(self.written.__contains__, versions), self.purged)
        return (
            all(record == records[0] for record in records)
            and all(acked <= written for acked in self.acknowledged)
            and self.purged <= version
        )

    def survives_purge(self) -> bool:
        """Purge all tombstones and deliver every accept again. Return True if the replicas still converge.

        A write with an unknown outcome may take effect now. The reads before and after are added to the history.
        """
        watermark = (max(self.clocks) + 1) << NODE_ID_BITS
        for replica in self.replicas:
            replica.restart()
            replica.displaced_writes.clear()  # converges() has re-proposed them.
        self._final_read()
        for _ in self._raise_watermark(0, 0.0, watermark):
            pass
        accepts = [accept for replica in self.replicas for accept in replica.accepts.values()]
        for accept in self.random.sample(accepts, len(accepts)):
            for replica in self.replicas:
                replica.handle(accept)
        is_equal = self.converges()
        self._final_read()
        return is_equal

    def _final_read(self) -> None:
        """Read the key after all other calls have ended, and add the read to the history."""
        self.now += 1
        call = RegisterCall("read", "", None, self.now)
        self.history.append(call)
        outcome, record = self._run_alone(self._read(0))
        self.now += 1
        call.outcome = outcome
        call.end = self.now
        call.seen = record.value.decode() if record is not None and record.value is not None else None

    def _compare(self, source: ModelReplica, target: ModelReplica, merge: dict[int, Record]) -> None:
        record = source.state.record
        if record is None:
            return
        reply = target.handle(Accept(KEY, record, NONE))
        if isinstance(reply, Accepted):
            return
        if record.ballot > target.state.ballot:
            self._run_alone(self._change(0, FORCED_READ_BACK))  # A promise blocks the copy.
        elif record.weak and record.version > target.state.version:
            merge[record.version] = record

    def _run_alone(self, steps: Generator[Any, Any, Any]) -> Any:
        """Run one coordinator to completion, with every replica replying at once."""
        replies = None
        while True:
            try:
                step = steps.send(replies)
            except StopIteration as end:
                return end.value
            node_ids = step.node_ids or tuple(range(REPLICAS))
            replies = [(node_id, self.replicas[node_id].handle(step.request)) for node_id in node_ids]


def _condition_for(version: int | None) -> Condition:
    return Condition(ConditionKind.IF_ABSENT) if version is None else Condition(ConditionKind.IF_VERSION, version)


def _bytes(value: str | None) -> bytes | None:
    return None if value is None else value.encode()


def _differ(record: Record | None, other: Record | None) -> bool:
    return _ballot(record) != _ballot(other) or _fence_of(record) != _fence_of(other)


def _fence_of(record: Record | None) -> int:
    return (record.fences or {}).get(LOCK, 0) if record is not None else 0


def _ballot(record: Record | None) -> int:
    return record.ballot if record is not None else NONE


def _version(record: Record | None) -> int:
    return record.version if record is not None else NONE
