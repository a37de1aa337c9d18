"""The errors that the client raises.

The first question after an error is whether the data changed, so the hierarchy is organized by the answer:

KvstoreError
├── NotApplied                  nothing was changed, and nothing will be
│   ├── NoNodeReachable         the client could not connect to any node
│   ├── BadRequest              the request is invalid, so a retry will not help
│   │   ├── NeedsStrong         the request requires the strong consistency level
│   │   ├── BadFence            the fencing token is malformed or was never issued
│   │   ├── Unsupported         the engine, such as etcd, or an older node lacks the feature
│   │   └── TooLarge            a value, a batch, a transaction or a snapshot exceeds a size limit
│   ├── QuotaExceeded           the write would exceed the quota of a prefix
│   ├── NotAllowed              authentication failed, or a permission is missing
│   ├── Unavailable             a temporary failure; a later retry may succeed
│   │   ├── QuorumUnavailable   too few replicas are reachable
│   │   │   └── VersionLost     no replica has the version that a session or `at_least` requires
│   │   ├── Overloaded          the node or the access token has too many requests
│   │   └── DiskFull            the node is out of disk space
│   ├── ConditionFailed         the key is not in the state that the request requires
│   │   ├── VersionMismatch     the key has a different version, or does not exist
│   │   ├── Exists              the key already exists
│   │   ├── ValueMismatch       a transaction's comparison found a different value
│   │   ├── NotFound            the key to touch does not exist
│   │   ├── NotANumber          the value to increment is not an integer
│   │   ├── NotAnObject         the value to patch is not a JSON object
│   │   ├── OutOfRange          an increment would exceed its minimum or maximum
│   │   └── Fenced              a later holder of the lock has already used the key
│   ├── LockHeld                others still held the lock when the wait ended
│   └── LockLost                the caller no longer holds the lock
├── OutcomeUnknown              the write may or may not be applied, now or later
└── ReadFailed                  a read failed; nothing was changed
    └── ReadTimedOut            too few replicas responded in time
"""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from kvstore.values import Receipt

Outcome = Literal["not-applied", "unknown", "none"]
"""What happened to the write of a failed request. A failed read has the outcome "none"."""


