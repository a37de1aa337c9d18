"""Checks the structure of a large JSON body before it is parsed.

A parser needs up to 60 bytes of memory for each byte of a body such as `[[],[],...]`. A valid batch or transaction is
large only because of its long strings, so the rest of it can be held to a much smaller size.
"""

from __future__ import annotations

import re

from kvstore.api.limits import BATCH_BYTES_MAX, OPERATIONS_MAX
from kvstore.server.http.responses.problems import Problem

UNCHECKED_BYTES_MAX = 256 << 10
"""A body up to this size is cheap to parse, whatever it contains."""
ELEMENTS_MAX = 64 * OPERATIONS_MAX
"""Strings, commas and opening brackets. An operation with all of its fields has about half as many as its share."""
TEXT_BYTES_MAX = BATCH_BYTES_MAX * 4 // 3 + (4 << 20)
"""All strings after decoding their escapes: the values in base64, and the keys and other fields."""
KEPT_STRING_BYTES_MAX = 256
"""Longer than any field name, even if each of its characters is escaped."""
_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"', re.DOTALL)


def outline_of(body: bytes) -> bytes:
    """Return the body with its long strings emptied. Raise Problem too-large if it cannot be within the limits."""
    if len(body) <= UNCHECKED_BYTES_MAX:
        return body
    pieces: list[bytes] = []
    at = elements = between = text = 0
    while at < len(body):
        start = found if (found := body.find(b'"', at)) >= 0 else len(body)
        end = _end_of_string(body, start)
        between += start - at
        elements += 1 + sum(body.count(sign, at, start) for sign in (b",", b"[", b"{"))
        text += max(0, end - start - body.count(b"\\", start, end) - 4 * body.count(b"\\u", start, end))
        if elements > ELEMENTS_MAX:
            raise _too_large(f"more fields than {OPERATIONS_MAX:,} operations can have", OPERATIONS_MAX)
        if text > TEXT_BYTES_MAX:
            raise _too_large(f"more than {BATCH_BYTES_MAX:,} bytes of values", BATCH_BYTES_MAX)
        if between > BATCH_BYTES_MAX:
            raise _too_large(f"more than {BATCH_BYTES_MAX:,} bytes outside its strings", BATCH_BYTES_MAX)
        pieces.append(body[at:end] if end - start <= KEPT_STRING_BYTES_MAX else body[at:start] + b'""')
        at = end
    return b"".join(pieces)


def _end_of_string(body: bytes, start: int) -> int:
    """Return the position after the closing quote, or the end of the body if there is none."""
    quote = body.find(b'"', start + 1)
    if quote < 0:
        return len(body)
    if body[quote - 1 : quote] != b"\\":
        return quote + 1
    return whole.end() if (whole := _STRING.match(body, start)) else len(body)


def _too_large(what: str, limit: int) -> Problem:
    return Problem("too-large", f"The body has {what}; nothing was done. Split it into several requests.", limit=limit)
