"""Parses the options that name a time in the past."""

import re
from datetime import UTC, datetime, timedelta

from kvstore.api.parsers.durations import parse_duration
from kvstore.cli.common.options import ParsedType

CLOCK_SKEW_MAX = timedelta(minutes=1)
"""How far a time may be in the future, because it may come from a node whose clock is ahead."""


def _parse_past_time(text: str) -> datetime:
    now = datetime.now(UTC)
    try:
        time = _parse_time(text.strip(), now)
    except ValueError, OverflowError:
        time = None
    if time is None or time.tzinfo is None or time.timestamp() < 0:
        raise ValueError(
            f"{text!r} is not a valid time; use a time with a zone, such as 2026-05-04T09:30:00Z or "
            "'2026-05-04 09:30 UTC', or a duration with a unit, such as 10m or 1h30m for that long ago"
        )
    if time > now + CLOCK_SKEW_MAX:
        raise ValueError(f"{text!r} is in the future; check its time zone")
    return time


def _parse_time(text: str, now: datetime) -> datetime | None:
    """Parse a time or a duration before `now`. Return None if a time has both `UTC` and another offset."""
    if text.upper().endswith("UTC"):
        time = datetime.fromisoformat(re.sub(r" (?=[+-])", "", text[:-3].rstrip().upper()))
        return None if time.utcoffset() else time.replace(tzinfo=UTC)
    return datetime.fromisoformat(text.upper()) if ":" in text else now - timedelta(seconds=parse_duration(text))


PAST_TIME = ParsedType("time", _parse_past_time)
