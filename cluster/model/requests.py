"""The read, write and list requests that the coordinator accepts, and their outcomes.

Outcomes are return values and not exceptions, because a lost quorum is an expected result. The type of a write's
outcome is the only evidence of whether the write was applied:

    WriteOutcome              Was the write applied?
    ├── WriteOk               Yes.
    ├── Conflict              No. The condition was false, or the key has seen a higher fencing token.
    ├── InvalidFence          No. The lock never granted that fencing token.
    ├── ReplicasUnavailable   No. Too few replicas were reachable, so nothing was sent.
    ├── NodeOverloaded        No. Too many requests are already waiting.
    ├── NoDiskSpace           No. The coordinator's disk is full.
    ├── PolicyViolation       No. The key's policy forbids the write.
    ├── OverQuota             No. The write would exceed the quota of a prefix.
    └── Unknown               Possibly, now or later.

    ReadOutcome, ListOutcome
    ├── ReadOk, ListOk
    ├── ReplicasUnavailable   Too few replicas were reachable.
    ├── NodeOverloaded        Too many requests are already waiting.
    ├── TimedOut              The replicas did not reply in time.
    ├── Conflict              Fenced reads only. The key has seen a higher token, or has too many tokens.
    └── InvalidFence          Fenced reads only. The lock never granted that token.
"""

from enum import IntEnum
from typing import Literal

import msgspec

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.listing_snapshot import ListingSnapshot
from kvstore.storage.live_row import LiveRow
from kvstore.storage.record import NonNegativeInt64, Record


class ConditionKind(IntEnum):
    ALWAYS = 0
    IF_VERSION = 1
    """The key must have a value with exactly the given version."""
    IF_EXISTS = 2
    IF_ABSENT = 3


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The condition of a write. The condition is checked and the write is applied in one atomic step."""

    kind: ConditionKind = ConditionKind.ALWAYS
    version: int = 0

    def holds(self, base: Record | None) -> bool:
        """Return True if the condition is met by the key's record `base`. A tombstone counts as an absent key."""
        present = base is not None and base.value is not None
        if self.kind == ConditionKind.ALWAYS:
            return True
        if self.kind == ConditionKind.IF_VERSION:
            return present and base is not None and base.version == self.version
        return present == (self.kind == ConditionKind.IF_EXISTS)


ALWAYS = Condition()
IF_ABSENT = Condition(ConditionKind.IF_ABSENT)

FENCES_MAX = 100
"""The maximum number of locks for which one key stores fencing tokens.

The fencing tokens are stored and sent with the key in every Paxos round, and take 26 KB with the longest lock names. An
application only reaches this limit if it generates a new lock name each time.
"""


class FencingToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies one grant of a lock. A key that has seen a higher number for that lock rejects the request."""

    lock: str
    number: NonNegativeInt64


class ReadRequest(msgspec.Struct, frozen=True, gc=False):
    """A request to read one key."""

    key: bytes
    level: Level
    needed: int
    """The number of replicas that must reply (consistency.quorum_size). If the read carries a fencing token, this is
    the number of replicas that must have that token on disk.
    """
    timeout_s: float
    fence: FencingToken | None = None
    """A fencing token that the key must store before the read returns. Only strong reads may have one."""
    at_least: int = 0
    """The minimum version that the read may return."""
    ignores_intent: bool = False
    """True if a weak read returns the old value of a locked key, without asking whether the transaction committed."""
    max_staleness_s: float | None = None
    """Lets a strong read without a fencing token return the result of one that began at most this long ago."""
    in_session: bool = False
    """True if the client may have seen that the key is absent, even if `at_least` has no version for that."""


class ListRequest(msgspec.Struct, frozen=True, gc=False):
    """A request to list or count one page of the keys that have a given prefix."""

    prefix: bytes
    after: bytes | None
    """The page starts after this key, in the direction of the listing."""
    limit: int
    """The most keys to list. With 0, the keys are only counted, for as long as the timeout allows."""
    values: bool
    level: Level
    needed: int
    timeout_s: float
    start: bytes = b""
    """The lowest key to list."""
    end: bytes = b""
    """Only keys below this one are listed. An empty value means that there is no such bound."""
    reverse: bool = False
    delimiter: bytes = b""
    """Keys that contain this text after the prefix are listed only as their common prefix, up to and including it."""
    snapshot: ListingSnapshot | None = None
    """The snapshot to read the page from. The outcome is ReplicasUnavailable if the snapshot cannot decide a key."""
    replicates: bool = False
    """True if `needed` replicas must hold the record of every key that the page covers, including the tombstones."""
    at_least: tuple[tuple[bytes, int], ...] = ()
    """Keys in ascending order, each with the oldest version that a weak or eventual page may reflect."""


class ReadOk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of a successful read. If the key has no value, `record` is None or a tombstone."""

    record: Record | None
    acks: int
    """The number of replicas whose replies the result is based on."""
    replicas: tuple[str, ...]
    """The names of the replicas that replied."""
    is_estimate: bool = False
    """True if the record includes changes from this node's outbox. No replica has or will have its version."""
    change_version: int = 0
    """For an estimate, the provisional version of the latest change that it includes, if that is known."""
    age_s: float = 0.0
    """For a bounded read, the record reflects all strong writes that were acknowledged this long before the request."""


