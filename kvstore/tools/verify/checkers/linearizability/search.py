"""The search for a linearization of one key's operations, by Wing and Gong's algorithm with Lowe's memoization.

A history is linearizable (Herlihy and Wing, 1990) if each operation can be taken to happen at one instant between its
start and its completion. The search (Wing and Gong, 1993) builds such a sequential order one operation at a time, and
backtracks when a recorded result does not fit. A *configuration* is the set of operations ordered so far, together with
the key's resulting state. The path to a configuration does not matter, so the search visits each one only once (Lowe,
2017).

Below, a *read* is any operation that only observes the key. An *optional write* may take effect at any time after its
start or never, as a write that timed out does. Seven optimizations keep the search small. None of them can discard the
only valid order.

1. *Sliding window.* A configuration stores a count of the completed operations, and a bit only for each operation in
   flight. A history with little concurrency therefore takes linear time, however long it is.
2. *A read that matches the current state is ordered at once.* The read has already started and changes nothing, so
   nothing is gained by ordering it later. The search thus branches only on writes.
3. *An optional write is tried only when another operation needs its value.* If the value is unconditionally overwritten
   before anything sees it, the write might as well not have happened. So the write is placed only directly before a
   started operation that needs the value. That operation may itself be an optional write that is needed. This does not
   hold for appends, so in a history with appends all optional writes are tried.
4. *Using fewer optional writes is never worse.* A path to a configuration is skipped if an earlier path reached it with
   a subset of the same optional writes. Interchangeable optional writes are used in the order in which they started, so
   that these sets can be compared.
5. *A write whose value nothing sees is ordered without branching.* It goes directly before an unconditional write, or
   at a point where the key already holds such an unseen value. No read can tell the difference. (steps.py merges
   states that no operation can tell apart.)
6. *A value is not overwritten while a later operation still needs it*, unless another write of that value starts before
   that operation completes. When written values are unique, the search thus notices a wrong choice as soon as it makes
   it. Contradictions that do not depend on any choice are found before the search starts (contradictions.py).
7. *Of two interchangeable writes in flight, the one that completes first is ordered first.* In any valid order that has
   it second, the two writes can be swapped.

Among the remaining choices, the search first tries the most urgent write: the one that completes soonest, or whose
value is needed by the operation that completes soonest.

The search is resumable: the caller runs it for any number of iterations at a time.
"""

from collections.abc import Iterable, Iterator
from operator import attrgetter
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
"""A tie-breaker in the linearizability search, which tries the writes with the lowest score first.

This amount is added to the score of a write that may never have taken effect, so that a write that certainly did is
tried before it.
"""

_Configuration = tuple[int, State, int, int]
"""A partial order of one key's operations, as a node in the tree that the linearizability search explores.

The four items are the number of completed operations that are ordered, the key's resulting state, a bit mask of the
in-flight operations that are ordered, and a bit mask of the writes with an uncertain outcome that are assumed to have
taken effect.
"""


class _Transition(NamedTuple):
    """One choice in the linearizability search: the result of letting a particular write take effect next."""

    urgency: float
    """How soon the write must take effect. The linearizability search tries writes with lower values first.

    The value is the index, in completion order, of the first operation that cannot complete without the write.
    """
    position: int
    """The index of the write in completion order, or NEVER for a write that may not have taken effect."""
    target: State
    done: int
    used: int


class Search:
    """A resumable depth-first search for a sequential order of one key's operations that explains all results."""

    def __init__(self, steps: Iterable[Step], initial: Iterable[State]) -> None:
        """Prepare the linearizability search. `initial` holds every state that the key may have at the start."""
        ordered = sorted(steps, key=lambda step: step.invoked)
        optional = [step for step in ordered if step.completed is None and step.is_change]
        definite = [step for step in ordered if step.completed is not None]
        self._appends = any(step.appends is not None for step in ordered)
        self._points, slotted = build_completion_points(definite, optional, self._appends)
        self._demand = StateDemand([] if self._appends else slotted, optional, self._points)
        self._optional_groups = group_by_effect(optional)
        self._visited: dict[tuple[int, State, int], list[int]] = {}
        self._stack: list[_Configuration] = []
        self._completing = [entry.step for entry in slotted]
        self.steps = 0
        """The number of iterations that the linearizability search has run so far."""
        self.furthest = 0
        """The furthest operation that the linearizability search has reached, as an index in completion order.

        If the history is not linearizable, this is the operation whose result cannot be explained.
        """
        self.is_linearizable: bool | None = None
        initial_states = list(initial)
        contradiction = None if self._appends else find_contradiction(self._completing, optional, initial_states)
        self.suspects: frozenset[int] = frozenset() if contradiction is None else contradiction.invoked
        """The operations that were found to contradict each other before the linearizability search began, if any.

        Each is identified by the index of its start event in the history.
        """
        if contradiction is not None:
            self.is_linearizable = False
            self.furthest = contradiction.position
            return
        for state in initial_states:
            self._visit(0, state, 0, 0)

    def run(self, steps: int) -> bool | None:
        """Run up to `steps` more iterations. Return whether the history is linearizable, or None if still undecided."""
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
        """The index in the history of the response that no order of the operations can explain.

        It is valid only if the history is not linearizable.
        """
        return self._completing[self.furthest].completed or 0

    def _visit(self, passed: int, state: State, done: int, used: int) -> None:
        """Extend a partial order of operations with every operation whose place needs no choice.

        The extended order is pushed on the search stack, unless it was visited before or cannot succeed.
        """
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
        """Extend a partial order of operations with each write that could take effect next.

        The write that is needed soonest is pushed on the search stack last, so that it is explored first.
        """
        passed, state, _, _ = configuration
        transitions = sorted(self._transitions(configuration), key=attrgetter("urgency", "position"), reverse=True)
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
            urgency = min(position, self._demand.first_position(passed, target, done))
            yield _Transition(urgency, position, target, after, used)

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
        """Return the states of the key that some operation needs which is in flight and not yet ordered.

        `free` is the bit mask of the writes with an uncertain outcome that the search has not used yet.
        """
        needed: set[State] = {state for state, bits in point.exact_observers.items() if bits & ~done}
        for bit, accepts in point.observers:
            if not done & bit:
                needed |= accepts
        for bit, _, _, step in point.changes:
            if not done & bit and step.accepts is not None:
                needed |= step.accepts
        conditional = (step for step, bits in self._optional_groups if step.accepts is not None and bits & free)
        steps_leading_to(conditional, needed)
        return needed

    def _is_dead_end(self, point: CompletionPoint, state: State, done: int) -> bool:
        """Return True if the chosen order of appends is wrong, because a later read does not start with its result.

        Further appends can only extend the key's text, so they cannot fix the mismatch.
        """
        if point.resets & ~done:
            return False
        for bit, text, position in point.upcoming_reads:
            if not done & bit and not text.startswith(str(state)):
                self.furthest = max(self.furthest, position)
                return True
        return False
