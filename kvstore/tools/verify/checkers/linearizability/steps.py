"""The input of the linearizability search, in which each operation on a key is reduced to a `Step`.

A step records only when the operation ran, which states of the key it requires ("accepts"), and which state it writes.
The code in this package uses these terms:

- A *definite* step certainly took effect between its start and its completion.
- An *optional* step may take effect at any time after its start, or never. An example is a write that timed out.
- A *change* is a write, and an *observer* only reads the key.
- A *blind* change is an unconditional write.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Final, NamedTuple

State = Hashable
UNOBSERVED: Final = -1
"""A placeholder for any value of a key that no operation ever saw or required.

The linearizability search need not tell such values apart.
"""
NEVER: Final = 2**62
"""An event index that is higher than the index of any real event in a history."""


class Step(NamedTuple):
    """One operation on a key, reduced to its timing, precondition and effect for the linearizability search."""

    invoked: int
    completed: int | None
    """The index of the operation's completion event in the history.

    It is None if the operation may take effect at any later time or never.
    """
    accepts: frozenset[State] | None = None
    """The states that the key may be in when the operation takes effect. None means any state."""
    target: State | None = None
    """The state of the key after the operation. None if the operation only reads or appends."""
    appends: str | None = None
    """The text that an append adds to the key's value, or None if the operation is not an append."""

    @property
    def is_change(self) -> bool:
        """True if the operation writes the key, and False if it only reads the key."""
        return self.target is not None or self.appends is not None


def steps_leading_to(steps: Iterable[Step], needed: set[State]) -> list[Step]:
    """Return the writes that can bring a key into one of the `needed` states.

    A write also counts if it satisfies the precondition of another returned write. The states that those preconditions
    require are added to `needed` in place.
    """
    found: list[Step] = []
    left = list(steps)
    while useful := [step for step in left if step.target in needed]:
        left = [step for step in left if step.target not in needed]
        found += useful
        for step in useful:
            needed |= step.accepts or frozenset()
    return found


def simplify(steps: Sequence[Step], initial_states: Iterable[State]) -> tuple[list[Step], set[State]]:
    """Shrink the input of the linearizability search without changing its verdict.

    A write that may never have taken effect is dropped if no operation needs its value. States of the key that no
    operation can tell apart are merged. Return the remaining operations and the merged initial states.
    """
    definite = [step for step in steps if step.completed is not None]
    optional = [step for step in steps if step.completed is None and step.accepts != frozenset((step.target,))]
    needed: set[State] = {state for step in definite for state in step.accepts or ()}
    useful = {step.invoked for step in (*definite, *steps_leading_to(optional, needed))}
    kept = [step for step in steps if step.invoked in useful]
    observers: dict[State, list[int]] = {}
    for step in kept:
        for state in step.accepts or ():
            observers.setdefault(state, []).append(step.invoked)
    ids_by_observers: dict[tuple[int, ...], int] = {}
    merged = {
        state: ids_by_observers.setdefault(tuple(observed_by), len(ids_by_observers))
        for state, observed_by in observers.items()
    }
    return [
        step._replace(
            accepts=None if step.accepts is None else frozenset(merged[state] for state in step.accepts),
            target=None if step.target is None else merged.get(step.target, UNOBSERVED),
        )
        for step in kept
    ], {merged.get(state, UNOBSERVED) for state in initial_states}
