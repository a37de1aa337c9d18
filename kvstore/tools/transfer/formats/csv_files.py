"""Reads CSV files as spreadsheets and databases save them, and converts the rows of any table to records."""

import csv
import re
from collections.abc import Iterator
from itertools import chain

from kvstore.api.parsers.text_values import BYTE_ORDER_MARK
from kvstore.tools.transfer.formats.csv_layout import (
    COMMENT_ERROR,
    DEFAULT_OPTIONS,
    CsvOptions,
    Layout,
    RowLines,
    column_name,
    quoting_error,
    read_layout,
)
from kvstore.tools.transfer.formats.records import (
    VALUE_FIELDS,
    InvalidInput,
    Position,
    Record,
    Records,
    Warnings,
    record_from_fields,
)
from kvstore.tools.transfer.formats.text_source import RECORD_CHARACTERS_MAX, TextSource
from kvstore.tools.transfer.formats.text_tables import Rows, is_text_table, split_text_table

_TOTAL_LABELS = ("total", "totals", "subtotal", "grand total", "sum")
_RULE = re.compile(r" *(:?-{3,}:?)? *")
"""Matches each cell of the line of dashes under a header."""
_AMBIGUOUS_NUMBER = re.compile(r"[1-9]\d{0,2}[.,]\d{3}")
"""Matches a number such as 1.500, whose separator marks decimals in some countries and thousands in others."""
_DATABASE_ESCAPE = re.compile(r"\\[\\nrt]|^\\N$")
"""Matches the escapes in the tab-separated output of PostgreSQL and MySQL."""


def read_csv(source: TextSource, options: CsvOptions = DEFAULT_OPTIONS) -> Records:
    """Read a table with a key column and a value column, and optionally the other fields of a JSON Lines record."""
    if not source.head.strip():
        return
    csv.field_size_limit(RECORD_CHARACTERS_MAX)
    layout, lines = read_layout(source.lines(), options, source.warnings)
    first_line = next(lines, "")
    split = split_text_table if is_text_table(layout, first_line) else _split_csv
    for row in split(chain([first_line], lines), layout, source.warnings):
        if isinstance(row, InvalidInput):
            yield row
            continue
        position, cells = row
        if any(cell.strip() for cell in cells):
            try:
                yield _record_of(cells, layout, position, source.warnings)
            except ValueError as error:
                yield InvalidInput(position, error)


def _split_csv(lines: Iterator[str], layout: Layout, warnings: Warnings) -> Rows:
    if layout.has_leading_spaces or layout.is_aligned:
        cause = "the header has spaces around its names, so such spaces are ignored in all rows"
        warnings.add(Position(layout.line), cause)
    row_lines = RowLines(lines, layout.delimiter, Position(layout.line + 1))
    rows = csv.reader(
        row_lines,
        delimiter=layout.delimiter,
        quotechar=layout.quote,
        skipinitialspace=layout.has_leading_spaces,
        strict=True,
    )
    while True:
        position = Position(layout.line + rows.line_num + 1)
        row_lines.start_row(position)
        try:
            row = next(rows, None)
        except csv.Error as error:
            raise quoting_error(position, error) from None
        if row is None:
            return
        if rows.line_num == 1 and layout.header and "-" in "".join(row) and all(map(_RULE.fullmatch, row)):
            warnings.add(position, "the row of dashes is ignored")
            continue
        if (ambiguity := _ambiguity_of(row_lines.first, row, layout)) is not None:
            yield InvalidInput(position, ambiguity)
            continue
        if any(cell.endswith("\\") for cell in row[:-1]):
            warnings.add(position, "a backslash does not escape the delimiter; if it should, use double quotes instead")
        if layout.delimiter == "\t" and any(map(_DATABASE_ESCAPE.search, row)):
            warnings.add(position, r"escapes such as \n, \\ and \N are stored as written; export a database as CSV")
        yield position, [cell.rstrip(" ") for cell in row] if layout.is_aligned else row


