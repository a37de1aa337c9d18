"""Reduction of a key's non-linearizable history to a small counterexample.

Operations are removed only in ways that cannot create a violation: if the whole history were linearizable, the
remaining operations would be linearizable too. These can be removed:

- *A read, or a write whose condition failed.* It changes nothing, so removing it only removes a constraint.
- *A write whose value no operation saw or required.* The next write, if any, is unconditional, so nothing depends on
  this one. A write can therefore be removed once its last reader has been removed.
- *Everything after* the response that the linearizability search could not explain. Writes in flight at that point are
  treated as having an unknown outcome.
- *Everything before* some point, if the key may have any value at that point. Operations in flight may have taken
  effect earlier, so such writes are treated as having an unknown outcome, and such reads are dropped. This is used when
  the counterexample is still long.

The result is minimal in the sense that no further operation can be removed in these ways. It is not always the smallest
possible counterexample.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.steps import steps_leading_to
from kvstore.tools.verify.checkers.linearizability.translation import Translation, is_observer, is_optional, is_relevant
from kvstore.tools.verify.checkers.registers import NAME
from kvstore.tools.verify.describe import describe_operation
from kvstore.tools.verify.history import Operation, OperationKind, with_unknown_outcome
from kvstore.tools.verify.verdict import Finding

TRIAL_STEPS: Final = 5_000
"""The most search iterations for testing that a counterexample still holds after some operations are removed.

If the test needs more, those operations stay in the counterexample.
"""
TOTAL_STEPS: Final = 500_000
"""The most search iterations for shrinking the counterexample of one key.

They take at most about ten seconds.
"""
SHORT_COUNTEREXAMPLE: Final = 4
"""A counterexample with at most this many operations is short enough.

Only for a longer one does the checker also try to cut off the beginning of the history.
"""
SUSPECTS_MAX: Final = 1_000
"""The most operations from which a counterexample is built directly, if they are known to contradict each other.

With more operations than this, the checker shrinks the key's whole history instead.
"""
LONG_HISTORY: Final = 250
"""The number of operations above which a key's history is too long to shrink one operation at a time.

To get a counterexample from such a history, the checker first cuts off its beginning.
"""


@dataclass
class _Trials:
    """Tests subsets of a key's operations for linearizability, with one effort limit for all the tests together."""

    initial: Any
    steps_left: int = TOTAL_STEPS
    is_exhausted: bool = False

    def is_violation(self, operations: Sequence[Operation], any_initial_state: bool) -> bool:
        """Return True if the operations are certainly not linearizable."""
        return self.is_linearizable(operations, any_initial_state) is False

    def is_linearizable(self, operations: Sequence[Operation], any_initial_state: bool) -> bool | None:
        """Return whether the operations are linearizable, or None if the search reached its effort limit first."""
        if self.steps_left <= 0:
            self.is_exhausted = True
            return None
        search = Translation(operations, self.initial, any_initial_state=any_initial_state).search()
        is_linearizable = search.run(min(TRIAL_STEPS, self.steps_left))
        self.steps_left -= search.steps + len(operations)
        return is_linearizable


def explain_register(operations: Sequence[Operation], initial: Any, stuck_at: int) -> Finding:
    """Return a report with a minimal counterexample for a key whose operations are not linearizable.

    `stuck_at` is the index in the history of the response that the linearizability search could not explain.
    """
    trials = _Trials(initial)
    prefix = prefix_until(operations, stuck_at)
    # The prefix alone is linearizable if one of its reads returned the version of a write that completed later.
    if trials.is_linearizable(prefix, any_initial_state=False):
        prefix = list(operations)
    shown = _minimize_suspects(prefix, trials)
    if not shown and len(prefix) <= LONG_HISTORY:
        shown = _minimize(prefix, trials, any_initial_state=False)
    is_short = 0 < len(shown) <= SHORT_COUNTEREXAMPLE
    if not is_short and (latest := _shortest_failing_suffix(prefix, trials)) is not None:
        fewer = _minimize(latest, trials, any_initial_state=True)
        if not shown or len(fewer) < len(shown):
            return _finding(operations, fewer or prefix, trials, any_initial_state=True)
    return _finding(operations, shown or prefix, trials, any_initial_state=False)


