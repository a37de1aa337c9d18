"""One key's reads, puts, deletes, compare-and-sets and appends, translated for the search.

A state of a key is a write of it: its value and the version that was told of it. What an operation accepts is the set
of states that agree with all that it said:

* a read, the states with its value, and with its version if it told one;
* a compare-and-set that was done, those with the expected value or version;
* a conflict, those with what it saw instead, and not with what was expected. A conflict that saw nothing: all others.

So the model goes by values where only values were told, and by versions where those were. By values alone two writes
of one value are the same state, and a reader may have read either: workloads write unique values, or record versions.
A write whose version nobody knows may be the one with a version that no acknowledged write has. It is not tied to the
first read that shows such a version, so of several such writes of one value a mistake between them can go unseen.

Optional, at any time after their invocation, once or never: what is unknown, and every weak write, whatever was said
of it. Left out: what is proved not done, reads without an answer, and optional changes that are of no use, for no
definite operation accepts their state, nor does any other optional change that is of use. That is sound: take an order
with such changes. What follows one of them, up to the next blind change, would have to accept its state, so it is of no
use either. Leave all of them out: up to that blind change the state is what it was before, and nobody looks.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import orjson
from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.moments import UNSEEN, State, Step, leading
from kvstore.tools.verify.checkers.linearizability.search import Search
from kvstore.tools.verify.history import Kind, Operation, Outcome

WRITES: Final = frozenset((Kind.PUT, Kind.DELETE, Kind.CAS, Kind.FENCED_PUT, Kind.WEAK_PUT, Kind.WEAK_DELETE))
WEAK: Final = frozenset((Kind.WEAK_PUT, Kind.WEAK_DELETE))
KINDS: Final = frozenset((*WRITES, Kind.READ, Kind.APPEND))
STRONG: Final = KINDS - WEAK - {Kind.FENCED_PUT}
"""What promises an order."""


@dataclass(frozen=True)
class _Place:
    """A state, before those that nobody can tell apart are made one."""

    value: State
    version: Any
    """UNSET when nobody told."""


_ANY: Final = object()
"""In place of a version, for all of them."""
_Told = dict[tuple[Any, Any], list[tuple[_Place, int]]]
"""States by value and version; UNSET in place of a value for all of them."""


class _Else:
    """A value or version that is none of those in the history. It equals itself alone."""


@dataclass(frozen=True)
class _Claim:
    """What an observer says of the state it met."""

    value: Any = UNSET
    version: Any = UNSET
    but_value: Any = UNSET
    but_version: Any = UNSET


class Translation:
    """One key's operations, as steps of a search."""

    def __init__(self, operations: Sequence[Operation], initial: Any = None, *, any_beginning: bool = False) -> None:
        """any_beginning: the key may have held anything at the beginning, instead of `initial`."""
        self.operations = [operation for operation in operations if says_something(operation)]
        self._is_text = any(operation.kind == Kind.APPEND for operation in self.operations)
        if self._is_text:
            self.operations = [op for op in self.operations if op.result is not UNSET or not _observes(op)]
            self.steps = [_text_step(operation) for operation in self.operations]
            self.unseen = self._unseen_texts()
            self.beginnings: set[State] = self._texts() if any_beginning else {"" if initial is None else initial}
            return
        self._known_versions = {
            operation.version
            for operation in self.operations
            if operation.kind in WRITES and operation.outcome is not Outcome.CONFLICT and _has(operation.version)
        }
        self._value_of_version = _values_of_versions(self.operations)
        places: dict[_Place, int] = {_Place(_token(initial), None if initial is None else UNSET): 0}
        if any_beginning:
            for place in self._anything():
                places.setdefault(place, len(places))
        beginnings = set(places.values())
        targets = [self._target(operation, places) for operation in self.operations]
        told: _Told = {}
        for place, number in places.items():
            for value in (place.value, UNSET):
                for version in (place.version, _ANY):
                    told.setdefault((value, version), []).append((place, number))
        steps = [
            Step(op.invoked, _completed(op), self._accepts(op, told), target)
            for op, target in zip(self.operations, targets, strict=True)
        ]
        self.steps, self.beginnings = joined(steps, beginnings)
        useful = {step.invoked for step in self.steps}
        self.operations = [operation for operation in self.operations if operation.invoked in useful]
        self.unseen = [op for op, step in zip(self.operations, self.steps, strict=True) if step.target == UNSEEN]

    def search(self) -> Search:
        """A new search."""
        return Search(self.steps, self.beginnings)

    def _anything(self) -> Iterable[_Place]:
        """What a key may have held before the first operation: what somebody claims to have seen, or something else."""
        yield _Place(_Else(), _Else())
        for operation in self.operations:
            claim = _claim_of(operation)
            if claim is not None and (claim.value is not UNSET or claim.version is not UNSET):
                value = self._value_of_version.get(claim.version, _Else()) if claim.value is UNSET else claim.value
                yield _Place(value, None if value is None else claim.version)

    def _unseen_texts(self) -> list[Operation]:
        """Changes whose text is in none that was accepted: before the next one of those, a reset wiped it out."""
        accepted = [str(state) for step in self.steps for state in step.accepts or ()]
        unseen = []
        for operation, step in zip(self.operations, self.steps, strict=True):
            if step.appends is not None:
                seen = any(step.appends in text for text in accepted)
            else:
                seen = any(text.startswith(str(step.target)) for text in accepted)
            if step.is_change and not seen:
                unseen.append(operation)
        return unseen

    def _texts(self) -> set[State]:
        """The same for texts: the beginning of a text that is read, or something else."""
        read = [str(state) for step in self.steps for state in step.accepts or ()]
        return {"\0", *(text[:length] for text in read for length in range(len(text) + 1))}

    def _target(self, operation: Operation, places: dict[_Place, int]) -> int | None:
        if _observes(operation):
            return None
        value = None if operation.kind in (Kind.DELETE, Kind.WEAK_DELETE) else operation.argument
        place = _Place(_token(value), None) if value is None else _Place(_token(value), operation.version)
        return places.setdefault(place, len(places))

    def _accepts(self, operation: Operation, told: _Told) -> frozenset[State] | None:
        claim = _claim_of(operation)
        if claim is None:
            return None
        versions = [_ANY] if claim.version is UNSET else [claim.version]
        if claim.version is not UNSET and claim.version not in self._known_versions:
            versions.append(UNSET)  # nobody knows the version of those
        likely = (one for version in versions for one in told.get((claim.value, version), ()))
        return frozenset(number for place, number in likely if self._agrees(place, claim))

    def _agrees(self, place: _Place, claim: _Claim) -> bool:
        if claim.value is not UNSET and place.value != claim.value:
            return False
        if claim.version is not UNSET and not self._may_have(place, claim.version):
            return False
        if claim.but_value is not UNSET and place.value == claim.but_value:
            return False
        return claim.but_version is UNSET or place.version is UNSET or place.version != claim.but_version

    def _may_have(self, place: _Place, version: Any) -> bool:
        if place.version is not UNSET:
            return bool(place.version == version)
        if version is None or version in self._known_versions:
            return False
        return bool(self._value_of_version.get(version, place.value) == place.value)


