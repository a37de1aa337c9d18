"""Splits the rows of a Markdown table.

Such a table differs from CSV in that its cells are padded with spaces, and quotes have no special meaning.
"""

import re
from collections.abc import Iterator
from itertools import chain, pairwise

from kvstore.tools.transfer.formats.csv_layout import Layout
from kvstore.tools.transfer.formats.records import InvalidInput, Position, Warnings

Rows = Iterator[tuple[Position, list[str]] | InvalidInput]
"""The position and the cells of each row, or an error for a row that cannot be split."""

_MARKDOWN_RULE = re.compile(r"\s*+\|?\s*:?-+:?\s*(?:\|\s*:?-+:?\s*)+\|?\s*")
_DATABASE_RULE = re.compile(r"\s*+[|+]?-+(?:\+-+)+[|+]?\s*")
"""Matches the line below the header in the output of psql or mysql, which wrap long cells and do not escape bars."""
_MARKUP = re.compile(r"\\[!-/:-@\[-`{-~]|`.*`|^(\*|_|~~).+\1$|<br ?/?>|&#?\w+;|\]\(|^<\w+:.*>$")
"""Matches Markdown that a viewer does not show as written: escapes, code, emphasis, entities and links."""


def is_text_table(layout: Layout, first_line: str) -> bool:
    """Return whether a header is framed by bars or underlined. `first_line` is the line after the header."""
    header = layout.header.strip()
    is_framed = header.startswith("| ") and header.endswith(" |")
    return layout.delimiter == "|" and bool(header) and (is_framed or _is_underline(first_line))


def split_text_table(lines: Iterator[str], layout: Layout, warnings: Warnings) -> Rows:
    """Yield the rows below the header."""
    if "\\|" in layout.header:
        raise InvalidInput(Position(layout.line), "a column name contains a bar; rename the column")
    follows_row = True
    for number, (line, following) in enumerate(pairwise(chain(lines, [""])), layout.line + 1):
        position = Position(number)
        if _DATABASE_RULE.fullmatch(line):
            cause = "a table with + in its lines is neither CSV nor Markdown; export it as CSV, as with psql --csv"
            raise InvalidInput(position, cause)
        if number == layout.line + 1 and _MARKDOWN_RULE.fullmatch(line):
            if not (layout.header.lstrip().startswith("|") or layout.is_aligned):
                warnings.add(position, "the row of dashes is taken as the header's underline, and is ignored")
        elif not follows_row and "|" in line and _is_underline(following):
            raise InvalidInput(position, "a second table starts here; put each table in a file of its own")
        elif _MARKDOWN_RULE.fullmatch(line) and "---" in line:
            warnings.add(position, "the row of dashes is ignored")
        else:
            if not follows_row and "|" in line:
                warnings.add(position, "the line is apart from the table, but it is taken as a row")
            try:
                yield position, _cells(line.strip(" \t\r\n"), layout, position, warnings)
            except ValueError as error:
                yield InvalidInput(position, error)
        follows_row = "|" in line


def _is_underline(line: str) -> bool:
    return bool(_MARKDOWN_RULE.fullmatch(line) or _DATABASE_RULE.fullmatch(line))


def _cells(line: str, layout: Layout, position: Position, warnings: Warnings) -> list[str]:
    """Return one cell for each of the layout's columns. A bar at either end of the header counts as an empty column."""
    cells = [part.replace("\\|", "|").strip(" \t") for part in re.split(r"(?<!\\)\|", line)]
    if not any(cells):
        return cells
    header = layout.header.strip()
    width = len(layout.names) - header.endswith("|")
    if header.startswith("|") and cells[0]:  # Markdown lets each row omit the bars at its ends.
        cells.insert(0, "")
    elif not header.startswith("|") and not cells[0] and len(cells) > width:
        del cells[0]
    if len(cells) > width + 1 or any(cells[width:]):
        raise ValueError(r"the row has more cells than the header; in Markdown, write a bar inside a cell as \|")
    if header.endswith("|") and line.endswith("\\|"):
        raise ValueError("the last bar may be escaped or may end the row; end the row with a space and a bar")
    if header.endswith("|") and len(cells) == width and not cells[-1] and layout.fields[width - 1]:
        raise ValueError("the row has fewer cells than the header; add a bar for each empty cell")
    imported = [cell for field, cell in zip(layout.fields, cells, strict=False) if field]
    if any(map(_MARKUP.search, imported)):
        warnings.add(position, r"Markdown such as `code`, <br> or \_ is stored as written")
    if any(re.fullmatch('".*"', cell) for cell in imported):
        warnings.add(position, "the quotes around a cell are kept, because this table is not CSV")
    return cells[: len(layout.names)]
