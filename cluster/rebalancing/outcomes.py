"""What an operator is told about a change of members: all that the layer above needs to know, beside steps.py."""

from __future__ import annotations

from typing import Literal

import msgspec


class ChangeError(Exception):
    """The text says what happened, what that means for the cluster, and what to do."""


class ChangeRefused(ChangeError):
    """It makes no sense, or would lose data, as the cluster is now. Nothing was changed."""


class ChangeUnavailable(ChangeError):
    """Too few members answer, or this node is none. Nothing was changed."""


class ChangeUnknown(ChangeError):
    """Too few members answered in time. It may take effect, now or later."""


class Transfer(msgspec.Struct, frozen=True):
    """Replicas that go from one member to another. Keys and bytes are estimates where partitions are large."""

    source: str | None
    """Who gives them up; None where they are one more copy."""
    target: str | None
    """Who gets them; None where they are one copy less."""
    partitions: tuple[int, ...]
    keys: int
    bytes: int


class MemberShare(msgspec.Struct, frozen=True):
    """How many partitions a member holds before and after a change."""

    name: str
    zone: str
    role: Literal["stays", "joins", "leaves"]
    is_alive: bool
    before: int
    after: int


class ChangePlan(msgspec.Struct, frozen=True):
    """What the staged steps would do. It is worked out anew whenever it is asked for."""

    id: str
    """Another one when the steps, the epoch, or the members that would be given up for dead are others."""
    epoch: int
    steps: tuple[str, ...]
    """As they are typed: "join n4". Empty where nothing is staged."""
    n_before: int
    n_after: int
    members: tuple[MemberShare, ...] = ()
    transfers: tuple[Transfer, ...] = ()
    partitions: int = 0
    """How many of them get another replica set."""
    keys: int = 0
    bytes: int = 0
    """Of keys and values that are copied, in all."""
    may_fail: int = 0
    """How many more nodes may fail, whichever they are, while it moves, and all strong requests go on."""
    warnings: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()
    """Why it can't be committed as things are."""


class ChangeProgress(msgspec.Struct, frozen=True):
    """How far the change is that is under way, or how the last one ended."""

    state: Literal["none", "admitting", "joint", "streaming", "switched", "returning", "done", "aborted"]
    """The first and the last two say that none is under way."""
    epoch: int
    change: int = 0
    """Its number: the first epoch that it made, one above that of its plan."""
    steps: tuple[str, ...] = ()
    may_abort: bool = False
    partitions: int = 0
    partitions_done: int = 0
    share_done: float = 0.0
    """Of the key space that moves, 0 to 1, by the word of the nodes that answer."""
    keys_copied: int = 0
    bytes_copied: int = 0
    waits_for: tuple[str, ...] = ()
    """What holds it up, in words."""


class DataLoss(msgspec.Struct, frozen=True):
    """What a cluster forgets that goes on without a lost majority."""

    id: str
    """Another one when other members would be forgotten."""
    is_done: bool
    """False where it was only looked at."""
    survivors: tuple[str, ...]
    forgotten: tuple[str, ...]
    """The members that are removed for good."""
    partitions: int
    """Of the cluster, in all."""
    partitions_lost: tuple[int, ...]
    """No copy is left: all their keys, locks and votes are gone."""
    partitions_behind: tuple[int, ...]
    """Only a minority of their copies is left: acknowledged writes that those had not got are gone."""
    n_after: int
    warnings: tuple[str, ...]
    """All of it in words."""
