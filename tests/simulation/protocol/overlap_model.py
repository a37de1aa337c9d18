"""A model of reads with R + W > N on one key, under the schedules of register_model.py.

Clients write and read at random levels, with random `r` and `w`, and also give the value a new TTL, which keeps an old
value under a new ballot. A read must not return anything older than a write that was acknowledged before it began.

A fourth node coordinates weak writes without being a replica.
"""

from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from kvstore.cluster.model.changes import READ_BACK, Merge, PutChange
from kvstore.cluster.model.requests import Condition, ConditionKind
from kvstore.cluster.protocol import overlap
from kvstore.cluster.protocol.acceptor import ballot_in
from kvstore.cluster.protocol.messages.replication import PeerRequest, PeerResult, ReadRecord, RecordReply
from kvstore.cluster.protocol.reader import Agreed, StrongRead, WeakRead
from kvstore.cluster.protocol.steps import Replies
from kvstore.cluster.protocol.writes.extra_replication import ExtraReplication
from kvstore.cluster.protocol.writes.weak_write import WeakWrite, WriteAcknowledged, WriteDeferred
from kvstore.storage.record import Record
from tests.simulation.protocol.linearizability import RegisterCall
from tests.simulation.protocol.register_model import (
    KEY,
    MAJORITY,
    REPLICAS,
    ProtocolRun,
    RegisterModel,
    Rules,
    ScheduleOptions,
)

OPTIONS = ScheduleOptions(calls=24, concurrency=5, loss=0.1, crash=0.03, relay=0.05, merge=0.3, skew=12, stride=4)
KINDS = {"weak": 30, "put": 8, "touch": 12, "strong read": 25, "weak read": 25}
OUTSIDER_SHARE = 0.25
TOUCH = PutChange(b"touched", "", Condition(ConditionKind.IF_EXISTS), keeps_value=True)
Steps = Generator[Any, Any, tuple[str, Any]]


@dataclass(frozen=True)
class OverlapRules:
    """The rules under test. A mutant replaces one or turns it off."""

    shows_deferred: bool = True
    shows_displaced: bool = True
    hands_over: bool = True
    compares_versions: bool = True
    strong_read: type[StrongRead] = StrongRead
    may_forget: Callable[[Record | None, int, int], bool] = overlap.may_forget