def _minimize_suspects(operations: Sequence[Operation], trials: _Trials) -> list[Operation]:
    """Build a counterexample from operations that are already known to contradict each other (contradictions.py).

    Only those operations and the writes that may have produced the values they saw are considered, because no other
    operation can affect them. Return an empty list if no contradiction is known, or if it involves too many operations.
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
    """Return the part of a history up to the event with the index `position`.

    Writes that are in flight at that point get an unknown outcome, and reads in flight are dropped.
    """
    begun = [operation for operation in operations if operation.invoked <= position]
    return _drop_completions(begun, lambda operation: (operation.completed or 0) <= position)


def suffix_since(operations: Iterable[Operation], position: int) -> list[Operation]:
    """Return the part of a history from the event with the index `position` on.

    Earlier writes that may still take effect, such as those with an unknown outcome, are kept too.
    """
    remaining = [op for op in operations if op.completed is None or op.completed >= position or is_optional(op)]
    return _drop_completions(remaining, lambda operation: operation.invoked >= position or is_optional(operation))


def _drop_completions(operations: Iterable[Operation], keeps: Callable[[Operation], bool]) -> list[Operation]:
    """Treat each operation as if it never got a response, unless `keeps` returns True for it.

    Such a write gets an unknown outcome, and an operation that changed nothing is dropped.
    """
    converted = []
    for operation in operations:
        if keeps(operation):
            converted.append(operation)
        elif operation.kind != OperationKind.READ and operation.may_have_applied:
            converted.append(with_unknown_outcome(operation))
    return converted


def _shortest_failing_suffix(operations: Sequence[Operation], trials: _Trials) -> list[Operation] | None:
    """Return the shortest suffix of the history that is not linearizable from any initial state, or None."""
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
    """Shrink a counterexample by removing operations for as long as the rest stays non-linearizable.

    The latest operations are tried first, initially in large chunks and finally one at a time.
    """
    remaining = operations
    chunk_size = max(len(operations) // 2, 1)
    while True:
        translation = Translation(remaining, trials.initial, any_initial_state=any_initial_state)
        remaining = useful = translation.operations
        removable = [op.invoked for op in reversed(useful) if is_observer(op) or op.invoked in translation.unobserved]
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
    if (unwritten := _unwritten_read(operations, shown)) is not None:
        message = f"{describe_operation(unwritten)}, but no client had written that value."
        recorded = (unwritten,)
        any_initial_state = False
    elif len(recorded) == 1:
        message = f"{describe_operation(recorded[0])}, which is impossible even without other operations."
    else:
        message = f"These {len(recorded)} operations are not linearizable: no order of them explains their results"
        message += ", whatever the key held before." if any_initial_state else "."
    details = {
        "any_beginning": any_initial_state,
        "answer_not_needed": [op.invoked for op in shown if op.is_open and not original[op.invoked].is_open],
    }
    return Finding(NAME, operations[0].key, message, recorded, is_minimal=not trials.is_exhausted, details=details)


def _unwritten_read(operations: Sequence[Operation], shown: Sequence[Operation]) -> Operation | None:
    """Return the counterexample's only read if it returned a value that no client had written, otherwise None."""
    observers = [op for op in shown if op.kind == OperationKind.READ and is_relevant(op)]
    if len(observers) != 1 or any(op.kind == OperationKind.APPEND for op in operations):
        return None
    read = observers[0]
    earlier = [op for op in operations if op.invoked < (read.completed or 0) and op.kind != OperationKind.READ]
    if read.result is UNSET or read.result is None or any(op.argument == read.result for op in earlier):
        return None
    return read
