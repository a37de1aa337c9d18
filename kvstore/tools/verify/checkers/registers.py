"""The linearizability checker, which tests whether each key behaves like a single atomic register.

For each key, it searches for a sequential order of the operations that explains all results (see linearizability/). All
keys share one limit on the search effort.

If many writes have an unknown outcome, a violation near the end of the history forces the search to try every
combination of those writes. Most violations are local, though: a stale read contradicts a few operations around it. So
the checker also searches short time windows of a long history, called *segments*, in which the key may start with any
value. This raises no false alarms, because every segment of a linearizable history is linearizable if it is built as
follows:

- An operation that lies entirely inside the segment is kept unchanged.
- An operation that crosses a boundary of the segment may have taken effect inside or outside it. Such a write is
  treated as having an unknown outcome, and such a read is dropped.
- A write with an unknown outcome may take effect in the segment, whatever its condition and however long ago it
  started.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from kvstore.tools.verify.checkers.linearizability.search import Search
from kvstore.tools.verify.checkers.linearizability.steps import UNOBSERVED, State, Step, simplify
from kvstore.tools.verify.checkers.linearizability.translation import KINDS, STRONG, Translation, has_observation
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "linearizability"
FIRST_ROUND_STEPS: Final = 2_000
"""How many iterations the linearizability search spends on each key in its first pass over the keys.

The limit is low, so that every key is reached soon.
"""
ROUND_GROWTH: Final = 5
"""The factor by which the linearizability search raises its effort per key in each pass over the undecided keys."""
KEY_STEPS_AFTER_VIOLATION: Final = 20_000
"""The most search iterations per key once some key is known not to be linearizable.

The limit is low, because that one violation already decides the verdict.
"""
TOTAL_STEPS_AFTER_VIOLATION: Final = 400_000
"""The most search iterations for all remaining keys together, once some key is known not to be linearizable.

This many iterations take about 15 seconds.
"""
UNEXPLAINED: Final = "only_named"
"""The field in `Finding.details` that marks a violation for which no minimal counterexample was computed.

It appears in the JSON output.
"""
EXPLAINED_MAX: Final = 5
"""How many non-linearizable keys get a minimal counterexample. Computing one can take ten seconds."""
SEGMENT_STEPS: Final = 300
"""The most search iterations for checking that one short time window of a history is linearizable.

The limit is low, because a long history has many such windows.
"""
SLICE_STEPS: Final = 20_000
"""How many iterations the linearizability search runs between two checks of its deadline."""


class SearchBudget(msgspec.Struct, frozen=True):
    """The limits at which the linearizability search gives up.

    Limits are counted in steps (iterations of the search), each of which takes microseconds and up to 400 bytes of
    memory.
    """

    steps_per_key: int = 1_000_000
    steps: int = 4_000_000
    """The most iterations of the linearizability search for all keys together."""
    is_expired: Callable[[], bool] = lambda: False
    """Called periodically during the search. Returning True stops the search, for example at a deadline."""


Explain = Callable[[Sequence[Operation], Any, int], Finding]
"""A function that builds the report of a linearizability violation on one key.

It receives the key's operations, the key's initial value, and the index of the history event that the search could not
explain.
"""


def check(
    history: History,
    *,
    initial: Any = None,
    budget: SearchBudget | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,
    explain: Explain | None = None,
) -> CheckResult:
    """Check whether the operations on each key are linearizable.

    The search passes over the keys repeatedly with a growing effort limit, so that one hard key does not hide a
    violation on another key. If the first pass does not decide a key, short time windows of its history are checked
    too.

    Once one key has a violation, the verdict is certain. The other keys then get less effort, and hard ones stay
    undecided. The first EXPLAINED_MAX keys with a violation get a counterexample, and the others are only listed.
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
    """Check each key's operations for linearizability, until the search budget is used up.

    Return two mappings. The first maps each non-linearizable key to the index of the history event that cannot be
    explained. The second maps each undecided key to its unfinished search, or to None if no search was started.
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
    """Look for a short time window of a key's history that is not linearizable, whatever the key held before.

    Return the index of the window's last event, or None if no such window is found.
    """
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
    if not keys:
        return ("there are no operations on registers",)
    answered = (op for operations in keys.values() for op in operations if op.outcome in (Outcome.OK, Outcome.CONFLICT))
    if not any(map(has_observation, answered)):
        return ("no read or conflict returned a value or version, so linearizability was not really tested",)
    return ()


def needs_search(history: Iterable[Operation]) -> bool:
    """Return True if the history has an operation that must be linearizable. Weak writes need not be."""
    return any(operation.kind in STRONG for operation in history)


SEGMENT_SIZES: Final = (12, 48)
"""The lengths of the short time windows of a history that are checked separately for linearizability.

A length is counted in completed operations. Consecutive windows of one length overlap by half.
"""


def segment_searches(steps: Sequence[Step]) -> Iterator[tuple[int, Search]]:
    """Split a key's history into short, overlapping time windows, and yield a linearizability search for each.

    Each search comes with the index of its window's last event. The shortest windows come first. `steps` must be sorted
    by start time.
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
    """Create a linearizability search for the part of a key's history between the events `first` and `last`.

    `overlapping` holds the completed operations that overlap this time window. `optional` holds the writes that started
    before its end and may take effect at any time, grouped by the state that they write.
    """
    whole = [step for step in overlapping if step.invoked >= first and (step.completed or 0) <= last]
    cut = [step for step in overlapping if step.is_change and (step.invoked < first or (step.completed or 0) > last)]
    needed: set[State] = {state for step in whole for state in step.accepts or ()}
    # A segment can use at most one optional change per completion, and the earliest ones can stand in for later ones.
    helping = (step for state in needed for step in optional.get(state, ())[:size])
    steps = [*whole, *(step._replace(completed=None, accepts=None) for step in (*cut, *helping))]
    return Search(*simplify(steps, {*needed, UNOBSERVED}))
