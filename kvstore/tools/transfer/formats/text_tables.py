"""Splits the rows of a table that is drawn with vertical bars, as in Markdown or in the output of psql.

Such a table differs from CSV in that its cells are padded with spaces, and quotes have no special meaning.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import chain, pairwise

from kvstore.tools.transfer.formats.csv_layout import Layout
from kvstore.tools.transfer.formats.records import InvalidInput, Position, Warnings

Rows = Iterator[tuple[Position, list[str]] | InvalidInput]
"""The position and the cells of each row, or an error for a row that cannot be split."""

_MARKDOWN_RULE = re.compile(r"\s*+\|?\s*:?-+:?\s*(?:\|\s*:?-+:?\s*)+\|?\s*")
_PSQL_RULE = re.compile(r"\s*\|?-+(?:\+-+)+\|?\s*")
_MARKUP = re.compile(r"\\[!-/:-@\[-`{-~]|`.*`|^(\*|_|~~).+\1$|<br ?/?>|&#?\w+;|\]\(|^<\w+:.*>$")
"""Matches Markdown that a viewer does not show as written: escapes, code, emphasis, entities and links."""


def is_text_table(layout: Layout, first_line: str) -> bool:
    """Return whether a header is framed by bars or underlined. `first_line` is the line after the header."""
    header = layout.header.strip()
    is_framed = header.startswith("| ") and header.endswith(" |")
    return layout.delimiter == "|" and bool(header) and (is_framed or _is_rule(first_line))


def split_text_table(lines: Iterator[str], layout: Layout, warnings: Warnings) -> Rows:
    """Yield the rows below the header."""
    if "\\|" in layout.header:
        raise InvalidInput(Position(layout.line), "a column name contains a bar; rename the column")
    is_markdown = True
    follows_row = True
    for number, (line, following) in enumerate(pairwise(chain(lines, [""])), layout.line + 1):
        position = Position(number)
        if number == layout.line + 1 and _is_rule(line):
            is_markdown = "+" not in line
            if not (layout.header.lstrip().startswith("|") or layout.is_aligned):
                warnings.add(position, "the row of dashes is taken as the header's underline, and is ignored")
        elif not follows_row and "|" in line and _is_rule(following):
            raise InvalidInput(position, "a second table starts here; put each table in a file of its own")
        elif _is_rule(line) and "---" in line:
            warnings.add(position, "the row of dashes is ignored")
        else:
            if not follows_row and "|" in line:
                warnings.add(position, "the line is apart from the table, but it is taken as a row")
            try:
                yield position, _cells(line.strip(" \t\r\n"), layout, position, warnings, is_markdown=is_markdown)
            except ValueError as error:
                yield InvalidInput(position, error)
        follows_row = "|" in line


def _is_rule(line: str) -> bool:
    return bool(_MARKDOWN_RULE.fullmatch(line) or _PSQL_RULE.fullmatch(line))


def _cells(line: str, layout: Layout, position: Position, warnings: Warnings, *, is_markdown: bool) -> list[str]:
    """Return one cell for each of the layout's columns. A bar at either end of the header counts as an empty column."""
    parts = [part.replace("\\|", "|") for part in re.split(r"(?<!\\)\|", line)] if is_markdown else line.split("|")
    cells = [part.strip(" \t") for part in parts]
    if not any(cells):
        return cells
    header = layout.header.strip()
    width = len(layout.names) - header.endswith("|")
    if header.startswith("|") and cells[0]:  # Markdown lets each row omit the bars at its ends.
        cells.insert(0, "")
    elif is_markdown and not header.startswith("|") and not cells[0] and len(cells) > width:
        del cells[0]
    if len(cells) > (width + 1 if is_markdown else len(layout.names)) or any(cells[width:]):
        raise ValueError(r"the row has more cells than the header; in Markdown, write a bar inside a cell as \|")
    if is_markdown and header.endswith("|") and line.endswith("\\|"):
        raise ValueError("the last bar may be escaped or may end the row; end the row with a space and a bar")
    if header.endswith("|") and len(cells) == width and not cells[-1] and layout.fields[width - 1]:
        raise ValueError("the row has fewer cells than the header; add a bar for each empty cell")
    imported = [cell for field, cell in zip(layout.fields, cells, strict=False) if field]
    if is_markdown and any(map(_MARKUP.search, imported)):
        warnings.add(position, r"Markdown such as `code`, <br> or \_ is stored as written")
    if any(re.fullmatch('".*"', cell) for cell in imported):
        warnings.add(position, "the quotes around a cell are kept, because this table is not CSV")
    return cells[: len(layout.names)]
