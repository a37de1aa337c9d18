"""Reads CSV files as spreadsheets and databases save them. The header row determines the delimiter and the columns."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice

from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.text_values import BYTE_ORDER_MARK
from kvstore.cli.commands.import_.formats.records import (
    KNOWN_FIELDS,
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
_AMBIGUOUS_NUMBER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""Matches a number such as 1.500, whose separator marks decimals in some countries and thousands in others."""


@dataclass(frozen=True, slots=True)
class Header:
    """The header row of a CSV file."""

    line: int
    delimiter: str
    names: list[str]
    has_leading_spaces: bool
    """Whether a space follows the delimiter. Spaces before the other cells are then taken as padding too."""
    is_aligned: bool
    """Whether a space precedes the delimiter. Spaces after the other cells are then taken as padding too."""
    has_title: bool


def find_header(lines: Iterable[str]) -> Header | None:
    """Consume lines up to the first that names a key column and a value column. Return None if there is none."""
    has_title = False
    for number, line in enumerate(islice(lines, HEADER_LINE_MAX), 1):
        for delimiter in DELIMITERS:
            cells = next(csv.reader([line[:CHUNK_BYTES]], delimiter=delimiter), [])
            names = [_column_name(cell) for cell in cells]
            if "key" in names and any(name in names for name in VALUE_FIELDS):
                return Header(number, delimiter, names, f"{delimiter} " in line, f" {delimiter}" in line, has_title)
        has_title = has_title or (bool(line.strip(DELIMITERS + ' "\r\n')) and not line.lower().startswith("sep="))
    return None


def read_csv(source: TextSource) -> Records:
    """Read a table with the columns `key` and `value`, and optionally the other fields of a JSON Lines record."""
    if not source.head.strip():
        return
    lines = source.lines()
    header = _read_header(lines, source.warnings)
    csv.field_size_limit(CELL_CHARACTERS_MAX)
    rows = csv.reader(lines, delimiter=header.delimiter, skipinitialspace=header.has_leading_spaces, strict=True)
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
        if any(cell.strip() for cell in row):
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
        if name in KNOWN_FIELDS and header.names.count(name) > 1:
            raise InvalidInput(position, f'the column "{name}" appears twice')
        if name and name not in KNOWN_FIELDS:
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
    if key != key.strip():
        warnings.add(position, "the key starts or ends with a space, which is kept")
    if key[:1].isupper() and key.lower().rstrip(": ") in _TOTAL_LABELS:
        warnings.add(position, "the row looks like a spreadsheet's total, but it is taken as a key")
    for name in ("ttl", "expires_in"):
        if _AMBIGUOUS_NUMBER.fullmatch(number := fields.get(name, "").strip()):
            raise ValueError(f'"{name}" is {number}, which is ambiguous; write it as in 1500, 1.5 or 1500ms')
    return record_from_fields(position, fields)


def _column_name(cell: str) -> str:
    return field_name(cell.strip(BYTE_ORDER_MARK + " \t\"'"))
