"""The input of the linearizability search: operations reduced to the states that they accept and produce.

A step is *definite* if it certainly took effect between its invocation and its completion. A step is *optional* if it
may take effect at any time after its invocation, or never. A *change* writes a state, and an *observer* only reads the
state. A change is *blind* if it accepts any previous state.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final, NamedTuple

State = Hashable
UNOBSERVED: Final = -1
"""The single state that stands for all register states that no operation accepts."""
NEVER: Final = 2**62
"""A position that is later than every event in a history."""


class Step(NamedTuple):
    """One operation, reduced to what the linearizability search needs to know."""

    invoked: int
    completed: int | None
    """The position of the completion. None for an optional step, which may take effect at any later time or never."""
    accepts: frozenset[State] | None = None
    """The register states in which the step can take effect. None means any state."""
    target: State | None = None
    """The register state after the step. None if the step only observes or appends."""
    appends: str | None = None
    """For an append, which has no fixed target: the text that is added to the register's current text."""

    @property
    def is_change(self) -> bool:
        """True if the step writes to the register, False if it only observes the register."""
        return self.target is not None or self.appends is not None


def steps_leading_to(steps: Iterable[Step], needed: set[State]) -> list[Step]:
    """Return the steps that lead to a state in `needed`, directly or by enabling another such step.

    The states that the returned steps accept are added to `needed` in place.
    """
    found: list[Step] = []
    left = list(steps)
    while useful := [step for step in left if step.target in needed]:
        left = [step for step in left if step.target not in needed]
        found += useful
        for step in useful:
            needed |= step.accepts or frozenset()
    return found
