"""The results and errors of membership commands. The HTTP API and the CLI need only this module and
membership/steps.py.

The field names of the structs appear in JSON responses, so they must not change.
"""

from __future__ import annotations

from typing import Literal

import msgspec


class ChangeError(Exception):
    """A membership command failed. The message says what happened, what it means for the cluster, and what to do."""


class ChangeRefused(ChangeError):
    """A membership command is invalid or unsafe in the cluster's current state. Nothing was changed."""


class ChangeUnavailable(ChangeError):
    """A membership command failed because too few members replied, or this node cannot run it. Nothing was changed."""


class ChangeUnknown(ChangeError):
    """The outcome of a membership command is unknown. The command may have taken effect, or may still do so later."""


class Transfer(msgspec.Struct, frozen=True):
    """The partitions that a membership change moves from one member to another. Keys and bytes may be estimates."""

    source: str | None
    """The member that gives up the partitions, or None if the change adds a replica."""
    target: str | None
    """The member that receives the partitions, or None if the change removes a replica."""
    partitions: tuple[int, ...]
    keys: int
    bytes: int


class MemberShare(msgspec.Struct, frozen=True):
    """The number of partitions that a member holds before and after a membership change."""

    name: str
    zone: str
    role: Literal["stays", "joins", "leaves"]
    is_alive: bool
    before: int
    after: int


class ChangePlan(msgspec.Struct, frozen=True):
    """What the staged membership steps would do if they were committed. The plan is recomputed for every request."""

    id: str
    """The plan id. It changes if the steps, the epoch, or the members that would be removed while down change."""
    epoch: int
    steps: tuple[str, ...]
    """The staged steps as they are typed, such as "join n4". The tuple is empty if nothing is staged."""
    n_before: int
    n_after: int
    members: tuple[MemberShare, ...] = ()
    transfers: tuple[Transfer, ...] = ()
    partitions: int = 0
    """The number of partitions whose replica set changes."""
    keys: int = 0
    bytes: int = 0
    """The total size of the keys and values that the change copies."""
    may_fail: int = 0
    """How many more nodes, whichever they are, can fail during the change without any strong request failing."""
    warnings: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()
    """The reasons why the plan cannot be committed now. The tuple is empty if it can."""


class ChangeProgress(msgspec.Struct, frozen=True):
    """The progress of the current membership change, or the result of the last one."""

    state: Literal["none", "admitting", "joint", "streaming", "switched", "returning", "done", "aborted"]
    """The phase of the change. With "none", "done" or "aborted", no change is in progress."""
    epoch: int
    change: int = 0
    """The number of the change. It equals the change's first epoch, which is one above the epoch of its plan."""
    steps: tuple[str, ...] = ()
    may_abort: bool = False
    partitions: int = 0
    partitions_done: int = 0
    share_done: float = 0.0
    """The fraction of the moving key space that has been copied, from 0 to 1, according to the nodes that replied."""
    keys_copied: int = 0
    bytes_copied: int = 0
    waits_for: tuple[str, ...] = ()
    """Messages that say what the change is waiting for."""


class DataLoss(msgspec.Struct, frozen=True):
    """The members and data that a cluster gives up in a forced recovery from a lost majority."""

    id: str
    """The loss id. It changes if the epoch changes, or if different members or partitions would be lost."""
    is_done: bool
    """True if the forced recovery was carried out, and False if this is only a preview."""
    survivors: tuple[str, ...]
    forgotten: tuple[str, ...]
    """The members that are removed from the cluster permanently."""
    partitions: int
    """The total number of partitions in the cluster."""
    partitions_lost: tuple[int, ...]
    """The partitions with no surviving replica. All of their keys, locks and votes are lost."""
    partitions_behind: tuple[int, ...]
    """The partitions with only a minority of their replicas left. Acknowledged writes that those missed are lost."""
    n_after: int
    warnings: tuple[str, ...]
    """Messages that explain the data loss to the operator."""
