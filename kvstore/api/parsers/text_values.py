"""Parsers for the values of settings, whether they come from flags, environment variables or files.

The parsers accept any spelling that is unambiguous, including the stray quotes and whitespace that shells, Docker and
systemd pass on. For other input they raise ValueError. The message is a clause such as "the value must be true or
false", which the caller appends to the name of the invalid setting.
"""

import math
import os
import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from pathlib import Path

from kvstore.api.parsers.durations import UNIT_SECONDS

BYTE_ORDER_MARK = "\ufeff"
"""The byte order mark as a decoded character."""
SECRET_BYTES_MIN = 16
"""The minimum length of a secret. 128 bits cannot be guessed."""
SECRET_BYTES_MAX = 4_096
"""The maximum length of a secret. A larger file was probably given by mistake."""

_BYTES = {"": 1, "b": 1} | {
    f"{prefix}{unit}": base**power
    for power, prefix in enumerate("kmgt", 1)
    for unit, base in (("b", 1_000), ("i", 1_024), ("ib", 1_024))
}
"""The number of bytes in each size unit. A bare "M" is not accepted, because it could mean MB or MiB."""
_BYTES_EXAMPLES = {"65536": 1 << 16, "64KiB": 1 << 16, "8MiB": 8 << 20, "128MiB": 128 << 20, "1GiB": 1 << 30}
"""Example sizes for error messages. The range of every size setting must contain at least two of them."""
_SWITCH = dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True)
_SWITCH |= dict.fromkeys(("false", "f", "no", "n", "off", "0"), False)
_SUSPICIOUS_IN_PATH = re.compile(r"""^~|["“”„]|(?:^|/)'|'(?:/|$)|[$\\<>{}\x00-\x1f\x7f]|://|\s#|[,;]$""")
"""Matches likely mistakes in a path: an unknown `~user`, quotes, an unexpanded variable, a URL or a comment."""


def strip_quotes(text: str) -> str:
    """Remove whitespace, byte order marks and matching quotes from around a value."""
    text = text.strip().strip(BYTE_ORDER_MARK).strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'" and text[0] not in text[1:-1]:
        return strip_quotes(text[1:-1])
    return text


def split_list(text: str) -> list[str]:
    """Split a comma-separated list, and strip each item. A trailing comma is allowed."""
    return [strip_quotes(part) for part in strip_quotes(text).removesuffix(",").split(",")]


def whole_number(lowest: int, highest: int) -> Callable[[str], int]:
    """Return a parser for integers from `lowest` to `highest`."""

    def parse(text: str) -> int:
        if re.fullmatch(r"\d+(_\d+)*", text, re.ASCII) and len(text) <= 15 and lowest <= int(text) <= highest:
            return int(text)
        raise ValueError(f"the value must be a whole number from {lowest} to {highest}")

    return parse


def size(lowest: int, highest: int) -> Callable[[str], int]:
    """Return a parser for sizes from `lowest` to `highest` bytes, with an optional unit such as KiB or MB."""

    def parse(text: str) -> int:
        found = re.fullmatch(r"(\d+(?:_\d+)*(?:\.\d+)?)\s*([a-z]*)", text.lower(), re.ASCII)
        if found and found[2] in _BYTES and len(found[1]) <= 30:
            count = Decimal(found[1]) * _BYTES[found[2]]
            if count == int(count) and lowest <= count <= highest:
                return int(count)
        *others, last = [example for example, count in _BYTES_EXAMPLES.items() if lowest <= count <= highest][:3]
        examples = f"{', '.join(others)} or {last}"
        raise ValueError(f"the value must be a size from {lowest} to {highest} bytes, such as {examples}")

    return parse


def seconds(lowest: float, highest: float) -> Callable[[str], float]:
    """Return a parser for durations from `lowest` to `highest` seconds. A number without a unit means seconds."""

    def parse(text: str) -> float:
        number = text.lower().rstrip("mshd").rstrip()
        unit = ({"": 1.0} | UNIT_SECONDS).get(text.lower()[len(number) :].strip(), math.nan)
        with suppress(ValueError):
            if text.isascii() and lowest <= (found := float(number) * unit) <= highest:
                return found
        examples = f"2 or {0.5 if lowest <= 0.5 else 2.5}"
        raise ValueError(f"the value must be a number of seconds from {lowest:g} to {highest:g}, such as {examples}")

    return parse


def one_of(*words: str) -> Callable[[str], str]:
    """Return a parser that accepts any of the given words, ignoring case."""

    def parse(text: str) -> str:
        if text.lower() in words:
            return text.lower()
        raise ValueError("the value must be one of " + ", ".join(words))

    return parse


def switch(text: str) -> bool:
    """Parse a boolean, written for example as true or false, yes or no, on or off, or 1 or 0."""
    if text.lower() in _SWITCH:
        return _SWITCH[text.lower()]
    raise ValueError("the value must be true or false")


def any_path(text: str) -> Path:
    """Parse a path, which may contain any character except NUL. `~` stands for the home directory.

    Surrounding quotes are removed, unless a file exists under the literal text. The program may have created such a
    file when it was started earlier.
    """
    if text and os.path.exists(text):
        return Path(text)
    expanded = os.path.expanduser(strip_quotes(text))
    if not expanded or "\0" in expanded:
        raise ValueError("the value must be the path of a file or directory")
    return Path(expanded)


def path(text: str) -> Path:
    """Parse a path like any_path(), but reject a new path that looks like a mistake in a settings file."""
    expanded = any_path(text)
    if (sign := suspicious_path_part(text)) is not None:
        raise ValueError(f"the value must be a path without {sign!r}, or a path that already exists")
    return expanded


def suspicious_path_part(text: str) -> str | None:
    """Return the part of a path that looks like a mistake, such as the `$` of an unexpanded variable.

    Return None if the path exists or has no such part.
    """
    found = None if os.path.exists(text) else _SUSPICIOUS_IN_PATH.search(os.path.expanduser(strip_quotes(text)))
    return None if found is None else found[0].strip()


def secret(text: str, *, may_be_empty: bool = False) -> bytes:
    """Read the secret from the file at the given path, and strip whitespace. Return b"" if the path is empty."""
    if not strip_quotes(text):
        return b""
    try:
        with path(text).open("rb") as file:
            content = file.read(SECRET_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"the secret file must be a file that can be read ({error.strerror})") from None
    if may_be_empty and len(content) <= SECRET_BYTES_MAX and not content.strip():
        return b""
    if not SECRET_BYTES_MIN <= len(content.strip()) <= SECRET_BYTES_MAX:
        raise ValueError(
            f"the secret file must have {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes in it, the same on every node"
        )
    return content.strip()
