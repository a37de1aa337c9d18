"""Durations as people write them and nodes read them: `250ms`, `2s`, `1.5m`, `7d`."""

from __future__ import annotations

import re

UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
"""Of each unit."""
_UNIT_MS = {unit: round(seconds * 1000) for unit, seconds in reversed(UNIT_SECONDS.items())}
_DURATION = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d)", re.ASCII)


def parse_duration(text: str) -> float:
    """`10s` in seconds. Raises ValueError."""
    parts = _DURATION.fullmatch(text)
    if parts is None:
        raise ValueError(f"{text!r} is no duration; write 250ms, 2s or 1m")
    return float(parts[1]) * UNIT_SECONDS[parts[2]]


def shortest_duration_text(seconds: float) -> str:
    """`7d`: in the largest unit of which it is a whole number."""
    ms = round(seconds * 1000)
    return next(f"{ms // size}{unit}" for unit, size in _UNIT_MS.items() if ms >= size and not ms % size) if ms else "0"


def duration_text(seconds: float) -> str:
    """`2s` or `250ms`: whole seconds where it can be or must be, for nodes read no number of more than nine digits."""
    ms = round(seconds * 1000)
    return f"{ms}ms" if ms % 1000 and ms < 10**9 else f"{ms // 1000}s"
