"""Estimates how far a server's clock differs from this machine's, from the Date headers of its HTTP responses.

All clients of an engine write and check expiry times by the engine's clock. A client whose own clock is wrong therefore
neither hides values that are still valid nor writes values that other clients consider expired.
"""

from email.utils import mktime_tz, parsedate_tz
from functools import lru_cache

from kvstore.cluster.runtime.clock import SystemClock

wall_ms = SystemClock().wall_ms


def corrected_offset_ms(offset_ms: int, date: str, sent_ms: int) -> int:
    """Correct the estimated offset of the server's clock as little as needed to agree with a response's Date header.

    The header has whole seconds, and was written at some time after `sent_ms` on the local clock. So the offset stays 0
    while the clocks agree, and is otherwise accurate to one second plus the duration of the request.
    """
    date_ms = _parse_ms(date)
    if date_ms is None:
        return offset_ms
    return max(date_ms - wall_ms() - 1, min(offset_ms, date_ms + 1000 - sent_ms))


@lru_cache(maxsize=4)
def _parse_ms(date: str) -> int | None:
    parsed = parsedate_tz(date)
    try:
        return None if parsed is None else mktime_tz(parsed) * 1000
    except ValueError, OverflowError:
        return None