class KvstoreError(Exception):
    """The base class of all kvstore errors.

    Each error belongs to one of three groups, which tell whether the data changed: `NotApplied`, `OutcomeUnknown` and
    `ReadFailed`.
    """

    code = "error"
    """A stable identifier of the error for programs, such as "version-mismatch".

    The HTTP API uses the same error codes.
    """
    outcome: Outcome = "none"
    """What happened to the write: "not-applied", "unknown", or "none" if the request was a read."""

    def __init__(
        self,
        detail: str,
        *,
        code: str | None = None,
        status: int | None = None,
        receipt: "Receipt | None" = None,  # noqa: UP037 - inspect.signature() would evaluate the name
        **fields: Any,
    ) -> None:
        """Create an error.

        Args:
            detail: The message, which says what happened and what to do.
            code: The error code, if it differs from the class's default.
            status: The HTTP status of the node's response, if there was one.
            receipt: The receipt in the node's response, if it had one.
            **fields: Further data about the error, such as `version` or `holder`.
        """
        super().__init__(detail)
        self.detail = detail
        """The human-readable error message.

        Its wording may change between releases, so programs should check `code`.
        """
        if code is not None:
            self.code = code
        self.status = status
        """The HTTP status of the node's response, or None if the error did not come from a node."""
        self.receipt = receipt
        """The `Receipt` that says which replicas took part in the failed request, or None if the response had none."""
        self.fields: Mapping[str, Any] = fields
        """Further data about the error, such as `version` or `holder`, from the JSON body of the error response."""

    def _typed_field[T](self, name: str, kind: type[T]) -> T | None:
        """Return an entry of `fields`, or None if the entry is missing or has another type."""
        value = self.fields.get(name)
        return value if isinstance(value, kind) else None

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the error with all its fields, so that a process pool can pass it to the parent process."""
        return _unpickle_error, (type(self), self.detail, self.code, self.status, self.receipt, dict(self.fields))


class NotApplied(KvstoreError):
    """The request failed and changed nothing, and it cannot take effect later."""

    code = "not-applied"
    outcome = "not-applied"


class NoNodeReachable(NotApplied):
    """The client could not connect to any node. Check the addresses, the network and the TLS settings."""

    code = "no-node-reachable"


class BadRequest(NotApplied):
    """The request is invalid. Retrying the same request will not help."""

    code = "bad-request"


class NeedsStrong(BadRequest):
    """The request uses a feature that requires the strong consistency level, such as a condition or a fencing token."""

    code = "needs-strong"


class BadFence(BadRequest):
    """The fencing token is malformed or was never issued, or too many different locks have fenced the same key."""

    code = "bad-fence"


class Unsupported(BadRequest):
    """The store lacks the feature. The cases are listed in docs/guides/backends.md and docs/guides/upgrade.md."""

    code = "unsupported"

    @property
    def feature(self) -> str | None:
        """The name of the unsupported feature, such as "w" or "ttl"."""
        return self._typed_field("feature", str)


class TooLarge(BadRequest):
    """A value, a batch, a transaction or a snapshot listing exceeds a size limit."""

    code = "too-large"

    @property
    def limit(self) -> int | None:
        """The limit that was exceeded, as a number of bytes, operations or keys."""
        return self._typed_field("limit", int)


class QuotaExceeded(NotApplied):
    """The write would exceed the quota of a prefix. A retry helps only after space is freed or the quota is raised."""

    code = "quota-exceeded"

    @property
    def prefix(self) -> str | None:
        """The prefix that has the quota."""
        return self._typed_field("prefix", str)

    @property
    def unit(self) -> str | None:
        """The unit of `usage` and `limit`, which is "keys" or "bytes"."""
        return self._typed_field("unit", str)

    @property
    def usage(self) -> int | None:
        """What the prefix holds without the write."""
        return self._typed_field("usage", int)

    @property
    def limit(self) -> int | None:
        """What the prefix may hold."""
        return self._typed_field("limit", int)


class NotAllowed(NotApplied):
    """Permission denied: the access token is missing or invalid, or lacks the permission that the request needs."""

    code = "forbidden"


class Unavailable(NotApplied):
    """The store cannot serve the request at the moment. A later retry, or another node, may succeed."""

    code = "unavailable"


class QuorumUnavailable(Unavailable):
    """Too few replicas of the key are reachable for the requested consistency level."""

    code = "quorum-unavailable"


class VersionLost(QuorumUnavailable):
    """The store does not have the version that a session or `at_least` requires, for example after a restore.

    Retrying does not help, so start a new session or read without `at_least`.
    """

    code = "version-lost"


class Overloaded(Unavailable):
    """The node rejected the request because it is overloaded. Retry later, or reduce the load.

    The code is `rate-limited` if the request exceeded the rate limit of its access token.
    """

    code = "overloaded"


class DiskFull(Unavailable):
    """The write was rejected because the node is out of disk space."""

    code = "disk-full"


class ConditionFailed(NotApplied):
    """The key is not in the state that the request requires, so nothing was changed."""

    code = "condition-failed"

    @property
    def key(self) -> str | None:
        """The key whose condition failed in a transaction. Outside a transaction, `key` may be None."""
        return self._typed_field("key", str)

    @property
    def version(self) -> str | None:
        """The current version of the key, or None if the key does not exist."""
        return self._typed_field("version", str)


class VersionMismatch(ConditionFailed):
    """A conditional write failed, because the key has changed since it was read or does not exist."""

    code = "version-mismatch"


class Exists(ConditionFailed):
    """A write that should only create a key failed, because the key already exists."""

    code = "exists"


class ValueMismatch(ConditionFailed):
    """A comparison in a transaction failed, because the key has a different value or does not exist."""

    code = "value-mismatch"


class NotFound(ConditionFailed):
    """The key of a `Touch` in a transaction does not exist, or a key has no history or not the requested version in it.

    `get()` returns None for a missing key.
    """

    code = "no-value"


class NotANumber(ConditionFailed):
    """An increment failed, because the key's value is not a decimal integer."""

    code = "not-a-number"


