"""X."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final, NamedTuple

State = Hashable
UNOBSERVED: Final = -1
"""The state that no observer accepts: every change to such a state leads here."""
NEVER: Final = 2**62
"""Later than every event."""


class Step(NamedTuple):
    """One operation, as the search sees it."""

    invoked: int
    completed: int | None
    """None: it may take effect at any time after its invocation, or never."""
    accepts: frozenset[State] | None = None
    """The states that it can meet. None: any."""
    target: State | None = None
    """The state that it leaves. None: it only observes."""
    appends: str | None = None
    """Instead of a target: what it puts behind the text that is there."""

    @property
    def is_change(self) -> bool:
        """Whether it leaves another state than it met."""
        return self.target is not None or self.appends is not None


def steps_leading_to(steps: Iterable[Step], needed: set[State]) -> list[Step]:
    """Those that lead to a needed state, at once or by others of them. What they accept is needed, too."""
    found: list[Step] = []
    left = list(steps)
    while useful := [step for step in left if step.target in needed]:
        left = [step for step in left if step.target not in needed]
        found += useful
        for step in useful:
            needed |= step.accepts or frozenset()
    return found
