"""Validates and evaluates operations in the client's own process, for the file and the engine backends.

Arguments pass the same validation as on a cluster node. The effect of an operation on a record is computed by the code
that the cluster uses (cluster/model/operations.py), so conditions and fencing tokens mean the same in every backend.
This module does no I/O.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, assert_never

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from kvstore import values
from kvstore.api import limits
from kvstore.api.failures.error_mapping import conflict_error, expires_in_s, operation_error, outcome_verb, rfc3339
from kvstore.api.idempotency import fingerprints
from kvstore.api.idempotency.erased_results import result_erased
from kvstore.api.operations import Operands, spec_of, spec_of_action
from kvstore.api.rules import size_limits, validation
from kvstore.backends.arguments import integers_of, to_bytes, ttl_seconds
from kvstore.backends.forgetting import fence_rejection
from kvstore.cluster.model import operations as edits
from kvstore.cluster.model.changes import LOWEST_BALLOT, highest_fence_seen, live_version
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks import vote
from kvstore.cluster.model.locks.state import LockGrant, LockState
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind, Conflict, FencingToken
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.errors import ERROR_CLASS_BY_CODE, KvstoreError, NotApplied, OutcomeUnknown
from kvstore.storage.ballot import NONE, parse_version, version_text
from kvstore.storage.record import Record

_CACHED_BYTES_MAX = 16 << 20
"""A transaction keeps this many bytes of its keys' current values in memory, and reads the other values twice."""
_ABSENT = Record(LOWEST_BALLOT, LOWEST_BALLOT, False, None)
"""The placeholder record for a key that does not exist.

A read with a fencing token stores that token even if the key is absent. Every stored row needs a version, so the
placeholder has one.
"""


# -- validation --------------------------------------------------------------------------------------------------------


class ValidatedOp(NamedTuple):
    """An operation, or a comparison of a transaction, that has passed validation."""

    key: bytes
    edit: edits.AtomicOperation
    location: dict[str, Any]
    """The error fields that identify the operation within its transaction. Empty outside a transaction."""


BatchItem = ValidatedOp | KvstoreError
"""An operation of a batch that is valid, or the error that validation raised for the operation."""


def validate_operation(operation: values.TxnStep, level: Level) -> ValidatedOp:
    """Validate an operation that is not part of a transaction. Raise BadRequest if it is invalid."""
    if isinstance(operation, values.Incr) and (operation.min, operation.max) != (None, None):
        validation.require_strong("bound (min or max)", level, "written")
    return ValidatedOp(validation.key(operation.key.encode()), _to_edit(operation, level), {})


def validate_batch(operations: Sequence[values.BatchStep], level: Level) -> list[BatchItem]:
    """Validate each operation of a batch separately, and put an error in the place of each invalid operation.

    Raise TooLarge if the batch as a whole has too many operations or too many bytes of values.
    """
    validation.operations(len(operations))
    sent = (
        operation.value for operation in operations if isinstance(operation, values.Put | values.Append | values.Patch)
    )
    size_limits.check_sent(sum(len(to_bytes(value)) for value in sent))
    items: list[BatchItem] = []
    for operation in operations:
        try:
            items.append(validate_operation(operation, level))
        except KvstoreError as error:
            items.append(error)
    return items


def validate_transaction(compare: Sequence[values.Compare], steps: Sequence[values.TxnStep]) -> list[ValidatedOp]:
    """Validate a transaction, and return its comparisons followed by its operations. Raise BadRequest if invalid."""
    validated = [_validate_step(comparison, compare=index) for index, comparison in enumerate(compare)]
    validated += [_validate_step(step, operation=index) for index, step in enumerate(steps)]
    validation.transaction([(key, edit) for key, edit, _ in validated])
    size_limits.check_sent(size_limits.bytes_sent(edit for _, edit, _ in validated))
    return validated


def _validate_step(step: values.Compare | values.TxnStep, **position: int) -> ValidatedOp:
    location = {"key": step.key, **position}
    try:
        return ValidatedOp(validation.key(step.key.encode()), _to_edit(step, Level.STRONG), location)
    except KvstoreError as error:
        raise _with_location(error, location) from None


def _to_edit(step: values.Compare | values.TxnStep, level: Level) -> edits.AtomicOperation:
    if isinstance(step, values.Get):
        return edits.AtomicOperation(edits.GetAction(), fence=_parse_fence(step.fence, level, "read"))
    if isinstance(step, values.Compare):
        equals = None if step.value is None else to_bytes(step.value)
        return edits.AtomicOperation(None, parse_condition(step.version), equals)
    fence = _parse_fence(step.fence, level, "written")
    ttl_s = ttl_seconds(step)
    ttl_ms = 0 if ttl_s is None else validation.ttl_ms(ttl_s * 1000)
    action = _to_action(step)
    condition = validation.condition(parse_condition(step.if_match), level)
    return edits.AtomicOperation(action, condition, None, fence, ttl_ms)


