"""Atomic operations on one key: get, set, increment, append, touch and patch, each with optional conditions.

An operation runs alone or inside a transaction. Its result depends only on the key's record, so the cluster, the file
backend and the etcd backend all evaluate operations with the pure functions of this module.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Literal, assert_never

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.changes import exceeds_fence_limit, highest_fence_seen, live_version
from kvstore.cluster.model.patches import DOCUMENT_BYTES_MAX, NoObject, apply_patches
from kvstore.cluster.model.requests import ALWAYS, Condition, Conflict, FencingToken
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Ancestry, NonNegativeInt64, Record, is_intent
from kvstore.storage.request_log import RequestId

DIGITS_MAX = 1_000
"""The maximum number of digits in a counter. The time to parse a number grows with the square of its length."""
COUNTER_TYPE = "text/plain; charset=utf-8"
LOGGED_VALUE_BYTES_MAX = 256
"""The largest previous value, including its content type, that a getset with an idempotency key can return. The result
is stored with the key so that a retry can replay it, and is sent with every later write of the key.
"""
_INTEGER = rb"\s{0,8}[-+]?[0-9]{1,%d}\s{0,8}" % DIGITS_MAX
"""The pattern of a counter. It is compiled on first use, because every command imports this module."""
_COUNTER_END = 10**DIGITS_MAX
_ABSENT = Record(NONE, NONE, False, None)


class GetAction(Struct, frozen=True, array_like=True, tag=1):
    """Returns the value of the key."""


class SetAction(Struct, frozen=True, array_like=True, tag=2):
    """Writes a value, or deletes the key if the value is None."""

    value: bytes | None
    content_type: str = ""
    keeps_ttl: bool = False
    returns_old: bool = False


class AddAction(Struct, frozen=True, array_like=True, tag=3):
    """Increments a counter that is stored as a decimal number. An absent key counts as 0.

    The numbers are strings, because msgpack has no integers above 64 bits.
    """

    by: str = "1"
    minimum: str | None = None
    """The operation is rejected if the sum would be below this number."""
    maximum: str | None = None
    """The operation is rejected if the sum would be above this number."""


class AppendAction(Struct, frozen=True, array_like=True, tag=4):
    """Appends bytes to the value, unless the result would exceed `bytes_max`.

    An existing value keeps its content type.
    """

    value: bytes
    content_type: str
    bytes_max: int


class TouchAction(Struct, frozen=True, array_like=True, tag=5):
    """Sets or removes the TTL of a key without changing its value."""


class PatchAction(Struct, frozen=True, array_like=True, tag=6):
    """Applies a JSON merge patch, unless the document or the result exceeds `bytes_max`. The key keeps its TTL."""

    value: bytes
    bytes_max: int
    version: int = NONE
    """The provisional version of a weak patch, which decides its place among the key's writes. A strong one is last."""
    more: tuple[tuple[int, bytes], ...] = ()
    """Further patches with their versions. The document is decoded only once for all of them."""

    def followed_by(self, others: Sequence[PatchAction]) -> PatchAction:
        more = tuple((other.version, other.value) for other in others)
        return replace(self, more=more)


Action = GetAction | SetAction | AddAction | AppendAction | TouchAction | PatchAction


class OperationResult(Struct, frozen=True, array_like=True, tag=7):
    """The result of an atomic operation that succeeded."""

    version: int
    """The version of the key after the operation. A deletion has a version too."""
    size: int
    """The length of the value after the operation, in bytes."""
    expires_at_ms: int
    """The expiry time of the value after the operation in Unix milliseconds, or 0 if the value never expires."""
    returned_value: Record | None = None
    """The value that a get read, the new value of a counter, or the previous value that a getset replaced."""
    replicas: tuple[str, ...] = ()


class InvalidValue(Struct, frozen=True, array_like=True, tag=8):
    """Reports that an operation does not fit the key's current value, such as an increment of a non-number."""

    reason: Literal["not-found", "not-a-number", "out-of-range", "too-large", "value-mismatch"]
    version: int | None
    number: str | None = None
    """For "out-of-range", the unchanged counter. For a patch's "value-mismatch", why the value is no JSON object."""
    replicas: tuple[str, ...] = ()


