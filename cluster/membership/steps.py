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


class SetAddress(_Step, frozen=True, tag="address"):
    """From now on the other members reach this one there."""

    name: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"address {self.name} {f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"


class SetZone(_Step, frozen=True, tag="zone"):
    """From now on the member stands in that zone."""

    name: str
    zone: str

    def __str__(self) -> str:
        return f"zone {self.name} {self.zone}"


class SetReplicas(_Step, frozen=True, tag="replicas"):
    """From now on so many nodes hold each key."""

    replicas: int

    def __str__(self) -> str:
        return f"replicas {self.replicas}"


class Balance(_Step, frozen=True):
    """Move partitions from the fullest members to the emptiest, though no other step demands it."""

    def __str__(self) -> str:
        return "balance"


MembershipStep = Join | Leave | Replace | SetAddress | SetZone | SetReplicas | Balance


def add_step(staged: tuple[MembershipStep, ...], step: MembershipStep) -> tuple[MembershipStep, ...]:
    """The steps and one more, which takes the place of an earlier one that sets the same thing."""
    return tuple({_subject(candidate): candidate for candidate in (*staged, step)}.values())


def _subject(step: MembershipStep) -> object:
    if isinstance(step, SetAddress | SetZone):
        return type(step), step.name
    return SetReplicas if isinstance(step, SetReplicas) else step
