"""Checks the structure of a large JSON body before it is parsed.

A parser needs up to 60 bytes of memory for each byte of a body such as `[[],[],...]`. A valid batch or transaction is
large only because of its long strings, so the rest of it can be held to a much smaller size.
"""

import re

from kvstore.api.limits import BATCH_BYTES_MAX, OPERATIONS_MAX
from kvstore.server.http.responses.problems import Problem

UNCHECKED_BYTES_MAX = 256 << 10
"""A JSON body up to this size is not checked, because it is cheap to parse whatever it contains."""
ELEMENTS_MAX = 64 * OPERATIONS_MAX
"""The limit on the total number of strings, commas and opening brackets in a JSON body. One batch operation with all
its fields has about 32 of them.
"""
TEXT_BYTES_MAX = BATCH_BYTES_MAX * 4 // 3 + (4 << 20)
"""The limit on all strings in a JSON body after decoding escapes. It covers base64 values, keys and other fields."""
KEPT_STRING_BYTES_MAX = 256
"""Longer strings are emptied before a large JSON body is checked for duplicate fields. No field name is this long, even
if every character is escaped.
"""
_STRING = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"', re.DOTALL)


def outline_of(body: bytes) -> bytes:
    """Return a copy of a JSON body with its long strings emptied, so that its structure is cheap to check.

    Raises a 413 error if the body is too large to be a valid batch or transaction.
    """
    if len(body) <= UNCHECKED_BYTES_MAX:
        return body
    pieces: list[bytes] = []
    at = 0
    elements = 0
    between = 0
    text = 0
    while at < len(body):
        start = found if (found := body.find(b'"', at)) >= 0 else len(body)
        end = _end_of_string(body, start)
        between += start - at
        elements += 1 + sum(body.count(sign, at, start) for sign in (b",", b"[", b"{"))
        text += max(0, end - start - body.count(b"\\", start, end) - 4 * body.count(b"\\u", start, end))
        if elements > ELEMENTS_MAX:
            raise _too_large(f"the body has more fields than {OPERATIONS_MAX:,} operations can have", OPERATIONS_MAX)
        if text > TEXT_BYTES_MAX:
            raise _too_large(f"the body has more than {BATCH_BYTES_MAX:,} bytes of values", BATCH_BYTES_MAX)
        if between > BATCH_BYTES_MAX:
            raise _too_large(
                f"the body has more than {BATCH_BYTES_MAX:,} bytes outside its JSON strings", BATCH_BYTES_MAX
            )
        pieces.append(body[at:end] if end - start <= KEPT_STRING_BYTES_MAX else body[at:start] + b'""')
        at = end
    return b"".join(pieces)


def _end_of_string(body: bytes, start: int) -> int:
    """Return the position after the closing quote of a JSON string, or the end of the body if the quote is missing."""
    quote = body.find(b'"', start + 1)
    if quote < 0:
        return len(body)
    if body[quote - 1 : quote] != b"\\":
        return quote + 1
    return whole.end() if (whole := _STRING.match(body, start)) else len(body)


def _too_large(reason: str, limit: int) -> Problem:
    detail = f"Request too large: {reason}. Nothing was done. Split it into several requests."
    return Problem("too-large", detail, limit=limit)