def _ambiguity_of(line: str, row: list[str], layout: Layout) -> str | None:
    """Return the error for a row whose first line may have been meant in another way than CSV reads it."""
    if line.startswith("#"):
        return COMMENT_ERROR
    if '"' not in line:
        return None
    if layout.is_aligned and any(
        field and cell.endswith(" ") and f'{cell}"' in line for field, cell in zip(layout.fields, row, strict=False)
    ):
        return "the spaces at the end of a quoted cell would be lost; remove the spaces around the header's names"
    # Between tabs or bars, many programs write quotes as data.
    if layout.delimiter in "\t|" and '"' not in layout.header and layout.quote == '"':
        written = line.split(layout.delimiter, len(row))
        cells = zip(layout.fields, written, strict=False) if len(written) == len(row) else ()
        if any(field and re.fullmatch(r'\s*"[^"]+"\s*', cell) for field, cell in cells):
            return (
                'the quotes around a cell may be part of it; write """text""" to keep them, or to drop them, remove '
                "them or quote the header's names too"
            )
    return None


def _record_of(row: list[str], layout: Layout, position: Position, warnings: Warnings) -> Record:
    width, reference = len(layout.names), "the header" if layout.header else "the first row"
    if any(cell.strip() for cell in row[width:]):
        raise ValueError(
            f"the row has {len(row)} cells, but {reference} has {width}; put double quotes around a cell that contains "
            f"{layout.delimiter!r}"
        )
    fields = {field: cell for field, cell in zip(layout.fields, row, strict=False) if field}
    if "key" not in fields or fields.keys().isdisjoint(VALUE_FIELDS):
        raise ValueError(
            f"the row has only {len(row)} of {reference}'s {width} cells; separate the key and the value with "
            f"{layout.delimiter!r}"
        )
    if len(row) > width:
        raise ValueError(f"the {layout.delimiter!r} at the end of the row may be data; remove it, or quote its cell")
    if "" in layout.names:
        for number, (name, field, cell) in enumerate(zip(layout.names, layout.fields, row, strict=False), 1):
            if cell.strip() and not (name or field):
                if not layout.has_chosen_columns:
                    raise ValueError(
                        f"the cell in column {number} would be lost; to import without it, choose two columns with "
                        "--key-column and --value-column"
                    )
                warnings.add_ignored(position, "cells", f"the cell in column {number} is ignored")
    _check_for_header(row, layout, position, warnings)
    _check_key(fields["key"], position, warnings)
    for name in ("ttl", "expires_in"):
        if _AMBIGUOUS_NUMBER.fullmatch(number_text := fields.get(name, "").strip()):
            raise ValueError(f'"{name}" is {number_text}, which is ambiguous; write it as in 1500, 1.5 or 1500ms')
    return record_from_fields(position, fields)


def _check_for_header(row: list[str], layout: Layout, position: Position, warnings: Warnings) -> None:
    """Raise ValueError for a repeated header. In a file without one, warn of a first row that may be misread."""
    if layout.header:
        column = layout.fields.index("key")
        if column_name(row[column]) == layout.names[column] and [*map(column_name, row)] == layout.names:
            raise ValueError("the row repeats the header; remove it, or use JSON Lines if it is a key and a value")
    elif position.line == layout.line + 1:
        if {"key", "value"} <= {*map(column_name, row)} or not any(row[1:]):
            warnings.add(position, "the row may be a header or a title, but --no-header makes it a key")
        if all(cell.startswith(" ") for cell in row[1:]):
            warnings.add(position, "a space follows the delimiter, and such spaces are kept in all rows")


def _check_key(key: str, position: Position, warnings: Warnings) -> None:
    """Raise ValueError for an empty key, which --prefix would hide, and warn of a key that may be a mistake."""
    if not key.strip():
        raise ValueError("the key is empty; fill in the cell, or remove the row")
    if key != key.strip().strip(BYTE_ORDER_MARK):
        warnings.add(position, "the key starts or ends with a space, which is kept")
    if key[:1].isupper() and key.lower().rstrip(": ") in _TOTAL_LABELS:
        warnings.add(position, "the row looks like a spreadsheet's total, but it is taken as a key")
