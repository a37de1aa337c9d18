"""A model in which replicas lose all their state, or are rolled back to an earlier state.

Recovery follows the product's steps (cluster/recovery). The other replicas promise a ballot above all that were issued,
and list their records. Records that differ are resolved by a Paxos round among those replicas, and the rest are copied.
Messages are lost between all steps, recoveries crash and start again, and messages that were sent before the loss
arrive later.
"""

from collections.abc import Generator
from typing import Any

import msgspec

from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.protocol.acceptor import newest
from kvstore.cluster.protocol.messages.repair import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.cluster.protocol.messages.replication import (
    ChangeOutcome,
    PeerRequest,
    PeerResult,
    ReadRecord,
    RecordReply,
    Unhealthy,
)
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest
from kvstore.cluster.protocol.writes.proposer import ChangeRejected
from kvstore.cluster.recovery.plan import RecordIdentity, plan_recovery, record_identities
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.engine import RowSummary
from kvstore.storage.fences import fences_digest
from kvstore.storage.record import Record, ReplicaState
from tests.simulation.protocol.linearizability import RegisterCall, is_linearizable
from tests.simulation.protocol.register_model import (
    KEY,
    MAJORITY,
    REPLICAS,
    ModelReplica,
    ProtocolRun,
    RegisterModel,
    Rules,
    ScheduleOptions,
)

Steps = Generator[SendRequest, Replies, tuple[str, Any]]


class ModelRecovery:
    """The product's recovery procedure for one key. Each subclass is a mutant that leaves out a step."""

    def __init__(self, model: StateLossModel, node_id: int) -> None:
        self.model = model
        self.node_id = node_id
        self.replica = model.replicas[node_id]
        self.others = tuple(other for other in range(REPLICAS) if other != node_id)

    def run(self) -> Steps:
        ballot = self.model.ballot_upper_bound(self.node_id)
        promises = yield from self._request_from_all(RaisePromise(0, ballot), PromiseRaised)
        watermark = max(reply.watermark for reply in promises)
        listed = yield from self._request_from_all(Inventory(0, None, 9), InventoryReply)
        state = self.replica.state
        own = (
            {KEY: RecordIdentity(state.ballot, fences_digest(state.record.fences))} if state.record is not None else {}
        )
        plan = plan_recovery(
            [self.identities(reply.rows) for reply in listed], own, max(watermark, self.replica.watermark)
        )
        record = None
        if plan.to_drop:
            self.replica.state = ReplicaState(self.replica.state.promised)
        elif plan.to_fetch:
            (held,) = yield from self._request_from_all(ReadRecord(KEY, value=True), RecordReply, self.others[:1])
            record = held.record
            if record is None or record.ballot != plan.to_fetch[KEY]:
                plan.to_resolve.append(KEY)
        if plan.to_resolve:
            record = yield from self._resolve(ballot)
        self.restore(record, ballot)
        self.replica.raise_watermark(max(watermark, self.replica.watermark))
        return "recovered", None

    def identities(self, rows: list[RowSummary]) -> dict[bytes, RecordIdentity]:
        return record_identities(rows, None)

    def restore(self, record: Record | None, promised: int) -> None:
        decision = self.model.rules.acceptor.restore(self.replica.state, record, promised)
        self.replica.state = decision.state
        if decision.displaced is not None:
            self.replica.keep_displaced(decision.displaced)

    def _request_from_all(
        self, request: PeerRequest, reply_type: type, node_ids: tuple[int, ...] = ()
    ) -> Generator[SendRequest, Replies, list[Any]]:
        """Send the request until all the nodes have granted it, and return their replies."""
        node_ids = node_ids or self.others
        while True:
            replies = yield SendRequest(
                request, len(node_ids), node_ids, grants=lambda reply: type(reply) is reply_type
            )
            granted = [reply for _, reply in replies if type(reply) is reply_type]
            if len(granted) == len(node_ids):
                return granted

    def _resolve(self, above: int) -> Generator[SendRequest, Replies, Record | None]:
        while True:
            steps = self.model.rules.proposer(
                KEY,
                READ_BACK,
                majority=MAJORITY,
                new_ballot=lambda lower: self.model.next_ballot(self.node_id, max(lower, above)),
                prepared=PreparedBallots(lambda _: None),
            ).run()
            replies: Replies | None = None
            for _ in range(20):
                try:
                    step = steps.send(replies)  # type: ignore[arg-type]
                except StopIteration as end:
                    resolved: ChangeRejected = end.value
                    return resolved.record
                replies = (
                    [] if isinstance(step, Backoff) else (yield msgspec.structs.replace(step, node_ids=self.others))
                )


