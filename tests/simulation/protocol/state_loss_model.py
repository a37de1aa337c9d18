"""Random schedules in which replicas lose their memory: all of it, or what they learned since some earlier moment.

It goes by the real steps (cluster/repair/amnesia): the others promise a ballot above all that was given out, list what
they hold, what differs is settled by a round of theirs, and the rest is copied. Messages are lost between all these
steps, recoveries die and begin anew, and everything that was on its way before arrives some time later.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import msgspec

from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.protocol.acceptor import newest
from kvstore.cluster.protocol.messages import ChangeOutcome, PeerRequest, PeerResult, ReadRecord, RecordReply, Unhealthy
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected
from kvstore.cluster.protocol.repair_messages import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest
from kvstore.cluster.recovery.plan import RecordIdentity, plan_recovery, record_identities
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.linearizability import Call
from tests.simulation.protocol.register_model import (
    KEY,
    MAJORITY,
    REPLICAS,
    Conversation,
    Options,
    Replica,
    Rules,
    World,
)

Steps = Generator[SendRequest, Replies, tuple[str, Any]]


class Recovery:
    """Ours, on one key. A mutant leaves something out."""

    def __init__(self, world: ForgetfulWorld, node_id: int) -> None:
        self.world = world
        self.node_id = node_id
        self.replica = world.replicas[node_id]
        self.others = tuple(other for other in range(REPLICAS) if other != node_id)

    def run(self) -> Steps:
        ballot = self.world.above_all(self.node_id)
        floors = yield from self._all(RaisePromise(0, ballot), PromiseRaised)
        floor = max(answer.watermark for answer in floors)
        listed = yield from self._all(Inventory(0, None, 9), InventoryReply)
        state = self.replica.state
        own = (
            {KEY: RecordIdentity(state.ballot, fences_digest(state.record.fences))} if state.record is not None else {}
        )
        found = plan_recovery([self.copies(answer.rows) for answer in listed], own, max(floor, self.replica.floor))
        record = None
        if found.to_drop:
            self.replica.state = ReplicaState(self.replica.state.promised)
        elif found.to_fetch:
            (held,) = yield from self._all(ReadRecord(KEY, value=True), RecordReply, self.others[:1])
            record = held.record
            if record is None or record.ballot != found.to_fetch[KEY]:
                found.to_resolve.append(KEY)
        if found.to_resolve:
            record = yield from self._settle(ballot)
        self.restore(record, ballot)
        self.replica.raise_floor(max(floor, self.replica.floor))
        return "recovered", None

    def copies(self, rows: list[RowSummary]) -> dict[bytes, RecordIdentity]:
        return record_identities(rows, None)

    def restore(self, record: Record | None, promised: int) -> None:
        decision = self.world.rules.acceptor.restore(self.replica.state, record, promised)
        self.replica.state = decision.state
        if decision.displaced is not None:
            self.replica.keep(decision.displaced)

    def _all(
        self, request: PeerRequest, kind: type, node_ids: tuple[int, ...] = ()
    ) -> Generator[SendRequest, Replies, list[Any]]:
        """The answers of all of them, asked again until they come."""
        node_ids = node_ids or self.others
        while True:
            answers = yield SendRequest(request, len(node_ids), node_ids)
            granted = [answer for _, answer in answers if type(answer) is kind]
            if len(granted) == len(node_ids):
                return granted

    def _settle(self, above: int) -> Generator[SendRequest, Replies, Record | None]:
        while True:
            steps = self.world.rules.proposer(
                KEY,
                READ_BACK,
                majority=MAJORITY,
                new_ballot=lambda lower: self.world.tick(self.node_id, max(lower, above)),
                prepared=PreparedBallots(lambda _: None),
            ).run()
            answers: Replies | None = None
            for _ in range(20):
                try:
                    step = steps.send(answers)  # type: ignore[arg-type]
                except StopIteration as end:
                    settled: ChangeRejected = end.value
                    return settled.record
                answers = (
                    [] if isinstance(step, Backoff) else (yield msgspec.structs.replace(step, node_ids=self.others))
                )


class VotesAfterAmnesia(Recovery):
    """Nobody asks whether its memory is whole."""

    def run(self) -> Steps:
        return "recovered", None
        yield


class CopiesWithoutFences(Recovery):
    """What bears one ballot is taken for the same, whatever its fences."""

    def copies(self, rows: list[RowSummary]) -> dict[bytes, RecordIdentity]:
        return {row.key: RecordIdentity(row.ballot) for row in rows}


class CopiesFromOne(Recovery):
    def run(self) -> Steps:
        (held,) = yield from self._all(ReadRecord(KEY, value=True), RecordReply, self.others[:1])
        self.restore(held.record, NONE)
        return "recovered", None


class CopiesFromBoth(Recovery):
    def run(self) -> Steps:
        held = yield from self._all(ReadRecord(KEY, value=True), RecordReply)
        self.restore(newest([answer.record for answer in held]), NONE)
        return "recovered", None


class ListsBeforeThePromise(Recovery):
    """All the steps, in the wrong order: what comes between the list and the promise is missed."""

    def run(self) -> Steps:
        listed = yield from self._all(ReadRecord(KEY, value=True), RecordReply)
        ballot = self.world.above_all(self.node_id)
        yield from self._all(RaisePromise(0, ballot), PromiseRaised)
        self.restore(newest([answer.record for answer in listed]), ballot)
        return "recovered", None


class WitnessReplica(Replica):
    """A replica that also answers one that recovers, as a Witness does."""

    def handle(self, request: PeerRequest, *more: Any) -> PeerResult:
        if isinstance(request, RaisePromise):
            self.state = ReplicaState(max(self.state.promised, request.ballot), self.state.record, self.state.watermark)
            self.is_touched = True
            return PromiseRaised(self.floor)
        if isinstance(request, Inventory):
            record = self.state.record
            if record is None:
                return InventoryReply([], complete=True)
            of_fences = fences_digest(record.fences)
            row = RowSummary(
                KEY, self.state.promised, record.ballot, record.version, record.value is None, 0, of_fences
            )
            return InventoryReply([row], complete=True)
        return super().handle(request, *more)


class ForgetfulWorld(World):
    """A world in which one replica at a time may have lost its memory."""

    def __init__(
        self, seed: int, options: Options, rules: Rules, amnesia: float, recovery: type[Recovery] = Recovery
    ) -> None:
        super().__init__(seed, options, rules)
        self.replicas = [WitnessReplica(rules) for _ in range(REPLICAS)]
        self.prepared = [rules.prepared(lambda _, replica=replica: replica.state) for replica in self.replicas]
        self.amnesia = amnesia
        self.recovery = recovery
        self.barred: int | None = None
        self.recovering: Conversation | None = None
        self.forgotten = 0
        self._excused = NONE  # weak writes up to here, acknowledged or about to be, may have had their one copy there
        self._earlier: list[list[ReplicaState]] = [[ReplicaState()] for _ in range(REPLICAS)]

    def above_all(self, node_id: int) -> int:
        """No ballot that was given out is above this one: the clocks, and twice what they may be apart."""
        self.clocks[node_id] = max(self.clocks) + 1
        return (self.clocks[node_id] << NODE_ID_BITS) | node_id

    def _deliver(self, event: tuple[Any, ...]) -> None:
        if self.barred is None and self.random.random() < self.amnesia:
            self._forget(self.random.randrange(REPLICAS))
        elif self.barred is not None and (self.recovering is None or self.recovering.is_over):
            self._begin_recovery()  # the last one died
        kind, *rest = event
        if kind in ("relay", "duplicate") and rest[0] == self.barred:
            return
        if kind == "request" and rest[2] == self.barred:
            self.events.append(("answer", *rest[:3], Unhealthy("it recovers")))
            return
        super()._deliver(event)
        for node_id, replica in enumerate(self.replicas):
            if replica.state is not self._earlier[node_id][-1] and node_id != self.barred:
                self._earlier[node_id].append(replica.state)

    def _forget(self, node_id: int) -> None:
        """Its folder is empty, or an older one; its process dies with what it was about."""
        self._restart(node_id)
        replica = self.replicas[node_id]
        earlier = self._earlier[node_id]
        replica.state = ReplicaState() if self.random.random() < 0.5 else self.random.choice(earlier)
        if replica.state.record is None:
            replica.raise_floor(replica.floor)
        self._earlier[node_id] = [replica.state]
        replica.kept_aside.clear()
        self._excused = (max(self.clocks) + 1) << NODE_ID_BITS
        self.forgotten += 1
        self.barred = node_id
        self._begin_recovery()

    def _begin_recovery(self) -> None:
        assert self.barred is not None
        self.live += 1
        self.recovering = talk = Conversation(
            self.barred, self.recovery(self, self.barred).run(), Call("recovery", "", None, self.now)
        )
        self._advance(talk, None)

    def _advance(self, talk: Conversation, answers: Replies | None) -> None:
        if answers is None and talk.node == self.barred and talk is not self.recovering:
            talk.steps.close()
            self._end(talk, "fail", None)  # a node that recovers proposes nothing
        else:
            super()._advance(talk, answers)

    def _end(self, talk: Conversation, outcome: str, record: Record | None) -> None:
        super()._end(talk, outcome, record)
        if outcome == "recovered":
            assert self.barred is not None
            self._earlier[self.barred] = [self.replicas[self.barred].state]
            self.barred = None

    def _hand_over(self, node: int, step: Propose) -> Generator[Any, Any, ChangeOutcome]:
        return super()._hand_over((node + 1) % REPLICAS if node == self.barred else node, step)

    def converges(self) -> bool:
        if self.barred is not None:
            self._alone(self.recovery(self, self.barred).run())
            self.barred = None
        self.acknowledged = [version for version in self.acknowledged if version > self._excused]
        return super().converges()
