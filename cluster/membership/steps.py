"""The steps of a membership change, such as adding or removing a node. An operator stages them, then commits them
together.
"""

import msgspec

from kvstore.cluster.model.sites import describe_counts


class _Step(msgspec.Struct, frozen=True, tag_field="step", tag=str.lower):
    """Base class of the steps of a membership change. In JSON, "step" gives the kind, as in {"step": "join", "name":
    "n4"}.
    """

    def __str__(self) -> str:
        """Return the step as an operator types it, such as "join n4". The text is stored, so it must not change."""
        return " ".join(map(str, (self.__struct_config__.tag, *msgspec.structs.astuple(self))))


class Join(_Step, frozen=True):
    """A membership step that admits a node that is waiting to join."""

    name: str


class Leave(_Step, frozen=True):
    """A membership step that removes a member, whether it is running or down."""

    name: str


class Replace(_Step, frozen=True):
    """A membership step that gives all partitions of a member to a waiting node, and removes the member."""

    old: str
    new: str


class SetAddress(_Step, frozen=True, tag="address"):
    """A membership step that changes the peer address of a member."""

    name: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"address {self.name} {f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"


class SetZone(_Step, frozen=True, tag="zone"):
    """A membership step that moves a member to another zone."""

    name: str
    zone: str


class SetReplicas(_Step, frozen=True, tag="replicas", omit_defaults=True):
    """A membership step that changes the replication factor."""

    replicas: int
    sites: tuple[tuple[str, int], ...] = ()
    """The number of replicas at each site, if the operator has chosen them. They add up to `replicas`."""

    def __str__(self) -> str:
        return f"replicas {describe_counts(dict(self.sites)) or self.replicas}"


class Balance(_Step, frozen=True):
    """A membership step that evens out the replicas and the primaries, and arranges the replicas in few groups."""


MembershipStep = Join | Leave | Replace | SetAddress | SetZone | SetReplicas | Balance


def add_step(staged: tuple[MembershipStep, ...], step: MembershipStep) -> tuple[MembershipStep, ...]:
    """Return the staged steps of a membership change with `step` added. It replaces an earlier step for the same
    setting.
    """
    return tuple({_subject(candidate): candidate for candidate in (*staged, step)}.values())


def _subject(step: MembershipStep) -> object:
    if isinstance(step, SetAddress | SetZone):
        return type(step), step.name
    return SetReplicas if isinstance(step, SetReplicas) else step
