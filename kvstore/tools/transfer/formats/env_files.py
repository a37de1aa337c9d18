"""Reads `.env` files, about some of whose values python-dotenv, Docker Compose and a shell disagree.

Such a value causes a warning if it is stored as written, and is invalid if the import would have to change it.
"""

import re
from collections.abc import Iterator

from kvstore.api.parsers.text_values import BYTE_ORDER_MARK
from kvstore.tools.transfer.formats.records import WINDOWS_PATH, InvalidInput, Position, Record, Records
from kvstore.tools.transfer.formats.text_source import RECORD_CHARACTERS_MAX, RECORD_LINES_MAX, TextSource

ASSIGNMENT = re.compile(r"""\s*(?:(?i:export)\s+)?([^\s=#'"]+)\s*=(.*)""", re.DOTALL)
"""Matches a line that sets a variable. The groups are the name and everything after the equals sign."""
SECTION = re.compile(r"\s*\[\[?[\w .\"-]+\]\]?\s*(?:[#;]|$)")
SECTION_ERROR = "the sections of INI and TOML files are not supported; convert the file to JSON, or to NAME=value lines"

_UP_TO_QUOTE = {
    '"': re.compile(r'(?:[^"\\]++|\\.)*+(?=")', re.DOTALL),
    "'": re.compile(r"(?:\\'(?!\s*$|\s+#)|[^'\\]++|\\)*+(?=')"),
}
"""Matches the text before a closing quote. In single quotes, a backslash escapes only a quote within a line."""
_NO_OPEN_QUOTE = re.compile(r"""(?:[^'"\\]++|\\.|'[^']*+'|"(?:[^"\\]++|\\.)*+")*+|(["']).*(?!\1).\1\s*""")
"""Matches a value with misplaced quotes that still clearly ends in its line."""
_ESCAPES = {
    "n": "\n",
    "r": "\r",
    "t": "\t",
    '"': '"',
    "\\": "\\",
}
_SECOND_COMMAND = re.compile(r"\s[A-Za-z_]\w*=|;$")
"""Matches the text at which a shell would end the value in an `export` line, although dotenv libraries would not."""
_CONTINUED_VALUE = re.compile(r"`[^`]*|-----BEGIN [A-Z0-9 ]+-----(?:\s+#.*)?")
"""Matches the first line of an unquoted value whose further lines could be mistaken for variables."""
_AMBIGUOUS_VALUES = {
    r"[“„‘].*[”“’]": 'the value is in typographic quotes; replace them with ", or put " around them to keep them',
    r"`.*": "the value starts with a backtick, which may be a quote or a command; put ' or \" around the value",
    r".* \\": "the line ends in a backslash, which is ambiguous; put quotes around the value",
}
"""The error message for each pattern of an unquoted value that has no likely reading."""

_VARIABLES = (r"\$[{($'A-Za-z_]", "the value is stored as written, and variables such as ${NAME} are not expanded")
_WARNINGS = {
    "": [
        _VARIABLES,
        (r"\\\Z", "the backslash at the end is part of the value, and does not continue the line"),
        (
            r"\\.",
            "the backslash is kept, although a shell and Java take it as an escape; put ' around the value if that is "
            "right, or pass --format properties for a Java file",
        ),
        (r"\A\s|\s\Z", "the invisible space at the start or end of the value is kept; remove it, or use quotes"),
    ],
    "'": [
        (
            r"\\\\",
            r"\\ in single quotes is kept as two backslashes, although python-dotenv reads one; use double quotes, in "
            r"which \\ is always one backslash",
        ),
        (
            r"(?<!\\)\\\Z",
            r"the value ends at \', although python-dotenv and Docker Compose read that as an escaped quote; use "
            "double quotes",
        ),
    ],
    '"': [
        _VARIABLES,
        (
            r"(?<!\\)(?:\\\\)*+\\(?:[abfv0'`\n]|u[0-9A-Fa-f]{4})",
            r"an escape such as \b, \' or \u00e9 is stored as written, although some programs decode it; write the "
            r"character itself, or \\ for a backslash",
        ),
    ],
}
"""The patterns that cause a warning, for each kind of quote. They apply to a value before its escapes are decoded."""
_EXPORT_WARNING = (
    r"""[\s"'`;&|<>()]|(?:\A|:)~""",
    "the value is stored as written, although a shell would interpret it",
)
"""The further pattern for an unquoted value in a line that starts with `export`, and so is probably for a shell."""


def read_env(source: TextSource) -> Records:
    """Read lines of the form NAME=value. Each name becomes a key, in its original letter case."""
    lines = enumerate((line.rstrip("\r\n") for line in source.lines()), 1)
    for number, line in lines:
        text = line.lstrip(BYTE_ORDER_MARK).lstrip()
        if not text or text.startswith("#"):
            continue
        position = Position(number)
        try:
            record, warnings = _read_variable(text, lines, position)
        except ValueError as error:
            yield InvalidInput(position, error)
            continue
        for warning in warnings:
            source.warnings.add(position, warning)
        yield record


