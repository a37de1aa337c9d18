"""Determines the delimiter and the columns of a CSV file from its header row and the command's options."""

import csv
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice, product, tee

from kvstore.api.parsers.text_values import BYTE_ORDER_MARK
from kvstore.tools.transfer.formats.records import (
    IMPORTED_FIELDS,
    VALUE_FIELDS,
    InvalidInput,
    Position,
    Warnings,
    field_name,
    would_be_lost,
)
from kvstore.tools.transfer.formats.text_source import CHUNK_BYTES, RECORD_CHARACTERS_MAX, RECORD_LINES_MAX

DELIMITERS = ",;\t|"
CELLS_MAX = 100_000
HEADER_LINE_MAX = 50
"""The last line that can be the header. A title is shorter, and a later match is more likely to be data."""
COMMENT_ERROR = (
    "the line looks like a comment, but CSV has no comments; remove such lines, for example with grep -v '^#', or put "
    "double quotes around the first cell if it is data"
)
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
    ignored: frozenset[str] = frozenset()
    """The columns that are left out on purpose."""

    @property
    def has_chosen_columns(self) -> bool:
        return self.key_column is not None or self.value_column is not None

    def field_of(self, column: str) -> str | None:
        """Return the field of a record that a column holds, or None if the column is not imported."""
        for field, chosen in (("key", self.key_column), ("value", self.value_column)):
            if chosen is not None and column == column_name(chosen):
                return field
        is_replaced = (column == "key" and self.key_column) or (column in VALUE_FIELDS and self.value_column)
        return column if column in IMPORTED_FIELDS and not is_replaced and column not in self.ignored else None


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
    row_above_header: int | None = None
    """The first line above the header that has a key and a value, and so may be data instead of a title."""
    has_chosen_columns: bool = False
    """Whether the user has named the columns to import, and so has left out the others on purpose."""


def column_name(cell: str) -> str:
    """Return the standard spelling of the name in a header's cell."""
    return field_name(cell.strip(BYTE_ORDER_MARK + " \t\"'"))


def quoting_error(position: Position, error: csv.Error | str) -> InvalidInput:
    """Describe an error of the standard library's CSV reader."""
    return InvalidInput(
        position,
        f"a cell is too large or its quotes do not match ({error}); end a quoted cell with a quote, and write each "
        'quote inside it as ""',
    )


class RowLines:
    """Passes lines to a CSV reader, and raises InvalidInput before one row can fill the memory."""

    def __init__(self, lines: Iterator[str], delimiter: str, position: Position) -> None:
        self._lines = lines
        self._delimiter = delimiter
        self.start_row(position)

    def start_row(self, position: Position) -> None:
        self._position = position
        self._count = self._characters = 0
        self.first = ""
        """The first line of the current row."""

    def __iter__(self) -> Iterator[str]:
        for line in self._lines:
            self.first = self.first or line
            self._count += 1
            self._characters += len(line)
            if self._count > RECORD_LINES_MAX or self._characters > RECORD_CHARACTERS_MAX:
                raise quoting_error(self._position, "the row does not end")
            if self._count == 1 and len(line) > CELLS_MAX and line.partition('"')[0].count(self._delimiter) > CELLS_MAX:
                raise InvalidInput(self._position, f"the row has more than {CELLS_MAX:,} cells")
            yield line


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
    if layout.row_above_header is not None:
        cause = f"this row would be lost, because the header is in line {layout.line}; move it down, or remove it"
        raise InvalidInput(Position(layout.row_above_header), cause)
    if layout.has_title:
        warnings.add(position, "this line is the header, and the text above it is ignored")
    for name, field in zip(layout.names, layout.fields, strict=True):
        if field and layout.fields.count(field) > 1:
            raise InvalidInput(position, f'the column "{name}" appears twice')
        if name and not field and name not in options.ignored:
            if not options.has_chosen_columns:
                cause = f"{would_be_lost('column', name)}, or choose two columns with --key-column and --value-column"
                raise InvalidInput(position, cause)
            warnings.add_ignored(position, "columns", f"the column {name!r:.40} is ignored")
    return replace(layout, has_chosen_columns=options.has_chosen_columns), lines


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
        row_above_header=next((n for n, line in enumerate(lines[:start], 1) if _is_row(line, delimiter, fields)), None),
    )


def _is_row(line: str, delimiter: str, fields: list[str | None]) -> bool:
    """Return whether a line has text in the columns of the key and the value, and is not a comment."""
    with suppress(csv.Error):
        cells = next(csv.reader([line], delimiter=delimiter), [])
        filled = {field for field, cell in zip(fields, cells, strict=False) if cell.strip()}
        return "key" in filled and not filled.isdisjoint(VALUE_FIELDS) and not line.startswith("#")
    return False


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
    if first_line.startswith("#"):
        raise InvalidInput(position, COMMENT_ERROR)
    unquoted = _QUOTED_CELL.sub("", first_line)
    found = [delimiter for delimiter in delimiters if delimiter in unquoted or len(delimiters) == 1]
    if len(found) != 1:
        cause = f"contains {' and '.join(map(repr, found))}" if found else "has no delimiter"
        raise InvalidInput(position, f"the first row {cause}; check the row, or name the delimiter with --delimiter")
    lines, preview = tee(chain([first_line], lines))
    try:
        row = next(csv.reader(RowLines(preview, found[0], position), delimiter=found[0], strict=True))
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
