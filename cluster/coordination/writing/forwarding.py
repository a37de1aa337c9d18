"""Forwarding: changes go to the primary of their keys, where that is another node.

A write has one proposer. A put that may have reached a node is never handed to another and never sent again: a paused
primary that wakes up would apply it a second time. What surely was not taken may go to the next in line, and so may
what changes nothing when it is done twice. Nobody waits for a primary that has fallen silent.

What comes to a primary with its time used up, or can't be done in it, is refused before anything is done with it:
whoever asked has told its client by then that nobody knows, and to apply it after that would surprise.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from msgspec.structs import replace

from kvstore.cluster.admission.controller import AdmissionController
from kvstore.cluster.coordination.driver import BUDGET_SHARE, SLOW_REPLICA_S, HasDeadline, ProtocolContext
from kvstore.cluster.coordination.writing.batch import ChangeBatch, tell
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.membership.health import NodeHealth
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Merge, PutChange
from kvstore.cluster.model.intents import blocks_other_writes
from kvstore.cluster.model.operations import AtomicOperation, OperationResult
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.disk_full import change_needs_disk_space
from kvstore.cluster.protocol.messages import (
    Change,
    ChangeOutcome,
    Forward,
    ForwardMany,
    ForwardManyReply,
    ForwardReply,
    NoReply,
    PeerResult,
    Respond,
    Unhealthy,
)
from kvstore.cluster.protocol.retries import request_id_of
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.keyspace import slices_of

OfferToOthers = Callable[[ChangeBatch, Sequence[int], tuple[int, ...]], None]
"""See Coordinator.submit."""


class ForwardedWrites(HasDeadline):
    """Some changes of a batch that have one primary, until each has an outcome or goes on to another node.

    The primary tells of each as soon as it has ended, so that one that hangs holds up none of the others.
    """

    def __init__(
        self, context: ProtocolContext, batch: ChangeBatch, places: Sequence[int], offer_to_others: OfferToOthers
    ) -> None:
        self._context = context
        self._batch = batch
        self._offer_to_others = offer_to_others
        self.deadline_s = batch.deadline_s
        self.slow_after_s = context.clock.monotonic_s() + SLOW_REPLICA_S
        self._waiting = dict(enumerate(places))
        """Those without an outcome: their places in the message, and in the batch."""

    def send(self, primary: int, refused_by: tuple[int, ...]) -> None:
        """Hands them over. refused_by: the nodes that surely did not take them."""
        context = self._context
        batch = self._batch
        self._primary = primary
        self._refused_by = refused_by
        context.deadlines.add(self)
        budget_ms = int((batch.deadline_s - context.clock.monotonic_s()) * BUDGET_SHARE * 1000)
        changes = cast("list[tuple[bytes, PutChange]]", [batch.changes[place] for place in self._waiting.values()])
        request: Forward | ForwardMany
        if len(changes) == 1:
            if request_id_of(changes[0][1]) is not None and not context.peer_health.keeps_request_logs(primary):
                self._go_on(batch)  # An older release would apply the write without logging its id.
                return
            request = Forward(*changes[0], batch.needed, budget_ms, batch.passes)
        else:  # only puts come in batches
            request = ForwardMany(changes, batch.needed, budget_ms)
        context.transport.send(primary, request, self._on_reply)

    def expire(self, now_s: float) -> None:
        """They were handed over, and for these nothing came back in time."""
        self._report_unknown(self._end())

    def on_slow_replicas(self) -> None:
        """An answer takes its time; but who is silent altogether is not waited for."""
        if not self._context.transport.is_alive(self._primary):
            self._lost()

    def _on_reply(self, node_id: int, answer: PeerResult) -> None:
        if not self._waiting:
            return
        if type(answer) is ForwardReply and len(self._waiting) == 1:
            (place,) = self._end()
            tell((self._batch, place), answer.outcome)
        elif type(answer) is ForwardManyReply:
            told = [(self._waiting.pop(at), outcome) for at, outcome in answer.outcomes if at in self._waiting]
            if not self._waiting:
                self._end()
            if told:
                call_safely(self._batch.on_outcomes, told)
        elif type(answer) is NoReply and answer.sent:
            self._lost()
        else:  # not sent, or refused before anything was done with them
            self._go_on(self._batch)

    def _lost(self) -> None:
        """They may be done there, now or later."""
        change = self._batch.changes[next(iter(self._waiting.values()))][1]
        if isinstance(change, PutChange | AtomicOperation):
            self._report_unknown(self._end())
        elif isinstance(change, Merge):
            self._go_on(replace(self._batch, on_outcomes=partial(_tell_in_doubt, self._batch)))
        else:
            self._go_on(self._batch)

    def _go_on(self, batch: ChangeBatch) -> None:
        self._offer_to_others(batch, self._end(), (*self._refused_by, self._primary))

    def _end(self) -> list[int]:
        """Those that were left, which are no longer waited for here."""
        self._context.deadlines.discard(self)
        left = list(self._waiting.values())
        self._waiting = {}
        return left

    def _report_unknown(self, places: list[int]) -> None:
        if places:
            batch = self._batch
            call_safely(batch.on_outcomes, [(place, _unknown(batch, place)) for place in places])


def _unknown(batch: ChangeBatch, place: int) -> Unknown:
    change = batch.changes[place][1]
    return Unknown(batch.needed, 0, (), change.record.version if isinstance(change, Merge) else None)


def _tell_in_doubt(batch: ChangeBatch, outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
    """Somebody may do it who is not waited for any more: nobody may say that it is surely not done."""
    for place, outcome in outcomes:
        is_refused = isinstance(outcome, ReplicasUnavailable | NodeOverloaded)
        tell((batch, place), _unknown(batch, place) if is_refused else outcome)


class ForwardHandler:
    """What other nodes forward to this one, because it is the primary of their keys."""

    def __init__(
        self, primary: Primary, fitness: NodeHealth, topology: Callable[[], Topology], own_id: int, clock: Clock
    ) -> None:
        self._primary = primary
        self._fitness = fitness
        self._topology = topology
        self._own_id = own_id
        self._now_s = clock.monotonic_s
        self.admission = AdmissionController()
        self.is_closed = False
        """Whether this node stops, and begins nothing more for others."""

    def handle(self, forward: Forward | ForwardMany, age_ms: int, respond: Respond, token: int) -> None:
        """Proposes each of the changes for itself, and tells of each as soon as it has ended."""
        began_s = self._now_s()
        left_s = (forward.budget_ms - age_ms) / 1000
        is_alone = isinstance(forward, Forward)
        changes = [(forward.key, forward.change)] if isinstance(forward, Forward) else forward.puts
        count = len(changes)
        if (why_unfit := self._why_unfit(left_s, changes)) is not None:
            respond(token, Unhealthy(why_unfit))
            return
        self.admission.advance(began_s)
        if not self.admission.can_finish_within(left_s) and not blocks_other_writes(changes[0][1]):
            self.admission.rejected += count
            refusal = NodeOverloaded(self.admission.expected_s())
            many = ForwardManyReply([(place, refusal) for place in range(count)], is_last=True)
            respond(token, ForwardReply(refusal) if is_alone else many)
            return
        if is_alone:
            self.admission.begin()
        else:
            self.admission.begin_batch(count, began_s)

        def ended(outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
            nonlocal count
            count -= len(outcomes)
            took_s = self._now_s() - began_s
            for _, outcome in outcomes:
                self.admission.end(took_s, type(outcome) in (WriteOk, OperationResult), type(outcome) is Unknown)
            respond(
                token, ForwardReply(outcomes[0][1]) if is_alone else ForwardManyReply(list(outcomes), is_last=not count)
            )

        passes = forward.hops if isinstance(forward, Forward) else 0
        self._primary.submit(ChangeBatch(changes, forward.needed, began_s + left_s, ended, passes=passes), range(count))

    def _why_unfit(self, left_s: float, changes: Sequence[tuple[bytes, Change]]) -> str | None:
        """Why nothing is done with these changes; None where they may be begun."""
        if left_s <= 0:
            return "its time was used up when it arrived"
        if self.is_closed:
            return "it is stopping"
        if self._fitness.flags:
            is_room_needed = any(change_needs_disk_space(key, change) for key, change in changes)
            if (reason := self._fitness.write_rejection(is_room_needed)) is not None:
                return reason
        topology = self._topology()
        roster = self._primary.context.peer_health
        for partition in set(slices_of([key for key, _ in changes], topology.partitions)):
            if not topology.holds_partition(self._own_id, partition):
                return "this node holds no replica of the key"
            if (reason := roster.isolation_reason(topology.replica_ids[partition], topology.majority)) is not None:
                return reason
        return None
