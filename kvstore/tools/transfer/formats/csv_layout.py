"""Determines the delimiter and the columns of a CSV file from its header row and the command's options."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice, product, tee

from kvstore.api.settings.text_values import BYTE_ORDER_MARK
from kvstore.tools.transfer.formats.records import (
    IMPORTED_FIELDS,
    VALUE_FIELDS,
    InvalidInput,
    Position,
    Warnings,
    field_name,
)
from kvstore.tools.transfer.formats.text_source import CHUNK_BYTES

DELIMITERS = ",;\t|"
HEADER_LINE_MAX = 50
"""The last line that can be the header. A title is shorter, and a later match is more likely to be data."""
_DELIMITER_LINE = re.compile(r'"?sep=(.)"?[\r\n]*', re.IGNORECASE)
"""Matches the first line with which a file tells Excel its delimiter."""
_QUOTED_CELL = re.compile(f'(?<![^{DELIMITERS}])"(?:[^"]++|"")*+"?')


@dataclass(frozen=True, slots=True)
class CsvOptions:
    """What the user has said about a CSV file. Without a header, a column is a number that is counted from 1."""

    key_column: str | None = None
    value_column: str | None = None
    no_header: bool = False
    delimiter: str | None = None

    def field_of(self, column: str) -> str | None:
        """Return the field of a record that a column holds, or None if the column is not imported."""
        for field, chosen in (("key", self.key_column), ("value", self.value_column)):
            if chosen is not None and column == column_name(chosen):
                return field
        is_replaced = (column == "key" and self.key_column) or (column in VALUE_FIELDS and self.value_column)
        return column if column in IMPORTED_FIELDS and not is_replaced else None


DEFAULT_OPTIONS = CsvOptions()


@dataclass(frozen=True, slots=True)
class Layout:
    """How the rows of a CSV file are written."""

    line: int
    """The number of lines before the first row. A column name may contain line breaks."""
    delimiter: str
    names: list[str]
    fields: list[str | None]
    """The result of `CsvOptions.field_of()` for each column."""
    header: str = ""
    """The text of the header row, which is empty if the file has none."""
    quote: str = '"'
    has_leading_spaces: bool = False
    """Whether a space follows the delimiter. Spaces before the other cells are then taken as padding too."""
    is_aligned: bool = False
    """Whether a space precedes the delimiter. Spaces after the other cells are then taken as padding too."""
    has_title: bool = False


def column_name(cell: str) -> str:
    """Return the standard spelling of the name in a header's cell."""
    return field_name(cell.strip(BYTE_ORDER_MARK + " \t\"'"))


def quoting_error(position: Position, error: csv.Error) -> InvalidInput:
    """Describe an error of the standard library's CSV reader."""
    return InvalidInput(
        position,
        f"a cell is too large or its quotes do not match ({error}); end a quoted cell with a quote, and write each "
        'quote inside it as ""',
    )


def read_layout(lines: Iterator[str], options: CsvOptions, warnings: Warnings) -> tuple[Layout, Iterator[str]]:
    """Return the layout of a file and the lines of its rows. Raise InvalidInput if the layout is uncertain."""
    if options.no_header:
        layout, lines = _layout_of_first_row(lines, options)
    elif (found := find_header(lines, options)) is not None:
        layout = found
    else:
        raise InvalidInput(
            Position(1),
            f'the header row is missing, because no row names the columns "{options.key_column or "key"}" and '
            f'"{options.value_column or "value"}"; pass the names in the header as --key-column and --value-column, '
            "pass --no-header if there is none, or pass --delimiter for an unusual delimiter",
        )
    position = Position(layout.line if layout.header else layout.line + 1)
    if layout.has_title:
        warnings.add(position, "this line is the header, and the text above it is ignored")
    for name, field in zip(layout.names, layout.fields, strict=True):
        if field and layout.fields.count(field) > 1:
            raise InvalidInput(position, f'the column "{name}" appears twice')
        if name and not field:
            warnings.add_ignored(position, "columns", f"the column {name!r:.40} is ignored")
    return layout, lines


