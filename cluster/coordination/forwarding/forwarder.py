"""Chooses the messages in which a coordinator forwards writes to their primaries.

The small writes of one event loop iteration go to each primary in one message, in the order in which they were
submitted. That message leaves in the frame that would have carried the first of them, so no write waits for others.
Each write keeps its own quorum, deadline and outcome.

A primary can reject a message as a whole for a reason that concerns only one of its writes, such as a deadline that has
passed. None of the writes has started then, so they are sent to the same primary again, in separate messages.
"""

from collections.abc import Sequence
from functools import partial
from itertools import repeat
from typing import Any

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import BUDGET_SHARE
from kvstore.cluster.coordination.forwarding.early_replies import choose_witnesses, with_witnesses
from kvstore.cluster.coordination.forwarding.forwarding import ForwardedWrites, Resubmit, Write
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.frames import encode
from kvstore.cluster.model.changes import Compute, PutChange
from kvstore.cluster.model.intents import CommitOrAbort, WriteIntent
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.protocol.messages.replication import Change, Forward, ForwardBatches, ForwardedBatch, ForwardMany
from kvstore.cluster.write_path.batch import ChangeBatch

BATCHED_VALUE_BYTES_MAX = 16 * 1024
"""A larger write, or one with a larger result, has a message of its own, so that it does not delay other writes."""
WRITES_MAX = 1024
"""The most writes that are gathered for one message. At the size above, they fill a quarter of the largest frame."""
DEADLINE_SPREAD_SHARE = 0.01
"""The fraction of its remaining time that a write may give up, so that it shares a deadline with an earlier write."""
_AWAITED_CHANGES = PutChange | AtomicOperation | WriteIntent | CommitOrAbort
"""The writes for which a client waits, so that an early reply saves time."""

_Submission = tuple[ChangeBatch, Sequence[int]]
"""A batch, and the indexes of its writes that go to one primary."""


