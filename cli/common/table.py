"""Lays a table out so that no line is wider than the screen, and nothing is cut. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len, chop_cells, set_cell_size

GAP = "  "
NAME_MIN = 8
"""Columns that the first cell keeps, however wide the others are."""
COLUMN_MIN = 2
"""Some signs are so wide."""

Row = Sequence[str]


def table_lines(rows: Sequence[Row], width: int) -> Iterator[str]:
    """The rows as lines, all columns below one another.

    What is too long for its column goes on below; the first cell, which names the row, gets lines of its own then.
    """
    widths = fit_columns(_widths(rows), width)
    for row in rows:
        cells = [list(_folded(cell, size)) for cell, size in zip(row, widths, strict=True)]
        if len(cells[0]) > 1:
            yield from chop_cells(row[0], width)
            cells[0] = []
        for pieces in zip_longest(*cells, fillvalue=""):
            yield GAP.join(map(set_cell_size, pieces, widths)).rstrip()


def table_width(rows: Sequence[Row]) -> int:
    """How wide the table is where there is room."""
    widths = _widths(rows)
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _widths(rows: Sequence[Row]) -> list[int]:
    return [max(map(cell_len, column)) for column in zip(*rows, strict=True)]


def fit_columns(widths: Sequence[int], room: int) -> list[int]:
    """How wide each column may be. The first, that of names, gives way until it is short; then the widest do."""
    room -= len(GAP) * (len(widths) - 1)
    name, *others = widths
    name = min(name, max(room - sum(others), NAME_MIN))
    for most in range(min(max(others, default=0), room), COLUMN_MIN, -1):
        if sum(min(size, most) for size in others) <= room - name:
            return [name, *(min(size, most) for size in others)]
    return [name, *(min(size, COLUMN_MIN) for size in others)]


def _folded(text: str, width: int) -> Iterator[str]:
    """The text in pieces of this width, parted between words where it can be."""
    while cell_len(text[: width + 1]) > width:
        piece = chop_cells(text[: width + 1], width)[0]
        piece = piece[: piece.rfind(" ") + 1] or piece
        yield piece
        text = text[len(piece) :]
    yield text
