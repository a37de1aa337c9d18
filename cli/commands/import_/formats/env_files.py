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

_UP_TO_QUOTE = {
    '"': re.compile(r'(?:[^"\\]++|\\.)*+(?=")', re.DOTALL),
    "'": re.compile(r"(?:\\'(?!\s*$|\s+#)|[^'])*+(?=')"),
}
"""Matches the text before a closing quote. In single quotes, a backslash escapes only a quote within a line."""
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}
_VARIABLE = re.compile(r"(?<!\\)\$[{(A-Za-z_]")
_WINDOWS_PATH = re.compile(r"[A-Za-z]:\\[^\\]|\\\\\w[\w.-]*\\[^\\]")
_SECOND_COMMAND = re.compile(r"\s[A-Za-z_]\w*=|;$")
"""Matches the text at which a shell would end the value in an `export` line, although dotenv libraries would not."""
_CONTINUED_VALUE = re.compile("`[^`]*|-----BEGIN [A-Z0-9 ]+-----")
"""Matches the first line of an unquoted value whose further lines could be mistaken for variables."""
_AMBIGUOUS_VALUES = {
    r"[“„‘].*[”“’]": 'the value is in typographic quotes; replace them with ", or put " around them to keep them',
    r"`.*": "the value starts with a backtick, which may be a quote or a command; put ' or \" around the value",
    r".* \\": "the line ends in a backslash, which is ambiguous; put quotes around the value",
}
"""The error message for each pattern of an unquoted value that programs read in different ways."""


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
            if name.startswith((";", "//")) or name.endswith(("+", ":", "?")):
                raise ValueError(f"{name!r:.40} is not a variable name; write NAME=value, or start a comment with #")
            if rest.lstrip().startswith(("'", '"')):
                value = _quoted_value(rest.lstrip(), lines, position, source.warnings)
            else:
                value = _unquoted_value(rest, position, source.warnings)
                if assignment.start(1) > 0 and _SECOND_COMMAND.search(value):
                    raise ValueError("a shell would end the value early; put quotes around it, or split the line")
            yield Record(position, name, value.encode())
        except ValueError as error:
            yield InvalidInput(position, error)


def _unquoted_value(text: str, position: Position, warnings: Warnings) -> str:
    value, *comment = re.split(r"[ \t]#", text, maxsplit=1)
    value = value.strip(" \t")
    if _CONTINUED_VALUE.fullmatch(value):
        raise InvalidInput(position, "the value continues in the next line; put ' or \" around all of its lines")
    for pattern, message in _AMBIGUOUS_VALUES.items():
        if re.fullmatch(pattern, value):
            raise ValueError(message)
    if value.endswith("\\"):
        warnings.add(position, "the backslash at the end is part of the value, and does not continue the line")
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
        return value.replace("\\'", "'")
    _warn_of_variables(value, position, warnings)
    if _WINDOWS_PATH.match(value) and re.search(r"\\[nrt]", value):
        raise ValueError(r"the value looks like a Windows path, but \n, \r and \t are escapes here; use single quotes")
    return re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), value)


def _warn_of_variables(value: str, position: Position, warnings: Warnings) -> None:
    if _VARIABLE.search(value):
        warnings.add(position, "the value is stored as written, and variables such as ${NAME} are not expanded")
