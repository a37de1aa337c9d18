"""The statistics of one node."""

from __future__ import annotations

import msgspec


class LatencyStats(msgspec.Struct, frozen=True):
    """How long something has taken."""

    p50_ms: float
    p99_ms: float
    now_ms: float
    """The median of the last few seconds alone."""


class TrafficStats(msgspec.Struct, frozen=True):
    """The requests of one operation and level that a node has answered."""

    operation: str
    level: str
    count: int
    per_s: float
    errors: int
    """Those with a status of 500 or more."""
    p50_ms: float | None
    p99_ms: float | None


class StatsSample(msgspec.Struct, frozen=True):
    """One member's. Times are None where nothing was timed."""

    window_s: float
    total: TrafficStats
    requests: list[TrafficStats]
    round_trips: dict[str, LatencyStats]
    """Of heartbeats, by the peer's name."""
    commit: LatencyStats | None
    loop_lag: LatencyStats | None
    stalled: float
    """The share of the last few seconds in which the process was due to run, and did not."""
    cpu: float
    """Cores used."""
    disk_free_bytes: int
    unfit: list[str]
