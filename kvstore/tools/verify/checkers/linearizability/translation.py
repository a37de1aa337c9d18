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

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import orjson
from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.search import Search
from kvstore.tools.verify.checkers.linearizability.steps import UNOBSERVED, State, Step, simplify
from kvstore.tools.verify.history import Operation, OperationKind, Outcome

WEAK: Final = frozenset((OperationKind.WEAK_PUT, OperationKind.WEAK_DELETE))
WRITES: Final = WEAK | {OperationKind.PUT, OperationKind.DELETE, OperationKind.CAS, OperationKind.FENCED_PUT}
KINDS: Final = frozenset((*WRITES, OperationKind.READ, OperationKind.APPEND))
STRONG: Final = KINDS - WEAK - {OperationKind.FENCED_PUT}
"""The kinds of operation that must be linearizable.

Linearizability is checked only if a history has one of them.
"""


class _RawState(NamedTuple):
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


class _Observation(NamedTuple):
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
            self.operations = [op for op in self.operations if op.result is not UNSET or not is_observer(op)]
            self.steps = [_text_step(operation) for operation in self.operations]
            texts = [str(state) for step in self.steps for state in step.accepts or ()]
            self.unobserved = {step.invoked for step in self.steps if step.is_change and not _is_seen(step, texts)}
            """The ids of the writes whose value no operation saw."""
            self.initial_states = _possible_texts(texts) if any_initial_state else {"" if initial is None else initial}
            return
        versioned = [op for op in self.operations if op.version is not UNSET]
        self._known_versions = {op.version for op in versioned if not is_observer(op)}
        reads = [op for op in versioned if op.kind == OperationKind.READ and op.result is not UNSET]
        self._value_of_version: dict[Any, State] = {read.version: _comparable(read.result) for read in reads}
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
        self.unobserved = {step.invoked for step in self.steps if step.target == UNOBSERVED}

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
                if (value := observation.value) is UNSET:
                    value = self._value_of_version.get(observation.version, _Unique())
                yield _RawState(value, None if value is None else observation.version)

    def _target(self, operation: Operation, state_ids: dict[_RawState, int]) -> int | None:
        if is_observer(operation):
            return None
        value = _comparable(written_value(operation))
        return state_ids.setdefault(_RawState(value, None if value is None else operation.version), len(state_ids))

    def _accepts(self, operation: Operation, index: _StateIndex) -> frozenset[State] | None:
        if (observation := _observation_of(operation)) is None:
            return None
        value, version, excluded_value, excluded_version = observation
        matching = index.get((value, _ANY if version is UNSET else version), [])
        if version is not UNSET and version is not None and version not in self._known_versions:
            # A write whose version was not recorded may have this one, unless a read saw it with another value.
            matching = matching + [
                (state, number)
                for state, number in index.get((value, UNSET), ())
                if self._value_of_version.get(version, state.value) == state.value
            ]
        return frozenset(
            number
            for state, number in matching
            if state.value != excluded_value and (state.version is UNSET or state.version != excluded_version)
        )


def is_relevant(operation: Operation) -> bool:
    """Return True if the operation may have changed the key, or reveals something about the key's value."""
    if operation.kind not in KINDS or operation.outcome is Outcome.FAIL:
        return False
    if operation.kind == OperationKind.READ:
        return operation.outcome is Outcome.OK and has_observation(operation)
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


def is_observer(operation: Operation) -> bool:
    """Return True if the operation only saw the key's value: a read, or a write whose condition failed."""
    return operation.kind == OperationKind.READ or operation.outcome is Outcome.CONFLICT


def has_observation(operation: Operation) -> bool:
    """Return True if the operation's completion recorded a value or a version."""
    return operation.result is not UNSET or operation.version is not UNSET


def written_value(write: Operation) -> Any:
    """Return the value that a write stores, or None if it deletes the key."""
    return None if write.kind in (OperationKind.DELETE, OperationKind.WEAK_DELETE) else write.argument


def _observation_of(operation: Operation) -> _Observation | None:
    if operation.kind == OperationKind.READ:
        return _Observation(*_observed_state(operation))
    if operation.outcome is Outcome.CONFLICT:
        return _Observation(*_observed_state(operation), _comparable(operation.expected), operation.expected_version)
    if operation.kind != OperationKind.CAS:
        return None
    if operation.expected_version is UNSET:
        return _Observation(None if operation.expected is UNSET else _comparable(operation.expected))
    return _Observation(None) if operation.expected_version is None else _Observation(UNSET, operation.expected_version)


def _observed_state(operation: Operation) -> tuple[Any, Any]:
    """Return the value and version that an operation observed. For an absent key they are None and UNSET."""
    if operation.result is None or (operation.result is UNSET and operation.version is None):
        return None, UNSET
    return _comparable(operation.result), operation.version


def _comparable(value: Any) -> State:
    """Return a hashable form of a JSON value in which 1, true and "1" are all different. UNSET stays UNSET."""
    if value is None or value is UNSET or isinstance(value, str):
        return value
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)


def _text_step(operation: Operation) -> Step:
    """Convert an operation for the linearizability search, for a key that receives appends.

    For such a key only the text of the value is compared, and versions are ignored.
    """
    completed = _completed(operation)
    if is_observer(operation):
        return Step(operation.invoked, completed, frozenset((_text(operation.result),)))
    if operation.kind == OperationKind.APPEND:
        return Step(operation.invoked, completed, appends=_text(operation.argument))
    has_expected = operation.kind == OperationKind.CAS and operation.expected_version is UNSET
    expected = None if operation.expected is UNSET else operation.expected
    accepts = frozenset((_text(expected),)) if has_expected else None
    return Step(operation.invoked, completed, accepts, _text(written_value(operation)))


def _is_seen(change: Step, texts: Sequence[str]) -> bool:
    """Return True if one of the texts that were read shows a write or an append."""
    if change.appends is not None:
        return any(change.appends in text for text in texts)
    return any(text.startswith(str(change.target)) for text in texts)


def _possible_texts(texts: Sequence[str]) -> set[State]:
    """Return every initial value that a key with appends may have had, if that value is unknown.

    These are all prefixes of the texts that were read, plus one text that stands for any other value.
    """
    return {"\0", *(text[:length] for text in texts for length in range(len(text) + 1))}


def _text(value: Any) -> str:
    return "" if value is None else str(value)
