"""Handles the writes that other nodes forward to this node because it is the primary of their keys.

The primary rejects a write, without starting it, if the write's deadline has passed or cannot be met. By the deadline
the coordinator has reported an unknown outcome, and applying the write later would surprise the client.

The writes of one message that finish in the same event loop iteration share a reply. None waits for a slower one.
"""

from collections.abc import Sequence
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import cast

from msgspec.structs import replace

from kvstore.cluster.admission.controller import AdmissionController
from kvstore.cluster.coordination.forwarding.forwarder import BATCHED_VALUE_BYTES_MAX
from kvstore.cluster.coordination.forwarding.joint_confirmation import confirms_with
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.history import HISTORY_PREFIX, VALUE_PREFIX
from kvstore.cluster.model.intents import CommitOrAbort, WriteIntent, blocks_other_writes, without_values
from kvstore.cluster.model.operations import OperationResult
from kvstore.cluster.model.requests import NodeOverloaded, Unknown, WriteOk
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages.replication import (
    Change,
    ChangeOutcome,
    EarlyReply,
    Forward,
    ForwardBatches,
    ForwardedBatch,
    ForwardMany,
    ForwardManyReply,
    ForwardReply,
    ReadBackResult,
    Respond,
    Unhealthy,
)
from kvstore.cluster.runtime.ticks import TickScheduler
from kvstore.cluster.write_path.batch import ChangeBatch, OnOutcomes, Witness
from kvstore.storage.keyspace import slices_of
from kvstore.storage.record import is_intent

Outcomes = Sequence[tuple[int, ChangeOutcome]]
_first, _second = itemgetter(0), itemgetter(1)


class ForwardHandler:
    """Admits and proposes forwarded writes."""

    def __init__(self, services: NodeServices, primary: Primary) -> None:
        self._primary = primary
        self._health = services.health
        self._topology = services.topology
        self._own_id = services.node_id
        self._now_s = services.context.clock.monotonic_s
        self._ticks = services.context.ticks
        self._confirms_with = partial(confirms_with, services)
        self.admission = AdmissionController(stall_s=services.context.peer_health.disk_stall_s)
        self._is_closed = False

    def close(self) -> None:
        """Reject all writes that other nodes forward from now on, because this node is shutting down."""
        self._is_closed = True

    def handle_one(self, forward: Forward, age_ms: int, respond: Respond, token: int) -> None:
        part = ForwardedBatch(
            [(forward.key, forward.change)], forward.needed, forward.budget_ms, forward.hops, forward.above
        )
        if (reason := self._rejection_reason(forward.budget_ms - age_ms, part.changes)) is not None:
            respond(token, Unhealthy(reason))
            return
        witness = None
        if forward.witness_id is not None:
            node_ids = frozenset((forward.witness_id, *forward.more_witnesses))
            witness = Witness(node_ids, partial(_send_early_reply, respond, token))
        self._start(part, age_ms, lambda outcomes: respond(token, ForwardReply(outcomes[0][1])), witness)

    def handle_many(self, forward: ForwardMany | ForwardBatches, age_ms: int, respond: Respond, token: int) -> None:
        if isinstance(forward, ForwardMany):
            parts = [
                ForwardedBatch(cast("list[tuple[bytes, Change]]", forward.puts), forward.needed, forward.budget_ms)
            ]
        else:
            parts = forward.batches
        changes = list(chain.from_iterable([part.changes for part in parts]))
        remaining_ms = min([part.budget_ms for part in parts], default=0) - age_ms
        if (reason := self._rejection_reason(remaining_ms, changes)) is not None:
            respond(token, Unhealthy(reason))
            return
        replies = _Replies(self._ticks, respond, token, len(changes))
        first = 0
        for part in parts:
            self._start(part, age_ms, partial(replies.add, first))
            first += len(part.changes)

    def _start(self, part: ForwardedBatch, age_ms: int, report: OnOutcomes, witness: Witness | None = None) -> None:
        """Propose the writes that admission control lets through, and report the others as rejected."""
        began_s = self._now_s()
        remaining_s = (part.budget_ms - age_ms) / 1000
        changes = part.changes
        indexes: Sequence[int] = range(len(changes))
        admission = self.admission
        admission.advance(began_s)
        if not admission.can_finish_within(remaining_s):
            rejection = NodeOverloaded(admission.expected_s())
            if rejections := [(index, rejection) for index in indexes if not blocks_other_writes(changes[index][1])]:
                admission.rejected += len(rejections)
                report(rejections)
            if not (indexes := [index for index in indexes if blocks_other_writes(changes[index][1])]):
                return
        if len(indexes) == 1 or part.is_gathered:
            admission.begin(len(indexes))
        else:
            admission.begin_batch(len(indexes), began_s)
        if CommitOrAbort in map(type, map(_second, changes)):
            changes = [
                (key, change.confirmed_by(self._confirms_with) if type(change) is CommitOrAbort else change)
                for key, change in changes
            ]
        on_outcomes = partial(self._on_outcomes, changes, began_s, report)
        batch = ChangeBatch(changes, part.needed, began_s + remaining_s, on_outcomes, redirects=part.hops)
        batch.above = part.above
        batch.witness = witness
        batch.is_gathered = part.is_gathered
        self._primary.submit(batch, indexes)

    def _on_outcomes(
        self, changes: Sequence[tuple[bytes, Change]], began_s: float, report: OnOutcomes, outcomes: Outcomes
    ) -> None:
        took_s = self._now_s() - began_s
        if written := list(map(type, map(_second, outcomes))).count(WriteOk):
            self.admission.end(took_s, is_done=True, count=written)
        if written < len(outcomes):
            for index, outcome in outcomes:
                if type(outcome) is not WriteOk:
                    self.admission.end(took_s, _is_latency_sample(changes[index][1], outcome), type(outcome) is Unknown)
            outcomes = [(index, _as_reply(*changes[index], outcome)) for index, outcome in outcomes]
        report(outcomes)

    def _rejection_reason(self, remaining_ms: int, changes: Sequence[tuple[bytes, Change]]) -> str | None:
        """Return why this node must not start the forwarded writes, or None if it may start them."""
        if remaining_ms <= 0:
            return "the request had already timed out when it arrived"
        if self._is_closed:
            return "the node is shutting down"
        if self._health.flags:
            needs_disk_space = any(change_needs_disk_space(key, change) for key, change in changes)
            if (reason := self._health.write_rejection(needs_disk_space)) is not None:
                return reason
        topology = self._topology()
        peer_health = self._primary.context.peer_health
        partitions = set(slices_of(list(map(_first, changes)), topology.partitions))
        if not all(map(partial(topology.holds_partition, self._own_id), partitions)):
            return "this node holds no replica of the key"
        for node_ids in set(map(topology.replica_ids.__getitem__, partitions)):
            if (reason := peer_health.isolation_reason(node_ids, topology.majority)) is not None:
                return reason
        return None