def _to_action(step: values.TxnStep) -> edits.Action:
    spec = spec_of(step)
    fields: Any = step  # The table says which fields the operation has.
    value, content_type = b"", ""
    if spec.has_value:
        value = fields.value if type(fields.value) is bytes else to_bytes(fields.value)
        content_type = spec.media_type or validation.content_type(fields.content_type or limits.DEFAULT_CONTENT_TYPE)
        validation.value_size(len(value), limits.VALUE_BYTES_MAX)
    integers = integers_of(step, spec.integers) if spec.integers else {}
    given = Operands(value, content_type, getattr(step, "keep_ttl", False), integers, limits.VALUE_BYTES_MAX)
    return validation.action(spec, given) if integers else spec.build(given)


def parse_condition(if_match: object) -> Condition:
    """Convert a normalized `if_match` argument to a condition. Raise BadRequest if the version is invalid."""
    if if_match is UNSET:
        return ALWAYS
    if if_match is None:
        return Condition(ConditionKind.IF_ABSENT)
    if if_match == "*":
        return Condition(ConditionKind.IF_EXISTS)
    return Condition(ConditionKind.IF_VERSION, parse_version_argument("if_match", str(if_match)))


def parse_version_argument(name: str, text: str | None) -> int:
    """Parse the version in the argument `name`. Return NONE if `text` is None. Raise BadRequest if it is invalid."""
    try:
        return NONE if text is None else parse_version(text)
    except ValueError as error:
        advice = "pass the version that a read or a write returned"
        raise validation.invalid_parameter(name, f"{error}; {advice}") from None


def _parse_fence(fence: values.Fence | values.Fencing | None, level: Level, verb: str) -> FencingToken | None:
    """Validate the fencing token of an operation. `verb` is "read" or "written", for the error message."""
    if not isinstance(fence, values.Fence):
        return None
    return validation.fence(fence.lock.encode(), fence.fence, level, verb)


def validate_page_bounds(prefix: str, after: str | None) -> tuple[bytes, bytes | None]:
    """Return the `prefix` and `after` arguments of a listing as bytes. Raise BadRequest if either is invalid."""
    encoded_prefix = validation.text("prefix", prefix.encode(), KEY_BYTES_MAX, bytes_min=0)
    return encoded_prefix, validation.text("after", after.encode(), KEY_BYTES_MAX) if after else None


# -- evaluation --------------------------------------------------------------------------------------------------------


class ReadView(msgspec.Struct, frozen=True):
    """The state of the store that operations are evaluated against, with the version and time of their commit."""

    record: Callable[[bytes], Record | None]
    """Returns the record of a key. The backend must already have removed an expired value."""
    lock: Callable[[str], LockState]
    """Returns the state of the lock with a given name."""
    retired_below: Callable[[], int]
    """Returns the number below which the store has retired the fencing tokens that nobody holds."""
    version: int
    """The version that written values get."""
    now_ms: int
    receipt: values.Receipt
    """The Receipt (consistency level and replica counts) to attach to each result."""


def may_change(edit: edits.AtomicOperation) -> bool:
    """Return True if the operation is a write, or a read with a fencing token, which stores the token with the key."""
    return edit.writes or edit.fence is not None


def evaluate(
    operations: Sequence[ValidatedOp], view: ReadView, check: Callable[[ValidatedOp, Record], None] | None = None
) -> tuple[list[Any], dict[bytes, Record]]:
    """Evaluate a transaction, and return the result of each operation and the records to write.

    If a comparison or an operation fails, the only result is its error, and there are no records to write. `check` is
    called with each operation that changes a record, and that record, even if a later operation replaces it.
    """
    cached: dict[bytes, Record] = {}
    cached_bytes = 0

    def stored_size(key: bytes) -> int:
        nonlocal cached_bytes
        record = view.record(key) or _ABSENT
        size = len(record.value or b"")
        if cached_bytes < _CACHED_BYTES_MAX:
            cached[key] = record
            cached_bytes += size
        return size

    first = operations[0].edit.action
    if len(operations) > 1 or not isinstance(first, edits.SetAction) or first.returns_old:  # One put always fits.
        checked = size_limits.check_transaction((operation[:2] for operation in operations), stored_size)
        if isinstance(checked, edits.OperationFailed):
            _, edit, location = operations[checked.index]
            return [_with_location(operation_error(edit, checked.reason), location)], {}
    changed: dict[bytes, Record] = {}
    results = []
    verb = outcome_verb(operation.edit for operation in operations)
    for operation in operations:
        key, edit, location = operation
        base = changed.get(key) or cached.get(key) or view.record(key)
        result, record = evaluate_operation(key, edit, base, view, verb, is_uncommitted=key in changed)
        if isinstance(result, KvstoreError):
            return [_with_location(result, location)], {}
        if record is not None:
            changed[key] = record
            if check is not None:
                check(operation, record)
        if edit.action is not None:
            results.append(result)
    return results, changed


