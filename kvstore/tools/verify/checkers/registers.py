"""Is each key one register? A search for each (linearizability/), within one budget for all.

Where a search has many ways to use changes that may or may not have happened, an answer that is wrong at the end makes
it go through all of them. But most violations are local: a stale read contradicts the few operations around it. So
short *stretches* of a long history are tried, too, each as if the key could have held anything before. That is sound:
if all steps have an order, so do those that are left of them here.

* Whole, from invocation to completion: they stay as they are.
* Cut off, in front or behind: they may have taken effect inside or outside. Changes become optional, answers count no
  more.
* Optional ones, however long ago they began, may take effect here whatever they would have to meet.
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
ROUND_GROWTH: Final = 5
KEY_STEPS_AFTER_VIOLATION: Final = 20_000
"""For a key, once another is known to have no order."""
TOTAL_STEPS_AFTER_VIOLATION: Final = 400_000
"""The same for all keys together: a quarter of a minute or so."""
UNEXPLAINED: Final = "only_named"
"""In the details of a finding: nobody looked for the operations that show it."""
EXPLAINED_MAX: Final = 5
"""Keys whose fewest operations are looked for, which may take ten seconds each."""
SEGMENT_STEPS: Final = 300
SLICE_STEPS: Final = 20_000
"""Steps between two looks at the clock."""


class SearchBudget(msgspec.Struct, frozen=True):
    """When a search gives up. A step takes some microseconds, and up to 400 bytes."""

    steps_per_key: int = 1_000_000
    steps: int = 4_000_000
    """For all keys together."""
    is_expired: Callable[[], bool] = lambda: False
    """Asked now and then: a deadline, say."""


Explain = Callable[[Sequence[Operation], Any, int], Finding]
"""(a key's operations, the initial value, the completion that nothing explains) -> what to tell."""


def check(
    history: History,
    *,
    initial: Any = None,
    budget: SearchBudget | None = None,
    progress: Callable[[int, int], None] = lambda done, of: None,
    explain: Explain | None = None,
) -> CheckResult:
    """Whether each key's operations have an order that explains all answers.

    Keys are searched in rounds, each with more steps a key than the last, so that a key without an order is found
    although another is hard; where the first does not do, short stretches of the key are tried. Every
    key is looked at. Once one has no order the verdict is sure, and the others are given less: what is hard among
    them is left undecided. The first EXPLAINED_MAX keys without an order are explained, the others are only named.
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
    """Those without an order, with the completion that nothing explains; and what is undecided within the budget."""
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
                undecided[key] = search  # it goes on in the next round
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
    """The last completion of a stretch that has no order, whatever was before; None where none was found."""
    if any(operation.kind == OperationKind.APPEND for operation in operations):
        return None
    found = segment_searches(Translation(operations, initial).steps)
    return next((last for last, search in found if search.run(SEGMENT_STEPS) is False), None)


def _bare_finding(operations: Sequence[Operation], initial: Any, stuck_at: int) -> Finding:
    shown = tuple(operation for operation in operations if operation.invoked <= stuck_at)
    return Finding(NAME, operations[0].key, "No order of these operations explains all answers.", shown, False)


def _unexplained_finding(operations: Sequence[Operation]) -> Finding:
    message = f"No order of its {len(operations):,} operations explains all answers; the fewest were not looked for."
    return Finding(NAME, operations[0].key, message, is_minimal=False, details={UNEXPLAINED: True})


def _notes(keys: Mapping[str, Sequence[Operation]]) -> tuple[str, ...]:
    everything = [operation for operations in keys.values() for operation in operations]
    if not everything:
        return ("there are no operations on registers",)
    if not any(
        operation.outcome in (Outcome.OK, Outcome.CONFLICT) and has_observation(operation) for operation in everything
    ):
        return ("nothing was ever observed: no read and no conflict has an answer, so nothing was put to the test",)
    return ()


def needs_search(history: Iterable[Operation]) -> bool:
    """Whether there is something that promises an order. Weak writes alone do not."""
    return any(operation.kind in STRONG for operation in history)


SEGMENT_SIZES: Final = (12, 48)
"""Completions in a stretch; the next begins half of that later."""


def segment_searches(steps: Sequence[Step]) -> Iterator[tuple[int, Search]]:
    """(its last completion, a search for its order) for each stretch, short ones first. steps: by their invocations."""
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
    """near: definite steps, of which some are cut. optional: all others so far, by their targets."""
    whole = [step for step in overlapping if step.invoked >= first and (step.completed or 0) <= last]
    cut = [step for step in overlapping if step.is_change and (step.invoked < first or (step.completed or 0) > last)]
    needed: set[State] = {state for step in whole for state in step.accepts or ()}
    # No more of them can be of use than there are steps to serve; those that came first serve all that others do.
    helping = (step for state in needed for step in optional.get(state, ())[:size])
    steps = [*whole, *(step._replace(completed=None, accepts=None) for step in (*cut, *helping))]
    return Search(*simplify(steps, {*needed, UNOBSERVED}))
