"""Batches: what changes that are asked for together have in common. A single one is a batch of one.

On its way a change is a Write: its batch, and its place there. There is no object of its own for it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec

from kvstore.cluster.model.changes import Compute
from kvstore.cluster.protocol.messages import Change
from kvstore.cluster.runtime.tasks import call_safely

OnOutcomes = Callable[[Sequence[tuple[int, Any]]], None]
"""Told of those that have ended, by their places, until each was told of once. What is told is an Outcome, or, of a
Compute, a Computed."""


class ChangeBatch(msgspec.Struct, eq=False):
    """Changes of different keys."""

    changes: Sequence[tuple[bytes, Change | Compute]]
    needed: int
    """Replicas that must have each of them on disk."""
    deadline_s: float
    on_outcomes: OnOutcomes
    hint_s: float = float("inf")
    """From when on this node keeps them as hints if no replica has answered: of eventual writes for one copy."""
    passes: int = 0
    """How often former primaries have passed them on: see succession.py."""
    is_folded: bool = False
    """Its put stands for edits whose versions lie below its first ballot, so it can't begin anew: see coalescing.py."""

    @property
    def is_hintable(self) -> bool:
        """Whether a hint at this node will do in the end."""
        return self.hint_s < float("inf")

    @property
    def asked_until_s(self) -> float:
        """Until when it is tried to have replicas take them."""
        return min(self.deadline_s, self.hint_s)


PendingWrite = tuple[ChangeBatch, int]


def tell(write: PendingWrite, outcome: object) -> None:
    """Tells whoever asked for this change what became of it."""
    batch, place = write
    call_safely(batch.on_outcomes, [(place, outcome)])


def batch_of_one(
    key: bytes, change: Change | Compute, needed: int, deadline_s: float, on_outcome: Callable[[Any], None]
) -> ChangeBatch:
    """A single change."""
    return ChangeBatch(((key, change),), needed, deadline_s, partial(tell_alone, on_outcome))


def by_itself(write: PendingWrite, on_outcome: Callable[[Any], None]) -> ChangeBatch:
    """A change out of its batch, of whose outcome somebody else is told."""
    batch, place = write
    told = partial(tell_alone, on_outcome)
    return ChangeBatch((batch.changes[place],), batch.needed, batch.deadline_s, told, passes=batch.passes)


def tell_alone(on_outcome: Callable[[Any], None], outcomes: Sequence[tuple[int, Any]]) -> None:
    """What a batch of one was told, to who asked for one thing."""
    on_outcome(outcomes[0][1])
