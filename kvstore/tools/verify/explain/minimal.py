"""Of a key whose operations have no order, as few of them as have none by themselves.

Only what is sound is left out: if all operations had an order, those that are left would have one.

* *A read or a conflict.* It changes nothing; without it fewer answers must be explained.
* *A write whose state nobody accepts.* The next change after it is blind, or there is none: without it nobody would
  notice. So with the last reader of a write the write can go.
* *Everything after* the completion that the search got stuck at. What was under way then becomes open.
* *Everything before* some moment, if the key may have held anything at that moment. What was under way then may have
  been done before, so writes become optional, and answers count no more. Used where the rest is still long.

What comes out is minimal: none of it could be left out in these ways, and not always the smallest of all such sets.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.steps import steps_leading_to
from kvstore.tools.verify.checkers.linearizability.translation import Translation, is_optional, is_relevant
from kvstore.tools.verify.checkers.registers import NAME
from kvstore.tools.verify.describe import describe_operation
from kvstore.tools.verify.history import Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import Finding

TRIAL_STEPS: Final = 5_000
"""A trial that takes longer counts as "has an order": then the operations stay."""
TOTAL_STEPS: Final = 500_000
"""For all trials together: some ten seconds at most."""
SHORT_COUNTEREXAMPLE: Final = 4
"""So few need no cutting off of what came before."""
SUSPECTS_MAX: Final = 1_000
LONG_HISTORY: Final = 250
"""So many are first cut off in front."""


@dataclass
class _Trials:
    """Asks whether operations have an order, within a budget for all such questions."""

    initial: Any
    steps_left: int = TOTAL_STEPS
    is_exhausted: bool = False

    def is_violation(self, operations: Sequence[Operation], any_initial_state: bool) -> bool:
        """Whether it is sure that there is no order."""
        return self.is_linearizable(operations, any_initial_state) is False

    def is_linearizable(self, operations: Sequence[Operation], any_initial_state: bool) -> bool | None:
        """Whether there is an order; None where that took too long."""
        if self.steps_left <= 0:
            self.is_exhausted = True
            return None
        search = Translation(operations, self.initial, any_initial_state=any_initial_state).search()
        answer = search.run(min(TRIAL_STEPS, self.steps_left))
        self.steps_left -= search.steps + len(operations)
        return answer


def explain_register(operations: Sequence[Operation], initial: Any, stuck_at: int) -> Finding:
    """What to tell of a key's operations, whose completion at `stuck_at` nothing explains."""
    trials = _Trials(initial)
    prefix = prefix_until(operations, stuck_at)
    if trials.is_linearizable(prefix, any_initial_state=False):  # a later write told a version that was read before
        prefix = list(operations)
    shown = _minimize_suspects(prefix, trials)
    any_initial_state = False
    if not shown and len(prefix) <= LONG_HISTORY:
        shown = _minimize(prefix, trials, any_initial_state=False)
    if not shown or len(shown) > SHORT_COUNTEREXAMPLE:
        latest = _shortest_failing_suffix(prefix, trials)
        if latest is not None:
            fewer = _minimize(latest, trials, any_initial_state=True)
            if not shown or len(fewer) < len(shown):
                shown = fewer
                any_initial_state = True
    shown = shown or prefix
    return _finding(operations, shown, trials, any_initial_state)


def _minimize_suspects(operations: Sequence[Operation], trials: _Trials) -> list[Operation]:
    """Out of those that are seen to contradict one another without a search, and all that may lead to what they met.

    What else there is can go: it leads to no state that somebody among these accepts. None where these are too many.
    """
    translation = Translation(operations, trials.initial)
    suspects = translation.search().suspects
    needed = {state for step in translation.steps if step.invoked in suspects for state in step.accepts or ()}
    kept = suspects.union(step.invoked for step in steps_leading_to(translation.steps, needed))
    core = [operation for operation in translation.operations if operation.invoked in kept]
    if not core or len(core) > SUSPECTS_MAX or not trials.is_violation(core, any_initial_state=False):
        return []
    return _minimize(core, trials, any_initial_state=False)


def prefix_until(operations: Iterable[Operation], position: int) -> list[Operation]:
    """What can be said at that moment."""
    begun = [operation for operation in operations if operation.invoked <= position]
    return _drop_completions(begun, lambda operation: (operation.completed or 0) <= position)


