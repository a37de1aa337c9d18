"""The JSON response of `GET /v1/stats`, shared by the server and its clients."""

from typing import Literal

import msgspec

from kvstore.cluster.model.stats import StatsSample

StatsStatus = Literal["ok", "silent", "down", "changing"]
"""Whether a member reported its statistics.

`ok`: it did. `silent`: it did not reply in time. `down`: it is not connected. `changing`: it has a different
topology epoch.
"""
SlowCause = Literal["process", "busy", "disk", "link", "silent"]
"""The reason why a member is considered slow."""


class MemberStats(msgspec.Struct, frozen=True):
    """The statistics of one member, or the reason why they are missing."""

    name: str
    zone: str
    state: StatsStatus
    figures: StatsSample | None = None
    """The member's statistics, or None if the member did not report them."""


class SlowMember(msgspec.Struct, frozen=True):
    """The diagnosis for a member that is slow."""

    member: str
    cause: SlowCause
    detail: str
    """A sentence that states the measurement which shows why a member is slow."""
    advice: str
    """What an operator can do about the cause of a member's slowness."""


class StatsReport(msgspec.Struct, frozen=True):
    """The statistics of all members of a cluster, as collected by the node named in `node`."""

    node: str
    members: list[MemberStats]
    slow: list[SlowMember]
    recently_started: dict[str, int] = {}
    """The uptime in seconds of each member whose statistics cover less than the usual window."""
