"""The input of the linearizability search, in which each operation on a key is reduced to a `Step`.

A step records only when the operation ran, which states of the key it requires ("accepts"), and which state it writes.
The code in this package uses these terms:

- A *definite* step certainly took effect between its start and its completion.
- An *optional* step may take effect at any time after its start, or never. An example is a write that timed out.
- A *change* is a write, and an *observer* only reads the key.
- A *blind* change is an unconditional write.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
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