class _Replies:
    """Collects the outcomes of one message's writes, and sends those of each event loop iteration together."""

    def __init__(self, ticks: TickScheduler, respond: Respond, token: int, count: int) -> None:
        self._ticks = ticks
        self._respond = respond
        self._token = token
        self._unanswered = count
        self._outcomes: list[tuple[int, ChangeOutcome]] = []

    def add(self, first: int, outcomes: Outcomes) -> None:
        """Take outcomes of the batch whose first write has the position `first` in the message."""
        is_scheduled = bool(self._outcomes)
        self._outcomes += [(first + index, outcome) for index, outcome in outcomes] if first else outcomes
        # An outcome that can contain a value is always reported alone.
        if len(self._outcomes) == self._unanswered or _has_large_value(outcomes[0][1]):
            self._send()
        elif not is_scheduled:
            self._ticks.add_batch(self._send)

    def _send(self) -> None:
        if outcomes := self._outcomes:
            self._outcomes = []
            self._unanswered -= len(outcomes)
            self._respond(self._token, ForwardManyReply(outcomes, is_last=not self._unanswered))


def _as_reply(key: bytes, change: Change, outcome: ChangeOutcome) -> ChangeOutcome:
    """Leave the old and the new value out of a lock on a part of a history. Its coordinator has computed the change."""
    locks_history = type(change) is WriteIntent and key.startswith((HISTORY_PREFIX, VALUE_PREFIX))
    if locks_history and type(outcome) is ReadBackResult and outcome.record and is_intent(outcome.record):
        return replace(outcome, record=without_values(outcome.record))
    return outcome


def _has_large_value(outcome: ChangeOutcome) -> bool:
    if type(outcome) is ReadBackResult:
        record = outcome.record
    else:
        record = outcome.returned_value if type(outcome) is OperationResult else None
    return record is not None and len(record.value or b"") > BATCHED_VALUE_BYTES_MAX


def _is_latency_sample(change: Change, outcome: ChangeOutcome) -> bool:
    """Return True for a success that shows the node's load. Some steps of a transaction wait for a locked key instead.

    Without successes, admission control would take the few timeouts for the latency of all writes.
    """
    if type(outcome) is ReadBackResult:
        return not change.waits if type(change) is WriteIntent else type(change) is not ReadBack
    return type(outcome) is OperationResult


def _send_early_reply(respond: Respond, token: int, ballot: int, epoch: int, outcome: ChangeOutcome) -> None:
    respond(token, EarlyReply(ballot, epoch, ForwardReply(outcome)))
