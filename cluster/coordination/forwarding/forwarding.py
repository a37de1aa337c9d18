"""Tracks the writes that a coordinator has forwarded to the primary of their keys.

Each write has exactly one proposer. A put that may have reached a node is never sent again, to that node or another,
because a paused primary could wake up and apply it a second time. A write moves on to the next replica only if the
first certainly did not take it, or if applying it twice has no effect. The coordinator stops waiting for a primary as
soon as that node seems to be down or its disk hangs. A retry-safe write moves on sooner, once the primary has missed
one heartbeat.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from typing import assert_never

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import SLOW_REPLICA_S, HasDeadline, ProtocolContext
from kvstore.cluster.link.outgoing import OnReply
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Compute, Merge, PutChange, ReadBack
from kvstore.cluster.model.intents import TransactionStep
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.messages.replication import (
    ChangeOutcome,
    ForwardManyReply,
    ForwardReply,
    NoReply,
    PeerResult,
)
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.write_path.batch import ChangeBatch

Resubmit = Callable[[ChangeBatch, Sequence[int], tuple[int, ...]], None]
"""The signature of Coordinator.submit: a batch, the indexes of the writes to send, and the node ids to skip."""
Write = tuple[ChangeBatch, int]
"""A batch, and the index of one of its writes."""
_batch_of, _deadline_of = itemgetter(0), attrgetter("deadline_s")


class ForwardedWrites(HasDeadline):
    """Tracks the writes of one message to a primary, until each has an outcome or moves on to another node."""

    _was_quiet = False

    def __init__(
        self,
        context: ProtocolContext,
        topology: Topology,
        primary: int,
        rejected_by: tuple[int, ...],
        writes: list[Write],
        resubmit: Resubmit,
        on_rejected: Callable[[ChangeBatch, Sequence[int]], None] | None = None,
    ) -> None:
        """`rejected_by` lists the nodes that were tried before and must be skipped.

        If the primary certainly has not started any of the writes, they go to `on_rejected`, or else to the next node.
        """
        self._context = context
        self._topology = topology
        self._primary = primary
        self._rejected_by = rejected_by
        self._resubmit = resubmit
        self._on_rejected = on_rejected
        self._waiting = dict(enumerate(writes))
        """The writes that have no outcome yet, by their position in the message."""
        self.deadline_s = min(map(_deadline_of, map(_batch_of, writes)))
        self.slow_after_s = context.clock.monotonic_s() + SLOW_REPLICA_S

    def begin(self) -> OnReply:
        """Start to watch the deadlines and the primary, and return the callback for the replies to the message."""
        self._context.deadlines.add(self)
        return self._on_reply

    def expire(self, now_s: float) -> None:
        """Report an unknown outcome for the writes that got no reply before their deadline."""
        self._report_unknown(self._take(lambda batch, _: batch.deadline_s <= now_s))
        if self._waiting:
            self.deadline_s = min([batch.deadline_s for batch, _ in self._waiting.values()])

    def on_slow_replicas(self) -> None:
        """Stop waiting if the primary seems to be down or its disk hangs. One that is only slow is still awaited."""
        transport = self._context.transport
        # One check is not enough: after a stall of this node, the primary's messages may not have been read yet.
        was_quiet, self._was_quiet = self._was_quiet, transport.is_quiet(self._primary)
        is_hung = self._context.peer_health.sickness_of(self._primary) is Sickness.HUNG_DISK
        if is_hung or not transport.is_alive(self._primary):
            self._on_primary_lost(self._take_all())
        elif was_quiet and self._was_quiet:
            self._on_primary_lost(self._take(self._may_fail_over))

    def _may_fail_over(self, batch: ChangeBatch, index: int) -> bool:
        """Return True if the write is retry-safe, and the other replicas are enough to take it."""
        key, change = batch.changes[index]
        if change.request_id is None:
            return False
        others = set(self._context.peer_health.writable(self._topology.replicas_of(key)))
        others.difference_update(self._rejected_by, (self._primary,))
        return self._topology.votes_of(key)(others) >= batch.needed

    def _on_reply(self, node_id: int, reply: PeerResult) -> None:
        waiting = self._waiting
        if not waiting:
            return
        if type(reply) is ForwardReply and len(waiting) == 1:
            ((batch, index),) = self._take_all()
            call_safely(batch.on_outcomes, [(index, reply.outcome)])
        elif type(reply) is ForwardManyReply:
            by_batch: defaultdict[ChangeBatch, list[tuple[int, ChangeOutcome]]] = defaultdict(list)
            for position, outcome in reply.outcomes:
                if position in waiting:
                    batch, index = waiting.pop(position)
                    by_batch[batch].append((index, outcome))
            if not waiting:
                self._context.deadlines.discard(self)
            for batch, outcomes in by_batch.items():
                call_safely(batch.on_outcomes, outcomes)
        elif type(reply) is NoReply and reply.sent:
            self._on_primary_lost(self._take_all())
        else:  # The request was never sent, or the primary rejected it without starting any change.
            for batch, indexes in _by_batch(self._take_all()):
                call_safely(self._on_rejected or self._try_next_node, batch, indexes)

    def _on_primary_lost(self, writes: Iterable[Write]) -> None:
        """Handle forwarded writes that an unreachable primary may have applied already, or may still apply."""
        for batch, indexes in _by_batch(writes):
            unknown: list[Write] = []
            in_doubt: list[int] = []
            repeatable: list[int] = []
            for index in indexes:
                _, change = batch.changes[index]
                if isinstance(change, PutChange | AtomicOperation) and not self._may_fail_over(batch, index):
                    unknown.append((batch, index))
                elif isinstance(change, PutChange | AtomicOperation | Merge):
                    in_doubt.append(index)
                elif isinstance(change, ReadBack | TransactionStep | Compute):
                    repeatable.append(index)
                else:
                    assert_never(change)
            self._report_unknown(unknown)
            if in_doubt:
                call_safely(self._try_next_node, replace(batch, on_outcomes=partial(_report_in_doubt, batch)), in_doubt)
            if repeatable:
                call_safely(self._try_next_node, batch, repeatable)

    def _try_next_node(self, batch: ChangeBatch, indexes: Sequence[int]) -> None:
        self._resubmit(batch, indexes, (*self._rejected_by, self._primary))

    def _take(self, matches: Callable[[ChangeBatch, int], bool]) -> list[Write]:
        """Stop waiting for the writes that match, and return them."""
        waiting = self._waiting
        taken = [waiting.pop(position) for position, write in list(waiting.items()) if matches(*write)]
        if not waiting:
            self._context.deadlines.discard(self)
        return taken

    def _take_all(self) -> Iterable[Write]:
        self._context.deadlines.discard(self)
        waiting, self._waiting = self._waiting, {}
        return waiting.values()

    def _report_unknown(self, writes: list[Write]) -> None:
        for batch, indexes in _by_batch(writes):
            call_safely(batch.on_outcomes, [(index, _unknown_outcome(batch, index)) for index in indexes])


def _by_batch(writes: Iterable[Write]) -> Iterable[tuple[ChangeBatch, list[int]]]:
    indexes: defaultdict[ChangeBatch, list[int]] = defaultdict(list)
    for batch, index in writes:
        indexes[batch].append(index)
    return indexes.items()


def _unknown_outcome(batch: ChangeBatch, index: int) -> Unknown:
    _, change = batch.changes[index]
    return Unknown(batch.needed, 0, (), change.record.version if isinstance(change, Merge) else None)


def _report_in_doubt(batch: ChangeBatch, outcomes: Sequence[tuple[int, ChangeOutcome]]) -> None:
    """Report outcomes with "not applied" replaced by "unknown", as an earlier primary may still apply the writes."""
    for index, outcome in outcomes:
        is_rejected = isinstance(outcome, ReplicasUnavailable | NodeOverloaded)
        batch.pending(index).report(_unknown_outcome(batch, index) if is_rejected else outcome)
