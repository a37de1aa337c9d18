"""Lays out a text table so that no line is wider than the screen and no text is cut off. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len, chop_cells, set_cell_size

GAP = "  "
FIRST_COLUMN_WIDTH_MIN = 8
"""The first column is never narrowed below this width, however wide the other columns are."""
COLUMN_WIDTH_MIN = 2
"""No column is narrowed below this width, because some characters take up two terminal cells."""

Row = Sequence[str]


def table_lines(rows: Sequence[Row], width: int) -> Iterator[str]:
    """Yield the lines of a table with aligned columns, each at most `width` cells wide.

    A cell that is too long for its column wraps onto the following lines. The first cell names the row, so if it is too
    long it is printed on separate lines above the row instead.
    """
    widths = fit_columns(_natural_widths(rows), width)
    for row in rows:
        cells = [list(_wrap(cell, size)) for cell, size in zip(row, widths, strict=True)]
        if len(cells[0]) > 1:
            yield from chop_cells(row[0], width)
            cells[0] = []
        for pieces in zip_longest(*cells, fillvalue=""):
            yield GAP.join(map(set_cell_size, pieces, widths)).rstrip()


def table_width(rows: Sequence[Row]) -> int:
    """Return the width that a table needs if no cell is wrapped."""
    widths = _natural_widths(rows)
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _natural_widths(rows: Sequence[Row]) -> list[int]:
    return [max(map(cell_len, column)) for column in zip(*rows, strict=True)]


def fit_columns(widths: Sequence[int], available: int) -> list[int]:
    """Return column widths that fit into `available` cells. The first column is narrowed first, and then the widest
    ones.
    """
    available -= len(GAP) * (len(widths) - 1)
    first, *others = widths
    first = min(first, max(available - sum(others), FIRST_COLUMN_WIDTH_MIN))
    for limit in range(min(max(others, default=0), available), COLUMN_WIDTH_MIN, -1):
        if sum(min(size, limit) for size in others) <= available - first:
            return [first, *(min(size, limit) for size in others)]
    return [first, *(min(size, COLUMN_WIDTH_MIN) for size in others)]


def _wrap(text: str, width: int) -> Iterator[str]:
    """Split text into pieces of at most `width` cells, breaking between words where possible."""
    while cell_len(text[: width + 1]) > width:
        piece = chop_cells(text[: width + 1], width)[0]
        piece = piece[: piece.rfind(" ") + 1] or piece
        yield piece
        text = text[len(piece) :]
    yield text
