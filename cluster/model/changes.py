"""Changes: the functions that CASPaxos applies to a key's record.

Rystsov, "CASPaxos: Replicated State Machines without logs" (2018), section 2.2: a client submits a function;
the proposer applies it to the newest record of a majority and proposes what comes out. Ours travel between
nodes, so each is a value with an `apply` that is a pure function of the record.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from kvstore.cluster.model.requests import ALWAYS, FENCES_MAX, Condition, Conflict, FencingToken
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.fences import merge_fences
from kvstore.storage.record import Lineage, NonNegativeInt64, Record, is_intent
from kvstore.storage.request_log import RequestId

LOWEST_BALLOT = NONE + 1
"""The lowest ballot that there is: every write's is above it."""


class PutChange(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Write this value (None deletes) where the condition holds, and no higher fence was seen."""

    value: bytes | None
    content_type: str
    condition: Condition = ALWAYS
    expires_at_ms: NonNegativeInt64 = 0
    """When the value expires, in Unix milliseconds; 0 is never."""
    now_ms: NonNegativeInt64 = 0
    """The coordinator's clock when it decided to write: what had expired by then is absent for this write."""
    fence: FencingToken | None = None
    queue_ticket: NonNegativeInt64 = 0
    """See WriteRequest."""
    keeps_value: bool = False
    """True if the put stands for a run of touches (coordination/writing/coalescing.py)."""
    request_id: RequestId | None = None
    """Set if the write is safe to retry (retries.py)."""

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """The record to propose under this ballot, or None when the condition does not hold or the fence is too low."""
        if not self.condition.holds(base) or (is_intent(base) and not is_plain_put(self)):
            return None
        fences = base.fences if base is not None else None
        if self.fence is not None:
            if self.highest_fence_seen(base) > self.fence.number or self.exceeds_fence_limit(base):
                return None
            fences = merge_fences(fences, {self.fence.lock: self.fence.number})
        record = Record(ballot, ballot, False, self.value, self.content_type, self.expires_at_ms, fences)
        return record.derived_from(base, keeps_value=self.keeps_value) if self.condition.kind else record

    def highest_fence_seen(self, base: Record | None) -> int:
        """The highest fence of this write's lock that the key has seen; 0 for none."""
        return 0 if self.fence is None else highest_fence_seen(base, self.fence)

    def exceeds_fence_limit(self, base: Record | None) -> bool:
        """Whether the key would bear the fence of one lock more than it may."""
        return self.fence is not None and exceeds_fence_limit(base, self.fence)

    def conflict(self, committed: Record | None, replicas: tuple[str, ...]) -> Conflict:
        """Why it was not applied to this record, which is on a majority, and so are its fences."""
        exists = committed is not None and committed.value is not None
        version = committed.version if committed is not None and exists else None
        seen = self.highest_fence_seen(committed)
        if self.fence is not None and seen > self.fence.number:
            return Conflict(version, len(replicas), replicas, fence=seen)
        too_many_fences = self.condition.holds(committed) and self.exceeds_fence_limit(committed)
        return Conflict(version, len(replicas), replicas, too_many_fences=too_many_fences)


class Merge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Apply a weak write that a replica refused or displaced, unless a newer write supersedes it.

    An edit that did not see the weak write has a newer origin, but does not always supersede it. A touch never does,
    because that would bring back a replaced value. No edit supersedes a write whose client is still waiting: the two
    are concurrent, so the weak write is ordered after the edit.

    Merging the same write twice changes nothing: once a write is in a key's history, the root origin and the value
    origin of every later record are at least the origin of that write.
    """

    record: Record
    is_pending: bool = False
    """True while the write's client waits for the response."""

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the weak write under a new ballot, or None if it is superseded or a transaction holds the key."""
        weak = self.record
        if base is None:
            return weak.with_ballot(ballot, weak=True)
        if is_intent(base) or self.is_superseded_by(base):
            return None
        if base.version < weak.version:
            return weak.with_ballot(ballot, weak=True).with_fences(base.fences)
        # Versions only grow, so the write needs a new one. The record is not marked as weak, because replicas would
        # then let it supersede every weak write below the new version.
        lineage = Lineage(weak.version, weak.version)
        return Record(ballot, ballot, False, weak.value, weak.content_type, weak.expires_at_ms, base.fences, lineage)

    def is_superseded_by(self, base: Record) -> bool:
        """Return True if `base` derives from the weak write, or from a write that replaces it."""
        return (base.root_version if self.is_pending else base.value_version) >= self.record.version


class ReadBack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Leave the value as it is: the newest record on a majority, whatever it is; of an expired value the tombstone."""

    force_accept: bool = False
    """Propose the record again even where a majority agrees on it: brings a replica along that a promise, whose
    proposer has died, keeps from taking a repair."""
    now_ms: NonNegativeInt64 = 0
    """The reader's clock, by which the value may have expired; 0 leaves it to the primary's."""
    fence: FencingToken | None = None
    """That of a reader who holds a lock: the key is to remember it, so that no earlier holder writes from now on."""

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Always None: there is nothing to propose but what is there."""
        return None

    def with_reader_fence(self, base: Record | None, ballot: int, watermark: int) -> Record | None:
        """What is there, bearing the fence; itself (`is`) where it does, has seen a higher one, or can take no more.

        A key that holds nothing is given a tombstone, to bear it. That is no write of anybody's, so it is older than
        all that are under way or kept aside, and they go over it. But it is as old as the floor: what was deleted for
        good would else come back over it.
        """
        fence = self.fence
        if fence is None or highest_fence_seen(base, fence) >= fence.number or exceeds_fence_limit(base, fence):
            return base
        if base is None:
            base = Record(ballot, max(watermark, LOWEST_BALLOT), False, None)
        return base.with_fences({fence.lock: fence.number})

    def has_reader_fence(self, committed: Record | None) -> bool:
        """Whether what was settled bears the reader's fence, and no higher one of that lock."""
        return self.fence is not None and highest_fence_seen(committed, self.fence) == self.fence.number

    def conflict(self, committed: Record | None, replicas: tuple[str, ...]) -> Conflict | None:
        """Why the reader must not go by this record, which is on a majority, and so are its fences; None if it may."""
        if self.fence is None or self.has_reader_fence(committed):
            return None
        version = committed.version if committed is not None and committed.value is not None else None
        seen = highest_fence_seen(committed, self.fence)
        if seen > self.fence.number:
            return Conflict(version, len(replicas), replicas, fence=seen)
        return Conflict(version, len(replicas), replicas, too_many_fences=True)


class Compute:
    """Write what a function makes of the value; None leaves it alone. Never travels: its proposer is this node.

    For registers (cluster/model/locks/register.py), whose functions are too many to be given names here.
    """

    __slots__ = ("_content_type", "_function", "_now_ms")
    now_ms = 0

    def __init__(self, function: Callable[[bytes | None, int], bytes | None], now_ms: int, content_type: str) -> None:
        """now_ms: this node's clock. The function is told of the later of it and the ballot's time: a prepared ballot
        may be a minute old."""
        self._function = function
        self._now_ms = now_ms
        self._content_type = content_type

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """The record to propose under this ballot, or None when the function leaves the value alone."""
        value = self._function(base.value if base is not None else None, max(self._now_ms, unix_ms_of(ballot)))
        if value is None:
            return None
        return Record(ballot, ballot, False, value, self._content_type, 0, base.fences if base is not None else None)


class ComputeResult(msgspec.Struct, frozen=True, gc=False):
    """What a Compute left on a majority, and whether it put it there."""

    record: Record | None
    is_new: bool


def is_plain_put(change: object) -> bool:
    """Whether it asks for nothing but to be written."""
    return (
        type(change) is PutChange and change.condition == ALWAYS and change.fence is None and change.request_id is None
    )


def is_unconditional_put(change: object) -> bool:
    """Return True for a put or a delete that has no condition and no fence. It may have a request id."""
    return type(change) is PutChange and not change.condition.kind and change.fence is None


def highest_fence_seen(base: Record | None, fence: FencingToken) -> int:
    """The highest fence of that lock that the key has seen; 0 for none."""
    if base is None or base.fences is None:
        return 0
    return base.fences.get(fence.lock, 0)


def exceeds_fence_limit(base: Record | None, fence: FencingToken) -> bool:
    """Whether the key would bear the fence of one lock more than it may."""
    if base is None or base.fences is None:
        return False
    return fence.lock not in base.fences and len(base.fences) >= FENCES_MAX


READ_BACK = ReadBack()
FORCED_READ_BACK = ReadBack(force_accept=True)
