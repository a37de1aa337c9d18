"""Reads `.properties` files by the rules of `java.util.Properties.load()`."""

import re
from collections.abc import Iterator

from kvstore.api.parsers.text_values import BYTE_ORDER_MARK
from kvstore.tools.transfer.formats.records import WINDOWS_PATH, InvalidInput, Position, Record, Records
from kvstore.tools.transfer.formats.text_source import RECORD_LINES_MAX, TOO_LONG, TextSource, room_in_record

_SPACES = " \t\f"
_PROPERTY = re.compile(r"((?:[^\\=: \t\f]++|\\.)*+)([ \t\f]*[=:]?[ \t\f]*)(.*)", re.DOTALL)
"""Matches every logical line. The groups are the key, the separator and the value."""
_ESCAPE = re.compile(r"\\(u[0-9A-Fa-f]{4}|.)", re.DOTALL)
_BACKSLASH_FIX = r"write \\ for a backslash"


def read_properties(source: TextSource) -> Records:
    """Read each property as Java does, and warn where the author of the file probably expects another value."""
    for position, line in _logical_lines(source):
        key, separator, value = _PROPERTY.findall(line)[0]
        try:
            if not key:
                raise ValueError("the key is empty; put a name in front of the separator")
            record = Record(position, _unescape(key), _unescape(value).encode())
            if WINDOWS_PATH.match(value) or not all(_is_intended_escape(found[1]) for found in _ESCAPE.finditer(line)):
                raise ValueError(f"a single backslash is an escape, and would be removed; {_BACKSLASH_FIX}")
        except ValueError as error:
            yield InvalidInput(position, error)
            continue
        if not separator.strip():
            source.warnings.add(position, "the line has no = or :, so its first word is the key")
        if re.fullmatch(r"""(["']).*\1""", value):
            source.warnings.add(position, "the quotes are part of the value; to remove them, pass --format env")
        if re.search(r"(?<!\\)[ \t]$|[ \t]#", value):
            source.warnings.add(position, "spaces at the end of the line and text after ' #' are part of the value")
        yield record


def _logical_lines(source: TextSource) -> Iterator[tuple[Position, str]]:
    """Skip comments and blank lines, and join each line that ends in an unescaped backslash with the next line.

    javaproperties.parse() does this too, but without a size limit, and in quadratic time for a continued line.
    """
    parts: list[str] = []
    start = length = backslashes = 0
    for number, line in enumerate(source.lines(), 1):
        text = line.lstrip(BYTE_ORDER_MARK).rstrip("\r\n").lstrip(_SPACES)
        if not length:
            if text[:1] in ("", "#", "!"):
                continue
            start, parts = number, []
        continues = (len(text) - len(text.rstrip("\\"))) % 2
        parts.append(text[:-1] if continues else text)
        length += len(parts[-1])
        backslashes += parts[-1].count("\\")
        if room_in_record(length, backslashes) < 0 or len(parts) > RECORD_LINES_MAX:
            raise InvalidInput(Position(start), TOO_LONG)
        if not continues:
            yield Position(start), "".join(parts)
            length = backslashes = 0
    if length:
        raise InvalidInput(Position(start), f"the file ends in a backslash, so it may be incomplete; {_BACKSLASH_FIX}")


def _is_intended_escape(escape: str) -> bool:
    return len(escape) > 1 or escape in "tnrf\\=:#! \"'"


def _unescape(text: str) -> str:
    import javaproperties  # noqa: PLC0415 - it loads XML libraries, which the other formats do not need

    try:
        return javaproperties.unescape(text).encode().decode()
    except javaproperties.InvalidUEscapeError:
        raise ValueError(rf"\u is not followed by four hexadecimal digits; {_BACKSLASH_FIX}") from None
    except UnicodeError:
        raise ValueError(r"a \u escape is a lone surrogate, which is not valid text; add its other half") from None
