"""What calls mean where no node carries them out: in a file, and on an engine. Pure.

What is asked is checked as a node checks it; what it does to a record is the cluster's own cluster/model/operations.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from kvstore import values
from kvstore.api import limits, size_limits, validation
from kvstore.api.error_mapping import expires_in_s, refusal_of, refusal_of_edit, rfc3339, verb_of
from kvstore.backends.arguments import bytes_of
from kvstore.cluster.model import operations as edits
from kvstore.cluster.model.changes import LOWEST_BALLOT, highest_fence_seen
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks import vote
from kvstore.cluster.model.locks.state import LockState
from kvstore.cluster.model.requests import ALWAYS, Condition, ConditionKind, Conflict, FencingToken, InvalidFence
from kvstore.errors import KIND_OF_CODE, KvstoreError, NotApplied
from kvstore.storage.ballot import NONE, parse_version, version_text
from kvstore.storage.record import Record

_NOTHING = Record(LOWEST_BALLOT, LOWEST_BALLOT, False, None)
"""With a version, which a row needs that only remembers a fence."""


# -- what is asked -----------------------------------------------------------------------------------------------------


class ValidatedOp(NamedTuple):
    """A comparison or a step, checked."""

    key: bytes
    edit: edits.AtomicOperation
    place: dict[str, Any]
    """What a refusal says of where it stands."""


def validate_transaction(compare: Sequence[values.Compare], steps: Sequence[values.Step]) -> list[ValidatedOp]:
    """The comparisons, then the steps. Raises BadRequest."""
    planned = [_planned(one, compare=place) for place, one in enumerate(compare)]
    planned += [_planned(one, operation=place) for place, one in enumerate(steps)]
    validation.transaction([(key, edit) for key, edit, _ in planned])
    size_limits.check_sent(size_limits.bytes_sent(edit for _, edit, _ in planned))
    return planned


def validate_operation(operation: values.Operation, level: Level) -> ValidatedOp:
    """One that is no part of a transaction. Raises BadRequest."""
    return ValidatedOp(validation.key(operation.key.encode()), _edit_of(operation, level), {})


def _planned(one: values.Compare | values.Step, **place: int) -> ValidatedOp:
    where = {"key": one.key, **place}
    try:
        return ValidatedOp(validation.key(one.key.encode()), _edit_of(one, Level.STRONG), where)
    except KvstoreError as refusal:
        raise _at(where, refusal) from None


def _edit_of(one: values.Compare | values.Step, level: Level) -> edits.AtomicOperation:
    if isinstance(one, values.Compare):
        return edits.AtomicOperation(
            None, condition_of(one.version), None if one.value is None else bytes_of(one.value)
        )
    fence = fence_of(one.fence, level, "read" if isinstance(one, values.Get) else "written")
    if isinstance(one, values.Get):
        return edits.AtomicOperation(edits.GetAction(), fence=fence)
    ttl_ms = 0 if isinstance(one, values.Delete) or one.ttl is None else validation.ttl_ms(one.ttl * 1000)
    return edits.AtomicOperation(
        _action_of(one), validation.condition(condition_of(one.if_match), level), None, fence, ttl_ms
    )


def _action_of(
    step: values.Put | values.Delete | values.Edit,
) -> edits.SetAction | edits.AddAction | edits.AppendAction | edits.TouchAction:
    match step:
        case values.Delete():
            return edits.SetAction(None)
        case values.Touch():
            return edits.TouchAction()
        case values.Incr():
            return validation.addition(step.by, step.min, step.max)
    value = bytes_of(step.value)
    content_type = validation.content_type(step.content_type or limits.DEFAULT_CONTENT_TYPE)
    validation.value_size(len(value), limits.VALUE_BYTES_MAX)
    if isinstance(step, values.Append):
        return edits.AppendAction(value, content_type, limits.VALUE_BYTES_MAX)
    return edits.SetAction(value, content_type, step.keep_ttl, returns_old=isinstance(step, values.GetSet))


def check_size(operations: Sequence[values.Step]) -> None:
    """Raise TooLarge if the values of a batch have too many bytes together."""
    size = sum(
        len(bytes_of(one.value)) for one in operations if isinstance(one, values.Put | values.Append | values.GetSet)
    )
    size_limits.check_sent(size)


def condition_of(if_match: object) -> Condition:
    """Of an operation. Raises BadRequest."""
    if if_match is UNSET:
        return ALWAYS
    if if_match is None:
        return Condition(ConditionKind.IF_ABSENT)
    if if_match == "*":
        return Condition(ConditionKind.IF_EXISTS)
    return Condition(ConditionKind.IF_VERSION, parse_version_argument("if_match", str(if_match)))


def parse_version_argument(name: str, said: str | None) -> int:
    """NONE where none is said. Raises BadRequest."""
    try:
        return NONE if said is None else parse_version(said)
    except ValueError as fault:
        raise validation.bad(name, f"{fault}; give the version as it came") from None


def fence_of(fence: values.Fence | values.Fencing | None, level: Level, done: str) -> FencingToken | None:
    """Of an operation. done: what it would have, read or written. Raises BadRequest."""
    if not isinstance(fence, values.Fence):
        return None
    return validation.fence(fence.lock.encode(), fence.fence, level, done)


def validate_page_bounds(prefix: str, after: str | None) -> tuple[bytes, bytes | None]:
    """Of a listing. Raises BadRequest."""
    first = validation.text("prefix", prefix.encode(), KEY_BYTES_MAX, bytes_min=0)
    return first, validation.text("after", after.encode(), KEY_BYTES_MAX) if after else None


def prefix_end(prefix: bytes) -> bytes | None:
    """The first key behind all that begin with the prefix; None where that is the end. A prefix is UTF-8: no 0xff."""
    return prefix[:-1] + bytes([prefix[-1] + 1]) if prefix else None


# -- what becomes of it ------------------------------------------------------------------------------------------------


class ReadView(NamedTuple):
    """The store as a transaction finds it."""

    record: Callable[[bytes], Record | None]
    lock: Callable[[str], LockState]
    version: int
    """Of what is written."""
    now_ms: int
    receipt: values.Receipt


def evaluate(planned: Sequence[ValidatedOp], moment: ReadView) -> tuple[list[Any], dict[bytes, Record]]:
    """The result of each step and the records to write; or only the refusal, and none."""
    stored = cache(lambda key: moment.record(key) or _NOTHING)
    checked = size_limits.check_transaction((one[:2] for one in planned), lambda key: len(stored(key).value or b""))
    if isinstance(checked, edits.OperationFailed):
        _, edit, place = planned[checked.index]
        return [_at(place, refusal_of_edit(edit, checked.reason))], {}
    changed: dict[bytes, Record] = {}
    results = []
    done = verb_of(one.edit for one in planned)
    for key, edit, place in planned:
        base = changed.get(key) or stored(key)
        if edit.fence and (refusal := never_granted(moment.lock(edit.fence.lock), base, edit.fence, done)):
            return [_at(place, refusal)], {}
        ran = edits.evaluate([replace(edit, now_ms=moment.now_ms)], base, moment.version)
        if isinstance(ran, edits.OperationFailed):
            return [_at(place, refusal_of_edit(edit, ran.reason, done))], {}
        (edited,) = ran.results
        if ran.record != base:
            changed[key] = ran.record
        if edit.action is not None:
            results.append(_result(key.decode(), edit, edited, moment.now_ms, moment.receipt))
    return results, changed


def never_granted(lock: LockState, base: Record | None, fence: FencingToken, done: str) -> KvstoreError | None:
    """Why the fence is none; one that is too low for the key is called so, whether it was granted or made up."""
    if lock.may_have_granted(fence.number):
        return None
    if (seen := highest_fence_seen(base, fence)) > fence.number:
        version = base.version if base is not None and base.value is not None else None
        return refusal_of(Conflict(version, 0, (), fence=seen), done)
    return refusal_of(InvalidFence(lock.fence), done)


def vote_result(name: str, decision: vote.VoteDecision, is_new: bool) -> values.Decision:
    """Of a vote, as it is told."""
    winner = decision.winner
    decided_at = rfc3339(decision.decided_ms)
    return values.Decision(name, winner.candidate, msgspec.json.decode(winner.value), is_new, decided_at)


def _result(
    key: str, edit: edits.AtomicOperation, edited: edits.OperationResult, now_ms: int, receipt: values.Receipt
) -> values.Value | values.Written | int | None:
    match edit.action, edited.returned_value:
        case edits.AddAction(), Record(value=bytes(total)):
            return int(total)
        case _, Record(value=bytes(value)) as found:
            version = version_text(found.version)
            left_s = expires_in_s(found, now_ms)
            return values.Value(key, value, version, found.content_type, left_s, receipt)
        case edits.GetAction() | edits.SetAction(returns_old=True), _:
            return None
        case edits.TouchAction(), _:
            return True
    return values.Written(
        key, version_text(edited.version), str(Level.STRONG), receipt.acks or 1, receipt.n or 1, receipt
    )


def _at(place: dict[str, Any], refusal: KvstoreError) -> KvstoreError:
    refusal.fields = {**refusal.fields, **place}
    return refusal


# -- what is told again under an idempotency key -----------------------------------------------------------------------


def pack_result(result: object) -> object:
    """A result or a refusal, fit for JSON."""
    return [result.code, result.detail, result.fields] if isinstance(result, KvstoreError) else result


def unpack_result(kept: Any) -> object:
    """The way back."""
    match kept:
        case [code, detail, fields]:
            return KIND_OF_CODE.get(code, NotApplied)(detail, code=code, **fields)
        case dict():
            return msgspec.convert(kept, values.Value if "value" in kept else values.Written)
    return kept