def joined(steps: Sequence[Step], beginnings: Iterable[State]) -> tuple[list[Step], set[State]]:
    """Without changes that are of no use, and with one state for all those that the same observers accept."""
    definite = [step for step in steps if step.completed is not None]
    optional = [step for step in steps if step.completed is None and step.accepts != frozenset((step.target,))]
    needed: set[State] = {state for step in definite for state in step.accepts or ()}
    useful = {step.invoked for step in (*definite, *leading(optional, needed))}
    left = [step for step in steps if step.invoked in useful]
    observers: dict[State, list[int]] = {}
    for step in left:
        for state in step.accepts or ():
            observers.setdefault(state, []).append(step.invoked)
    names: dict[tuple[int, ...], int] = {}
    one = {state: names.setdefault(tuple(by), len(names)) for state, by in observers.items()}
    return [
        step._replace(
            accepts=None if step.accepts is None else frozenset(one[state] for state in step.accepts),
            target=None if step.target is None else one.get(step.target, UNSEEN),
        )
        for step in left
    ], {one.get(state, UNSEEN) for state in beginnings}


def says_something(operation: Operation) -> bool:
    """Whether the operation constrains a register, or may change it."""
    if operation.kind not in KINDS or operation.outcome is Outcome.FAIL:
        return False
    if operation.kind == Kind.READ:
        return operation.outcome is Outcome.OK and (_has(operation.result) or _has(operation.version))
    if operation.outcome is Outcome.CONFLICT:
        return operation.kind == Kind.CAS or (operation.kind in (Kind.PUT, Kind.DELETE) and saw(operation))
    return True


