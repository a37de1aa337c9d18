"""Reads `.env` files, with the quoting rules that Docker Compose and the dotenv libraries have in common."""

from __future__ import annotations

import re
from collections.abc import Iterator

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.text_values import BYTE_ORDER_MARK
from kvstore.cli.commands.import_.formats.records import InvalidInput, Position, Record, Records, Warnings
from kvstore.cli.commands.import_.formats.text_source import TextSource

ASSIGNMENT = re.compile(r"""\s*(?:(?i:export)\s+)?([^\s=#'"]+)\s*=(.*)""", re.DOTALL)
"""Matches a line that sets a variable. The groups are the name and everything after the equals sign."""

_UP_TO_QUOTE = {'"': re.compile(r'(?:[^"\\]++|\\.)*+(?=")', re.DOTALL), "'": re.compile(r"[^']*+(?=')")}
"""Matches the text before a closing quote. A backslash is an escape character only in double quotes."""
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}
_VARIABLE = re.compile(r"(?<!\\)\$[{(A-Za-z_]")
_TYPOGRAPHIC_QUOTES = re.compile("[“„‘].*[”“’]")


def read_env(source: TextSource) -> Records:
    """Read lines of the form NAME=value. Each name becomes a key, in its original letter case."""
    lines = enumerate((line.rstrip("\r\n") for line in source.lines()), 1)
    for number, line in lines:
        text = line.lstrip(BYTE_ORDER_MARK).lstrip()
        if not text or text.startswith("#"):
            continue
        position = Position(number)
        try:
            if (assignment := ASSIGNMENT.fullmatch(text)) is None:
                raise ValueError("the line is not of the form NAME=value; start it with # if it is a comment")
            name, rest = assignment.groups()
            if rest.lstrip().startswith(("'", '"')):
                value = _quoted_value(rest.lstrip(), lines, position, source.warnings)
            else:
                value = _unquoted_value(rest, position, source.warnings)
            yield Record(position, name, value.encode())
        except ValueError as error:
            yield InvalidInput(position, error)


def _unquoted_value(text: str, position: Position, warnings: Warnings) -> str:
    value, *comment = re.split(r"[ \t]#", text, maxsplit=1)
    value = value.strip(" \t")
    if _TYPOGRAPHIC_QUOTES.fullmatch(value):
        raise ValueError('the value is in typographic quotes; replace them with ", or put " around them to keep them')
    if value.endswith(" \\"):
        raise ValueError("the line ends in a backslash, which is ambiguous; put quotes around the value")
    if comment:
        warnings.add(position, "the text from ' #' on is taken as a comment; put quotes around the value to keep it")
    _warn_of_variables(value, position, warnings)
    return value


def _quoted_value(text: str, lines: Iterator[tuple[int, str]], position: Position, warnings: Warnings) -> str:
    """Return the value that starts with a quote in `text`, and consume further lines up to the closing quote."""
    quote, text = text[0], text[1:]
    parts = []
    length = 0
    number = position.line
    while (last := _UP_TO_QUOTE[quote].match(text)) is None:
        parts.append(text)
        length += len(text) + 1
        following = next(lines, None)
        if following is None or length > 2 * VALUE_BYTES_CEILING:
            raise InvalidInput(position, f"the value has no closing {quote}")
        number, text = following
    if text[last.end() + 1 :].strip()[:1] not in ("", "#"):
        raise InvalidInput(
            position,
            f"the value's closing {quote} in line {number} is followed by more text; add a missing quote, or use "
            'double quotes and write each quote inside them as \\"',
        )
    value = "\n".join([*parts, last[0]])
    if quote == "'":
        return value
    _warn_of_variables(value, position, warnings)
    if re.match(r"[A-Za-z]:\\[^\\]", value) and re.search(r"\\[nrt]", value):
        raise ValueError(r"the value looks like a Windows path, but \n, \r and \t are escapes here; use single quotes")
    return re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), value)


def _warn_of_variables(value: str, position: Position, warnings: Warnings) -> None:
    if _VARIABLE.search(value):
        warnings.add(position, "the value is stored as written, and variables such as ${NAME} are not expanded")
