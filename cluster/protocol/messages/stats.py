"""The messages with which a node collects the recent statistics of other members for `/v1/stats`."""

import msgspec

from kvstore.cluster.model.hot_keys import UseEstimate
from kvstore.cluster.model.problems import MemberReport
from kvstore.cluster.model.stats import StatsSample


class HotKeysReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=320):
    """The reply to ReadHotKeys."""

    keys: list[UseEstimate]
    prefixes: list[UseEstimate]


class ReadHotKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=320):
    """Asks a member for the busiest keys and prefixes in the requests that it has received."""

    grants: list[tuple[str, str]]
    """The permission and the prefix of each of the caller's grants. The reply covers only what they allow."""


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
