"""Values as people type them, and as shells, Docker and systemd hand them on: the same rules wherever they stand.

What has one meaning is understood. For everything else a parser raises ValueError, whose text says what would be right.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Sequence
from decimal import Decimal
from pathlib import Path

from kvstore.api.durations import UNIT_SECONDS

BYTE_ORDER_MARK = "\ufeff"
"""The byte order mark, once it is text."""
SECRET_BYTES_MIN = 16
"""128 bits: what can't be guessed."""
SECRET_BYTES_MAX = 4_096
"""A secret is a line, not somebody's disk image given by mistake."""

_BYTES = {"": 1, "b": 1} | {
    f"{prefix}{unit}": base**power
    for power, prefix in enumerate("kmgt", 1)
    for unit, base in (("b", 1_000), ("i", 1_024), ("ib", 1_024))
}
"""By unit. 64M is none: to some programs that is 64 MB, to others 64 MiB."""
_BYTES_EXAMPLES = {"65536": 1 << 16, "64KiB": 1 << 16, "8MiB": 8 << 20, "128MiB": 128 << 20, "1GiB": 1 << 30}
"""Of each range of bytes at least two lie in it."""
_SWITCH = dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True)
_SWITCH |= dict.fromkeys(("false", "f", "no", "n", "off", "0"), False)
_SUSPICIOUS_IN_PATH = re.compile(r"""^~|["“”„]|(?:^|/)'|'(?:/|$)|[$\\<>{}\x00-\x1f\x7f]|://|\s#|[,;]$""")
"""Nobody's home, quotes that were left there, a variable or template without its value, an address, a comment."""


def strip_quotes(text: str) -> str:
    """The text without what was left around it: blanks, a carriage return, a byte order mark, quotes."""
    text = text.strip().strip(BYTE_ORDER_MARK).strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" and text[0] not in text[1:-1]:
        return strip_quotes(text[1:-1])
    return text


def split_list(text: str) -> list[str]:
    """The parts of a list, which stand between commas; one more comma may end it."""
    return [strip_quotes(part) for part in strip_quotes(text).removesuffix(",").split(",")]


def whole_number(lowest: int, highest: int) -> Callable[[str], int]:
    """A parser of counts."""

    def parse(text: str) -> int:
        if re.fullmatch(r"\d+(_\d+)*", text, re.ASCII) and len(text) <= 15 and lowest <= int(text) <= highest:
            return int(text)
        raise ValueError(f"a whole number from {lowest} to {highest}")

    return parse


def size(lowest: int, highest: int) -> Callable[[str], int]:
    """A parser of bytes, with a unit or without."""

    def parse(text: str) -> int:
        found = re.fullmatch(r"(\d+(?:_\d+)*(?:\.\d+)?)\s*([a-z]*)", text.lower(), re.ASCII)
        if found and found[2] in _BYTES and len(found[1]) <= 30:
            count = Decimal(found[1]) * _BYTES[found[2]]
            if count == int(count) and lowest <= count <= highest:
                return int(count)
        examples = [example for example, count in _BYTES_EXAMPLES.items() if lowest <= count <= highest][:3]
        raise ValueError(f"bytes from {lowest} to {highest}, such as {_join_with_or(examples)}")

    return parse


def seconds(lowest: float, highest: float) -> Callable[[str], float]:
    """A parser of times: seconds, or a number with a unit."""

    def parse(text: str) -> float:
        number = text.lower().rstrip("mshd").rstrip()
        unit = ({"": 1.0} | UNIT_SECONDS).get(text.lower()[len(number) :].strip(), math.nan)
        try:
            found = float(number) * unit if text.isascii() else math.nan
        except ValueError:
            found = math.nan
        if lowest <= found <= highest:
            return found
        raise ValueError(
            f"a number of seconds from {lowest:g} to {highest:g}, such as 2 or {0.5 if lowest <= 0.5 else 2.5}"
        )

    return parse


def one_of(*words: str) -> Callable[[str], str]:
    """A parser that knows these words, in capitals too."""

    def parse(text: str) -> str:
        if text.lower() in words:
            return text.lower()
        raise ValueError("one of " + ", ".join(words))

    return parse


def switch(text: str) -> bool:
    """On or off."""
    if text.lower() in _SWITCH:
        return _SWITCH[text.lower()]
    raise ValueError("true or false")


def any_path(text: str) -> Path:
    """Return the path that is meant, which may contain any character but NUL. `~` is the home directory.

    What is there under just this name, quotes and all, is taken: an earlier start may have made it.
    """
    if text and os.path.exists(text):
        return Path(text)
    expanded = os.path.expanduser(strip_quotes(text))
    if not expanded or "\0" in expanded:
        raise ValueError("the path of a file or folder")
    return Path(expanded)


def path(text: str) -> Path:
    """Like any_path, but refuse a new path that looks like a mistake in a settings file."""
    expanded = any_path(text)
    if (sign := suspicious_path_part(text)) is not None:
        raise ValueError(f"a path without {sign!r}, or one that is there")
    return expanded


def suspicious_path_part(text: str) -> str | None:
    """Return what makes a path that does not exist look like a mistake, such as the `$` of an unexpanded variable."""
    found = None if os.path.exists(text) else _SUSPICIOUS_IN_PATH.search(os.path.expanduser(strip_quotes(text)))
    return None if found is None else found[0].strip()


def secret(text: str) -> bytes:
    """The secret that the file of that name holds, without white space around it; b"" for no file."""
    if not strip_quotes(text):
        return b""
    try:
        with path(text).open("rb") as file:
            content = file.read(SECRET_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"a file that can be read ({error.strerror})") from None
    if not SECRET_BYTES_MIN <= len(content.strip()) <= SECRET_BYTES_MAX:
        raise ValueError(f"a file with {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes in it, the same on every node")
    return content.strip()


def _join_with_or(examples: Sequence[str]) -> str:
    return f"{', '.join(examples[:-1])} or {examples[-1]}"