class VotesAfterStateLoss(ModelRecovery):
    """A mutant that skips recovery and votes with whatever state is left."""

    def run(self) -> Steps:
        return "recovered", None
        yield


class CopiesWithoutFences(ModelRecovery):
    """A mutant that treats records with the same ballot as equal, even if their fencing tokens differ."""

    def identities(self, rows: list[RowSummary]) -> dict[bytes, RecordIdentity]:
        return {row.key: RecordIdentity(row.ballot) for row in rows}


class CopiesFromOne(ModelRecovery):
    """A mutant that copies the record from one other replica."""

    def run(self) -> Steps:
        (held,) = yield from self._request_from_all(ReadRecord(KEY, value=True), RecordReply, self.others[:1])
        self.restore(held.record, NONE)
        return "recovered", None


class CopiesFromBoth(ModelRecovery):
    """A mutant that copies the newest record of both other replicas, without asking them for a promise."""

    def run(self) -> Steps:
        held = yield from self._request_from_all(ReadRecord(KEY, value=True), RecordReply)
        self.restore(newest([reply.record for reply in held]), NONE)
        return "recovered", None


class ListsBeforeThePromise(ModelRecovery):
    """A mutant that lists before it gets the promises, and so misses the writes between the two steps."""

    def run(self) -> Steps:
        listed = yield from self._request_from_all(ReadRecord(KEY, value=True), RecordReply)
        ballot = self.model.ballot_upper_bound(self.node_id)
        yield from self._request_from_all(RaisePromise(0, ballot), PromiseRaised)
        self.restore(newest([reply.record for reply in listed]), ballot)
        return "recovered", None


class RecoverySourceReplica(ModelReplica):
    """A replica that also serves the requests of a recovering peer, as serve_recovery() does."""

    def handle(self, request: PeerRequest, *arguments: Any) -> PeerResult:
        if isinstance(request, RaisePromise):
            self.state = ReplicaState(max(self.state.promised, request.ballot), self.state.record, self.state.watermark)
            self.is_touched = True
            return PromiseRaised(self.watermark)
        if isinstance(request, Inventory):
            record = self.state.record
            if record is None:
                return InventoryReply([], complete=True)
            digest = fences_digest(record.fences)
            row = RowSummary(KEY, self.state.promised, record.ballot, record.version, record.value is None, 0, digest)
            return InventoryReply([row], complete=True)
        return super().handle(request, *arguments)