class WriteOk(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Reports that the write was applied, or that a newer weak write has already superseded it."""

    version: int
    acks: int
    """The number of replicas that had the write on disk when the response was sent. The count is 1 if only the
    coordinator has the write, as a hint.
    """
    replicas: tuple[str, ...]
    hinted: bool = False
    """True if the coordinator stored the write on its own disk, as a hint for unreachable replicas or as a deferred
    write.
    """
    deferred: bool = False
    """True if the `replicas` keep the write beside their records of the key, until the write is merged."""
    unreplicated: bool = False
    """True if an eventual write has reached no replica, so that even a read of all replicas can miss it."""


DELIVERY_FLAGS = ("hinted", "deferred", "unreplicated")
"""The fields of WriteOk that receipts show under the same names. The others are set only together with `hinted`."""


class Conflict(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Reports that a request was rejected because its condition was false or its fencing token was not accepted.

    A stale fencing token is reported in preference to a false condition. The record that caused the rejection is
    committed on a majority of replicas.
    """

    version: int | None
    """The key's current version, or None if the key has no value."""
    acks: int
    replicas: tuple[str, ...]
    fence: int | None = None
    """The highest fencing token that the key has seen for the lock. Set only if the request's token was stale."""
    too_many_fences: bool = False
    """True if the request was rejected because the key already stores fencing tokens for FENCES_MAX other locks."""
    queue_ticket: NonNegativeInt64 = 0
    """A queue ticket that the client sends with its retry, so that the retry goes before later competitors for the key.
    The value is 0 if a ticket would not help.
    """


class InvalidFence(msgspec.Struct, frozen=True, gc=False):
    """Reports that the lock never granted the request's fencing token. The request was not applied."""

    highest: int
    """The highest fencing token that the lock has granted, or 0 if the lock was never acquired."""
    is_before_restore: bool = False
    """True if the fencing token dates from before this cluster was restored from a backup."""
    lowest_usable: int = 0
    """The lock's tokens below this one are retired (locks/forgetting.py)."""
    is_stale: bool = False
    """True if the lock may have granted the token after all, but so long ago that it is retired or forgotten."""


class ReplicasUnavailable(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Reports that too few replicas were available. The request was not applied."""

    needed: int
    got: int
    replicas: tuple[str, ...]
    reason: str = ""
    """A message that says what is wrong and what to do. It is set only if the node that received the request is the
    cause.
    """


class VersionMissing(ReplicasUnavailable, frozen=True, gc=False):
    """The cluster does not have the version that a read requires. This outcome is never sent to another node."""

    is_before_restore: bool = False
    """True if the version dates from before this cluster was restored from a backup."""


class NodeOverloaded(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Reports that too many requests are waiting. The request was not applied; retry it after `retry_after_s`."""

    retry_after_s: float


class NoDiskSpace(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reports that the coordinator's disk is full, so the write was not applied. The client is shown `reason`."""

    reason: str
    is_for_history: bool = False
    """True if a delete was rejected only because its history entry needs space."""


class PolicyViolation(msgspec.Struct, frozen=True, gc=False):
    """Reports that the policy of a key forbids the write, which was not applied."""

    key: bytes
    value_bytes_max: int
    """The limit that the value exceeds, or 0 if the key has history and the write was not strong."""
    prefix: bytes
    """The prefix of the policy that sets the limit or keeps the history."""


class OverQuota(msgspec.Struct, frozen=True, gc=False):
    """Reports that a write would exceed the quota of a prefix, and was not applied."""

    prefix: bytes
    unit: Literal["keys", "bytes"]
    usage: int
    limit: int
    growth: int


class Unknown(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Reports that the outcome of a write is unknown: it may have been applied, or may still be applied later.

    `version` is the version that the write would have, if one was assigned.
    """

    needed: int
    got: int
    replicas: tuple[str, ...]
    version: int | None
    is_id_reused: bool = False
    """True if the write was refused because its request id (idempotency key) was already used for a different
    operation.
    """
    is_id_forgotten: bool = False
    """True if the write's request id is so old that no attempt can find out whether an earlier one was applied."""


class TimedOut(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reports that too few replicas replied to a read before the timeout."""

    needed: int
    got: int
    replicas: tuple[str, ...]


class ListOk(msgspec.Struct, frozen=True, gc=False):
    """One page of existing keys in order, each with its version, size, content type and, if requested, value."""

    entries: list[LiveRow]
    next_after: bytes | None
    """The `after` argument that fetches the next page, or None if this is the last page."""
    acks: int
    replicas: tuple[str, ...]
    count: int = 0
    """The number of keys on the page. It is also set if the keys were only counted."""
    snapshot_id: str | None = None
    """The id of the snapshot from which the next page must be read, if the listing shows one moment."""


WriteOutcome = (
    WriteOk
    | Conflict
    | InvalidFence
    | ReplicasUnavailable
    | NodeOverloaded
    | NoDiskSpace
    | PolicyViolation
    | OverQuota
    | Unknown
)
ReadOutcome = ReadOk | ReplicasUnavailable | NodeOverloaded | TimedOut
FencedReadOutcome = ReadOutcome | Conflict | InvalidFence
ListOutcome = ListOk | ReplicasUnavailable | NodeOverloaded | TimedOut
