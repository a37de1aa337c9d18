"""The JSON response of `GET /v1/stats/keys`, shared by the server and its clients."""

import msgspec

from kvstore.cluster.model.hot_keys import NameKind


class HotName(msgspec.Struct, frozen=True):
    """The estimated rates of the operations on a name, or on all names with a prefix."""

    kind: NameKind
    name: str
    reads_per_s: float
    writes_per_s: float


class HotKeysReport(msgspec.Struct, frozen=True):
    """The busiest keys and prefixes of a cluster that the caller may read, busiest first."""

    node: str
    window_s: int
    keys: list[HotName]
    prefixes: list[HotName]
    missing: list[str]
    """The members that did not report, and whose requests are therefore not included."""
