"""Lays a table out so that no line is wider than the screen, and nothing is cut. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len, chop_cells, set_cell_size

GAP = "  "
FIRST_COLUMN_WIDTH_MIN = 8
"""Columns that the first cell keeps, however wide the others are."""
COLUMN_WIDTH_MIN = 2
"""Some signs are so wide."""

Row = Sequence[str]


def table_lines(rows: Sequence[Row], width: int) -> Iterator[str]:
    """The rows as lines, all columns below one another.

    What is too long for its column goes on below; the first cell, which names the row, gets lines of its own then.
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
    """How wide the table is where there is room."""
    widths = _natural_widths(rows)
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _natural_widths(rows: Sequence[Row]) -> list[int]:
    return [max(map(cell_len, column)) for column in zip(*rows, strict=True)]


def fit_columns(widths: Sequence[int], available: int) -> list[int]:
    """How wide each column may be. The first, that of names, gives way until it is short; then the widest do."""
    available -= len(GAP) * (len(widths) - 1)
    first, *others = widths
    first = min(first, max(available - sum(others), FIRST_COLUMN_WIDTH_MIN))
    for limit in range(min(max(others, default=0), available), COLUMN_WIDTH_MIN, -1):
        if sum(min(size, limit) for size in others) <= available - first:
            return [first, *(min(size, limit) for size in others)]
    return [first, *(min(size, COLUMN_WIDTH_MIN) for size in others)]


def _wrap(text: str, width: int) -> Iterator[str]:
    """The text in pieces of this width, parted between words where it can be."""
    while cell_len(text[: width + 1]) > width:
        piece = chop_cells(text[: width + 1], width)[0]
        piece = piece[: piece.rfind(" ") + 1] or piece
        yield piece
        text = text[len(piece) :]
    yield text
