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

from kvstore.tools.verify.checkers.linearizability.moments import leading
from kvstore.tools.verify.checkers.linearizability.translation import Translation, is_optional, says_something
from kvstore.tools.verify.checkers.registers import NAME
from kvstore.tools.verify.history import Kind, Operation, Outcome
from kvstore.tools.verify.verdict import Finding, told

TRIAL_STEPS: Final = 5_000
"""A trial that takes longer counts as "has an order": then the operations stay."""
ALL_STEPS: Final = 500_000
"""For all trials together: some ten seconds at most."""
FEW: Final = 4
"""So few need no cutting off of what came before."""
SUSPECTS_MAX: Final = 1_000
LONG: Final = 250
"""So many are first cut off in front."""


@dataclass
class _Trials:
    """Asks whether operations have an order, within a budget for all such questions."""

    initial: Any
    left: int = ALL_STEPS
    is_cut_short: bool = False

    def have_none(self, operations: Sequence[Operation], any_beginning: bool) -> bool:
        """Whether it is sure that there is no order."""
        return self.have_one(operations, any_beginning) is False

    def have_one(self, operations: Sequence[Operation], any_beginning: bool) -> bool | None:
        """Whether there is an order; None where that took too long."""
        if self.left <= 0:
            self.is_cut_short = True
            return None
        search = Translation(operations, self.initial, any_beginning=any_beginning).search()
        answer = search.run(min(TRIAL_STEPS, self.left))
        self.left -= search.steps + len(operations)
        return answer


def explain_register(operations: Sequence[Operation], initial: Any, stuck_at: int) -> Finding:
    """What to tell of a key's operations, whose completion at `stuck_at` nothing explains."""
    trials = _Trials(initial)
    up_to = until(operations, stuck_at)
    if trials.have_one(up_to, any_beginning=False):  # a later write told a version that was read before
        up_to = list(operations)
    shown = _fewest_of_suspects(up_to, trials)
    any_beginning = False
    if not shown and len(up_to) <= LONG:
        shown = _fewest(up_to, trials, any_beginning=False)
    if not shown or len(shown) > FEW:
        latest = _latest_beginning(up_to, trials)
        if latest is not None:
            fewer = _fewest(latest, trials, any_beginning=True)
            if not shown or len(fewer) < len(shown):
                shown = fewer
                any_beginning = True
    shown = shown or up_to
    return _finding(operations, shown, trials, any_beginning)


def _fewest_of_suspects(operations: Sequence[Operation], trials: _Trials) -> list[Operation]:
    """Out of those that are seen to contradict one another without a search, and all that may lead to what they met.

    What else there is can go: it leads to no state that somebody among these accepts. None where these are too many.
    """
    translation = Translation(operations, trials.initial)
    suspects = translation.search().suspects
    needed = {state for step in translation.steps if step.invoked in suspects for state in step.accepts or ()}
    kept = suspects.union(step.invoked for step in leading(translation.steps, needed))
    core = [operation for operation in translation.operations if operation.invoked in kept]
    if not core or len(core) > SUSPECTS_MAX or not trials.have_none(core, any_beginning=False):
        return []
    return _fewest(core, trials, any_beginning=False)


def until(operations: Iterable[Operation], moment: int) -> list[Operation]:
    """What can be said at that moment."""
    begun = [operation for operation in operations if operation.invoked <= moment]
    return _told(begun, lambda operation: (operation.completed or 0) <= moment)


def since(operations: Iterable[Operation], moment: int) -> list[Operation]:
    """What is left where one looks from that moment on. What is optional may take effect however long ago it began."""
    left = [op for op in operations if op.completed is None or op.completed >= moment or is_optional(op)]
    return _told(left, lambda operation: operation.invoked >= moment or is_optional(operation))


def _told(operations: Iterable[Operation], counts: Callable[[Operation], bool]) -> list[Operation]:
    """The same, without the answers that do not count."""
    told = (operation if counts(operation) else opened(operation) for operation in operations)
    return [operation for operation in told if operation is not None]


def opened(operation: Operation) -> Operation | None:
    """What it is where its answer does not count: an optional change, or nothing."""
    if operation.kind == Kind.READ or operation.outcome in (Outcome.CONFLICT, Outcome.FAIL):
        return None
    if operation.is_open:
        return operation
    return msgspec.structs.replace(operation, completed=None, end=None, outcome=Outcome.UNKNOWN)


def _latest_beginning(operations: Sequence[Operation], trials: _Trials) -> list[Operation] | None:
    """The operations from the latest moment on from which there is no order, whatever the key held."""
    moments = sorted((operation.invoked for operation in operations), reverse=True)

    def have_none(number: int) -> bool:
        return trials.have_none(since(operations, moments[number]), any_beginning=True)

    few = 0
    many = min(4, len(moments)) - 1
    while not have_none(many):
        if many == len(moments) - 1 or trials.is_cut_short:
            return None
        few = many + 1
        many = min(2 * many + 1, len(moments) - 1)
    return since(operations, moments[bisect_left(range(many), True, few, key=have_none)])


def _fewest(operations: Sequence[Operation], trials: _Trials, any_beginning: bool) -> list[Operation]:
    """Leaves out what can go, the latest first: in larger parts, then one by one, until nothing more can."""
    left = operations
    part = max(len(operations) // 2, 1)
    while True:
        translation = Translation(left, trials.initial, any_beginning=any_beginning)
        left = useful = translation.operations
        unseen = {op.invoked for op in translation.unseen}
        can_go = [
            op.invoked
            for op in reversed(useful)
            if op.kind == Kind.READ or op.outcome is Outcome.CONFLICT or op.invoked in unseen
        ]
        for start in range(0, len(can_go), part):
            going = set(can_go[start : start + part])
            fewer = [operation for operation in left if operation.invoked not in going]
            if trials.have_none(fewer, any_beginning):
                left = fewer
        if part == 1 and len(left) == len(useful):
            return left
        part = max(part // 2, 1)


def _finding(
    operations: Sequence[Operation], shown: Sequence[Operation], trials: _Trials, any_beginning: bool
) -> Finding:
    original = {operation.invoked: operation for operation in operations}
    as_told = tuple(original[operation.invoked] for operation in sorted(shown, key=lambda op: op.invoked))
    key = operations[0].key
    stranger = _stranger(operations, shown)
    if stranger is not None:
        what = f"{told(stranger)}: nobody had written that."
        as_told = (stranger,)
        any_beginning = False
    elif len(as_told) == 1:
        what = f"{told(as_told[0])}: that can't be, by itself."
    else:
        what = f"No order of these {len(as_told)} operations explains what they were told"
        what += ", whatever the key held before." if any_beginning else "."
    details = {
        "any_beginning": any_beginning,
        "answer_not_needed": [op.invoked for op in shown if op.is_open and not original[op.invoked].is_open],
    }
    return Finding(NAME, key, what, as_told, is_minimal=not trials.is_cut_short, details=details)


def _stranger(operations: Sequence[Operation], shown: Sequence[Operation]) -> Operation | None:
    """The observer of a value or version that comes from nobody, where it is that simple."""
    observers = [op for op in shown if op.kind == Kind.READ and says_something(op)]
    if len(observers) != 1 or any(op.kind == Kind.APPEND for op in operations):
        return None
    read = observers[0]
    earlier = [op for op in operations if op.invoked < (read.completed or 0) and op.kind != Kind.READ]
    if read.result is UNSET or read.result is None or any(op.argument == read.result for op in earlier):
        return None
    return read
