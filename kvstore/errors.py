"""What an application is told when something did not go as asked.

The first question after an error is whether the data changed, so that is what the tree is sorted by:

KvstoreError
├── NotApplied                  surely nothing was changed, now or later
│   ├── NoNodeReachable         no node could be asked
│   ├── BadRequest              it can't mean anything; asking again won't help
│   │   ├── NeedsStrong         a condition or fence at a level that can't keep it
│   │   ├── BadFence            a fence that the lock never granted, or that can't be read
│   │   ├── Unsupported         the engine behind the address can't do that
│   │   └── TooLarge            a value, a batch, a name
│   ├── NotAllowed              who asked may not
│   ├── Unavailable             it could not be done now; later, or through another node, it may
│   │   ├── QuorumUnavailable   too few replicas could be reached
│   │   │   └── VersionLost     no replica has the version that a session or `at_least` requires
│   │   ├── Overloaded          too much to do
│   │   └── DiskFull            no room on the node's disk
│   ├── ConditionFailed         the key is not as the write wanted it, or the read under a fence
│   │   ├── VersionMismatch     it has another version, or none
│   │   ├── Exists              it has a value already
│   │   ├── ValueMismatch       it has another value than a transaction compares it with
│   │   ├── NotFound            it has none to be touched
│   │   ├── NotANumber          it has one that can't be added to
│   │   ├── OutOfRange          the sum would be beyond its limits
│   │   └── Fenced              it has seen a higher fence of that lock: another holds the lock by now
│   ├── LockHeld                others hold the lock, and the wait is over
│   └── LockLost                the lock is no longer this holder's
├── OutcomeUnknown              a write that may be applied, now or later: read before you repeat it
└── ReadFailed                  a read without an answer; nothing was changed
    └── ReadTimedOut            too few answered in time
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeVar

if TYPE_CHECKING:
    from kvstore.values import Receipt

Outcome = Literal["not-applied", "unknown", "none"]
"""What became of the write; a read has `none`."""
T = TypeVar("T")


class KvstoreError(Exception):
    """The root of what a client can be told."""

    code = "error"
    """As the HTTP API has it: see the table of errors in docs/http.md."""
    outcome: Outcome = "none"

    def __init__(
        self,
        detail: str,
        *,
        code: str | None = None,
        status: int | None = None,
        receipt: Receipt | None = None,
        **fields: Any,
    ) -> None:
        """detail: in words a person can act on. fields: what else is known, such as `version` or `holder`."""
        super().__init__(detail)
        self.detail = detail
        if code is not None:
            self.code = code
        self.status = status
        """The HTTP status; None where no node said it."""
        self.receipt = receipt
        """Who was asked, where the answer said."""
        self.fields: Mapping[str, Any] = fields
        """What else is known: the members of the problem object."""

    def _typed_field(self, name: str, kind: type[T]) -> T | None:
        """One of the fields, where it is there and of that kind."""
        value = self.fields.get(name)
        return value if isinstance(value, kind) else None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles with its fields, so that a pool of processes may hand it on."""
        return _unpickle_error, (type(self), self.detail, self.code, self.status, self.receipt, dict(self.fields))


class NotApplied(KvstoreError):
    """Surely nothing was changed, now or later."""

    code = "not-applied"
    outcome = "not-applied"


class NoNodeReachable(NotApplied):
    """No node could be asked."""

    code = "no-node-reachable"


class BadRequest(NotApplied):
    """It can't mean anything; asking again won't help."""

    code = "bad-request"


class NeedsStrong(BadRequest):
    """A condition or a fence holds only at the strong level."""

    code = "needs-strong"


class BadFence(BadRequest):
    """The lock never granted this fence, or it can't be read."""

    code = "bad-fence"


class Unsupported(BadRequest):
    """The engine behind the address can't do that: see docs/engines.md."""

    code = "unsupported"

    @property
    def feature(self) -> str | None:
        """What it can't do, such as `w` or `ttl`."""
        return self._typed_field("feature", str)


class TooLarge(BadRequest):
    """A value, a batch or a name has more than is taken."""

    code = "too-large"

    @property
    def limit(self) -> int | None:
        """How much is taken."""
        return self._typed_field("limit", int)


class NotAllowed(NotApplied):
    """Who asked may not."""

    code = "forbidden"


class Unavailable(NotApplied):
    """It could not be done now; later, or through another node, it may."""

    code = "unavailable"


class QuorumUnavailable(Unavailable):
    """Too few replicas could be reached."""

    code = "quorum-unavailable"


