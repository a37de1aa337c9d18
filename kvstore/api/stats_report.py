"""The answer to `GET /v1/stats`, for nodes and for those who call them."""

from __future__ import annotations

from typing import Literal

import msgspec

from kvstore.cluster.model.stats import StatsSample

StatsStatus = Literal["ok", "silent", "down", "older", "changing"]
"""It has told its figures; did not answer in time; is not connected; has a version without them; has another epoch."""
SlowCause = Literal["process", "busy", "disk", "link", "silent"]


class MemberStats(msgspec.Struct, frozen=True):
    """What became of the question to one member."""

    name: str
    zone: str
    state: StatsStatus
    figures: StatsSample | None = None


class SlowMember(msgspec.Struct, frozen=True):
    """A member that is slow, and why."""

    member: str
    cause: SlowCause
    detail: str
    """What was measured, as a sentence."""
    advice: str


class StatsReport(msgspec.Struct, frozen=True):
    """All members, as `node` has found them."""

    node: str
    members: list[MemberStats]
    slow: list[SlowMember]
