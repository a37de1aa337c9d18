"""An index of the operations that need a key to hold a particular value, for the linearizability search.

The search uses the index to avoid overwriting a value that a later read must still see (optimization 6 in search.py),
and to decide which write to try first.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from kvstore.tools.verify.checkers.linearizability.completion_points import CompletionPoint, SlottedStep
from kvstore.tools.verify.checkers.linearizability.steps import NEVER, State, Step

LOOK_BACK: Final = 16
"""How many reads of a value the linearizability search examines before it lets a write overwrite that value.

The search looks for the read that started last, which is nearly always among the last to complete.
"""


class StateDemand:
    """Tracks, for each state of a key, the writes that produce it and the operations that must see exactly it.

    The linearizability search uses this to tell whether overwriting a value would make a later read impossible.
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
        """Find a later operation that would become impossible if the key's current `state` were overwritten now.

        Such an operation must see that state, and completes before any other write could restore it. Return the
        operation's index in completion order, or None if the state may be overwritten. If there are several such
        operations, the one that started last is chosen.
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
        """Return the index, in completion order, of the next operation that must see the key in the given state.

        If there is no such operation, return the number of completed operations.
        """
        positions = self._positions.get(state, ())
        for index in range(bisect_left(positions, passed), len(positions)):
            entry = self._slotted[positions[index]]
            if not (entry.first_point <= passed and done & entry.bit):
                return positions[index]
        return len(self._slotted)

    def _next_source(self, passed: int, state: State, used: int) -> int:
        """Return the index of the history event that starts the next write of `state` to the key.

        Successful writes that are already in flight are ignored.
        """
        sources = self._sources.get(state, ())
        index = bisect_right(sources, self._completions[passed])
        invoked_at = sources[index] if index < len(sources) else NEVER
        unused = self._optional_sources.get(state, 0) & ~used
        return min(invoked_at, self._optional[(unused & -unused).bit_length() - 1].invoked) if unused else invoked_at