def _read_variable(text: str, lines: Iterator[tuple[int, str]], position: Position) -> tuple[Record, list[str]]:
    """Return the variable that starts in the line `text`, and its warnings."""
    if SECTION.match(text):
        raise ValueError(SECTION_ERROR)
    if (assignment := ASSIGNMENT.fullmatch(text)) is None:
        raise ValueError("the line is not of the form NAME=value; start it with # if it is a comment")
    name, rest = assignment.groups()
    is_export = assignment.start(1) > 0
    quote = rest.lstrip()[0] if rest.lstrip().startswith(("'", '"')) else ""
    bad_name = f"{name!r:.40} is not a variable name; write NAME=value, or start a comment with #"
    if name.startswith((";", "//")):
        raise ValueError(bad_name)
    value, comment = _quoted_text(rest.lstrip(), lines, position) if quote else _unquoted_text(rest, position)
    if name.endswith(("+", ":", "?")):  # This comes after the value, so that all of its lines are skipped.
        raise ValueError(bad_name)
    if is_export and not quote and _SECOND_COMMAND.search(value):
        raise ValueError("a shell would end the value early; put quotes around it, or split the line")
    if quote:
        _check_quoted(value, quote, comment, is_export=is_export)
    patterns = [*_WARNINGS[quote], _EXPORT_WARNING] if is_export and not quote else _WARNINGS[quote]
    warnings = [message for pattern, message in patterns if re.search(pattern, value)]
    if comment and not quote:
        warnings.append("the text from '#' on is taken as a comment; put quotes around the whole value to keep it")
    if "\\" in name or name.startswith("!"):
        warnings.append("the name is stored as written; pass --format properties for a Java file")
    return Record(position, name, _unescape(value, quote).encode()), warnings


def _check_quoted(text: str, quote: str, comment: str, *, is_export: bool) -> None:
    """Raise ValueError if the import would drop or decode something in a quoted value that another program keeps."""
    if comment.startswith("#"):
        raise ValueError("a shell keeps the '#' after the quote; put a space before it, or move it into the quotes")
    if quote == "'" and text.endswith("\\") and "'" in comment:
        raise ValueError(r"the value may end at \' or at the next quote; use double quotes")
    escaped = {escape[1] for escape in re.finditer(r"\\(.)", text)} if quote == '"' else set()
    if "$" in escaped:
        raise ValueError(r"a shell reads \$ as $, but python-dotenv keeps the backslash; use single quotes")
    if is_export and not escaped.isdisjoint("nrt"):
        raise ValueError(
            r"a shell keeps \n, \r and \t as written; remove `export` to decode them, or use single quotes"
        )


def _unquoted_text(text: str, position: Position) -> tuple[str, str]:
    """Return an unquoted value and the comment after it."""
    whole = text.strip(" \t")
    if _CONTINUED_VALUE.fullmatch(whole):
        raise InvalidInput(position, "the value continues in the next line; put ' or \" around all of its lines")
    value = re.split(r"[ \t]#", text, maxsplit=1)[0].strip(" \t")
    for pattern, message in _AMBIGUOUS_VALUES.items():
        if re.fullmatch(pattern, value):
            raise ValueError(message)
    return value, whole[len(value) :]


def _quoted_text(start: str, lines: Iterator[tuple[int, str]], position: Position) -> tuple[str, str]:
    """Return the text between the quotes and the comment after it. Consume further lines up to the closing quote."""
    quote, text = start[0], start[1:]
    parts = []
    length = 0
    number = position.line
    while quote not in text or (last := _UP_TO_QUOTE[quote].match(text)) is None:
        parts.append(text)
        length += len(text) + 1
        following = next(lines, None)
        if following is None or length > RECORD_CHARACTERS_MAX or len(parts) >= RECORD_LINES_MAX:
            raise InvalidInput(position, f"the value has no closing {quote}")
        number, text = following
    comment = text[last.end() + 1 :].rstrip()
    if comment.lstrip()[:1] not in ("", "#"):
        cause = (
            f"the value's closing {quote} in line {number} is followed by more text; add a missing quote, or use "
            'double quotes and write each quote inside them as \\"'
        )
        raise ValueError(cause) if not parts and _NO_OPEN_QUOTE.fullmatch(start) else InvalidInput(position, cause)
    return "\n".join([*parts, last[0]]), comment


def _unescape(text: str, quote: str) -> str:
    if quote != '"':
        return text.replace("\\'", "'") if quote else text
    if WINDOWS_PATH.match(text) and re.search(r"\\[nrt]", text):
        raise ValueError(r"the value looks like a Windows path, but \n, \r and \t are escapes here; use single quotes")
    return re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), text)
