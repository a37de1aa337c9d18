"""Is there an order? Wing and Gong's search for the order of one register's operations, with Lowe's memory.

Herlihy and Wing (1990): each operation takes effect at one moment between its invocation and its completion. The
search (Wing, Gong 1993) builds an order from the front; Lowe (2017) remembers each (operations done, state) that it
has been at, for the way there does not matter. Seven things keep it small, and each only leaves out what can't help.
Below, an *order* is one of all that is left to do, that explains every answer; "definite" is what surely happened.

1. *A window.* What is done is told by the number of completions passed and a bit for each operation in flight, not
   by a bit for each operation: a history with little concurrency takes linear time, however long it is.
2. *An observer that agrees with the state is done at once.* Take an order in which it comes later, and move it here:
   it changes nothing, and it has been invoked. So only changes are tried.
3. *A change that never completed is tried only where the next to be done needs it.* It is optional. In an order where
   the next change over it is blind, and nobody looks in between, it can be left out. So it can be assumed to stand
   right before somebody who accepts its state and has been invoked: a definite one, or another optional change that
   is itself needed. Where texts are appended to, this does not hold, and all are tried.
4. *Of two ways to the same place the one that used fewer optional changes can do all that the other can.* Those that
   do the same thing are used in the order of their invocation, so one way's are a subset of the other's or neither's.
5. *A change that no observer ever accepts* is done for nothing where the state is of that kind already, or right
   before a blind change: nobody can tell. (States that the same observers accept are one state: translation.py.)
6. *A state is not left while somebody waits for it whom no other change can serve in time.* Whoever accepts this state
   alone must meet it before it completes; if no change to it is left that is invoked by then, this is the last chance.
   So an operation of another state that completes before the last of those was invoked can't be done any more.
   Where values are unique a wrong turn is so noticed where it is taken. What contradicts itself whatever the turns is
   seen before the search begins (`contradiction` in moments.py).
7. *Of changes in flight that do the same thing the one that completes soonest goes first:* where it has gone later,
   that one and the one in its place can change places.

What is left is tried in the order of urgency: first the change that itself, or a reader of whose state, completes
soonest.

Whoever uses a search gives it steps as long as they like: it stops and goes on where it was.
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
"""An optional change is used after a definite one that helps the same."""

_Configuration = tuple[int, State, int, int]
"""(completions passed, state, bits done of those in flight, bits of optional changes used)."""


class _Transition(NamedTuple):
    """Where a change leads."""

    urgency: float
    """The place of the first completion that it helps: lower is more urgent."""
    position: int
    """Of its own completion."""
    target: State
    done: int
    used: int


class Search:
    """The search over one register's operations."""

    def __init__(self, steps: Iterable[Step], initial: Iterable[State]) -> None:
        """initial: the state at the beginning, or several if it is one of them and not known which."""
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
        """How many places were visited."""
        self.furthest = 0
        """How many completions were passed, or looked ahead to. The next one is not explained, if the answer is no."""
        self.is_linearizable: bool | None = None
        initial_states = list(initial)
        contradiction_found = (
            None if self._appends else find_contradiction([entry.step for entry in slotted], optional, initial_states)
        )
        self.suspects: frozenset[int] = frozenset() if contradiction_found is None else contradiction_found.invoked
        """Operations that contradict one another, by their invocations, where that is seen without a search."""
        if contradiction_found is not None:
            self.is_linearizable = False
            self.furthest = contradiction_found.position
            return
        for state in initial_states:
            self._visit(0, state, 0, 0)

    def run(self, steps: int) -> bool | None:
        """Searches on, for so many steps at most. Whether there is an order; None: not known yet."""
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
        """When the answer is no: the order of the completion that nothing explains."""
        return self.completions[self.furthest]

    def _visit(self, passed: int, state: State, done: int, used: int) -> None:
        """Does what costs nothing here, passes the completions of what is done, and keeps the place for later."""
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
        """Reaches every place that a change leads to, and what is most urgent last: it is gone on with first."""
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
        """The states that somebody waits for. `free`: the optional changes that are left."""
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
        """Texts only grow until the next reset: one that is read later must begin with what is there."""
        if point.resets & ~done:
            return False
        for bit, text, position in point.upcoming_reads:
            if not done & bit and not text.startswith(str(state)):
                self.furthest = max(self.furthest, position)
                return True
        return False
