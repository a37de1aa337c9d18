"""Translation of one key's recorded operations into the input of the linearizability search.

A *state* of the key is a written value together with the version that the write returned. For each operation, this
module works out which states the key may have been in when the operation took effect:

- For a read: the states with the value that it returned and, if it returned a version, with that version.
- For a successful compare-and-set: the states with the expected value or version.
- For a conditional write that failed (a conflict): the states with the value or version that it saw, and not the
  expected one. If it did not report what it saw, every state except the expected one.

So states are compared by version where versions were recorded, and by value otherwise. Without versions, a read cannot
tell two writes of the same value apart. Workloads should therefore write unique values or record versions. A write
whose version is unknown may match any version that no acknowledged write has, and need not match the same version for
every read. A mix-up between several such writes of the same value can therefore go undetected.

Some writes are *optional*: they may take effect once at any time after their start, or never. These are the writes with
an unknown outcome, and all weak writes, even acknowledged ones.

Three kinds of operation are dropped: operations that certainly failed, reads without a response, and optional writes
whose state no remaining operation can have seen. Dropping those writes cannot change the verdict. In any valid order,
the only operations between such a write and the next unconditional write are other dropped writes. Without them, the
key keeps its earlier state until that unconditional write, and no operation sees the difference.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import orjson
from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.search import Search
from kvstore.tools.verify.checkers.linearizability.steps import UNOBSERVED, State, Step, steps_leading_to
from kvstore.tools.verify.history import Operation, OperationKind, Outcome

WRITES: Final = frozenset(
    (
        OperationKind.PUT,
        OperationKind.DELETE,
        OperationKind.CAS,
        OperationKind.FENCED_PUT,
        OperationKind.WEAK_PUT,
        OperationKind.WEAK_DELETE,
    )
)
WEAK: Final = frozenset((OperationKind.WEAK_PUT, OperationKind.WEAK_DELETE))
KINDS: Final = frozenset((*WRITES, OperationKind.READ, OperationKind.APPEND))
STRONG: Final = KINDS - WEAK - {OperationKind.FENCED_PUT}
"""The kinds of operation that must be linearizable.

Linearizability is checked only if a history has one of them.
"""


@dataclass(frozen=True)
class _RawState:
    """A key's value and version, as one write produced them.

    The linearizability checker later merges such states if no operation can tell them apart.
    """

    value: State
    version: Any
    """UNSET if the history does not record the version."""


_ANY: Final = object()
"""A wildcard that matches any version when a key's possible states are looked up by value and version."""
_StateIndex = dict[tuple[Any, Any], list[tuple[_RawState, int]]]
"""A lookup table from (value, version) to the matching states of a key, each with its id.

In a lookup, UNSET matches any value, and _ANY matches any version.
"""


class _Unique:
    """A placeholder that equals only itself. It stands for a value or version that does not occur in the history."""


@dataclass(frozen=True)
class _Observation:
    """What an operation's result reveals about the key's value and version.

    A field is UNSET if nothing is known.
    """

    value: Any = UNSET
    version: Any = UNSET
    excluded_value: Any = UNSET
    excluded_version: Any = UNSET