class NotAnObject(ConditionFailed):
    """A patch failed, because the key's value is not a JSON object."""

    code = "not-an-object"


class OutOfRange(ConditionFailed):
    """An increment failed, because the result would be below `min` or above `max`."""

    code = "out-of-range"

    @property
    def value(self) -> int | None:
        """The current value of the counter, which the failed increment did not change."""
        return self._typed_field("value", int)


class Fenced(ConditionFailed):
    """The fencing token is stale, because a later holder of the lock has already used the key.

    Stop the work that the lock protects, and acquire the lock again.
    """

    code = "fenced"

    @property
    def fence(self) -> int | None:
        """The highest fencing token of the lock that has been used with the key."""
        return self._typed_field("fence", int)


class LockHeld(NotApplied):
    """The lock was not acquired, because another client still held it when the waiting time ran out."""

    code = "lock-held"

    @property
    def holder(self) -> str | None:
        """The owner name of one current holder, or None if the lock is free but reserved for earlier waiters."""
        return self._typed_field("holder", str)

    @property
    def retry_after(self) -> float | None:
        """The seconds until the lock may become free, if its holder does not renew it."""
        seconds = self.fields.get("retry_after")
        return float(seconds) if isinstance(seconds, int | float) else None


class LockLost(NotApplied):
    """The caller no longer holds the lock, because it was released or its lease expired."""

    code = "lock-lost"


class OutcomeUnknown(KvstoreError):
    """The write may or may not have been applied, and may still be applied later.

    To learn whether the write was applied, repeat the call with the error's `idempotency_key`. If the error has no
    idempotency key, retry only if applying the write twice does no harm: a read cannot rule out that it is still on
    its way.
    """

    code = "outcome-unknown"
    outcome = "unknown"

    @property
    def idempotency_key(self) -> str | None:
        """The idempotency key to pass to a repeated call to learn the outcome, or None if the write had no such key.

        Repeat the call promptly, because the outcome stays unknown once the store has dropped the result. That happens
        after ten minutes, or sooner if the client generated the key and writes again.
        """
        return self._typed_field("idempotency_key", str)

    @property
    def version(self) -> str | None:
        """The version that the key will have if the write is applied, or None if that version is not known."""
        return self._typed_field("version", str)


class ReadFailed(KvstoreError):
    """A read failed without changing anything, and can safely be retried."""

    code = "read-failed"


class ReadTimedOut(ReadFailed):
    """A read timed out, because too few replicas responded in time."""

    code = "timeout"


def _class_and_subclasses(kind: type[KvstoreError]) -> Iterator[type[KvstoreError]]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _class_and_subclasses(subclass)


ERROR_CLASS_BY_CODE: dict[str, type[KvstoreError]] = {
    **{kind.code: kind for kind in _class_and_subclasses(KvstoreError)},
    **dict.fromkeys(("bad-parameter", "bad-key", "bad-json", "quorum-too-small", "quorum-too-large"), BadRequest),
    **dict.fromkeys(("unauthenticated", "too-many-attempts"), NotAllowed),
    "token-exists": Exists,
    "rate-limited": Overloaded,
    **dict.fromkeys(
        ("change-refused", "history-loss", "promoted", "restore-refused", "snapshot-gone"), ConditionFailed
    ),
    "idempotency-key-reused": BadRequest,
    "result-erased": OutcomeUnknown,
    **dict.fromkeys(("slow-body", "not-yet-supported", "restore-unfinished"), Unavailable),
}
"""The exception class that the client raises for each error code of the HTTP API."""


def _unpickle_error(
    kind: type[KvstoreError], detail: str, code: str, status: int | None, receipt: Receipt | None, fields: Any
) -> KvstoreError:
    return kind(detail, code=code, status=status, receipt=receipt, **fields)
