"""A brute-force linearizability checker that the tests use as a reference. It tries every order of the operations."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec import UNSET

from kvstore.tools.verify.history import Operation, OperationKind, Outcome

NEVER = 10**9
DELETES = (OperationKind.DELETE, OperationKind.WEAK_DELETE)
WEAK = (OperationKind.WEAK_PUT, OperationKind.WEAK_DELETE)

RegisterState = tuple[Any, Any]
"""The value and the version of the register. The version is UNSET if no response reported it."""


class KnownVersions(NamedTuple):
    """The versions that appear anywhere in the history."""

    versions: set[Any]
    """The versions that were returned to writes."""
    values: dict[Any, Any]
    """The value that a read returned for each version. No other value can have that version."""


def has_order(operations: Sequence[Operation], initial: Any = None) -> bool:
    """Return whether some order of the operations on one key explains every response."""
    possibly_applied = [op for op in operations if op.outcome is not Outcome.FAIL]
    known = KnownVersions(
        {op.version for op in possibly_applied if op.outcome is not Outcome.CONFLICT and op.kind != OperationKind.READ}
        - {UNSET},
        {
            op.version: op.result
            for op in possibly_applied
            if op.kind == OperationKind.READ and UNSET not in (op.version, op.result)
        },
    )
    return _search(possibly_applied, (initial, UNSET), known)


def _search(remaining: list[Operation], state: RegisterState, known: KnownVersions) -> bool:
    if all(_is_optional(op) for op in remaining):
        return True
    first_end = min(_end(op) for op in remaining)
    for index, op in enumerate(remaining):
        if op.invoked > first_end:
            continue
        others = remaining[:index] + remaining[index + 1 :]
        after = _apply(op, state, known)
        if after is not None and _search(others, after, known):
            return True
        if _is_optional(op) and _search(others, state, known):  # the operation never takes effect
            return True
    return False


def _is_optional(op: Operation) -> bool:
    return op.kind in WEAK or op.completed is None


def _end(op: Operation) -> int:
    return NEVER if _is_optional(op) else (op.completed or 0)


def _apply(op: Operation, state: RegisterState, known: KnownVersions) -> RegisterState | None:
    """Return the state after the operation, or None if its response is impossible in this state."""
    if op.kind == OperationKind.READ:
        return state if op.completed is None or _matches(state, op.result, op.version, known) else None
    if op.outcome is Outcome.CONFLICT:
        return (
            state if _matches(state, op.result, op.version, known) and not _condition_holds(op, state, known) else None
        )
    if op.kind == OperationKind.CAS and not _condition_holds(op, state, known):
        return None
    if op.kind == OperationKind.APPEND:
        return f"{state[0] or ''}{op.argument}", UNSET
    return (None, UNSET) if op.kind in DELETES or op.argument is None else (op.argument, op.version)


def _matches(state: RegisterState, value: Any, version: Any, known: KnownVersions) -> bool:
    if value is not UNSET and state[0] != value:
        return False
    if version is UNSET:
        return True
    if state[0] is None or version is None:
        return state[0] is None and version is None
    if state[1] is not UNSET:
        return bool(state[1] == version)
    return version not in known.versions and known.values.get(version, state[0]) == state[0]


def _condition_holds(op: Operation, state: RegisterState, known: KnownVersions) -> bool:
    if op.expected_version is not UNSET:
        if op.outcome is Outcome.CONFLICT and state[1] is UNSET and state[0] is not None:
            return False  # the version is unknown, so it may differ from the expected one
        return _matches(state, UNSET, op.expected_version, known)
    return bool(state[0] == op.expected)