def suffix_since(operations: Iterable[Operation], position: int) -> list[Operation]:
    """What is left where one looks from that moment on. What is optional may take effect however long ago it began."""
    remaining = [op for op in operations if op.completed is None or op.completed >= position or is_optional(op)]
    return _drop_completions(remaining, lambda operation: operation.invoked >= position or is_optional(operation))


def _drop_completions(
    operations: Iterable[Operation], keeps_completion: Callable[[Operation], bool]
) -> list[Operation]:
    """The same, without the answers that do not count."""
    converted = (
        operation if keeps_completion(operation) else without_completion(operation) for operation in operations
    )
    return [operation for operation in converted if operation is not None]


def without_completion(operation: Operation) -> Operation | None:
    """What it is where its answer does not count: an optional change, or nothing."""
    if operation.kind == OperationKind.READ or operation.outcome in (Outcome.CONFLICT, Outcome.FAIL):
        return None
    if operation.is_open:
        return operation
    return msgspec.structs.replace(operation, completed=None, end=None, outcome=Outcome.UNKNOWN)


def _shortest_failing_suffix(operations: Sequence[Operation], trials: _Trials) -> list[Operation] | None:
    """The operations from the latest moment on from which there is no order, whatever the key held."""
    positions = sorted((operation.invoked for operation in operations), reverse=True)

    def is_violation(number: int) -> bool:
        return trials.is_violation(suffix_since(operations, positions[number]), any_initial_state=True)

    low = 0
    high = min(4, len(positions)) - 1
    while not is_violation(high):
        if high == len(positions) - 1 or trials.is_exhausted:
            return None
        low = high + 1
        high = min(2 * high + 1, len(positions) - 1)
    return suffix_since(operations, positions[bisect_left(range(high), True, low, key=is_violation)])


def _minimize(operations: Sequence[Operation], trials: _Trials, any_initial_state: bool) -> list[Operation]:
    """Leaves out what can go, the latest first: in larger parts, then one by one, until nothing more can."""
    remaining = operations
    chunk_size = max(len(operations) // 2, 1)
    while True:
        translation = Translation(remaining, trials.initial, any_initial_state=any_initial_state)
        remaining = useful = translation.operations
        unobserved = {op.invoked for op in translation.unobserved}
        removable = [
            op.invoked
            for op in reversed(useful)
            if op.kind == OperationKind.READ or op.outcome is Outcome.CONFLICT or op.invoked in unobserved
        ]
        for start in range(0, len(removable), chunk_size):
            removed = set(removable[start : start + chunk_size])
            fewer = [operation for operation in remaining if operation.invoked not in removed]
            if trials.is_violation(fewer, any_initial_state):
                remaining = fewer
        if chunk_size == 1 and len(remaining) == len(useful):
            return remaining
        chunk_size = max(chunk_size // 2, 1)


def _finding(
    operations: Sequence[Operation], shown: Sequence[Operation], trials: _Trials, any_initial_state: bool
) -> Finding:
    original = {operation.invoked: operation for operation in operations}
    recorded = tuple(original[operation.invoked] for operation in sorted(shown, key=lambda op: op.invoked))
    key = operations[0].key
    unwritten = _unwritten_read(operations, shown)
    if unwritten is not None:
        message = f"{describe_operation(unwritten)}: nobody had written that."
        recorded = (unwritten,)
        any_initial_state = False
    elif len(recorded) == 1:
        message = f"{describe_operation(recorded[0])}: that can't be, by itself."
    else:
        message = f"No order of these {len(recorded)} operations explains what they were told"
        message += ", whatever the key held before." if any_initial_state else "."
    details = {
        "any_beginning": any_initial_state,
        "answer_not_needed": [op.invoked for op in shown if op.is_open and not original[op.invoked].is_open],
    }
    return Finding(NAME, key, message, recorded, is_minimal=not trials.is_exhausted, details=details)


def _unwritten_read(operations: Sequence[Operation], shown: Sequence[Operation]) -> Operation | None:
    """The observer of a value or version that comes from nobody, where it is that simple."""
    observers = [op for op in shown if op.kind == OperationKind.READ and is_relevant(op)]
    if len(observers) != 1 or any(op.kind == OperationKind.APPEND for op in operations):
        return None
    read = observers[0]
    earlier = [op for op in operations if op.invoked < (read.completed or 0) and op.kind != OperationKind.READ]
    if read.result is UNSET or read.result is None or any(op.argument == read.result for op in earlier):
        return None
    return read
