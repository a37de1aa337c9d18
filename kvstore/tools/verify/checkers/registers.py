"""The linearizability checker, which tests whether each key behaves like a single atomic register.

It runs one search per key (see linearizability/), and all searches share one budget.

If a history has many writes with an unknown outcome, a violation near its end forces the search to try every
combination of those writes. Most violations are local, though: a stale read contradicts a few operations around it. So
the checker also searches short *segments* of a long history, each with an arbitrary initial value. This is sound,
because if the whole history is linearizable then so is a segment that is built as follows:

- An operation that lies entirely inside the segment is kept unchanged.
- An operation that crosses a boundary of the segment may have taken effect inside or outside it. A write becomes
  optional, and a read is dropped.
- An optional write may take effect in the segment regardless of its condition and of how long ago it was invoked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvstore.tools.verify.checkers.linearizability.search import Search
from kvstore.tools.verify.checkers.linearizability.steps import UNOBSERVED, State, Step
from kvstore.tools.verify.checkers.linearizability.translation import (
    KINDS,
    STRONG,
    Translation,
    has_observation,
    simplify,
)
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "linearizability"
FIRST_ROUND_STEPS: Final = 2_000
"""The search steps that each key gets in the first round. The limit is low, so that every key is reached soon."""
ROUND_GROWTH: Final = 5
"""The factor by which the step limit per key grows from one round to the next."""
KEY_STEPS_AFTER_VIOLATION: Final = 20_000
"""The step limit per key once some key is known not to be linearizable, which already decides the verdict."""
TOTAL_STEPS_AFTER_VIOLATION: Final = 400_000
"""The step limit for all remaining keys together once a violation is known. These steps take about 15 seconds."""
UNEXPLAINED: Final = "only_named"
"""A key in `Finding.details` which marks that no minimal counterexample was computed. It appears in the JSON output."""
EXPLAINED_MAX: Final = 5
"""The number of keys for which a minimal counterexample is computed. Each can take ten seconds."""
SEGMENT_STEPS: Final = 300
"""The step limit for the search of one segment. It is low, because a long history has many segments."""
SLICE_STEPS: Final = 20_000
"""The number of search steps between two checks of the deadline."""


class SearchBudget(msgspec.Struct, frozen=True):
    """The limits at which the linearizability search gives up. A step takes microseconds and up to 400 bytes."""

    steps_per_key: int = 1_000_000
    steps: int = 4_000_000
    """The step limit for all keys together."""
    is_expired: Callable[[], bool] = lambda: False
    """Called periodically during the search. Returning True stops the search, for example at a deadline."""


Explain = Callable[[Sequence[Operation], Any, int], Finding]
"""A function that builds a finding from a key's operations, its initial value and the unexplained completion."""


def check(
    history: History,
    *,
    initial: Any = None,
    budget: SearchBudget | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,
    explain: Explain | None = None,
) -> CheckResult:
    """Check whether the operations on each key are linearizable.

    Keys are searched in rounds with a growing step limit, so that one hard key does not hide a violation on another
    key. If the first round does not decide a key, short segments of its history are searched too. Once one key has a
    violation the verdict is certain, so the other keys get a smaller budget and hard ones stay undecided. The first
    EXPLAINED_MAX keys with a violation get a counterexample; the others are only listed.
    """
    budget = budget or SearchBudget()
    keys = history.by_key(*KINDS)
    stuck, undecided = search_all(keys, initial, budget, progress)
    findings = []
    for number, (key, stuck_at) in enumerate(stuck.items()):
        if number >= EXPLAINED_MAX or (number and budget.is_expired()):
            findings.append(_unexplained_finding(keys[key]))
        else:
            findings.append((explain or _bare_finding)(keys[key], initial, stuck_at))
    return make_result(NAME, findings, keys.values(), undecided=undecided, notes=_notes(keys))


