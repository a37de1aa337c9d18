"""The recent performance statistics of one node.

These structs are encoded with their field names, both between nodes and in `GET /v1/stats`, so the names must not
change.
"""

import msgspec


class LatencyStats(msgspec.Struct, frozen=True):
    """The latency percentiles of one activity, such as disk commits."""

    p50_ms: float
    p99_ms: float
    now_ms: float
    """The median latency over only the last few seconds."""


class TrafficStats(msgspec.Struct, frozen=True):
    """The count, rate and latency of the requests that a node served for one operation and consistency level."""

    operation: str
    level: str
    count: int
    per_s: float
    errors: int
    """The number of responses with an HTTP status of 500 or higher, and of batches with such a result."""
    p50_ms: float | None
    p99_ms: float | None
    denied: int = 0
    """The number of responses with the status 401, 403 or 429, and of batches with such a result."""


class TrafficInterval(msgspec.Struct, frozen=True, array_like=True):
    """The requests that a node served in the interval that starts at the Unix time `start_s`.

    This struct is encoded as an array, so the order of its fields must not change.
    """

    start_s: int
    count: int
    errors: int
    buckets: list[int]
    """The number of requests in each bucket of the node's latency histogram."""
    denied: int = 0


class StatsSample(msgspec.Struct, frozen=True, omit_defaults=True):
    """The statistics of one node over a recent time window. A latency is None if nothing was measured."""

    window_s: float
    total: TrafficStats
    requests: list[TrafficStats]
    round_trips: dict[str, LatencyStats]
    """The round-trip time of heartbeats to each peer, by peer name."""
    commit: LatencyStats | None
    loop_lag: LatencyStats | None
    stalled: float
    """The fraction of the last few seconds in which the process was due to run but did not."""
    cpu: float
    """The CPU usage of the process, in cores."""
    disk_free_bytes: int
    unfit: list[str]
    """The reasons why the node is unhealthy. The list is empty for a healthy node."""
    history: list[TrafficInterval] = []
    """The traffic of the last 15 minutes. The list is empty unless the request asked for it."""
    version: str | None = None
    """The node's release."""
    uptime_s: int | None = None
    data_bytes: int | None = None
    """The total size of the files in the node's data directory."""
    weak_writes: int = 0
    """The number of weak or eventual requests in the window that write. A batch counts once."""