def evaluate_operation(
    key: bytes,
    edit: edits.AtomicOperation,
    base: Record | None,
    view: ReadView,
    verb: str,
    *,
    is_uncommitted: bool = False,
) -> tuple[Any, Record | None]:
    """Evaluate one operation against the key's current record, `base`.

    Return the result or the error of the operation, and the record to write, which is None if nothing changes. `verb`
    is "read" or "written", for the error message. If `base` `is_uncommitted`, an error names the stored version.
    """
    base = base or _ABSENT
    if edit.fence and (error := _check_fence_granted(view, base, edit.fence, verb)):
        return error, None
    evaluated = edits.evaluate([replace(edit, now_ms=view.now_ms)], base, view.version)
    if isinstance(evaluated, edits.OperationFailed):
        reason = evaluated.reason
        if is_uncommitted:
            reason = replace(reason, version=live_version(view.record(key)))
        return operation_error(edit, reason, verb), None
    result = None if edit.action is None else _to_result(key.decode(), edit.action, evaluated.results[0], view)
    return result, None if evaluated.record == base else evaluated.record


def _check_fence_granted(view: ReadView, base: Record, fence: FencingToken, verb: str) -> KvstoreError | None:
    """Return an error if the lock has never granted this fencing token, or if the token is retired.

    A token that is lower than one the key has already seen is reported as stale, whether or not it was ever granted.
    """
    rejection = fence_rejection(view.lock(fence.lock), fence.number, view.retired_below(), view.now_ms)
    if rejection is None:
        return None
    if (highest := highest_fence_seen(base, fence)) > fence.number:
        version = None if base.value is None else base.version
        return conflict_error(Conflict(version, 0, (), fence=highest), verb)
    return conflict_error(rejection, verb)


def _to_result(
    key: str, action: edits.Action, edited: edits.OperationResult, view: ReadView
) -> values.Value | values.Written | int | None:
    receipt = view.receipt
    match result := spec_of_action(action).result:
        case "version" | "size":
            level = receipt.level or str(Level.STRONG)
            return values.Written(key, version_text(edited.version), level, receipt.acks or 1, receipt.n or 1, receipt)
        case "value" | "old value":
            if (found := edited.returned_value) is None or found.value is None:
                return None
            left_s = expires_in_s(found, view.now_ms)
            return values.Value(key, found.value, version_text(found.version), found.content_type, left_s, receipt)
        case "number":
            return int((edited.returned_value or _ABSENT).value or 0)
        case "expiry":
            return True
    assert_never(result)


def _with_location(error: KvstoreError, location: dict[str, Any]) -> KvstoreError:
    error.fields = {**error.fields, **location}
    return error


def describe_lock(name: str, state: LockState, left_s: Mapping[LockGrant, float], waiters: int) -> values.LockInfo:
    """Describe a held lock. `left_s` has the remaining time of the lease of each holder."""
    holders = tuple(values.Holder(grant.owner, grant.fence, grant.ttl_ms / 1000, left_s[grant]) for grant in left_s)
    first = holders[0]
    return values.LockInfo(name, first.owner, state.fence, first.ttl, first.expires_in, waiters, state.permits, holders)


def vote_result(name: str, decision: vote.VoteDecision, is_new: bool) -> values.Decision:
    """Convert the stored decision of a vote to the type that the client returns."""
    winner = decision.winner
    decided_at = rfc3339(decision.decided_ms)
    expires_at = rfc3339(decision.expires_at_ms) if decision.expires_at_ms else None
    return values.Decision(name, winner.candidate, msgspec.json.decode(winner.value), is_new, decided_at, expires_at)


# -- idempotency records -----------------------------------------------------------------------------------------------


def fingerprint(operations: Sequence[ValidatedOp]) -> bytes:
    """Return the hash that identifies a retry of a single write or a transaction."""
    return fingerprints.atomic_write_fingerprint(operation[:2] for operation in operations)


def pack_result(result: object) -> object:
    """Convert the result or the error of an operation to a form that an idempotency record can store as JSON."""
    if isinstance(result, values.Value) and result.expires_in is not None:
        return msgspec.to_builtins(result) | {"read_ms": SystemClock().wall_ms()}
    return [result.code, result.detail, result.fields] if isinstance(result, KvstoreError) else result


def pack_erased(key: str) -> object:
    """Return what replaces an erased value. It is a stored format, which decodes to the error `result-erased`."""
    return [OutcomeUnknown.code, result_erased(key).detail, {"erased_key": key}]


def unpack_result(stored: Any) -> object:
    """Rebuild the result or the error of an operation from the JSON in an idempotency record."""
    match stored:
        case [_, _, {"erased_key": str(key)}]:
            return result_erased(key)
        case [code, detail, fields]:
            return ERROR_CLASS_BY_CODE.get(code, NotApplied)(detail, code=code, **fields)
        case {"read_ms": int(read_ms), "expires_in": float(left_s)}:
            left_s -= max(SystemClock().wall_ms() - read_ms, 0) / 1000
            return msgspec.convert(stored | {"expires_in": max(round(left_s, 1), 0.0)}, values.Value)
        case dict():
            return msgspec.convert(stored, values.Value if "value" in stored else values.Written)
        case _:
            return stored