class StateLossModel(RegisterModel):
    """A register model in which one replica at a time may have lost state."""

    def __init__(
        self,
        seed: int,
        options: ScheduleOptions,
        rules: Rules,
        loss_chance: float,
        recovery: type[ModelRecovery] = ModelRecovery,
    ) -> None:
        super().__init__(seed, options, rules)
        self.replicas = [RecoverySourceReplica(rules) for _ in range(REPLICAS)]
        self.prepared = [rules.prepared(lambda _, replica=replica: replica.state) for replica in self.replicas]
        self.loss_chance = loss_chance
        self.recovery = recovery
        self.recovering_id: int | None = None
        self.recovery_run: ProtocolRun | None = None
        self.losses = 0
        self._may_be_lost_up_to = NONE  # Weak writes up to this version may have had their only copy on that replica.
        self._earlier_states: list[list[ReplicaState]] = [[ReplicaState()] for _ in range(REPLICAS)]

    def ballot_upper_bound(self, node_id: int) -> int:
        """Return a ballot above every ballot that any node has issued."""
        self.clocks[node_id] = max(self.clocks) + 1
        return (self.clocks[node_id] << NODE_ID_BITS) | node_id

    def _deliver(self, event: tuple[Any, ...]) -> None:
        if self.recovering_id is None and self.random.random() < self.loss_chance:
            self._lose_state(self.random.randrange(REPLICAS))
        elif self.recovering_id is not None and (self.recovery_run is None or self.recovery_run.is_over):
            self._begin_recovery()  # The previous recovery crashed.
        kind, *rest = event
        if kind in ("relay", "duplicate") and rest[0] == self.recovering_id:
            return
        if kind == "request" and rest[2] == self.recovering_id:
            self.events.append(("reply", *rest[:3], Unhealthy("the node is recovering")))
            return
        super()._deliver(event)
        for node_id, replica in enumerate(self.replicas):
            if replica.state is not self._earlier_states[node_id][-1] and node_id != self.recovering_id:
                self._earlier_states[node_id].append(replica.state)

    def _lose_state(self, node_id: int) -> None:
        """Crash the node, and empty its data directory or roll it back."""
        self._restart(node_id)
        replica = self.replicas[node_id]
        earlier = self._earlier_states[node_id]
        replica.state = ReplicaState() if self.random.random() < 0.5 else self.random.choice(earlier)
        if replica.state.record is None:
            replica.raise_watermark(replica.watermark)
        self._earlier_states[node_id] = [replica.state]
        replica.displaced_writes.clear()
        self._may_be_lost_up_to = (max(self.clocks) + 1) << NODE_ID_BITS
        self.losses += 1
        self.recovering_id = node_id
        self._begin_recovery()

    def _begin_recovery(self) -> None:
        assert self.recovering_id is not None
        self.active += 1
        steps = self.recovery(self, self.recovering_id).run()
        self.recovery_run = ProtocolRun(self.recovering_id, steps, RegisterCall("recovery", "", None, self.now))
        self._advance(self.recovery_run, None)

    def _advance(self, run: ProtocolRun, replies: Replies | None) -> None:
        if replies is None and run.node == self.recovering_id and run is not self.recovery_run:
            run.steps.close()
            self._end(run, "fail", None)  # A recovering node proposes nothing.
        else:
            super()._advance(run, replies)

    def _end(self, run: ProtocolRun, outcome: str, record: Record | None) -> None:
        super()._end(run, outcome, record)
        if outcome == "recovered":
            assert self.recovering_id is not None
            self._earlier_states[self.recovering_id] = [self.replicas[self.recovering_id].state]
            self.recovering_id = None

    def _forward(self, node: int, step: Propose) -> Generator[Any, Any, ChangeOutcome]:
        return super()._forward((node + 1) % REPLICAS if node == self.recovering_id else node, step)

    def converges(self) -> bool:
        if self.recovering_id is not None:
            self._run_alone(self.recovery(self, self.recovering_id).run())
            self.recovering_id = None
        self.acknowledged = [version for version in self.acknowledged if version > self._may_be_lost_up_to]
        return super().converges()


PRESETS = {
    "state loss": ScheduleOptions(),
    "state loss, many copies": ScheduleOptions(relay=0.3, duplicate=0.5, concurrency=6, calls=16),
    "state loss, lossy": ScheduleOptions(loss=0.2, concurrency=5, calls=16),
    "state loss, with weak writes": ScheduleOptions(weak=0.25, skew=400),
    "state loss, fenced": ScheduleOptions(fenced=0.6, weak=0.35, relay=0.15, kinds=(20, 60, 20), skew=100),
    "state loss, one replica missed a fencing token": ScheduleOptions(
        fenced=0.8, kinds=(20, 70, 10), calls=8, starts_with_missed_fence=True
    ),
    "state loss, fenced reads": ScheduleOptions(fenced=0.7, fenced_reads=0.7, weak=0.2, relay=0.15, kinds=(45, 45, 10)),
}
STATE_LOSS_CHANCE = 0.03
"""The probability per message that a replica loses state. This gives about three losses per schedule."""


def is_correct(
    seed: int, options: ScheduleOptions, rules: Rules, recovery: type[ModelRecovery] = ModelRecovery
) -> bool:
    """Return True if the schedule is linearizable, converges, and respects fencing tokens."""
    model = StateLossModel(seed, options, rules, STATE_LOSS_CHANCE, recovery)
    try:
        model.run()
    except AssertionError:
        return False
    return model.converges() and model.keeps_fences() and is_linearizable(model.history)
