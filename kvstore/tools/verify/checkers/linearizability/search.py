"""The search for a linearization of one register's operations, by Wing and Gong's algorithm with Lowe's memoization.

A history is linearizable (Herlihy and Wing, 1990) if each operation can be taken to happen at one instant between its
invocation and its completion. The search (Wing and Gong, 1993) builds a linearization from the front and backtracks. It
remembers each pair of linearized operations and register state that it has visited (Lowe, 2017), because the path to
such a configuration does not matter. steps.py defines the terms definite, optional, change, observer and blind.

Seven optimizations keep the search small. None of them can discard the only linearization.

1. *Sliding window.* A configuration stores the number of completions passed and one bit per operation in flight,
   instead of one bit per operation. A history with little concurrency therefore takes linear time, however long it is.
2. *An observer that accepts the current state is linearized at once.* In a linearization that has the observer later,
   it can be moved here, because it changes nothing and has already been invoked. So the search branches only on
   changes.
3. *An optional change is tried only when another step needs its state.* If a blind change overwrites an optional change
   before any step observes it, the optional change can be dropped. So an optional change can be assumed to come
   directly before an invoked step that accepts its state: a definite step, or another optional change that is itself
   needed. This does not hold for appends, so in a history with appends all optional changes are tried.
4. *Of two paths to one configuration, the path that used a subset of the other's optional changes is at least as good.*
   Optional changes with the same effect are used in invocation order, so that equivalent paths have comparable sets.
5. *A change whose state no step accepts is linearized without branching*, either when the register is already in such a
   state or directly before a blind change. No observer can tell the difference. (translation.py merges states that the
   same steps accept.)
6. *A state is not overwritten while a pending step needs it and no other change can restore it in time.* A step that
   accepts only this state must see the state before the step completes. If no remaining change to the state is invoked
   by then, overwriting the state makes that step impossible. When written values are unique, the search thus notices a
   wrong choice as soon as it makes it. Contradictions that do not depend on any choice are found before the search
   starts (contradictions.py).
7. *Among changes in flight with the same effect, the one that completes first is linearized first.* In a linearization
   that has it later, the two changes can be swapped.

The remaining choices are tried in order of urgency. A change is most urgent if it, or an observer of its state,
completes soonest.

The search is resumable: the caller runs it for any number of steps at a time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from kvstore.tools.verify.checkers.linearizability.completion_points import (
    CompletionPoint,
    build_completion_points,
    group_by_effect,
)
from kvstore.tools.verify.checkers.linearizability.contradictions import find_contradiction
from kvstore.tools.verify.checkers.linearizability.state_demand import StateDemand
from kvstore.tools.verify.checkers.linearizability.steps import NEVER, UNOBSERVED, State, Step, steps_leading_to

OPTIONAL_PENALTY: Final = 0.5
"""Added to the urgency of an optional change, so that it is tried after a definite change that is equally urgent."""

_Configuration = tuple[int, State, int, int]
"""A node of the search tree: (completions passed, state, linearized steps in flight, optional changes used).

The last two items are bit masks.
"""


class _Transition(NamedTuple):
    """The result of linearizing one more change in a configuration of the search."""

    urgency: float
    """The position of the first completion that needs this change. Lower values are tried first."""
    position: int
    """The position of the change's own completion, or NEVER for an optional change."""
    target: State
    done: int
    used: int