class Translation:
    """One key's recorded operations and possible initial states, in the form that the linearizability search needs."""

    def __init__(
        self, operations: Sequence[Operation], initial: Any = None, *, any_initial_state: bool = False
    ) -> None:
        """Convert one key's operations for the linearizability search.

        With `any_initial_state`, the key may start with any value instead of `initial`.
        """
        self.operations = [operation for operation in operations if is_relevant(operation)]
        self._is_text = any(operation.kind == OperationKind.APPEND for operation in self.operations)
        if self._is_text:
            self.operations = [op for op in self.operations if op.result is not UNSET or not _is_observer(op)]
            self.steps = [_text_step(operation) for operation in self.operations]
            self.unobserved = self._unobserved_text_changes()
            self.initial_states: set[State] = (
                self._possible_initial_texts() if any_initial_state else {"" if initial is None else initial}
            )
            return
        self._known_versions = {
            operation.version
            for operation in self.operations
            if operation.kind in WRITES and operation.outcome is not Outcome.CONFLICT and _is_set(operation.version)
        }
        self._value_of_version = _values_of_versions(self.operations)
        state_ids: dict[_RawState, int] = {_RawState(_comparable(initial), None if initial is None else UNSET): 0}
        if any_initial_state:
            for raw_state in self._possible_initial_states():
                state_ids.setdefault(raw_state, len(state_ids))
        initial_states = set(state_ids.values())
        targets = [self._target(operation, state_ids) for operation in self.operations]
        index: _StateIndex = {}
        for raw_state, number in state_ids.items():
            for value in (raw_state.value, UNSET):
                for version in (raw_state.version, _ANY):
                    index.setdefault((value, version), []).append((raw_state, number))
        steps = [
            Step(op.invoked, _completed(op), self._accepts(op, index), target)
            for op, target in zip(self.operations, targets, strict=True)
        ]
        self.steps, self.initial_states = simplify(steps, initial_states)
        useful = {step.invoked for step in self.steps}
        self.operations = [operation for operation in self.operations if operation.invoked in useful]
        self.unobserved = [
            op for op, step in zip(self.operations, self.steps, strict=True) if step.target == UNOBSERVED
        ]

    def search(self) -> Search:
        """Create a new search for a linearization of the key's operations."""
        return Search(self.steps, self.initial_states)

    def _possible_initial_states(self) -> Iterable[_RawState]:
        """Yield every state that the key may have had at the start, if its initial value is unknown.

        These are the states that some operation saw, plus one that stands for any other value.
        """
        yield _RawState(_Unique(), _Unique())
        for operation in self.operations:
            observation = _observation_of(operation)
            if observation is not None and (observation.value is not UNSET or observation.version is not UNSET):
                value = (
                    self._value_of_version.get(observation.version, _Unique())
                    if observation.value is UNSET
                    else observation.value
                )
                yield _RawState(value, None if value is None else observation.version)

    def _unobserved_text_changes(self) -> list[Operation]:
        """Return the writes and appends whose text no read returned, because it was overwritten first."""
        accepted = [str(state) for step in self.steps for state in step.accepts or ()]
        unobserved = []
        for operation, step in zip(self.operations, self.steps, strict=True):
            if step.appends is not None:
                seen = any(step.appends in text for text in accepted)
            else:
                seen = any(text.startswith(str(step.target)) for text in accepted)
            if step.is_change and not seen:
                unobserved.append(operation)
        return unobserved

    def _possible_initial_texts(self) -> set[State]:
        """Return every initial value that a key with appends may have had, if that value is unknown.

        These are all prefixes of the values that were read, plus one text that stands for any other value.
        """
        read = [str(state) for step in self.steps for state in step.accepts or ()]
        return {"\0", *(text[:length] for text in read for length in range(len(text) + 1))}

    def _target(self, operation: Operation, state_ids: dict[_RawState, int]) -> int | None:
        if _is_observer(operation):
            return None
        value = None if operation.kind in (OperationKind.DELETE, OperationKind.WEAK_DELETE) else operation.argument
        raw_state = (
            _RawState(_comparable(value), None) if value is None else _RawState(_comparable(value), operation.version)
        )
        return state_ids.setdefault(raw_state, len(state_ids))

    def _accepts(self, operation: Operation, index: _StateIndex) -> frozenset[State] | None:
        observation = _observation_of(operation)
        if observation is None:
            return None
        versions = [_ANY] if observation.version is UNSET else [observation.version]
        if observation.version is not UNSET and observation.version not in self._known_versions:
            versions.append(UNSET)  # A write whose version was not recorded may have this version.
        candidates = (entry for version in versions for entry in index.get((observation.value, version), ()))
        return frozenset(number for raw_state, number in candidates if self._matches(raw_state, observation))

    def _matches(self, raw_state: _RawState, observation: _Observation) -> bool:
        if observation.value is not UNSET and raw_state.value != observation.value:
            return False
        if observation.version is not UNSET and not self._may_have_version(raw_state, observation.version):
            return False
        if observation.excluded_value is not UNSET and raw_state.value == observation.excluded_value:
            return False
        return (
            observation.excluded_version is UNSET
            or raw_state.version is UNSET
            or raw_state.version != observation.excluded_version
        )

    def _may_have_version(self, raw_state: _RawState, version: Any) -> bool:
        if raw_state.version is not UNSET:
            return bool(raw_state.version == version)
        if version is None or version in self._known_versions:
            return False
        return bool(self._value_of_version.get(version, raw_state.value) == raw_state.value)