def find_header(lines: Iterable[str], options: CsvOptions = DEFAULT_OPTIONS) -> Layout | None:
    """Consume lines up to the first row that names a key column and a value column. Return None if there is none."""
    seen: list[str] = []
    for line in islice(lines, HEADER_LINE_MAX):
        seen.append(line[:CHUNK_BYTES])
        for start, delimiter in product(range(len(seen)), options.delimiter or DELIMITERS):
            if (layout := _parse_header(seen, start, delimiter, options)) is not None:
                return layout
    return None


def _parse_header(lines: list[str], start: int, delimiter: str, options: CsvOptions) -> Layout | None:
    """Return the layout if `lines[start:]` is exactly one header row, and None otherwise."""
    rows = csv.reader([*lines[start:], ""], delimiter=delimiter)  # An unclosed quote also consumes the added line.
    cells: list[str] = []
    with suppress(csv.Error):
        cells = next(rows)
    if start + rows.line_num != len(lines):
        return None
    names = [column_name(cell) for cell in cells]
    fields = [options.field_of(name) for name in names]
    if "key" not in fields or not any(field in fields for field in VALUE_FIELDS):
        return None
    # The name of another column, such as "Notes, old", says nothing about the spaces around keys and values.
    used = [cell for cell, field in zip(cells, fields, strict=True) if field in ("key", *VALUE_FIELDS)]
    return Layout(
        line=len(lines),
        delimiter=delimiter,
        names=names,
        fields=fields,
        header="".join(lines[start:]),
        quote="'" if all(cell.strip().startswith("'") for cell in used) else '"',
        has_leading_spaces=any(cell.startswith(" ") for cell in used),
        is_aligned=any(cell.endswith(" ") for cell in used),
        has_title=any(not _is_blank(line) and not _DELIMITER_LINE.match(line) for line in lines[:start]),
    )


def _is_blank(line: str) -> bool:
    return not line.strip(DELIMITERS + ' "\r\n')


def _layout_of_first_row(lines: Iterator[str], options: CsvOptions) -> tuple[Layout, Iterator[str]]:
    """Take the delimiter and the number of columns from the first row of a file that has no header."""
    delimiters = options.delimiter or DELIMITERS
    skipped = 0
    first_line = ""
    for first_line in lines:
        if not skipped and (declared := _DELIMITER_LINE.fullmatch(first_line)):
            delimiters = options.delimiter or declared[1]
        elif not _is_blank(first_line):
            break
        skipped += 1
    position = Position(skipped + 1)
    unquoted = _QUOTED_CELL.sub("", first_line)
    found = [delimiter for delimiter in delimiters if delimiter in unquoted or len(delimiters) == 1]
    if len(found) != 1:
        cause = f"contains {' and '.join(map(repr, found))}" if found else "has no delimiter"
        raise InvalidInput(position, f"the first row {cause}; check the row, or name the delimiter with --delimiter")
    lines, preview = tee(chain([first_line], lines))
    try:
        row = next(csv.reader(preview, delimiter=found[0], strict=True))
    except csv.Error as error:
        raise quoting_error(position, error) from None
    return _numbered_columns(position, found[0], row, options), lines


def _numbered_columns(position: Position, delimiter: str, row: list[str], options: CsvOptions) -> Layout:
    key, value = int(options.key_column or 1), int(options.value_column or 2)
    if max(key, value) > len(row):
        raise InvalidInput(position, f"the first row has no column {max(key, value)}; check the options and the row")
    if any(row[2:]) and not (options.key_column or options.value_column):
        raise InvalidInput(
            position,
            f"the first row has {len(row)} cells; put double quotes around a value that contains {delimiter!r}, or "
            "choose two columns, as in --key-column 1 --value-column 2",
        )
    fields = [{key: "key", value: "value"}.get(number) for number in range(1, len(row) + 1)]
    return Layout(position.line - 1, delimiter, [""] * len(row), fields)
