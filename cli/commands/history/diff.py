"""Describes the difference between two values of a key."""

from contextlib import suppress
from difflib import unified_diff

import msgspec

LINES_MAX = 10_000
"""Longer texts are not compared, because the time for a diff can grow with the square of their length."""


def diff_lines(old: bytes | None, new: bytes) -> list[str]:
    """Return a unified diff, or a summary if the values have none. The caller must escape control characters."""
    if old == new:
        return ["(same value)"]
    sizes = f"{len(new):,} bytes" + ("" if old is None else f", previously {len(old):,}")
    if not _is_text(new):
        return [f"(binary value, {sizes})"]
    old = old if old and _is_text(old) else b""
    if max(_estimate_lines(old), _estimate_lines(new)) > LINES_MAX:
        return [f"(too long for a diff, {sizes})"]
    before, after = _lines(old), _lines(new)
    if not before:
        return [f"+{line}" for line in after] or ["(empty value)"]
    return list(unified_diff(before, after, lineterm=""))[2:] or ["(only whitespace changed)"]


def _is_text(value: bytes) -> bool:
    try:
        return "\0" not in value.decode()
    except UnicodeDecodeError:
        return False


def _estimate_lines(value: bytes) -> int:
    """Count lines without formatting the value, because indentation can make nested JSON a thousand times larger."""
    fields = sum(map(value.count, b",[{")) if value.lstrip().startswith((b"[", b"{")) else 0
    return max(value.count(b"\n"), fields)


def _lines(value: bytes) -> list[str]:
    """Split a text into lines. JSON gets one line per field, so that a diff shows the field that changed."""
    with suppress(msgspec.DecodeError, RecursionError):
        value = msgspec.json.format(value)
    return value.decode().removesuffix("\n").split("\n") if value else []