def simplify(steps: Sequence[Step], initial_states: Iterable[State]) -> tuple[list[Step], set[State]]:
    """Shrink the input of the linearizability search without changing its verdict.

    A write that may never have taken effect is dropped if no operation needs its value. States of the key that no
    operation can tell apart are merged. Return the remaining operations and the merged initial states.
    """
    definite = [step for step in steps if step.completed is not None]
    optional = [step for step in steps if step.completed is None and step.accepts != frozenset((step.target,))]
    needed: set[State] = {state for step in definite for state in step.accepts or ()}
    useful = {step.invoked for step in (*definite, *steps_leading_to(optional, needed))}
    kept = [step for step in steps if step.invoked in useful]
    observers: dict[State, list[int]] = {}
    for step in kept:
        for state in step.accepts or ():
            observers.setdefault(state, []).append(step.invoked)
    ids_by_observers: dict[tuple[int, ...], int] = {}
    merged = {
        state: ids_by_observers.setdefault(tuple(observed_by), len(ids_by_observers))
        for state, observed_by in observers.items()
    }
    return [
        step._replace(
            accepts=None if step.accepts is None else frozenset(merged[state] for state in step.accepts),
            target=None if step.target is None else merged.get(step.target, UNOBSERVED),
        )
        for step in kept
    ], {merged.get(state, UNOBSERVED) for state in initial_states}


def is_relevant(operation: Operation) -> bool:
    """Return True if the operation may have changed the key, or reveals something about the key's value."""
    if operation.kind not in KINDS or operation.outcome is Outcome.FAIL:
        return False
    if operation.kind == OperationKind.READ:
        return operation.outcome is Outcome.OK and (_is_set(operation.result) or _is_set(operation.version))
    if operation.outcome is Outcome.CONFLICT:
        return operation.kind == OperationKind.CAS or (
            operation.kind in (OperationKind.PUT, OperationKind.DELETE) and has_observation(operation)
        )
    return True


def is_optional(operation: Operation) -> bool:
    """Return True if the operation may take effect at any time after its invocation, or never."""
    return operation.kind in WEAK or operation.is_open


def _completed(operation: Operation) -> int | None:
    return None if is_optional(operation) else operation.completed


def _is_observer(operation: Operation) -> bool:
    """Return True if the operation only saw the key's value: a read, or a write whose condition failed."""
    return operation.kind == OperationKind.READ or operation.outcome is Outcome.CONFLICT


def has_observation(operation: Operation) -> bool:
    """Return True if the operation's completion recorded a value or a version."""
    return operation.result is not UNSET or operation.version is not UNSET


def _is_set(field: Any) -> bool:
    return field is not UNSET


def _observation_of(operation: Operation) -> _Observation | None:
    if operation.kind == OperationKind.READ:
        return _Observation(*_observed_state(operation))
    if operation.outcome is Outcome.CONFLICT:
        value, version = _observed_state(operation)
        expected = operation.expected if operation.expected is UNSET else _comparable(operation.expected)
        return _Observation(value, version, expected, operation.expected_version)
    if operation.kind != OperationKind.CAS:
        return None
    if operation.expected_version is not UNSET:
        if operation.expected_version is None:
            return _Observation(_comparable(None))
        return _Observation(version=operation.expected_version)
    return _Observation(_comparable(None if operation.expected is UNSET else operation.expected))


def _observed_state(operation: Operation) -> tuple[Any, Any]:
    """Return the value and version that an operation observed. For an absent key they are None and UNSET."""
    value = operation.result if operation.result is UNSET else _comparable(operation.result)
    if operation.result is None or (operation.result is UNSET and operation.version is None):
        return _comparable(None), UNSET
    return value, operation.version


def _values_of_versions(operations: Iterable[Operation]) -> dict[Any, State]:
    return {
        operation.version: _comparable(operation.result)
        for operation in operations
        if operation.kind == OperationKind.READ and _is_set(operation.version) and _is_set(operation.result)
    }


def _comparable(value: Any) -> State:
    """Return a hashable form of a JSON value in which 1, true and "1" are all different."""
    if value is None or isinstance(value, str):
        return value
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)


def _text_step(operation: Operation) -> Step:
    """Convert an operation for the linearizability search, for a key that receives appends.

    For such a key only the text of the value is compared, and versions are ignored.
    """
    completed = _completed(operation)
    if operation.kind == OperationKind.READ or operation.outcome is Outcome.CONFLICT:
        return Step(operation.invoked, completed, frozenset((_text(operation.result),)))
    if operation.kind == OperationKind.APPEND:
        return Step(operation.invoked, completed, appends=_text(operation.argument))
    value = None if operation.kind in (OperationKind.DELETE, OperationKind.WEAK_DELETE) else operation.argument
    has_expected = operation.kind == OperationKind.CAS and operation.expected_version is UNSET
    expected = None if operation.expected is UNSET else operation.expected
    accepts = frozenset((_text(expected),)) if has_expected else None
    return Step(operation.invoked, completed, accepts, _text(value))


def _text(value: Any) -> str:
    return "" if value is None else str(value)
