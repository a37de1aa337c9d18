"""The types that carry writes from the coordinator to the replicas.

A ChangeBatch holds what the writes of one request have in common. A single write is a batch of one. A PendingWrite is
one write of a batch while that write is queued or being proposed.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.cluster.model.changes import Compute
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import Operations
from kvstore.cluster.protocol.messages.replication import Change
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import NONE

OnOutcomes = Callable[[Sequence[tuple[int, Any]]], None]
"""A callback that receives (index in the batch, outcome) pairs as the writes of a batch finish.

The callback may be called several times, and receives each index exactly once. The outcome is a ChangeOutcome, or a
ComputeResult for a Compute.
"""


class Writes(msgspec.Struct, frozen=True, gc=False):
    """Puts and deletes of different keys, or one weak change. Conditions, fences and request ids need STRONG."""

    operations: Operations
    level: Level
    needed: int
    timeout_s: float
    above: int = NONE
    is_sole_writer: bool = False
    """True if no other node is expected to write the keys. A coordinator that is their replica then proposes the
    writes itself, instead of forwarding them to their primary. If the expectation is wrong, they are still safe.
    """


class Witness(msgspec.Struct, frozen=True):
    """A distant coordinator's request for an early reply (coordination/forwarding/early_replies.py)."""

    node_ids: frozenset[int]
    reply_early: Callable[[int, int, Any], None]
    """Called with the ballot, the epoch and the outcome, once the primary's own replica has accepted the write."""


class ChangeBatch(msgspec.Struct, eq=False):
    """Writes to different keys that were submitted together and share a quorum size, a deadline and a callback."""

    changes: Sequence[tuple[bytes, Change | Compute]]
    needed: int
    """The number of replicas that must have each write on disk."""
    deadline_s: float
    on_outcomes: OnOutcomes
    hint_at_s: float = float("inf")
    """The time at which this node stores the writes as hints if no replica has replied. It is finite only for eventual
    writes that need a single acknowledgement."""
    redirects: int = 0
    """How many times a former primary has passed these writes on to a new primary. See primary_handoff.py."""
    is_coalesced: bool = False
    """True if the batch is several writes of one key that were combined into one proposal (coalescing.py). Their
    versions are derived from the proposal's ballot, so the batch must not be queued again under another ballot.
    """
    witness: Witness | None = None
    above: int = NONE
    """A version that the writes must supersede, although it may belong to a weak write that the primary has not seen.
    A ballot that was prepared before that write would be too low.
    """
    is_guarded: bool = False
    """True if this node's FenceGuard has passed the batch's only write."""
    is_gathered: bool = False
    """True if the writes were submitted one by one and only batched later, so that each counts as a single write.
    Several of them may have the same key.
    """

    @property
    def is_hintable(self) -> bool:
        """True if a hint on this node is enough to acknowledge the writes when no replica replies."""
        return self.hint_at_s < float("inf")

    @property
    def replica_deadline_s(self) -> float:
        """The time at which this node stops waiting for replicas to accept the writes."""
        return min(self.deadline_s, self.hint_at_s)

    def pending(self, index: int = 0) -> PendingWrite:
        key, change = self.changes[index]
        return PendingWrite(self, index, key, change, self.deadline_s)


class PendingWrite(msgspec.Struct, eq=False):
    """One write of a batch that has not finished yet.

    Every write allocates one of these objects, so the class has only plain fields and hot loops construct it directly.
    Python's garbage collector must track the objects, because they can form a cycle: the batch's callback often refers
    to the queue that holds the write.
    """

    batch: ChangeBatch
    index: int
    key: bytes
    change: Change | Compute
    deadline_s: float

    def report(self, outcome: object) -> None:
        """Pass the outcome of this write to the caller that submitted it."""
        call_safely(self.batch.on_outcomes, [(self.index, outcome)])

    def detach(self, on_outcome: Callable[[Any], None]) -> ChangeBatch:
        """Return a new batch that contains only this write and reports its outcome to `on_outcome`."""
        batch = self.batch
        on_outcomes = partial(report_single, on_outcome)
        changes = (batch.changes[self.index],)
        return replace(batch, changes=changes, deadline_s=self.deadline_s, on_outcomes=on_outcomes, is_coalesced=False)


class RunningWrites(msgspec.Struct, eq=False):
    """The writes of a batch or the operations of a transaction, each with its key, until all have finished."""

    items: Sequence[tuple[bytes, Any]]
    unfinished: int


def batch_of_one(
    key: bytes, change: Change | Compute, needed: int, deadline_s: float, on_outcome: Callable[[Any], None]
) -> ChangeBatch:
    """Return a batch that contains a single write and reports its outcome to `on_outcome`."""
    return ChangeBatch(((key, change),), needed, deadline_s, partial(report_single, on_outcome))


def report_single(on_outcome: Callable[[Any], None], outcomes: Sequence[tuple[int, Any]]) -> None:
    """Pass the only outcome of a batch of one to a callback that expects a single outcome."""
    on_outcome(outcomes[0][1])