class OverlapModel(RegisterModel):
    def __init__(self, seed: int, rules: OverlapRules) -> None:
        super().__init__(seed, OPTIONS, Rules())
        self.overlap_rules = rules
        self.deferred: set[int] = set()
        self.writes: list[tuple[int, int]] = []  # The version and the `w` of each acknowledged write.
        self.stale_reads = 0

    def _plan(self) -> list[tuple[str, str | None]]:
        kinds = self.random.choices(list(KINDS), list(KINDS.values()), k=self.options.calls)
        return [(kind, f"{kind}{number}") for number, kind in enumerate(kinds)]

    def _begin(self, kind: str, value: str | None) -> None:
        self.active += 1
        node = self.random.randrange(REPLICAS)
        steps = {
            "weak": lambda: self._write_weak(node, self.random.choice((1, 1, 2, 3))),
            "put": lambda: self._write_strong(node, self.random.choice((2, 3))),
            "touch": lambda: self._change(node, TOUCH),
            "strong read": lambda: self._checked(self._read_strong, node, self.random.choice((2, 3))),
            "weak read": lambda: self._checked(self._read_weak, node, self.random.choice((1, 2, 3))),
        }[kind]()
        self._advance(ProtocolRun(node, steps, RegisterCall(kind, value, None, self.now)), None)

    def _handle(self, run: ProtocolRun, node_id: int, request: PeerRequest) -> PeerResult:
        return self._reply(node_id, request)

    def _reply(self, node_id: int, request: PeerRequest) -> PeerResult:
        replica, rules = self.replicas[node_id], self.overlap_rules
        if not isinstance(request, ReadRecord):
            return replica.handle(request)
        shown = [
            version
            for version in replica.displaced_writes
            if (rules.shows_deferred and request.wants_deferred if version in self.deferred else rules.shows_displaced)
        ]
        return RecordReply(replica.state.record, False, replica.displaced_writes[max(shown)] if shown else None)

    # -- writes ------------------------------------------------------------------------------------------------------

    def _write_weak(self, node: int, needed: int) -> Steps:
        ballot = self.next_ballot(node)
        record = Record(ballot, ballot, True, b"weak")
        write = WeakWrite(
            KEY,
            record,
            needed=needed,
            majority=MAJORITY,
            node_ids=range(REPLICAS),
            name_of=lambda node_id: f"n{node_id}",
            may_defer=needed == 1,
        )
        end = yield from self._run_with_retries(write.run(), node)
        if isinstance(end, WriteDeferred):
            self.deferred.add(ballot)
            is_outsider = self.random.random() < OUTSIDER_SHARE  # An outsider's own copy is invisible to reads.
            if not is_outsider or self.overlap_rules.hands_over:
                self.replicas[self.random.randrange(REPLICAS) if is_outsider else node].keep_displaced(record)
        if isinstance(end, WriteAcknowledged | WriteDeferred):
            self.writes.append((ballot, needed))
        return "unknown", None

    def _write_strong(self, node: int, needed: int) -> Steps:
        outcome, record = yield from self._change(node, PutChange(b"strong", ""))
        if outcome == "ok" and needed > MAJORITY:
            copies = ExtraReplication(KEY, record, needed=needed, majority=MAJORITY)
            outcome = "ok" if (yield from self._run_with_retries(copies.run(), node)) else "unknown"
        if outcome == "ok":
            self.writes.append((record.version, needed))
        return outcome, record

    def _repropose(self, node: int, record: Record) -> Steps:
        replica = self.replicas[node]
        outcome, committed = yield from self._change(self.random.randrange(REPLICAS), Merge(record))
        is_merged = outcome in ("ok", "conflict")
        if is_merged and self.overlap_rules.may_forget(replica.state.record, record.version, ballot_in(committed)):
            replica.displaced_writes.pop(record.version, None)
        return outcome, committed

    # -- reads -------------------------------------------------------------------------------------------------------

    def _checked(self, read: Callable[[int, int, tuple[int, ...]], Steps], node: int, needed: int) -> Steps:
        required = max((version for version, copies in self.writes if copies + needed > REPLICAS), default=0)
        outcome, record = yield from read(node, needed, tuple(self.random.sample(range(REPLICAS), needed)))
        self.stale_reads += outcome == "ok" and (record.value_version if record else 0) < required
        return outcome, record

    def _read_weak(self, node: int, needed: int, first: tuple[int, ...]) -> Steps:
        end = yield from self._run_with_retries(WeakRead(KEY, needed=needed, first=first).run(), node)
        if end is None:
            return "fail", None
        return "ok", (self.overlap_rules.compares_versions and end.lacking) or end.record

    def _read_strong(self, node: int, needed: int, first: tuple[int, ...]) -> Steps:
        read = self.overlap_rules.strong_read(
            KEY, majority=MAJORITY, needed=needed, first=first, wants_deferred=needed == REPLICAS
        )
        end = yield from self._run_with_retries(read.run(), node)
        if end is None or isinstance(end, Agreed):
            return ("ok", end.record) if end else ("fail", None)
        outcome, record = yield from self._change(node, READ_BACK)
        if outcome == "conflict" and (write := read.write_to_merge(record)) is not None:
            outcome, _ = yield from self._change(node, Merge(write))
            if outcome in ("ok", "conflict"):
                outcome, record = yield from self._change(node, READ_BACK)
        return ("ok", record) if outcome == "conflict" else ("fail", None)

    # -- scripted schedules ------------------------------------------------------------------------------------------

    def merge_during_read(self, *, is_strong: bool, merged_by: tuple[int, ...], touch: str = "") -> None:
        """Merge a write that replica 0 has deferred, after the others have replied to a read of all replicas.

        Chance rarely fits a whole proposal between two replies. With `touch`, the old value first gets a new TTL:
        everywhere ("all"), or only on the other replicas, while replica 0 has a put that failed ("others").
        """
        everyone = tuple(range(REPLICAS))
        self._run_on(self._write_strong(0, MAJORITY), everyone)
        ballot = self.next_ballot(0, max(replica.state.promised for replica in self.replicas))
        self.replicas[0].keep_displaced(write := Record(ballot, ballot, True, b"weak"))
        self.writes.append((ballot, 1))
        if touch == "others":
            ballot = self.next_ballot(0)
            self.replicas[0].relay(Record(ballot, ballot, False, b"failed"))
        if touch:
            self.next_ballot(1, ballot)
            self._run_on(self._change(1, TOUCH), everyone if touch == "all" else (1, 2))
        read = self._read_strong if is_strong else self._read_weak
        steps = self._checked(lambda node, needed, _: read(node, needed, (1, 2, 0)), 1, REPLICAS)
        request = next(steps).request
        replies = [(node_id, self._reply(node_id, request)) for node_id in (1, 2)]
        self._run_on(self._repropose(0, write), merged_by)
        self._run_on(steps, everyone, [*replies, (0, self._reply(0, request))])

    def _run_on(self, steps: Steps, node_ids: tuple[int, ...], replies: Replies | None = None) -> None:
        """Run one coordinator to completion. The given replicas reply at once, and the others get no message."""
        with suppress(StopIteration):
            while True:
                request = steps.send(replies).request
                replies = [(node_id, self._reply(node_id, request)) for node_id in node_ids]


def is_correct(seed: int, rules: OverlapRules | None = None) -> bool:
    """Return True if no read of the schedule has missed a write with which its quorum overlaps."""
    model = OverlapModel(seed, rules or OverlapRules())
    model.run()
    return not model.stale_reads