def is_optional(operation: Operation) -> bool:
    """Whether it takes effect at some time after its invocation, or never."""
    return operation.kind in WEAK or operation.is_open


def _completed(operation: Operation) -> int | None:
    return None if is_optional(operation) else operation.completed


def _observes(operation: Operation) -> bool:
    """Whether it changes nothing, and only tells what it met."""
    return operation.kind == Kind.READ or operation.outcome is Outcome.CONFLICT


def saw(operation: Operation) -> bool:
    """Whether it tells anything of what it met."""
    return operation.result is not UNSET or operation.version is not UNSET


def _has(told: Any) -> bool:
    return told is not UNSET


def _claim_of(operation: Operation) -> _Claim | None:
    if operation.kind == Kind.READ:
        return _Claim(*_seen(operation))
    if operation.outcome is Outcome.CONFLICT:
        value, version = _seen(operation)
        expected = operation.expected if operation.expected is UNSET else _token(operation.expected)
        return _Claim(value, version, expected, operation.expected_version)
    if operation.kind != Kind.CAS:
        return None
    if operation.expected_version is not UNSET:
        if operation.expected_version is None:
            return _Claim(_token(None))
        return _Claim(version=operation.expected_version)
    return _Claim(_token(None if operation.expected is UNSET else operation.expected))


def _seen(operation: Operation) -> tuple[Any, Any]:
    """(value, version) that was told; an absent key has neither."""
    value = operation.result if operation.result is UNSET else _token(operation.result)
    if operation.result is None or (operation.result is UNSET and operation.version is None):
        return _token(None), UNSET
    return value, operation.version


def _values_of_versions(operations: Iterable[Operation]) -> dict[Any, State]:
    return {
        operation.version: _token(operation.result)
        for operation in operations
        if operation.kind == Kind.READ and _has(operation.version) and _has(operation.result)
    }


def _token(value: Any) -> State:
    """The value as something that can be compared: 1, true and "1" differ."""
    if value is None or isinstance(value, str):
        return value
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)


def _text_step(operation: Operation) -> Step:
    """Where texts are appended to, a state is the text. Versions are not looked at."""
    completed = _completed(operation)
    if operation.kind == Kind.READ or operation.outcome is Outcome.CONFLICT:
        return Step(operation.invoked, completed, frozenset((_text(operation.result),)))
    if operation.kind == Kind.APPEND:
        return Step(operation.invoked, completed, appends=_text(operation.argument))
    value = None if operation.kind in (Kind.DELETE, Kind.WEAK_DELETE) else operation.argument
    has_expected = operation.kind == Kind.CAS and operation.expected_version is UNSET
    expected = None if operation.expected is UNSET else operation.expected
    accepts = frozenset((_text(expected),)) if has_expected else None
    return Step(operation.invoked, completed, accepts, _text(value))


def _text(value: Any) -> str:
    return "" if value is None else str(value)
