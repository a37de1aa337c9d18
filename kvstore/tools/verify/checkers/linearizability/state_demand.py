"""An index of the steps that need each register state, which the search uses to prune and order its choices.

See optimization 6 in search.py.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from kvstore.tools.verify.checkers.linearizability.completion_points import CompletionPoint, SlottedStep
from kvstore.tools.verify.checkers.linearizability.steps import NEVER, State, Step

LOOK_BACK: Final = 16
"""How many of the steps that need a state are examined. The last to complete are nearly always the last invoked."""


class StateDemand:
    """Tracks, for each register state, the steps that accept only that state and the changes that write it.

    The linearizability search uses this to tell whether overwriting a state would make a later step impossible.
    """

    def __init__(
        self, slotted: Sequence[SlottedStep], optional: Sequence[Step], points: Sequence[CompletionPoint]
    ) -> None:
        self._slotted = slotted
        self._points = points
        self._completions = [entry.step.completed or 0 for entry in slotted]
        self._optional = optional
        self._positions: dict[State, list[int]] = defaultdict(list)
        self._deadlines: dict[State, list[int]] = defaultdict(list)
        self._sources: dict[State, list[int]] = defaultdict(list)
        self._optional_sources: dict[State, int] = defaultdict(int)
        for position, entry in enumerate(slotted):
            if entry.step.accepts is not None and len(entry.step.accepts) == 1:
                (state,) = entry.step.accepts
                self._positions[state].append(position)
                self._deadlines[state].append(self._completions[position])
            if entry.step.target is not None:
                self._sources[entry.step.target].append(entry.step.invoked)
        for invoked in self._sources.values():
            invoked.sort()
        for index, step in enumerate(optional):
            if step.target is not None:
                self._optional_sources[step.target] |= 1 << index

    def blocking_position(self, passed: int, state: State, done: int, used: int) -> int | None:
        """Return the position of a pending step that needs `state` and that no other change can serve in time.

        If there are several such steps, the one invoked last is chosen. None means that the state may be overwritten.
        """
        positions = self._positions.get(state)
        if positions is None or self._points[passed].sources.get(state, 0) & ~done:
            return None
        found = None
        latest = -1
        end = bisect_left(self._deadlines[state], self._next_source(passed, state, used))
        for position in reversed(positions[max(0, end - LOOK_BACK) : end]):
            if position < passed:
                break
            entry = self._slotted[position]
            if entry.step.invoked > latest and not (entry.first_point <= passed and done & entry.bit):
                found = position
                latest = entry.step.invoked
        return found

    def first_position(self, passed: int, state: State, done: int) -> int:
        """Return the position of the first pending step that needs `state`, or the number of steps if there is none."""
        positions = self._positions.get(state, ())
        for index in range(bisect_left(positions, passed), len(positions)):
            entry = self._slotted[positions[index]]
            if not (entry.first_point <= passed and done & entry.bit):
                return positions[index]
        return len(self._slotted)

    def _next_source(self, passed: int, state: State, used: int) -> int:
        """Return when the next change to `state` is invoked, ignoring definite changes already in flight."""
        sources = self._sources.get(state, ())
        index = bisect_right(sources, self._completions[passed])
        invoked_at = sources[index] if index < len(sources) else NEVER
        unused = self._optional_sources.get(state, 0) & ~used
        return min(invoked_at, self._optional[(unused & -unused).bit_length() - 1].invoked) if unused else invoked_at
