"""Forwards writes from the coordinator to the primary of their keys, and handles forwarded writes at the primary.

Each write has exactly one proposer. A put that may have reached a node is never sent again, to that node or another,
because a paused primary could wake up and apply it a second time. A write moves on to the next replica only if the
first certainly did not take it, or if applying it twice has no effect. The coordinator stops waiting for a primary as
soon as that node seems to be down or its disk hangs. A retry-safe write moves on sooner, once the primary has missed
one heartbeat.

The primary rejects a write, without starting it, if the write's deadline has passed or cannot be met. By the deadline
the coordinator has reported an unknown outcome, and applying the write later would surprise the client.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import assert_never, cast

from msgspec.structs import replace

from kvstore.cluster.admission.controller import AdmissionController
from kvstore.cluster.coordination.driver import BUDGET_SHARE, SLOW_REPLICA_S, HasDeadline, ProtocolContext
from kvstore.cluster.coordination.forwarding.early_replies import choose_witness, with_witness
from kvstore.cluster.coordination.forwarding.joint_confirmation import confirms_with
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Compute, Merge, PutChange, ReadBack
from kvstore.cluster.model.intents import CommitOrAbort, TransactionStep, WriteIntent, blocks_other_writes
from kvstore.cluster.model.operations import AtomicOperation, OperationResult
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages.replication import (
    Change,
    ChangeOutcome,
    EarlyReply,
    Forward,
    ForwardMany,
    ForwardManyReply,
    ForwardReply,
    NoReply,
    PeerResult,
    ReadBackResult,
    Respond,
    Unhealthy,
)
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch, Witness
from kvstore.storage.keyspace import slices_of

Resubmit = Callable[[ChangeBatch, Sequence[int], tuple[int, ...]], None]
"""The signature of Coordinator.submit: a batch, the indexes of the writes to send, and the node ids to skip."""
_AWAITED_CHANGES = PutChange | AtomicOperation | WriteIntent | CommitOrAbort
"""The writes for which a client waits, so that an early reply saves time."""


class ForwardedWrites(HasDeadline):
    """Tracks writes that were forwarded to one primary, until each has an outcome or moves on to another node.

    The primary reports each outcome as soon as it is known, so one slow write does not delay the others.
    """

    def __init__(
        self,
        context: ProtocolContext,
        topology: Topology,
        batch: ChangeBatch,
        indexes: Sequence[int],
        resubmit: Resubmit,
    ) -> None:
        self._context = context
        self._topology = topology
        self._was_quiet = False
        self._batch = batch
        self._resubmit = resubmit
        self.deadline_s = batch.deadline_s
        self.slow_after_s = context.clock.monotonic_s() + SLOW_REPLICA_S
        self._waiting = dict(enumerate(indexes))
        """The forwarded writes that have no outcome yet, as a map from the index in the message to the index in the
        batch.
        """

    def send(self, primary: int, rejected_by: tuple[int, ...]) -> None:
        """Send the writes to `primary`. `rejected_by` lists the nodes that were tried before and must be skipped."""
        context = self._context
        batch = self._batch
        self._primary = primary
        self._rejected_by = rejected_by
        context.deadlines.add(self)
        budget_ms = int((batch.deadline_s - context.clock.monotonic_s()) * BUDGET_SHARE * 1000)
        changes = cast("list[tuple[bytes, PutChange]]", [batch.changes[index] for index in self._waiting.values()])
        if len(changes) == 1:
            key, change = changes[0]
            is_awaited = isinstance(change, _AWAITED_CHANGES)
            witness_id = choose_witness(context, self._topology, key, primary) if is_awaited else None
            request = Forward(key, change, batch.needed, budget_ms, batch.redirects, witness_id, batch.above)
            context.transport.send(primary, request, with_witness(context, key, witness_id, self._on_reply))
        else:  # A batch of several changes contains only puts.
            context.transport.send(primary, ForwardMany(changes, batch.needed, budget_ms), self._on_reply)

    def expire(self, now_s: float) -> None:
        """Report an unknown outcome for the forwarded writes that got no reply before the deadline."""
        self._report_unknown(self._finish())

    def on_slow_replicas(self) -> None:
        """Stop waiting if the primary seems to be down or its disk hangs. One that is only slow is still awaited."""
        transport = self._context.transport
        # One check is not enough: after a stall of this node, the primary's messages may not have been read yet.
        was_quiet, self._was_quiet = self._was_quiet, transport.is_quiet(self._primary)
        is_hung = self._context.peer_health.sickness_of(self._primary) is Sickness.HUNG_DISK
        is_lost = is_hung or not transport.is_alive(self._primary)
        if is_lost or (was_quiet and self._was_quiet and self._may_fail_over()):
            self._on_primary_lost()

    def _may_fail_over(self) -> bool:
        """Return True if the write is retry-safe, and the other replicas are enough to take it."""
        key, change = self._batch.changes[next(iter(self._waiting.values()))]
        others = set(self._context.peer_health.writable(self._topology.replicas_of(key)))
        others.difference_update(self._rejected_by, (self._primary,))
        return change.request_id is not None and self._topology.votes_of(key)(others) >= self._batch.needed

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        if not self._waiting:
            return
        if type(reply) is ForwardReply and len(self._waiting) == 1:
            (index,) = self._finish()
            call_safely(self._batch.on_outcomes, [(index, reply.outcome)])
        elif type(reply) is ForwardManyReply:
            waiting = self._waiting
            outcomes = [(waiting.pop(position), outcome) for position, outcome in reply.outcomes if position in waiting]
            if not waiting:
                self._finish()
            if outcomes:
                call_safely(self._batch.on_outcomes, outcomes)
        elif type(reply) is NoReply and reply.sent:
            self._on_primary_lost()
        else:  # The request was never sent, or the primary rejected it without starting any change.
            self._try_next_node(self._batch)

    def _on_primary_lost(self) -> None:
        """Handle forwarded writes that an unreachable primary may have applied already, or may still apply."""
        _, change = self._batch.changes[next(iter(self._waiting.values()))]
        if isinstance(change, PutChange | AtomicOperation) and not self._may_fail_over():
            self._report_unknown(self._finish())
        elif isinstance(change, PutChange | AtomicOperation | Merge):
            self._try_next_node(replace(self._batch, on_outcomes=partial(_report_in_doubt, self._batch)))
        elif isinstance(change, ReadBack | TransactionStep | Compute):
            self._try_next_node(self._batch)
        else:
            assert_never(change)

    def _try_next_node(self, batch: ChangeBatch) -> None:
        self._resubmit(batch, self._finish(), (*self._rejected_by, self._primary))

    def _finish(self) -> list[int]:
        """Stop waiting for the primary, and return the batch indexes of the writes that have no outcome."""
        self._context.deadlines.discard(self)
        unfinished = list(self._waiting.values())
        self._waiting = {}
        return unfinished

    def _report_unknown(self, indexes: list[int]) -> None:
        if indexes:
            batch = self._batch
            call_safely(batch.on_outcomes, [(index, _unknown_outcome(batch, index)) for index in indexes])


def _unknown_outcome(batch: ChangeBatch, index: int) -> Unknown:
    _, change = batch.changes[index]
    return Unknown(batch.needed, 0, (), change.record.version if isinstance(change, Merge) else None)


def _report_in_doubt(batch: ChangeBatch, outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
    """Report outcomes with "not applied" replaced by "unknown", as an earlier primary may still apply the writes."""
    for index, outcome in outcomes:
        is_rejected = isinstance(outcome, ReplicasUnavailable | NodeOverloaded)
        batch.pending(index).report(_unknown_outcome(batch, index) if is_rejected else outcome)


def _is_latency_sample(change: Change, outcome: ChangeOutcome) -> bool:
    """Return True for a success that shows the node's load. Some steps of a transaction wait for a locked key instead.

    Without successes, admission control would take the few timeouts for the latency of all writes.
    """
    if type(outcome) is ReadBackResult:
        return not change.waits if type(change) is WriteIntent else type(change) is not ReadBack
    return type(outcome) is OperationResult


def _send_early_reply(respond: Respond, token: int, ballot: int, epoch: int, outcome: ChangeOutcome) -> None:
    respond(token, EarlyReply(ballot, epoch, ForwardReply(outcome)))


class ForwardHandler:
    """Admits and proposes the writes that other nodes forward to this node because it is the primary of their keys."""

    def __init__(self, services: NodeServices, primary: Primary) -> None:
        self._primary = primary
        self._health = services.health
        self._services = services
        self._topology = services.topology
        self._own_id = services.node_id
        self._now_s = services.context.clock.monotonic_s
        self.admission = AdmissionController()
        self._is_closed = False

    def close(self) -> None:
        """Reject all writes that other nodes forward from now on, because this node is shutting down."""
        self._is_closed = True

    def handle(self, forward: Forward | ForwardMany, age_ms: int, respond: Respond, token: int) -> None:
        """Propose each forwarded write separately, and reply with each outcome as soon as it is known."""
        began_s = self._now_s()
        remaining_s = (forward.budget_ms - age_ms) / 1000
        is_single = isinstance(forward, Forward)
        changes: Sequence[tuple[bytes, Change]]
        changes = [(forward.key, forward.change)] if isinstance(forward, Forward) else forward.puts
        count = len(changes)
        if (reason := self._rejection_reason(remaining_s, changes)) is not None:
            respond(token, Unhealthy(reason))
            return
        self.admission.advance(began_s)
        if not self.admission.can_finish_within(remaining_s) and not blocks_other_writes(changes[0][1]):
            self.admission.rejected += count
            rejection = NodeOverloaded(self.admission.expected_s())
            rejections = ForwardManyReply([(index, rejection) for index in range(count)], is_last=True)
            respond(token, ForwardReply(rejection) if is_single else rejections)
            return
        if is_single:
            self.admission.begin()
        else:
            self.admission.begin_batch(count, began_s)

        def on_outcomes(outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
            nonlocal count
            count -= len(outcomes)
            took_s = self._now_s() - began_s
            others = [outcome for _, outcome in outcomes if type(outcome) is not WriteOk]
            if written := len(outcomes) - len(others):
                self.admission.end(took_s, is_done=True, count=written)
            for outcome in others:
                self.admission.end(took_s, _is_latency_sample(changes[0][1], outcome), type(outcome) is Unknown)
            respond(
                token,
                ForwardReply(outcomes[0][1]) if is_single else ForwardManyReply(list(outcomes), is_last=not count),
            )

        if type(forward) is Forward and type(forward.change) is CommitOrAbort:
            changes = [(forward.key, forward.change.confirmed_by(partial(confirms_with, self._services)))]
        batch = ChangeBatch(changes, forward.needed, began_s + remaining_s, on_outcomes)
        if isinstance(forward, Forward):
            batch.redirects = forward.hops
            batch.above = forward.above
            if forward.witness_id is not None:
                batch.witness = Witness(forward.witness_id, partial(_send_early_reply, respond, token))
        self._primary.submit(batch, range(count))

    def _rejection_reason(self, remaining_s: float, changes: Sequence[tuple[bytes, Change]]) -> str | None:
        """Return why this node must not start the forwarded writes, or None if it may start them."""
        if remaining_s <= 0:
            return "the request had already timed out when it arrived"
        if self._is_closed:
            return "the node is shutting down"
        if self._health.flags:
            needs_disk_space = any(change_needs_disk_space(key, change) for key, change in changes)
            if (reason := self._health.write_rejection(needs_disk_space)) is not None:
                return reason
        topology = self._topology()
        peer_health = self._primary.context.peer_health
        partitions = set(slices_of([key for key, _ in changes], topology.partitions))
        if not all(map(partial(topology.holds_partition, self._own_id), partitions)):
            return "this node holds no replica of the key"
        for node_ids in set(map(topology.replica_ids.__getitem__, partitions)):
            if (reason := peer_health.isolation_reason(node_ids, topology.majority)) is not None:
                return reason
        return None
