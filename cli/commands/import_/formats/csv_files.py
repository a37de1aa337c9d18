"""Reads CSV files as spreadsheets and databases save them. The header row determines the delimiter and the columns."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, product

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.text_values import BYTE_ORDER_MARK
from kvstore.cli.commands.import_.formats.records import (
    IMPORTED_FIELDS,
    VALUE_FIELDS,
    InvalidInput,
    Position,
    Record,
    Records,
    Warnings,
    field_name,
    record_from_fields,
)
from kvstore.cli.commands.import_.formats.text_source import CHUNK_BYTES, TextSource

DELIMITERS = ",;\t|"
HEADER_LINE_MAX = 50
"""The last line that can be the header. A title is shorter, and a later match is more likely to be data."""
CELL_CHARACTERS_MAX = 2 * VALUE_BYTES_CEILING
"""The longest cell, which has room for the largest value in base64. It limits the memory for an unclosed quote."""
_TOTAL_LABELS = ("total", "totals", "subtotal", "grand total", "sum")
_RULE = re.compile(r" *(:?-{3,}[-+]*:?)? *")
"""Matches each cell of the line of dashes under the header of a Markdown table or of a database's output."""
_AMBIGUOUS_NUMBER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""Matches a number such as 1.500, whose separator marks decimals in some countries and thousands in others."""


@dataclass(frozen=True, slots=True)
class Header:
    """The header row of a CSV file."""

    line: int
    """The line in which the header ends. A column name may contain line breaks."""
    delimiter: str
    quote: str
    names: list[str]
    has_leading_spaces: bool
    """Whether a space follows the delimiter. Spaces before the other cells are then taken as padding too."""
    is_aligned: bool
    """Whether a space precedes the delimiter. Spaces after the other cells are then taken as padding too."""
    has_title: bool


def find_header(lines: Iterable[str]) -> Header | None:
    """Consume lines up to the first row that names a key column and a value column. Return None if there is none."""
    seen: list[str] = []
    for line in islice(lines, HEADER_LINE_MAX):
        seen.append(line[:CHUNK_BYTES])
        for start, delimiter in product(range(len(seen)), DELIMITERS):
            if (header := _parse_header(seen, start, delimiter)) is not None:
                return header
    return None


def _parse_header(lines: list[str], start: int, delimiter: str) -> Header | None:
    """Return the header that consists of exactly `lines[start:]`, or None if those lines are not a header."""
    rows = csv.reader([*lines[start:], ""], delimiter=delimiter)  # An unclosed quote also consumes the added line.
    cells: list[str] = []
    with suppress(csv.Error):
        cells = next(rows)
    if start + rows.line_num != len(lines):
        return None
    names = [_column_name(cell) for cell in cells]
    if "key" not in names or not any(name in names for name in VALUE_FIELDS):
        return None
    # The name of another column, such as "Notes, old", says nothing about the spaces around keys and values.
    used = [cell for cell, name in zip(cells, names, strict=True) if name in ("key", *VALUE_FIELDS)]
    return Header(
        line=len(lines),
        delimiter=delimiter,
        quote="'" if all(cell.strip().startswith("'") for cell in used) else '"',
        names=names,
        has_leading_spaces=any(cell.startswith(" ") for cell in used),
        is_aligned=any(cell.endswith(" ") for cell in used),
        has_title=any(_is_title(line) for line in lines[:start]),
    )


def _is_title(line: str) -> bool:
    return bool(line.strip(DELIMITERS + ' "\r\n')) and not line.lower().startswith("sep=")


def read_csv(source: TextSource) -> Records:
    """Read a table with the columns `key` and `value`, and optionally the other fields of a JSON Lines record."""
    if not source.head.strip():
        return
    lines = source.lines()
    header = _read_header(lines, source.warnings)
    csv.field_size_limit(CELL_CHARACTERS_MAX)
    rows = csv.reader(
        lines,
        delimiter=header.delimiter,
        quotechar=header.quote,
        skipinitialspace=header.has_leading_spaces,
        strict=True,
    )
    while True:
        position = Position(header.line + rows.line_num + 1)
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise InvalidInput(
                position,
                f"a cell is too large or its quotes do not match ({error}); end a quoted cell with a quote, and write "
                'each quote inside it as ""',
            ) from None
        if row is None:
            return
        is_rule = rows.line_num == 1 and all(_RULE.fullmatch(cell) for cell in row)
        if any(cell.strip() for cell in row) and not is_rule:
            try:
                yield _record_of(row, header, position, source.warnings)
            except ValueError as error:
                yield InvalidInput(position, error)


def _read_header(lines: Iterable[str], warnings: Warnings) -> Header:
    header = find_header(lines)
    if header is None:
        raise InvalidInput(
            Position(1), 'the header row is missing; add a first row that names the columns "key" and "value"'
        )
    position = Position(header.line)
    if header.has_title:
        warnings.add(position, "this line is the header, and the text above it is ignored")
    for name in header.names:
        if name in IMPORTED_FIELDS and header.names.count(name) > 1:
            raise InvalidInput(position, f'the column "{name}" appears twice')
        if name and name not in IMPORTED_FIELDS:
            warnings.add(position, f"the column {name!r:.40} is ignored")
    if header.has_leading_spaces or header.is_aligned:
        warnings.add(position, "the header has spaces around its names, so such spaces are ignored in all rows")
    return header


def _record_of(row: list[str], header: Header, position: Position, warnings: Warnings) -> Record:
    if header.is_aligned:
        row = [cell.rstrip(" ") for cell in row]
    if any(cell.strip() for cell in row[len(header.names) :]):
        raise ValueError(
            f"the row has {len(row)} cells, but the header has {len(header.names)}; put double quotes around a cell "
            f"that contains {header.delimiter!r}"
        )
    fields = dict(zip(header.names, row, strict=False))
    if "key" not in fields or fields.keys().isdisjoint(VALUE_FIELDS):
        raise ValueError(
            f"the row has only {len(row)} of the header's {len(header.names)} cells; separate the key and the value "
            f"with {header.delimiter!r}"
        )
    if "" in fields and any(cell.strip() for name, cell in zip(header.names, row, strict=False) if not name):
        warnings.add(position, "a cell in a column without a name is ignored")
    key = fields["key"]
    if _column_name(key[-8:]) == "key" and [_column_name(cell) for cell in row] == header.names:
        raise ValueError("the row repeats the header; remove it, or use JSON Lines if it really is a key and a value")
    _check_key(key, position, warnings)
    for name in ("ttl", "expires_in"):
        if _AMBIGUOUS_NUMBER.fullmatch(number := fields.get(name, "").strip()):
            raise ValueError(f'"{name}" is {number}, which is ambiguous; write it as in 1500, 1.5 or 1500ms')
    return record_from_fields(position, fields)


def _check_key(key: str, position: Position, warnings: Warnings) -> None:
    """Raise ValueError for an empty key, which --prefix would hide, and warn of a key that may be a mistake."""
    if not key.strip():
        raise ValueError("the key is empty; fill in the cell, or remove the row")
    if key != key.strip().strip(BYTE_ORDER_MARK):
        warnings.add(position, "the key starts or ends with a space, which is kept")
    if key.startswith("#"):
        warnings.add(position, "the row looks like a comment, but it is taken as a key")
    if key[:1].isupper() and key.lower().rstrip(": ") in _TOTAL_LABELS:
        warnings.add(position, "the row looks like a spreadsheet's total, but it is taken as a key")


def _column_name(cell: str) -> str:
    return field_name(cell.strip(BYTE_ORDER_MARK + " \t\"'"))