class Search:
    """A resumable depth-first search for a linearization of one register's steps."""

    def __init__(self, steps: Iterable[Step], initial: Iterable[State]) -> None:
        """Prepare the search. `initial` holds every state that the register may have at the start."""
        ordered = sorted(steps, key=lambda step: step.invoked)
        optional = [step for step in ordered if step.completed is None and step.is_change]
        definite = [step for step in ordered if step.completed is not None]
        self._appends = any(step.appends is not None for step in ordered)
        self._points, slotted = build_completion_points(definite, optional, self._appends)
        self._demand = StateDemand([] if self._appends else slotted, optional, self._points)
        self._optional_groups = group_by_effect(optional)
        self._visited: dict[tuple[int, State, int], list[int]] = {}
        self._stack: list[_Configuration] = []
        self.completions = [entry.step.completed or 0 for entry in slotted]
        self.steps = 0
        """The number of configurations expanded so far."""
        self.furthest = 0
        """The most completions that the search has passed or looked ahead to.

        If the history is not linearizable, the completion at this position is the one that cannot be explained.
        """
        self.is_linearizable: bool | None = None
        initial_states = list(initial)
        contradiction_found = (
            None if self._appends else find_contradiction([entry.step for entry in slotted], optional, initial_states)
        )
        self.suspects: frozenset[int] = frozenset() if contradiction_found is None else contradiction_found.invoked
        """The invocation positions of operations that contradict each other, if that was found without searching."""
        if contradiction_found is not None:
            self.is_linearizable = False
            self.furthest = contradiction_found.position
            return
        for state in initial_states:
            self._visit(0, state, 0, 0)

    def run(self, steps: int) -> bool | None:
        """Search for at most `steps` more steps. Return whether a linearization exists, or None if undecided."""
        end = self.steps + steps
        while self.is_linearizable is None:
            if not self._stack:
                self.is_linearizable = False
            elif self.steps >= end:
                break
            else:
                self.steps += 1
                self._expand(self._stack.pop())
        return self.is_linearizable

    @property
    def stuck_at(self) -> int:
        """The event position of the completion that cannot be explained. Valid only if no linearization exists."""
        return self.completions[self.furthest]

    def _visit(self, passed: int, state: State, done: int, used: int) -> None:
        """Advance a configuration as far as possible without branching, then prune it or push it on the stack."""
        points = self._points
        while True:
            if passed == len(points):
                self.is_linearizable = True
                return
            point = points[passed]
            done |= point.exact_observers.get(state, 0)
            for bit, accepts in point.observers:
                if not done & bit and state in accepts:
                    done |= bit
            if state == UNOBSERVED:
                done |= point.unobserved
            if not done & point.completing:
                break
            done ^= point.completing
            passed += 1
        self.furthest = max(self.furthest, passed)
        if point.upcoming_reads and self._is_dead_end(point, state, done):
            return
        visited = self._visited.setdefault((passed, state, done), [])
        for other in visited:
            if other & used == other:
                return
        visited.append(used)
        self._stack.append((passed, state, done, used))

    def _expand(self, configuration: _Configuration) -> None:
        """Visit each configuration that one more change leads to. The most urgent is pushed last, so it is next."""
        passed, state, _, _ = configuration
        transitions = sorted(
            self._transitions(configuration),
            key=lambda transition: (transition.urgency, transition.position),
            reverse=True,
        )
        for transition in transitions:
            if transition.target != state:
                last = self._demand.blocking_position(passed, state, transition.done, transition.used)
                if last is not None:
                    self.furthest = max(self.furthest, last)
                    continue
            self._visit(passed, transition.target, transition.done, transition.used)
            if self.is_linearizable:
                return

    def _transitions(self, configuration: _Configuration) -> Iterator[_Transition]:
        passed, state, done, used = configuration
        point = self._points[passed]
        if point.available:
            yield from self._optional_transitions(configuration, point)
        tried: set[int] = set()
        for bit, position, effect_id, step in point.changes:
            if done & bit or effect_id in tried or (step.accepts is not None and state not in step.accepts):
                continue
            tried.add(effect_id)
            is_blind = step.accepts is None and step.appends is None
            target = self._apply(step, state)
            after = done | bit | (point.unobserved if is_blind else 0)
            yield _Transition(
                min(position, self._demand.first_position(passed, target, done)), position, target, after, used
            )

    def _optional_transitions(self, configuration: _Configuration, point: CompletionPoint) -> Iterator[_Transition]:
        passed, state, done, used = configuration
        free = point.available & ~used
        needed = None if self._appends else self._needed_states(point, done, free)
        for step, group_bits in self._optional_groups:
            unused = group_bits & free
            if not unused or (step.accepts is not None and state not in step.accepts):
                continue
            target = self._apply(step, state)
            if target == state or (needed is not None and target not in needed):
                continue
            hidden = point.unobserved if step.accepts is None and step.appends is None else 0
            urgency = self._demand.first_position(passed, target, done) + OPTIONAL_PENALTY
            yield _Transition(urgency, NEVER, target, done | hidden, used | (unused & -unused))

    def _apply(self, step: Step, state: State) -> State:
        return step.target if step.appends is None else f"{state}{step.appends}"

    def _needed_states(self, point: CompletionPoint, done: int, free: int) -> set[State]:
        """Return the states that some pending step accepts. `free` is the bit mask of unused optional changes."""
        needed: set[State] = {state for state, bits in point.exact_observers.items() if bits & ~done}
        for bit, accepts in point.observers:
            if not done & bit:
                needed |= accepts
        for bit, _, _, step in point.changes:
            if not done & bit and step.accepts is not None:
                needed |= step.accepts
        steps_leading_to(
            (step for step, group_bits in self._optional_groups if step.accepts is not None and group_bits & free),
            needed,
        )
        return needed

    def _is_dead_end(self, point: CompletionPoint, state: State, done: int) -> bool:
        """Return True if an upcoming read does not start with the current text, which appends can only extend."""
        if point.resets & ~done:
            return False
        for bit, text, position in point.upcoming_reads:
            if not done & bit and not text.startswith(str(state)):
                self.furthest = max(self.furthest, position)
                return True
        return False