class AtomicOperation(Struct, frozen=True, array_like=True, tag=4):
    """One action on a key, which is applied only if all the conditions of the operation hold."""

    action: Action | None
    """The action to apply, or None if the operation only checks its conditions."""
    condition: Condition = ALWAYS
    equals: bytes | None = None
    """If set, the key must currently have exactly this value."""
    fence: FencingToken | None = None
    ttl_ms: NonNegativeInt64 = 0
    """The TTL to set, or 0 for no expiry. An increment, an append and a set with `keeps_ttl` use this TTL only if they
    create the key.
    """
    queue_ticket: NonNegativeInt64 = 0
    """The client's place in the queue for a contended key, as returned by its previous failed compare-and-set. Among
    competing conditional writes, the client that has been retrying longest goes first.
    """
    now_ms: NonNegativeInt64 = 0
    """The coordinator's time in Unix milliseconds. The TTL counts from this time."""
    request_id: RequestId | None = None
    """Identifies an operation outside a transaction across retries, so that it is applied at most once
    (protocol/writes/retries.py).
    """

    @property
    def writes(self) -> bool:
        """Return True if the operation gives the key a new version."""
        return self.action is not None and type(self.action) is not GetAction

    @property
    def deletes(self) -> bool:
        return type(self.action) is SetAction and self.action.value is None

    @property
    def reads(self) -> bool:
        """Return True if the operation's result or the new record depends on the key's current value."""
        action = self.action
        is_blind = type(action) is SetAction and not (action.keeps_ttl or action.returns_old)
        return not is_blind or bool(self.condition.kind) or self.equals is not None

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the record to propose for this operation alone, or None if it cannot be applied to `base`."""
        evaluated = None if is_intent(base) else evaluate([self], base, ballot)
        return with_ancestry(evaluated.record, base, [self]) if isinstance(evaluated, Evaluated) else None

    def outcome(
        self, base: Record | None, version: int, replicas: tuple[str, ...]
    ) -> OperationResult | Conflict | InvalidValue:
        """Return the outcome for the client, after `replicas` have committed this operation on top of `base`."""
        evaluated = evaluate([self], base, version)
        if isinstance(evaluated, Evaluated):
            return replace(evaluated.results[0], replicas=replicas)
        if isinstance(evaluated.reason, Conflict):
            return replace(evaluated.reason, acks=len(replicas), replicas=replicas)
        return replace(evaluated.reason, replicas=replicas)


type Operations = Sequence[tuple[bytes, AtomicOperation]]


class Evaluated(Struct, frozen=True):
    """The result of evaluating a list of operations that all succeeded."""

    record: Record
    """The key's record after the operations, including their fencing tokens. If no operation writes, only the fencing
    tokens can have changed.
    """
    results: list[OperationResult]


class OperationFailed(Struct, frozen=True, array_like=True, tag=2):
    """Reports that the operation at `index` was rejected, so none of the operations in the list was applied."""

    index: int
    reason: Conflict | InvalidValue


def evaluate(operations: Iterable[AtomicOperation], base: Record | None, version: int) -> Evaluated | OperationFailed:
    """Apply the operations in order, each to the record that the previous one produced.

    Args:
        operations: The operations, all for the same key.
        base: The key's current record. The caller must replace an expired value with a tombstone.
        version: The version for every value that the operations write.
    """
    record = base or _ABSENT
    results: list[OperationResult] = []
    suffixes: list[bytes] = []  # A series of appends is joined once, because each would copy the whole value.
    follows_append = False
    for index, operation in enumerate(operations):
        if follows_append and (suffix := _unconditional_suffix(operation, record, results[-1].size)) is not None:
            suffixes.append(suffix)
            results.append(replace(results[-1], size=results[-1].size + len(suffix)))
            continue
        if suffixes:
            record, suffixes = _with_suffixes(record, suffixes), []
        follows_append = type(operation.action) is AppendAction
        after = _check_conditions(operation, record) or _apply_action(operation, record, version)
        if not isinstance(after, Record):
            # A version that an earlier operation of the list has written will never exist.
            return OperationFailed(index, replace(after, version=live_version(base)) if index else after)
        results.append(_result(operation, record, after))
        record = after if operation.fence is None else after.with_fences({operation.fence.lock: operation.fence.number})
    return Evaluated(_with_suffixes(record, suffixes) if suffixes else record, results)


def _unconditional_suffix(operation: AtomicOperation, record: Record, size: int) -> bytes | None:
    """Return the bytes of an append that cannot fail, and that only extends the record's value of `size` bytes."""
    action = operation.action
    if type(action) is not AppendAction or operation.condition.kind or operation.fence or operation.equals is not None:
        return None
    return action.value if record.content_type and size + len(action.value) <= action.bytes_max else None


def _with_suffixes(record: Record, suffixes: list[bytes]) -> Record:
    return replace(record, value=b"".join([record.value or b"", *suffixes]))


def with_ancestry(record: Record, base: Record | None, operations: Sequence[AtomicOperation]) -> Record:
    """Return `record`, annotated with the versions of the earlier writes from which the operations computed it.

    `base` is the record that the operations were applied to.
    """
    for operation in operations:
        if operation.reads:
            if record.ancestry is not None and keeps_value_version(operations):
                return record
            return record.derived_from(base, operations[0].now_ms)
    return record


def keeps_value_version(operations: Iterable[AtomicOperation]) -> bool:
    """Return True if the operations only touch and patch. _apply_action() gives their records an ancestry."""
    return all(type(operation.action) in (TouchAction, PatchAction) for operation in operations if operation.writes)


def is_touch_only(operations: Iterable[AtomicOperation]) -> bool:
    """Return True if none of the operations changes the value."""
    return all(type(operation.action) is TouchAction for operation in operations if operation.writes)


