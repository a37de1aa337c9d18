"""Edits: what can be asked of one key in one step, alone or in a transaction, in a cluster or in a file. Pure.

An edit is an action under conditions. What comes of it depends on the record alone, so whoever has that can tell.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.changes import exceeds_fence_limit, highest_fence_seen
from kvstore.cluster.model.requests import ALWAYS, Condition, Conflict, FencingToken
from kvstore.storage.ballot import NONE
from kvstore.storage.record import NonNegativeInt64, Record, is_intent
from kvstore.storage.request_log import RequestId

DIGITS_MAX = 1_000
"""Of a counter: reading a longer number takes time that grows with its square."""
COUNTER_TYPE = "text/plain; charset=utf-8"
LOGGED_VALUE_BYTES_MAX = 256
"""The largest previous value, with its content type, that a getset with a request id returns. The result stays in the
key's request log, and the log is sent with every later write of the key."""
_INTEGER = re.compile(rb"\s{0,8}[-+]?[0-9]{1,%d}\s{0,8}" % DIGITS_MAX)
_ABSENT = Record(NONE, NONE, False, None)


class GetAction(Struct, frozen=True, array_like=True, tag=1):
    """Tell the value."""


class SetAction(Struct, frozen=True, array_like=True, tag=2):
    """Write this value; None deletes."""

    value: bytes | None
    content_type: str = ""
    keeps_ttl: bool = False
    returns_old: bool = False


class AddAction(Struct, frozen=True, array_like=True, tag=3):
    """Add to a value that is a decimal number, or to 0. Numbers are texts here: messages have none above 64 bits."""

    by: str = "1"
    minimum: str | None = None
    maximum: str | None = None
    """A sum beyond one of these is refused."""


class AppendAction(Struct, frozen=True, array_like=True, tag=4):
    """Put bytes behind the value, which keeps its type, unless it would be longer than bytes_max then."""

    value: bytes
    content_type: str
    bytes_max: int


class TouchAction(Struct, frozen=True, array_like=True, tag=5):
    """Give the value a new time to live, or none."""


class OperationResult(Struct, frozen=True, array_like=True, tag=7):
    """What came of an edit."""

    version: int
    """The version of what is there afterwards, a deletion's too."""
    size: int
    expires_at_ms: int
    """These two of the value afterwards."""
    returned_value: Record | None = None
    """The value that Get found, that Add made, or that a Set which tells it replaced."""
    replicas: tuple[str, ...] = ()


class InvalidValue(Struct, frozen=True, array_like=True, tag=8):
    """The value is not one that the edit can do with."""

    reason: Literal["not-found", "not-a-number", "out-of-range", "too-large", "value-mismatch"]
    version: int | None
    number: str | None = None
    """What the counter stays at, where the sum was out of range."""
    replicas: tuple[str, ...] = ()


class AtomicOperation(Struct, frozen=True, array_like=True, tag=4):
    """One action on a key, if all its conditions hold."""

    action: GetAction | SetAction | AddAction | AppendAction | TouchAction | None
    """None only compares."""
    condition: Condition = ALWAYS
    equals: bytes | None = None
    """The value that must be there."""
    fence: FencingToken | None = None
    ttl_ms: NonNegativeInt64 = 0
    """0 is for ever. For Add, Append and a Set that keeps the old one, only where they make the key."""
    queue_ticket: NonNegativeInt64 = 0
    """See WriteRequest."""
    now_ms: NonNegativeInt64 = 0
    """The coordinator's clock."""
    request_id: RequestId | None = None
    """Set if the edit runs alone and is safe to retry (retries.py)."""

    @property
    def writes(self) -> bool:
        """Whether the key has a new version afterwards."""
        return self.action is not None and type(self.action) is not GetAction

    @property
    def reads(self) -> bool:
        """Whether the result or the new record depends on the value that is there."""
        action = self.action
        is_blind = type(action) is SetAction and not (action.keeps_ttl or action.returns_old)
        return not is_blind or bool(self.condition.kind) or self.equals is not None

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """As a change by itself: the record to propose, or None."""
        evaluated = None if is_intent(base) else evaluate([self], base, ballot)
        return with_lineage(evaluated.record, base, [self]) if isinstance(evaluated, Evaluated) else None

    def outcome(
        self, base: Record | None, version: int, replicas: tuple[str, ...]
    ) -> OperationResult | Conflict | InvalidValue:
        """What is told of it, once these replicas have settled what it makes of that record."""
        evaluated = evaluate([self], base, version)
        if isinstance(evaluated, Evaluated):
            return replace(evaluated.results[0], replicas=replicas)
        if isinstance(evaluated.reason, Conflict):
            return replace(evaluated.reason, acks=len(replicas), replicas=replicas)
        return replace(evaluated.reason, replicas=replicas)


