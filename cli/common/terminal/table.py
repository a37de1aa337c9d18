"""Lays out a text table so that no line is wider than the screen and no text is cut off. This module does no I/O."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len, chop_cells

GAP = "  "
FIRST_COLUMN_WIDTH_MIN = 8
"""The first column is never narrowed below this width, however wide the other columns are."""
COLUMN_WIDTH_MIN = 2
"""No column is narrowed below this width, because some characters take up two terminal cells."""
NARROW_CELL_LINES_MAX = 4
"""A last cell that needs more lines is printed below its row, if its column has less than a quarter of the width."""

Row = Sequence[str]


def table_lines(rows: Sequence[Row], width: int) -> Iterator[str]:
    """Yield the lines of a table with aligned columns, each at most `width` cells wide.

    A cell that is too long for its column wraps onto the following lines. The first cell names the row, so if it is too
    long it is printed on separate lines above the row instead. A long last cell in a narrow column is printed below it.
    """
    widths = _fit_columns(rows, width)
    for row in rows:
        cells = [_wrap(cell, size) for cell, size in zip(row, widths, strict=True)]
        if len(cells[0]) > 1:
            yield from chop_cells(row[0], width)
            cells[0] = []
        is_last_below = len(cells[-1]) > NARROW_CELL_LINES_MAX and widths[-1] < width // 4
        if is_last_below:
            cells[-1] = []
        for pieces in zip_longest(*cells, fillvalue=""):
            yield GAP.join(map(_pad, pieces, widths, strict=False)).rstrip()
        if is_last_below:
            yield from (GAP + piece.rstrip() for piece in _wrap(row[-1], width - len(GAP)))


def table_width(rows: Sequence[Row]) -> int:
    """Return the width that a table needs if no cell is wrapped."""
    widths = _natural_widths(rows)
    return sum(widths) + len(GAP) * (len(widths) - 1)


def _natural_widths(rows: Sequence[Row]) -> list[int]:
    return [max(map(cell_len, column)) for column in zip(*rows, strict=True)]


def _fit_columns(rows: Sequence[Row], available: int) -> list[int]:
    """Return column widths that fit into `available` cells.

    The first column is narrowed first, and then the widest ones. A number is split only as a last resort, because its
    parts would read as two numbers.
    """
    first, *others = _natural_widths(rows)
    available -= len(GAP) * len(others)
    first = min(first, max(available - sum(others), FIRST_COLUMN_WIDTH_MIN))
    _, *numbers = _natural_widths([[cell if cell.isdigit() else "" for cell in row] for row in rows])
    for minimums in (numbers, [0] * len(others)):
        for limit in range(min(max(others, default=0), available), COLUMN_WIDTH_MIN, -1):
            widths = [max(min(size, limit), minimum) for size, minimum in zip(others, minimums, strict=True)]
            if sum(widths) <= available - first:
                return [first, *widths]
    return [first, *(min(size, COLUMN_WIDTH_MIN) for size in others)]


def _pad(text: str, width: int) -> str:
    return text + " " * (width - cell_len(text))


def _wrap(text: str, width: int) -> list[str]:
    """Split text into pieces of at most `width` cells, breaking between words where possible."""
    if cell_len(text) <= width:
        return [text]
    from rich.console import Console  # noqa: PLC0415 - slow to import, and most tables fit
    from rich.text import Text  # noqa: PLC0415

    return [line.plain for line in Text(text).wrap(Console(), width, overflow="fold")]