def fits_request_log(value: bytes | None, content_type: str) -> bool:
    """Return True if a getset's previous value is small enough to be stored with the key, for replay to a retry."""
    return value is None or len(value) + len(content_type) <= LOGGED_VALUE_BYTES_MAX


def size_after(action: Action | None, size: int) -> int:
    """Estimate the size of a value of `size` bytes after an action. A number is too short to count."""
    match action:
        case SetAction():
            return len(action.value or b"")
        case AppendAction(suffix, _, bytes_max) | PatchAction(suffix, bytes_max):
            return min(size + len(suffix), bytes_max)
        case None | GetAction() | AddAction() | TouchAction():
            return size
    assert_never(action)


def _check_conditions(operation: AtomicOperation, record: Record) -> Conflict | InvalidValue | None:
    fence = operation.fence
    if fence is not None and (seen := highest_fence_seen(record, fence)) > fence.number:
        return Conflict(live_version(record), 0, (), fence=seen)
    if not operation.condition.holds(record):
        return Conflict(live_version(record), 0, ())
    if operation.equals not in (None, record.value):
        return InvalidValue("value-mismatch", live_version(record))
    if fence is not None and exceeds_fence_limit(record, fence):
        return Conflict(live_version(record), 0, (), too_many_fences=True)
    return None


def _apply_action(operation: AtomicOperation, record: Record, version: int) -> Record | InvalidValue:
    old = record.value
    new_expiry_ms = operation.ttl_ms and operation.now_ms + operation.ttl_ms
    kept_expiry_ms = new_expiry_ms if old is None else record.expires_at_ms
    written: tuple[bytes | None, str, int]
    match action := operation.action:
        case SetAction():
            if action.returns_old and operation.request_id and not fits_request_log(old, record.content_type):
                return InvalidValue("too-large", record.version)
            expiry_ms = kept_expiry_ms if action.keeps_ttl else new_expiry_ms
            written = (None, "", 0) if action.value is None else (action.value, action.content_type, expiry_ms)
        case None | GetAction():
            return record
        case AddAction():
            if isinstance(total := _sum(action, record), InvalidValue):
                return total
            written = (total, record.content_type or COUNTER_TYPE, kept_expiry_ms)
        case AppendAction(suffix, content_type, bytes_max):
            if len(old or b"") + len(suffix) > bytes_max:
                return InvalidValue("too-large", live_version(record))
            written = ((old or b"") + suffix, record.content_type or content_type, kept_expiry_ms)
        case TouchAction():
            if old is None:
                return InvalidValue("not-found", None)
            touched = Record(version, version, False, old, record.content_type, new_expiry_ms, record.fences)
            return touched.derived_from(record, operation.now_ms, keeps_value=True)
        case PatchAction():
            return _patched(action, record, version, kept_expiry_ms, operation.now_ms)
        case _:
            assert_never(action)
    value, content_type, expiry_ms = written
    return Record(version, version, False, value, content_type, expiry_ms, record.fences)


def _patched(patch: PatchAction, record: Record, version: int, expiry_ms: int, now_ms: int) -> Record | InvalidValue:
    if len(record.value or b"") > DOCUMENT_BYTES_MAX:
        return InvalidValue("too-large", record.version, "document")
    try:
        result = apply_patches(record, ((patch.version, patch.value), *patch.more), version)
    except NoObject as cause:
        return InvalidValue("value-mismatch", record.version, str(cause))
    if result.value is not record.value and len(result.value or b"") > patch.bytes_max:
        return InvalidValue("too-large", live_version(record))
    created_ms = now_ms if record.value is None else record.ancestry.created_ms if record.ancestry else 0
    ancestry = Ancestry(result.value_version, record.root_version, created_ms, result.marks)
    expiry_ms = 0 if result.value is None else expiry_ms
    return Record(version, version, False, result.value, result.content_type, expiry_ms, record.fences, ancestry)


def _sum(add: AddAction, record: Record) -> bytes | InvalidValue:
    value = record.value
    if value is not None and not (value.isdigit() and len(value) <= DIGITS_MAX) and not re.fullmatch(_INTEGER, value):
        return InvalidValue("not-a-number", record.version)
    number = int(value or 0)
    total = number + int(add.by)
    if int(add.minimum or total) <= total <= int(add.maximum or total) and abs(total) < _COUNTER_END:
        return b"%d" % total
    return InvalidValue("out-of-range", live_version(record), str(number))


def _result(operation: AtomicOperation, before: Record, after: Record) -> OperationResult:
    returned_value: Record | None
    match action := operation.action:
        case SetAction() if not action.returns_old:
            returned_value = None
        case GetAction() | SetAction():
            returned_value = None if before.value is None else before.without_fences().without_marks()
        case AddAction():
            returned_value = after.without_fences()
        case None | AppendAction() | TouchAction() | PatchAction():
            returned_value = None
        case _:
            assert_never(action)
    return OperationResult(after.version, len(after.value or b""), after.expires_at_ms, returned_value)
