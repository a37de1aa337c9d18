"""What a member tells of its last seconds: kvstore/server/stats/. Figures go by name, on the wire as in `GET
/v1/stats`."""

from __future__ import annotations

from typing import ClassVar

import msgspec


class Times(msgspec.Struct, frozen=True):
    """How long something has taken."""

    p50_ms: float
    p99_ms: float
    now_ms: float
    """The median of the last few seconds alone."""


class Traffic(msgspec.Struct, frozen=True):
    """The requests of one operation and level that a node has answered."""

    operation: str
    level: str
    count: int
    per_s: float
    errors: int
    """Those with a status of 500 or more."""
    p50_ms: float | None
    p99_ms: float | None


class Figures(msgspec.Struct, frozen=True):
    """One member's. Times are None where nothing was timed."""

    window_s: float
    total: Traffic
    requests: list[Traffic]
    round_trips: dict[str, Times]
    """Of heartbeats, by the peer's name."""
    commit: Times | None
    loop_lag: Times | None
    stalled: float
    """The share of the last few seconds in which the process was due to run, and did not."""
    cpu: float
    """Cores used."""
    disk_free_bytes: int
    unfit: list[str]


class Stats(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """The figures of the member that was asked."""

    figures: Figures


class AskStats(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=85):
    """Tell how you have been doing."""

    grant: ClassVar[type] = Stats
