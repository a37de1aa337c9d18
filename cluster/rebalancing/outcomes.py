"""The results and errors of membership commands.

The HTTP API and the CLI need only this module and membership/steps.py.

The field names of the structs appear in JSON responses, so they must not change.
"""

from collections.abc import Sequence
from typing import Literal

import msgspec

from kvstore.cluster.model.sites import SiteStatus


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
    """The member that gives up the partitions, or None if the membership change raises their number of replicas."""
    target: str | None
    """The member that receives the partitions, or None if the membership change lowers their number of replicas."""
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
    """A preview of what the staged membership change would do if it were committed.

    It is recomputed for every request.
    """

    id: str
    """An id for this plan of a membership change, by which a commit can check that the plan is still the reviewed one.

    The id depends on the staged steps, the topology epoch, and the members that would be removed while they are down.
    """
    epoch: int
    steps: tuple[str, ...]
    """The steps of the membership change as an operator types them, such as "join n4". Empty if nothing is staged."""
    n_before: int
    n_after: int
    members: tuple[MemberShare, ...] = ()
    transfers: tuple[Transfer, ...] = ()
    partitions: int = 0
    """The number of partitions whose replica set changes."""
    keys: int = 0
    bytes: int = 0
    """The total size of the keys and values that the membership change copies between nodes."""
    may_fail: int = 0
    """How many more nodes, no matter which, can fail during the membership change without failing strong requests."""
    sites: tuple[SiteStatus, ...] = ()
    """The sites as they will be after the membership change, if the cluster will have sites."""
    site_tolerance: str | None = None
    """A sentence that says which of those sites can be lost."""
    warnings: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()
    """The reasons why the membership change cannot be committed now. The tuple is empty if it can be committed."""


class ChangeProgress(msgspec.Struct, frozen=True):
    """The progress of the current membership change, or the result of the last one."""

    state: Literal["none", "admitting", "joint", "streaming", "switched", "returning", "done", "aborted"]
    """The phase of the membership change. The values "none", "done" and "aborted" mean that none is in progress."""
    epoch: int
    change: int = 0
    """The number of the membership change, which is its first topology epoch (its plan's epoch plus one)."""
    steps: tuple[str, ...] = ()
    may_abort: bool = False
    partitions: int = 0
    partitions_done: int = 0
    share_done: float = 0.0
    """The fraction, from 0 to 1, of the moving partitions' data that the replying nodes report as copied."""
    keys_copied: int = 0
    bytes_copied: int = 0
    waits_for: tuple[str, ...] = ()
    """Messages that say what the membership change is waiting for."""


def describe_running_members(names: Sequence[str]) -> str:
    """Return the message that refuses a forced recovery, because members that it would give up have responded."""
    running = ", ".join(names)
    return (
        f"Members are cut off, not gone: a response came from {running}, but the other members have no peer connection "
        "there. Nothing was changed, because a forced recovery would split the cluster. Repair the network, the secret "
        f"or the certificates of the peer ports, which loses no data. To continue without {running}, stop each first."
    )


class DataLoss(msgspec.Struct, frozen=True):
    """The members and data that a cluster gives up in a forced recovery from a lost majority."""

    id: str
    """An id for this preview of data loss, by which a forced recovery checks that the loss is still the reviewed one.

    The id changes if the topology epoch changes, or if different members or partitions would be lost.
    """
    is_done: bool
    """True if the forced recovery was carried out, and False if this is only a preview."""
    survivors: tuple[str, ...]
    forgotten: tuple[str, ...]
    """The members that are removed from the cluster permanently."""
    partitions: int
    """The total number of partitions in the cluster."""
    partitions_lost: tuple[int, ...]
    """The partitions with no intact replica. They keep only what their recovering replicas still have."""
    partitions_behind: tuple[int, ...]
    """The partitions with only a minority of their replicas left.

    They lose any acknowledged write that minority missed.
    """
    n_after: int
    warnings: tuple[str, ...]
    """Messages that explain the data loss to the operator."""