class Forwarder:
    """Sends writes to the other nodes that are their primaries."""

    def __init__(self, services: NodeServices, resubmit: Resubmit) -> None:
        self._context = services.context
        self._topology = services.topology
        self._now_s = services.context.clock.monotonic_s
        self._resubmit = resubmit
        self._gathered: dict[int, list[_Submission]] = {}
        """The writes of this event loop iteration that have not been sent yet, by the node id of their primary."""

    def forward(self, primary: int, batch: ChangeBatch, indexes: Sequence[int], rejected_by: tuple[int, ...]) -> None:
        """Send the batch's writes at `indexes` to `primary`. `rejected_by` lists the nodes that were tried before.

        Writes to a distant primary are not gathered, because only a message with one write gets an early reply.
        """
        if rejected_by or primary in self._context.peer_health.distances.far:
            self._send_separately(primary, rejected_by, batch, indexes)
            return
        changes = batch.changes
        for index in indexes:
            if _is_large(changes[index][1]):
                self._send_separately(primary, rejected_by, batch, indexes)
                return
        if primary in self._gathered:
            self._gathered[primary].append((batch, indexes))
        else:
            self._gathered[primary] = [(batch, indexes)]
            self._context.ticks.add_batch(partial(self._send_gathered, primary))

    def _send_gathered(self, primary: int) -> None:
        submissions = self._gathered.pop(primary, ())
        if len(submissions) == 1 and len(submissions[0][1]) == 1:
            ((batch, (index,)),) = submissions
            self._send_alone(primary, (), batch, index)
            return
        now_s = self._now_s()
        writes: list[Write] = []
        parts: list[ForwardedBatch] = []
        shared = None  # The options of the last part, if further single writes may join it.
        earliest_s = latest_s = 0.0
        for batch, indexes in submissions:
            if len(indexes) == 1 and len(writes) < WRITES_MAX:
                if (batch.needed, batch.redirects, batch.above) != shared or not (
                    earliest_s <= batch.deadline_s <= latest_s
                ):
                    shared = batch.needed, batch.redirects, batch.above
                    earliest_s = batch.deadline_s
                    latest_s = earliest_s + (earliest_s - now_s) * DEADLINE_SPREAD_SHARE
                    parts.append(self._part_of(batch, (), is_gathered=True))
                parts[-1].changes.append(batch.changes[indexes[0]])  # type: ignore[arg-type]
                writes.append((batch, indexes[0]))
                continue
            shared = None
            for first in range(0, len(indexes), WRITES_MAX):
                chunk = indexes[first : first + WRITES_MAX]
                if len(writes) + len(chunk) > WRITES_MAX:
                    self._send_together(primary, parts, writes)
                    writes, parts = [], []
                parts.append(self._part_of(batch, chunk, is_gathered=batch.is_gathered))
                writes += zip(repeat(batch), chunk)
        if writes:
            self._send_together(primary, parts, writes)

    def _part_of(self, batch: ChangeBatch, indexes: Sequence[int], *, is_gathered: bool) -> ForwardedBatch:
        changes: list[Any] = list(map(batch.changes.__getitem__, indexes))
        return ForwardedBatch(changes, batch.needed, self._budget_ms(batch), batch.redirects, batch.above, is_gathered)

    def _budget_ms(self, batch: ChangeBatch) -> int:
        return int((batch.deadline_s - self._now_s()) * BUDGET_SHARE * 1000)

    def _send_together(self, primary: int, parts: list[ForwardedBatch], writes: list[Write]) -> None:
        on_rejected = partial(self._send_separately, primary, ())
        forwarded = ForwardedWrites(self._context, self._topology(), primary, (), writes, self._resubmit, on_rejected)
        self._context.transport.send(primary, ForwardBatches(parts), forwarded.begin())

    def _send_separately(
        self, primary: int, rejected_by: tuple[int, ...], batch: ChangeBatch, indexes: Sequence[int]
    ) -> None:
        """Send the small puts of one batch in one message and each other write alone.

        The puts of a gathered batch go alone too, because that message would present them as one bulk request.
        """
        if primary in self._gathered:
            self._send_gathered(primary)  # An earlier write of the same key must arrive first.
        changes: Sequence[Any] = batch.changes
        puts: list[int] = []
        for index in indexes:
            if type(change := changes[index][1]) is PutChange and not (batch.is_gathered or _is_large(change)):
                puts.append(index)
            else:
                self._send_alone(primary, rejected_by, batch, index)
        if len(puts) == 1:
            self._send_alone(primary, rejected_by, batch, puts[0])
        elif puts:
            writes = list(zip(repeat(batch), puts))
            forwarded = ForwardedWrites(self._context, self._topology(), primary, rejected_by, writes, self._resubmit)
            request = ForwardMany([changes[index] for index in puts], batch.needed, self._budget_ms(batch))
            self._context.transport.send(primary, request, forwarded.begin())

    def _send_alone(self, primary: int, rejected_by: tuple[int, ...], batch: ChangeBatch, index: int) -> None:
        context = self._context
        topology = self._topology()
        change: Any
        key, change = batch.changes[index]
        on_reply = ForwardedWrites(context, topology, primary, rejected_by, [(batch, index)], self._resubmit).begin()
        request = Forward(key, change, batch.needed, self._budget_ms(batch), batch.redirects, None, batch.above)
        is_far = primary in context.peer_health.distances.far and isinstance(change, _AWAITED_CHANGES)
        if is_far and (witnesses := choose_witnesses(context, topology, key, primary)):
            request = replace(request, witness_id=witnesses[0], more_witnesses=witnesses[1:])
            on_reply = with_witnesses(context, key, witnesses, on_reply)
        context.transport.send(primary, request, on_reply)


def _is_large(change: Change | Compute) -> bool:
    return len((change.value or b"") if type(change) is PutChange else encode(change)) > BATCHED_VALUE_BYTES_MAX
