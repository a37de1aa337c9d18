"""The messages with which a node collects the recent statistics of other members for `GET /v1/stats`."""

from __future__ import annotations

import msgspec

from kvstore.cluster.model.problems import MemberReport
from kvstore.cluster.model.stats import StatsSample


class StatsReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """The reply to StatsRequest: the recent statistics of the replying node."""

    sample: StatsSample
    report: MemberReport | None = None


class StatsRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """Asks a member for its recent performance statistics."""

    with_traffic: bool = False
    """Whether to include the traffic of the last 15 minutes."""
    with_report: bool = False
    """Whether to include the report of the member's problems."""