class VersionLost(QuorumUnavailable):
    """The store does not have the version that a session or `at_least` requires, for example after a restore.

    A retry does not help. Start a new session, or read without `at_least`.
    """

    code = "version-lost"


class Overloaded(Unavailable):
    """Too much to do right now."""

    code = "overloaded"


class DiskFull(Unavailable):
    """No room on the node's disk."""

    code = "disk-full"


class ConditionFailed(NotApplied):
    """The key is not as the write wanted it."""

    code = "condition-failed"

    @property
    def key(self) -> str | None:
        """Of a transaction: the key at which it failed."""
        return self._typed_field("key", str)

    @property
    def version(self) -> str | None:
        """The version that the key has; None where it has no value."""
        return self._typed_field("version", str)


class VersionMismatch(ConditionFailed):
    """The key has another version than the write wanted, or no value."""

    code = "version-mismatch"


class Exists(ConditionFailed):
    """The key has a value already."""

    code = "exists"


class ValueMismatch(ConditionFailed):
    """The key has another value than a transaction compares it with, or none."""

    code = "value-mismatch"


class NotFound(ConditionFailed):
    """The key that was to be touched has no value."""

    code = "no-value"


class NotANumber(ConditionFailed):
    """The value that was to be added to is no whole number."""

    code = "not-a-number"


class OutOfRange(ConditionFailed):
    """The sum would be below `min` or above `max`."""

    code = "out-of-range"

    @property
    def value(self) -> int | None:
        """What the counter stays at."""
        return self._typed_field("value", int)


class Fenced(ConditionFailed):
    """The key has seen a higher fence of that lock: who wrote held it once, and another has it by now."""

    code = "fenced"

    @property
    def fence(self) -> int | None:
        """The highest that the key has seen."""
        return self._typed_field("fence", int)


class LockHeld(NotApplied):
    """Others hold the lock, and the wait is over."""

    code = "lock-held"

    @property
    def holder(self) -> str | None:
        """The owner that holds it; one of them, where several do."""
        return self._typed_field("holder", str)

    @property
    def retry_after(self) -> float | None:
        """Seconds until it may be free, if nobody renews it."""
        seconds = self.fields.get("retry_after")
        return float(seconds) if isinstance(seconds, int | float) else None


class LockLost(NotApplied):
    """The lock is no longer this holder's: released, or its lease is over."""

    code = "lock-lost"


class OutcomeUnknown(KvstoreError):
    """A write that may be applied, now or later: read before you repeat it."""

    code = "outcome-unknown"
    outcome = "unknown"

    @property
    def idempotency_key(self) -> str | None:
        """Return the key with which a repeated call finds out the outcome, or None if the write had no key.

        Repeat the call at once. The result is kept for ten minutes at most, and if the client chose the key, later
        writes can erase it sooner. The outcome then stays unknown.
        """
        return self._typed_field("idempotency_key", str)

    @property
    def version(self) -> str | None:
        """The version that the key has if the write is applied, where that is known."""
        return self._typed_field("version", str)


class ReadFailed(KvstoreError):
    """A read without an answer; nothing was changed. Reading again is safe."""

    code = "read-failed"


class ReadTimedOut(ReadFailed):
    """Too few answered in time."""

    code = "timeout"


def _class_and_subclasses(kind: type[KvstoreError]) -> Iterator[type[KvstoreError]]:
    yield kind
    for below in kind.__subclasses__():
        yield from _class_and_subclasses(below)


ERROR_CLASS_BY_CODE: dict[str, type[KvstoreError]] = {
    **{kind.code: kind for kind in _class_and_subclasses(KvstoreError)},
    **dict.fromkeys(("bad-parameter", "bad-key", "bad-json", "quorum-too-small", "quorum-too-large"), BadRequest),
    **dict.fromkeys(("unauthenticated", "too-many-attempts"), NotAllowed),
    "token-exists": Exists,
    **dict.fromkeys(("change-refused", "restore-refused", "snapshot-gone"), ConditionFailed),
    "idempotency-key-reused": BadRequest,
    **dict.fromkeys(("slow-body", "not-yet-supported", "restore-unfinished"), Unavailable),
}
"""Which error a code of the HTTP API is."""


def _unpickle_error(
    kind: type[KvstoreError], detail: str, code: str, status: int | None, receipt: Receipt | None, fields: Any
) -> KvstoreError:
    return kind(detail, code=code, status=status, receipt=receipt, **fields)
