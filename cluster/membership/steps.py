"""Steps: what an operator stages. Together they make one change of the members."""

from __future__ import annotations

import msgspec


class _Step(msgspec.Struct, frozen=True, tag_field="step", tag=str.lower):
    """In JSON each says its kind: {"step": "join", "name": "n4"}."""


class Join(_Step, frozen=True):
    """Admit a node that waits."""

    name: str

    def __str__(self) -> str:
        return f"join {self.name}"


class Leave(_Step, frozen=True):
    """Remove a member, alive or dead."""

    name: str

    def __str__(self) -> str:
        return f"leave {self.name}"


class Replace(_Step, frozen=True):
    """Give all that a member holds to a node that waits, and remove the member."""

    old: str
    new: str

    def __str__(self) -> str:
        return f"replace {self.old} {self.new}"


class Address(_Step, frozen=True):
    """From now on the other members reach this one there."""

    name: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"address {self.name} {f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"


class Zone(_Step, frozen=True):
    """From now on the member stands in that zone."""

    name: str
    zone: str

    def __str__(self) -> str:
        return f"zone {self.name} {self.zone}"


class Replicas(_Step, frozen=True):
    """From now on so many nodes hold each key."""

    replicas: int

    def __str__(self) -> str:
        return f"replicas {self.replicas}"


class Balance(_Step, frozen=True):
    """Move partitions from the fullest members to the emptiest, though no other step demands it."""

    def __str__(self) -> str:
        return "balance"


Step = Join | Leave | Replace | Address | Zone | Replicas | Balance


def with_step(staged: tuple[Step, ...], step: Step) -> tuple[Step, ...]:
    """The steps and one more, which takes the place of an earlier one that sets the same thing."""
    return tuple({_subject(one): one for one in (*staged, step)}.values())


def _subject(step: Step) -> object:
    if isinstance(step, Address | Zone):
        return type(step), step.name
    return Replicas if isinstance(step, Replicas) else step