def search_all(
    keys: Mapping[str, Sequence[Operation]], initial: Any, budget: SearchBudget, progress: Callable[[int, int], None]
) -> tuple[dict[str, int], dict[str, Search | None]]:
    """Search every key for a linearization, within the budget.

    Return two mappings: the keys that are not linearizable, each with the position of the completion that cannot be
    explained, and the undecided keys, each with its unfinished search if one was started.
    """
    stuck: dict[str, int] = {}
    undecided: dict[str, Search | None] = dict.fromkeys(keys)
    steps_left = budget.steps
    steps = FIRST_ROUND_STEPS
    steps_per_key = budget.steps_per_key
    while undecided:
        for key, paused in list(undecided.items()):
            if steps_left <= 0 or budget.is_expired():
                return stuck, undecided
            search = paused or Translation(keys[key], initial).search()
            before = search.steps
            end = min(steps, steps_per_key, before + steps_left)
            while search.is_linearizable is None and search.steps < end and not budget.is_expired():
                search.run(min(SLICE_STEPS, end - search.steps))
            steps_left -= search.steps - before
            stuck_at = search.stuck_at if search.is_linearizable is False else None
            if search.is_linearizable is None and paused is None:
                stuck_at = find_violating_segment(keys[key], initial)
            if search.is_linearizable is None and stuck_at is None:
                undecided[key] = search  # The next round resumes this search.
                continue
            del undecided[key]
            if stuck_at is not None:
                stuck[key] = stuck_at
                steps_left = min(steps_left, TOTAL_STEPS_AFTER_VIOLATION)
                steps_per_key = min(steps_per_key, KEY_STEPS_AFTER_VIOLATION)
            progress(len(keys) - len(undecided), len(keys))
        if steps >= steps_per_key:
            break
        steps *= ROUND_GROWTH
    return stuck, undecided


def find_violating_segment(operations: Sequence[Operation], initial: Any = None) -> int | None:
    """Return the last completion of a segment that is not linearizable from any initial state, or None."""
    if any(operation.kind == OperationKind.APPEND for operation in operations):
        return None
    found = segment_searches(Translation(operations, initial).steps)
    return next((last for last, search in found if search.run(SEGMENT_STEPS) is False), None)


def _bare_finding(operations: Sequence[Operation], initial: Any, stuck_at: int) -> Finding:
    shown = tuple(operation for operation in operations if operation.invoked <= stuck_at)
    message = "These operations are not linearizable: no order of them explains all their results."
    return Finding(NAME, operations[0].key, message, shown, False)


def _unexplained_finding(operations: Sequence[Operation]) -> Finding:
    message = f"The key's {len(operations):,} operations are not linearizable. No counterexample was computed."
    return Finding(NAME, operations[0].key, message, is_minimal=False, details={UNEXPLAINED: True})


def _notes(keys: Mapping[str, Sequence[Operation]]) -> tuple[str, ...]:
    everything = [operation for operations in keys.values() for operation in operations]
    if not everything:
        return ("there are no operations on registers",)
    if not any(
        operation.outcome in (Outcome.OK, Outcome.CONFLICT) and has_observation(operation) for operation in everything
    ):
        return ("no read or conflict returned a value or version, so linearizability was not really tested",)
    return ()


def needs_search(history: Iterable[Operation]) -> bool:
    """Return True if the history has an operation that must be linearizable. Weak writes alone need no search."""
    return any(operation.kind in STRONG for operation in history)


SEGMENT_SIZES: Final = (12, 48)
"""The lengths of the segments, in completions. Consecutive segments of one length overlap by half."""


def segment_searches(steps: Sequence[Step]) -> Iterator[tuple[int, Search]]:
    """Yield each segment's last completion and a search over that segment, shortest segments first.

    `steps` must be sorted by invocation.
    """
    ends = sorted(step.completed for step in steps if step.completed is not None)
    for size in (size for size in SEGMENT_SIZES if size < len(ends)):
        overlapping: list[Step] = []
        optional: defaultdict[State | None, list[Step]] = defaultdict(list)
        begun = 0
        for start in range(0, len(ends), size // 2):
            first = ends[start]
            last = ends[min(start + size, len(ends)) - 1]
            while begun < len(steps) and steps[begun].invoked <= last:
                step = steps[begun]
                (overlapping if step.completed is not None else optional[step.target]).append(step)
                begun += 1
            overlapping = [step for step in overlapping if (step.completed or 0) >= first]
            yield last, _search_within(first, last, overlapping, optional, size)


def _search_within(
    first: int, last: int, overlapping: Iterable[Step], optional: Mapping[State | None, Sequence[Step]], size: int
) -> Search:
    """Create the search for the segment between the event positions `first` and `last`.

    `overlapping` holds the definite steps that overlap the segment. `optional` holds the optional steps invoked up to
    its end, by target state.
    """
    whole = [step for step in overlapping if step.invoked >= first and (step.completed or 0) <= last]
    cut = [step for step in overlapping if step.is_change and (step.invoked < first or (step.completed or 0) > last)]
    needed: set[State] = {state for step in whole for state in step.accepts or ()}
    # A segment can use at most one optional change per completion, and the earliest ones can stand in for later ones.
    helping = (step for state in needed for step in optional.get(state, ())[:size])
    steps = [*whole, *(step._replace(completed=None, accepts=None) for step in (*cut, *helping))]
    return Search(*simplify(steps, {*needed, UNOBSERVED}))