class Evaluated(NamedTuple):
    """All of some edits apply."""

    record: Record
    """What they leave, with their fences. Where none of them writes, that is all that is new."""
    results: list[OperationResult]


class OperationFailed(Struct, frozen=True, array_like=True, tag=2):
    """The edit at this place does not apply, and so none was."""

    index: int
    reason: Conflict | InvalidValue


def evaluate(operations: Iterable[AtomicOperation], base: Record | None, version: int) -> Evaluated | OperationFailed:
    """Each on what the one before has left. base: a tombstone, if it has expired. version: of what is written."""
    record = base or _ABSENT
    results = []
    for index, operation in enumerate(operations):
        after = _check_conditions(operation, record) or _apply_action(operation, record, version)
        if not isinstance(after, Record):
            return OperationFailed(index, after)
        results.append(_result(operation, record, after))
        record = after if operation.fence is None else after.with_fences({operation.fence.lock: operation.fence.number})
    return Evaluated(record, results)


def with_lineage(record: Record, base: Record | None, operations: Sequence[AtomicOperation]) -> Record:
    """Return `record`, which the edits made of `base`, marked with the writes that it derives from."""
    if not any(operation.reads for operation in operations):
        return record
    return record.derived_from(base, keeps_value=is_touch_only(operations))


def is_touch_only(operations: Iterable[AtomicOperation]) -> bool:
    """Return True if none of the edits changes the value."""
    return all(type(operation.action) is TouchAction for operation in operations if operation.writes)


def fits_request_log(value: bytes | None, content_type: str) -> bool:
    """Return True if this value is small enough to be logged as the result of a getset."""
    return value is None or len(value) + len(content_type) <= LOGGED_VALUE_BYTES_MAX


def _check_conditions(operation: AtomicOperation, record: Record) -> Conflict | InvalidValue | None:
    fence = operation.fence
    version = _version(record)
    if fence is not None and (seen := highest_fence_seen(record, fence)) > fence.number:
        return Conflict(version, 0, (), fence=seen)
    if not operation.condition.holds(record):
        return Conflict(version, 0, ())
    if operation.equals not in (None, record.value):
        return InvalidValue("value-mismatch", version)
    return (
        Conflict(version, 0, (), too_many_fences=True)
        if fence is not None and exceeds_fence_limit(record, fence)
        else None
    )


def _apply_action(operation: AtomicOperation, record: Record, version: int) -> Record | InvalidValue:
    old = record.value
    new_expiry_ms = operation.ttl_ms and operation.now_ms + operation.ttl_ms
    kept_expiry_ms = new_expiry_ms if old is None else record.expires_at_ms

    def written(value: bytes | None, content_type: str, expires_at_ms: int) -> Record:
        return Record(version, version, False, value, content_type, expires_at_ms, record.fences)

    match operation.action:
        case SetAction(returns_old=True) if operation.request_id is not None and not fits_request_log(
            old, record.content_type
        ):
            return InvalidValue("too-large", record.version)
        case SetAction(None):
            return written(None, "", 0)
        case SetAction(value, content_type, keeps_ttl):
            return written(value, content_type, kept_expiry_ms if keeps_ttl else new_expiry_ms)
        case AddAction() as add:
            total = _sum(add, record)
            return (
                written(total, record.content_type or COUNTER_TYPE, kept_expiry_ms)
                if isinstance(total, bytes)
                else total
            )
        case AppendAction(suffix, _, bytes_max) if len(old or b"") + len(suffix) > bytes_max:
            return InvalidValue("too-large", _version(record))
        case AppendAction(suffix, content_type):
            return written((old or b"") + suffix, record.content_type or content_type, kept_expiry_ms)
        case TouchAction():
            return InvalidValue("not-found", None) if old is None else written(old, record.content_type, new_expiry_ms)
    return record


def _sum(add: AddAction, record: Record) -> bytes | InvalidValue:
    if record.value is not None and not _INTEGER.fullmatch(record.value):
        return InvalidValue("not-a-number", record.version)
    number = int(record.value or 0)
    total = number + int(add.by)
    if int(add.minimum or total) <= total <= int(add.maximum or total) and _INTEGER.fullmatch(text := b"%d" % total):
        return text
    return InvalidValue("out-of-range", _version(record), str(number))


def _result(operation: AtomicOperation, before: Record, after: Record) -> OperationResult:
    returned_value = None
    match operation.action:
        case AddAction():
            returned_value = after.without_fences()
        case GetAction() | SetAction(returns_old=True) if before.value is not None:
            returned_value = before.without_fences()
    return OperationResult(after.version, len(after.value or b""), after.expires_at_ms, returned_value)


def _version(record: Record) -> int | None:
    return None if record.value is None else record.version
