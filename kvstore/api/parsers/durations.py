"""Parses and formats durations such as `250ms`, `2s`, `1.5m`, `1h30m` and `7d`."""

import re

UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
"""The length of each duration unit in seconds."""
_UNIT_MS = {unit: round(seconds * 1000) for unit, seconds in reversed(UNIT_SECONDS.items())}
_NUMBER = r"[0-9]+(?:\.[0-9]+)?"
_PART = re.compile(rf"({_NUMBER})(ms|s|m|h|d)")
_DURATION = re.compile(rf"(?:{_PART.pattern})+")


def parse_duration(text: str) -> float:
    """Parse a duration such as `10s` or `1h30m`, and return it in seconds. Raise ValueError if it is invalid."""
    if not _DURATION.fullmatch(text):
        raise ValueError(f"{text!r} is not a duration; use a number and a unit, such as 250ms, 2s or 1m")
    return sum(float(number) * UNIT_SECONDS[unit] for number, unit in _PART.findall(text))


def parse_seconds(text: str) -> float:
    """Parse a duration such as `5m`, or a number of seconds such as `30`. Raises ValueError if the text is neither."""
    try:
        return parse_duration(text + "s" if re.fullmatch(_NUMBER, text) else text)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a duration; use a number of seconds, or a number and a unit, such as 250ms, 2s or 1m"
        ) from None


def shortest_duration_text(seconds: float) -> str:
    """Format a duration for people, in the largest unit that gives a whole number, such as `7d`."""
    ms = round(seconds * 1000)
    return next(f"{ms // size}{unit}" for unit, size in _UNIT_MS.items() if ms >= size and not ms % size) if ms else "0"


def duration_text(seconds: float) -> str:
    """Format a duration for a request to a node, in whole seconds (`2s`) or milliseconds (`250ms`).

    A node accepts at most nine digits, so a duration of 10**9 milliseconds or more is rounded down to seconds.
    """
    ms = round(seconds * 1000)
    return f"{ms}ms" if ms % 1000 and ms < 10**9 else f"{ms // 1000}s"


def seconds_until(expires_at_ms: int, now_ms: int) -> float | None:
    """Return the seconds until an expiry time, rounded down to tenths, or None for 0, which means no expiry."""
    # The difference can be negative if the node that judged the value to be alive has a slower clock.
    return max(0, expires_at_ms - now_ms) // 100 / 10 if expires_at_ms else None
