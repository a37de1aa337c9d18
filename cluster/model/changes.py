"""The changes that a strong write can make to the record of a key.

In CASPaxos (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018, section 2.2) a client submits a
function. The proposer applies the function to the newest record that a majority of replicas reports, and proposes the
result. Changes are sent between nodes, so each change is a struct with a pure method `apply(base, ballot)`, where
`base` is the key's current record. Each change also has a `request_id`, which is None unless it is a retry-safe write.
"""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from kvstore.cluster.model.patches import beneath_patches
from kvstore.cluster.model.requests import ALWAYS, FENCES_MAX, Condition, Conflict, FencingToken
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.fences import merge_fences
from kvstore.storage.record import Ancestry, NonNegativeInt64, Record, is_intent
from kvstore.storage.request_log import RequestId

LOWEST_BALLOT = NONE + 1
"""The lowest valid ballot. Every real write has a higher one."""


class PutChange(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Writes or deletes a value, provided that the condition holds and the key has not seen a higher fencing token."""

    value: bytes | None
    """The new value, or None to delete the key."""
    content_type: str
    condition: Condition = ALWAYS
    expires_at_ms: NonNegativeInt64 = 0
    """The expiry time of the value in Unix milliseconds, or 0 if the value never expires."""
    now_ms: NonNegativeInt64 = 0
    """The coordinator's time when the write started. The write treats a value that had expired by then as absent."""
    fence: FencingToken | None = None
    queue_ticket: NonNegativeInt64 = 0
    """The write's priority among competing conditional writes. See AtomicOperation.queue_ticket."""
    keeps_value: bool = False
    """True if this put changes only the TTL, because it combines several touch operations."""
    request_id: RequestId | None = None
    """Identifies the write across retries, so that it is applied at most once (protocol/writes/retries.py)."""
    ancestry: Ancestry | None = None
    """The ancestry of the new record, if this conditional put combines several patches."""

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the key's new record after this put, or None if the put cannot be applied to the current record
        `base`.

        The put cannot be applied if its condition is false or its fencing token is rejected. If a transaction has
        locked the key, only a put without a condition, fencing token or request id can be applied.
        """
        if (self.condition.kind and not self.condition.holds(base)) or (is_intent(base) and not is_plain_put(self)):
            return None
        fences = base.fences if base is not None else None
        if self.fence is not None:
            if highest_fence_seen(base, self.fence) > self.fence.number or exceeds_fence_limit(base, self.fence):
                return None
            fences = merge_fences(fences, {self.fence.lock: self.fence.number})
        record = Record(ballot, ballot, False, self.value, self.content_type, self.expires_at_ms, fences, self.ancestry)
        is_derived = self.condition.kind and self.ancestry is None
        return record.derived_from(base, self.now_ms, keeps_value=self.keeps_value) if is_derived else record

    def conflict(self, committed: Record | None, replicas: tuple[str, ...]) -> Conflict:
        """Return the Conflict that explains why the put was not applied to the `committed` record.

        The record and its fencing tokens must already be stored on a majority of replicas.
        """
        version = live_version(committed)
        if self.fence is None:
            return Conflict(version, len(replicas), replicas)
        if (seen := highest_fence_seen(committed, self.fence)) > self.fence.number:
            return Conflict(version, len(replicas), replicas, fence=seen)
        too_many_fences = self.condition.holds(committed) and exceeds_fence_limit(committed, self.fence)
        return Conflict(version, len(replicas), replicas, too_many_fences=too_many_fences)


class Merge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Proposes a weak write again through Paxos, after a replica refused or overwrote it.

    The weak write is dropped if a newer write supersedes it. An atomic operation that did not see the weak write has a
    newer version, but in two cases it does not supersede the weak write:

    - The operation was a touch or a patch. It would otherwise bring back the value that the weak write replaced. The
      weak write goes beneath the patches that are newer (patches.py).
    - The weak write's client is still waiting. The two are then concurrent, and the weak write is ordered last.

    Proposing the same weak write twice changes nothing, because every later record of the key shows that it derives
    from that write or a newer one (see Ancestry in storage/record.py).
    """

    record: Record
    is_pending: bool = False
    """True while the client that sent the weak write is still waiting for the response."""
    request_id = None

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
        if (patched := beneath_patches(weak, base)) is not None:
            return replace(patched, ballot=ballot, version=ballot)
        ancestry = Ancestry(weak.version, weak.version)
        return Record(ballot, ballot, False, weak.value, weak.content_type, weak.expires_at_ms, base.fences, ancestry)

    def is_superseded_by(self, base: Record) -> bool:
        """Return True if the key's current record `base` already reflects this weak write or a newer write."""
        return (base.root_version if self.is_pending else base.value_version) >= self.record.version


class ReadBack(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Commits the key's newest record on a majority of replicas without changing the value.

    A strong read falls back on this proposal when it cannot get the replicas to agree. CASPaxos calls it the identity
    function. If the value has expired, a tombstone is committed instead.
    """

    force_accept: bool = False
    """True to propose the record again even if a majority already holds it. This updates a replica that refuses repairs
    because it made a promise to a proposer that has since died.
    """
    now_ms: NonNegativeInt64 = 0
    """The time on the reader's node, used to decide whether the value has expired. With 0, only the primary's clock is
    used.
    """
    fence: FencingToken | None = None
    """The fencing token of a reader that holds a lock. The key stores the token, so that earlier holders of the lock
    can no longer write the key.
    """
    marks_up_to: int = NONE
    """If set, the record loses the marks of patches up to this GC watermark."""
    request_id = None

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return None, because this proposal only commits the key's current record again and writes no new value."""
        return None

    def with_reader_fence(self, base: Record | None, ballot: int, watermark: int) -> Record | None:
        """Return the key's record `base` with the reader's fencing token added.

        Return `base` itself if the key already has that fencing token or a higher one, or has reached FENCES_MAX.

        An absent key gets a tombstone to carry the fencing token. No client wrote that tombstone, so it gets a low
        version, and any undelivered write replaces it. But the version is not below `watermark`, the version up to
        which tombstones were purged. Otherwise deleted values could come back.
        """
        fence = self.fence
        if fence is None or highest_fence_seen(base, fence) >= fence.number or exceeds_fence_limit(base, fence):
            return base
        if base is None:
            base = Record(ballot, max(watermark, LOWEST_BALLOT), False, None)
        return base.with_fences({fence.lock: fence.number})

    def has_reader_fence(self, committed: Record | None) -> bool:
        """Return True if the reader's fencing token is the highest that the `committed` record has for that lock."""
        return self.fence is not None and highest_fence_seen(committed, self.fence) == self.fence.number

    def conflict(self, committed: Record | None, replicas: tuple[str, ...]) -> Conflict | None:
        """Return the Conflict that rejects the fenced read, or None if the reader may use the `committed` record.

        The record and its fencing tokens must already be stored on a majority of replicas.
        """
        if self.fence is None or self.has_reader_fence(committed):
            return None
        if (seen := highest_fence_seen(committed, self.fence)) > self.fence.number:
            return Conflict(live_version(committed), len(replicas), replicas, fence=seen)
        return Conflict(live_version(committed), len(replicas), replicas, too_many_fences=True)


class Compute:
    """Replaces a value with the result of an arbitrary function. If the function returns None, the value is unchanged.

    Locks and votes use this change (locks/register.py), because they have too many kinds of update to define a struct
    for each. A function cannot be sent to another node, so the local node is always the proposer.
    """

    __slots__ = ("_content_type", "_expiry_of", "_function", "_is_lock", "_now_ms")
    now_ms = 0
    request_id = None

    def __init__(
        self,
        function: Callable[[bytes | None, int], bytes | None],
        now_ms: int,
        content_type: str,
        expiry_of: Callable[[bytes, int], int] = lambda value, now_ms: 0,
        *,
        is_lock: bool = False,
    ) -> None:
        """Create an update that applies `function` to a key's value. `now_ms` is this node's current time.

        The function and `expiry_of` receive that time. For a lock, they receive the timestamp of the Paxos ballot if
        that is later, so that its fencing tokens rise even if the clocks are set back. Nothing else may be dated by
        the ballot, which stays ahead after a clock jump has been corrected.
        """
        self._function = function
        self._now_ms = now_ms
        self._content_type = content_type
        self._expiry_of = expiry_of
        self._is_lock = is_lock

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the record to propose under `ballot`, or None if the function leaves the value unchanged."""
        now_ms = max(self._now_ms, unix_ms_of(ballot)) if self._is_lock else self._now_ms
        value = self._function(base.value if base is not None else None, now_ms)
        if value is None:
            return None
        fences = base.fences if base is not None else None
        return Record(ballot, ballot, False, value, self._content_type, self._expiry_of(value, now_ms), fences)


class ComputeResult(msgspec.Struct, frozen=True, gc=False):
    """The key's committed record after an update function was applied, and whether the function wrote that record."""

    record: Record | None
    is_new: bool


def is_plain_put(change: object) -> bool:
    """Return True for a put or a delete that has no condition, no fencing token and no request id."""
    return (
        type(change) is PutChange and change.condition == ALWAYS and change.fence is None and change.request_id is None
    )


def is_unconditional_put(change: object) -> bool:
    """Return True for a put or a delete that has no condition and no fencing token. The put may have a request id."""
    return type(change) is PutChange and not change.condition.kind and change.fence is None


def live_version(record: Record | None) -> int | None:
    """Return the version of the record's value, or None if the key has no value."""
    return None if record is None or record.value is None else record.version


def highest_fence_seen(base: Record | None, fence: FencingToken) -> int:
    """Return the highest fencing token that the record has for the lock of `fence`, or 0 if there is none."""
    if base is None or base.fences is None:
        return 0
    return base.fences.get(fence.lock, 0)


def exceeds_fence_limit(base: Record | None, fence: FencingToken) -> bool:
    """Return True if adding `fence` would make the key store fencing tokens for more than FENCES_MAX locks."""
    if base is None or base.fences is None:
        return False
    return fence.lock not in base.fences and len(base.fences) >= FENCES_MAX


READ_BACK = ReadBack()
FORCED_READ_BACK = ReadBack(force_accept=True)
